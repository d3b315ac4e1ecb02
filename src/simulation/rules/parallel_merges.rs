//! A replica merges a long batch on several threads, unless its clients could notice.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;

use super::{EVENTUAL, await_equal, start};

#[test]
fn replica_merges_in_parallel_until_it_has_a_readonly_client() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        assert_eq!(cluster.client(3).run("READONLY").unwrap(), Value::ok());
        let writes = (0..2_000).map(|nth| {
            let [one, other] = [(); 2].map(|()| fastrand::u8(..50).to_string());
            match nth % 8 {
                0 => vec!["RPOPLPUSH".to_owned(), one, other],
                _ => vec!["LPUSH".to_owned(), one, other],
            }
        });
        cluster.client(1).pipeline(writes).unwrap();
        await_equal(cluster);
        let count = |node| cluster.client(node).info("all", "deltas_merged_in_parallel").unwrap();
        assert_eq!([count(2) == "0", count(3) == "0"], [false, true]);
    });
}
