//! A long compressed string that is read in parts is decompressed once.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;

use super::memory_limits::info_field;
use super::{SETUPS, run, settle};

const SIZE: usize = 200_000;

#[test]
fn parts_come_from_the_current_value_and_its_copy_is_freed_after_a_rest() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let cluster = &level.start(nodes, "");
            let node = level.coordinator(cluster, nodes);
            let memory = || info_field(cluster, node, "used_memory");
            let script = "EVAL return(redis.call('GETRANGE',KEYS[1],9,10)) 1 text";
            for letter in ["a", "b"] {
                run(cluster, nodes, &format!("SET text {}", letter.repeat(SIZE)));
                for read in ["GETRANGE text 9 10", script, "GETRANGE text -2 -1"] {
                    assert_eq!(run(cluster, node, read), Value::bulk(letter.repeat(2)));
                }
                assert!(memory() > SIZE, "{level:?}");
                let last_bit = i64::from(letter == "a");
                assert_eq!(run(cluster, node, "GETBIT text 807"), Value::Integer(last_bit));
            }
            run(cluster, node, "SETBIT text 807 1");
            for _ in 0..2 {
                assert_eq!(run(cluster, node, "GETRANGE text 99 101"), Value::bulk("bcb"));
                settle();
                settle();
                assert!(memory() < SIZE, "{level:?}");
            }
        }
    });
}
