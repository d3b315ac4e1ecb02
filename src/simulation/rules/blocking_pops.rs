//! A blocking write whose link breaks keeps waiting, unless it has run.

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

use super::{EVENTUAL, QUORUM, ROUND_TRIP, run, settle, start};

fn block_at(cluster: &Cluster, node: usize, words: &str) -> Client {
    let mut client = cluster.client(node);
    client.send(&Vec::from_iter(words.split(' '))).unwrap();
    settle();
    client
}

#[test]
fn served_pop_is_not_repeated_at_the_successor_and_the_next_keeps_waiting() {
    simulate(|| {
        for (level, words) in [
            (EVENTUAL, "BLMOVE queue taken LEFT RIGHT 0"),
            (EVENTUAL, "BLPOP queue 0"),
            (QUORUM, "BLMOVE queue taken LEFT RIGHT 0"),
        ] {
            let cluster = &mut start(3, level, "");
            let mut served = block_at(cluster, 3, words);
            let mut waiting = block_at(cluster, 3, "BLMOVE queue taken LEFT RIGHT 0");
            cluster.stall(&[1], &[3]);
            run(cluster, 1, "RPUSH queue a");
            run(cluster, 1, "SET barrier 1");
            cluster.kill(1);
            run(cluster, 2, "RPUSH queue b c");
            assert_eq!(served.receive().unwrap().error_code(), Some("UNCERTAIN"), "{words}");
            assert_eq!(waiting.receive().unwrap(), Value::bulk("b"));
            assert_eq!(run(cluster, 2, "LLEN queue"), Value::Integer(1));
        }
    });
}

#[test]
fn served_pop_is_not_repeated_on_the_next_link_to_its_coordinator() {
    simulate(|| {
        let cluster = &mut start(2, (2, 1, 1), "");
        let mut served = block_at(cluster, 2, "BLMOVE queue taken LEFT RIGHT 0");
        cluster.stall(&[1], &[2]);
        run(cluster, 1, "RPUSH queue a b");
        cluster.partition(&[1], &[2]);
        cluster.heal();
        assert_eq!(served.receive().unwrap().error_code(), Some("UNCERTAIN"));
        assert_eq!(run(cluster, 1, "LLEN taken"), Value::Integer(1));
    });
}

#[test]
fn served_pop_is_not_repeated_after_a_restart_has_erased_its_notice() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let mut served = block_at(cluster, 3, "BLMOVE queue taken LEFT RIGHT 0");
        cluster.stall(&[1], &[3]);
        run(cluster, 1, "RPUSH queue a b");
        run(cluster, 1, "SET barrier 1");
        cluster.kill(2);
        cluster.restart(2);
        cluster.kill(1);
        assert_eq!(served.receive().unwrap().error_code(), Some("UNCERTAIN"));
        assert_eq!(run(cluster, 2, "LLEN taken"), Value::Integer(1));
    });
}

#[test]
fn pop_that_still_waits_for_its_quorum_is_not_repeated_on_the_next_link() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        run(cluster, 1, "RPUSH queue a b");
        settle();
        cluster.stall(&[1], &[2, 3]);
        let mut client = cluster.client(3);
        client.send(&["BLMOVE", "queue", "taken", "LEFT", "RIGHT", "0"]).unwrap();
        thread::sleep(ROUND_TRIP);
        cluster.partition(&[1], &[3]);
        cluster.heal();
        cluster.stall(&[1, 2], &[1, 2]);
        thread::sleep(8 * ROUND_TRIP);
        cluster.heal();
        let reply = client.receive().unwrap();
        assert!(reply == Value::bulk("a") || reply.error_code() == Some("UNCERTAIN"), "{reply:?}");
        settle();
        assert_eq!(run(cluster, 1, "LLEN taken"), Value::Integer(1));
    });
}

/// n2 sends a blocking command again, and has no quorum by then.
#[test]
fn blocking_pop_whose_reply_is_lost_does_not_answer_that_nothing_was_done() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &mut start(3, level, "");
            let mut client = block_at(cluster, 2, "BLPOP queue 30");
            cluster.stall(&[1], &[2]);
            run(cluster, 3, "RPUSH queue a b");
            cluster.partition(&[2], &[1, 3]);
            assert_eq!(client.receive().unwrap().error_code(), Some("UNCERTAIN"));
            assert_eq!(run(cluster, 1, "LLEN queue"), Value::Integer(1));
        }
    });
}

#[test]
fn pop_behind_a_cut_link_to_the_coordinator_does_not_wait_in_vain() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(4, level, "");
            cluster.partition(&[1], &[3]);
            settle();
            run(cluster, 3, "RPUSH queue a");
            assert_eq!(
                run(cluster, 3, "BLPOP queue 5").last_string(),
                Some(&b"a"[..]),
                "n2 coordinates"
            );
            // Now all replicas yield, so the first one coordinates.
            cluster.partition(&[2], &[4]);
            settle();
            run(cluster, 3, "RPUSH queue a");
            let reply = cluster.client(3).run("BLPOP queue 5").unwrap();
            assert_eq!(reply.error_code(), Some("TRYAGAIN"), "{reply:?}");
            assert_eq!(run(cluster, 2, "BLPOP queue 5").last_string(), Some(&b"a"[..]));
        }
    });
}
