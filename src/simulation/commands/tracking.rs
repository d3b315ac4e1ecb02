//! Client-side caching: a tracking client gets invalidations, whichever nodes it and the writer are
//! connected to.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

fn run(client: &mut Client, line: &str) -> Value {
    client.run(line).expect("an answer")
}

/// The RESP3 invalidation message for `keys`, which are separated by spaces.
fn invalidation(keys: &str) -> Value {
    let keys = keys.split(' ').map(Value::bulk).collect();
    Value::Push(vec![Value::bulk("invalidate"), Value::Array(keys)])
}

#[test]
fn writes_and_expiry_invalidate_at_any_node() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        cluster.await_settled();
        for node in 1..=3 {
            let mut tracker = cluster.client(node);
            run(&mut tracker, "HELLO 3");
            assert_eq!(run(&mut tracker, "CLIENT TRACKING ON"), Value::ok());
            for by in 1..=3 {
                let mut writer = cluster.client(by);
                run(&mut writer, "SET kept old");
                assert_eq!(run(&mut tracker, "GET kept"), Value::bulk("old"));
                run(&mut writer, "SET kept new");
                assert_eq!(tracker.receive().expect("a push"), invalidation("kept"));
                run(&mut writer, "SET soon 1 PX 300");
                run(&mut tracker, "GET soon");
                assert_eq!(tracker.receive().expect("a push"), invalidation("soon"));
            }
        }
    });
}

#[test]
fn invalidations_can_be_redirected() {
    simulate(|| {
        let cluster = Cluster::start(2, 2, 1, 2);
        cluster.await_settled();
        let (mut subscriber, mut tracker, mut writer) =
            (cluster.client(2), cluster.client(2), cluster.client(1));
        let Value::Integer(id) = run(&mut subscriber, "CLIENT ID") else { panic!("a number") };
        run(&mut subscriber, "SUBSCRIBE __redis__:invalidate");
        assert_eq!(run(&mut tracker, &format!("CLIENT TRACKING ON REDIRECT {id}")), Value::ok());
        assert_eq!(run(&mut tracker, "CLIENT GETREDIR"), Value::Integer(id));
        run(&mut tracker, "GET kept");
        run(&mut writer, "SET kept 1");
        let message = |keys: Value| {
            Value::Array(vec![Value::bulk("message"), Value::bulk("__redis__:invalidate"), keys])
        };
        assert_eq!(
            subscriber.receive().expect("a message"),
            message(Value::Array(vec![Value::bulk("kept")]))
        );
        run(&mut writer, "FLUSHALL");
        assert_eq!(subscriber.receive().expect("a message"), message(Value::NilArray));
    });
}

#[test]
fn keys_that_a_script_reads_are_tracked_at_any_node() {
    simulate(|| {
        const READ: &str = "return redis.call('GET', ARGV[1])";
        const LIBRARY: &str = "#!lua name=l\nredis.register_function{function_name='read', \
        callback=function(_, args) return redis.call('GET', args[1]) end, flags={'no-writes'}}";
        for r in [1, 2] {
            let cluster = Cluster::with(Options::new(3, 3, r, 2).together());
            cluster.await_settled();
            let mut writer = cluster.client(3);
            assert_eq!(writer.call(&["FUNCTION", "LOAD", LIBRARY]).unwrap(), Value::bulk("l"));
            for node in [1, 2] {
                let mut tracker = cluster.client(node);
                run(&mut tracker, "HELLO 3");
                assert_eq!(run(&mut tracker, "CLIENT TRACKING ON OPTIN"), Value::ok());
                for (call, is_queued) in [
                    (&["EVAL_RO", READ, "1", "kept", "kept"][..], false),
                    (&["EVAL", READ, "1", "other", "kept"], false),
                    (&["EVAL", READ, "0", "kept"], true),
                    (&["FCALL_RO", "read", "1", "kept", "kept"], false),
                ] {
                    tracker.call(&["EVAL", READ, "0", "uncached"]).expect("an answer");
                    run(&mut tracker, "CLIENT CACHING YES");
                    if is_queued {
                        run(&mut tracker, "MULTI");
                    }
                    assert_eq!(tracker.call(call).expect("an answer").error_code(), None);
                    if is_queued {
                        run(&mut tracker, "EXEC");
                    }
                    for key in ["uncached", "other", "kept"] {
                        assert_eq!(run(&mut writer, &format!("SET {key} 1")), Value::ok());
                    }
                    let push = tracker.receive().map_err(|why| why.kind());
                    assert_eq!(push, Ok(invalidation("kept")), "R={r}, n{node}: {call:?}");
                }
            }
        }
    });
}

fn resp3_client(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.client(node);
    run(&mut client, "HELLO 3");
    client
}

/// Redirects the invalidations of `tracker` to `target`, and returns the target's id.
fn redirect(tracker: &mut Client, target: &mut Client) -> i64 {
    let Value::Integer(id) = run(target, "CLIENT ID") else { panic!("a number") };
    assert_eq!(run(tracker, &format!("CLIENT TRACKING ON REDIRECT {id}")), Value::ok());
    id
}

#[test]
fn redirected_invalidation_is_delivered_or_reported_as_lost() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
        cluster.await_settled();
        let mut writer = cluster.client(1);
        for node in [1, 2] {
            let [mut tracker, mut target] = [(); 2].map(|()| resp3_client(&cluster, node));
            let id = redirect(&mut tracker, &mut target);
            run(&mut tracker, "MGET a b c");
            run(&mut writer, "SET a 1");
            assert_eq!(target.receive().expect("a push without SUBSCRIBE"), invalidation("a"));

            drop(target);
            until("the redirect is broken", WITHIN, || {
                let flags = run(&mut tracker, "CLIENT TRACKINGINFO").lines().join(" ");
                if flags.contains("broken_redirect") { Ok(()) } else { Err(flags) }
            });
            run(&mut writer, "SET b 1");
            let broken =
                Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(id)]);
            assert_eq!(tracker.receive().expect("a push"), broken);

            // Keys that were read before stay tracked, and any subscription will do in RESP2.
            let mut target = cluster.client(node);
            redirect(&mut tracker, &mut target);
            run(&mut target, "PSUBSCRIBE __redis__:*");
            run(&mut writer, "SET c 1");
            assert_eq!(target.receive().expect("a message").last_string(), Some(&b"c"[..]));
        }
    });
}

#[test]
fn served_blocking_command_is_answered_before_its_invalidation() {
    simulate(|| {
        for (r, level) in [(1, "eventual"), (2, "quorum"), (2, "linear")] {
            let args = format!("--level {level} --vnodes 32");
            let cluster = Cluster::with(Options::new(3, 3, r, 2).together().args(&args));
            cluster.await_settled();
            let mut writer = cluster.client(3);
            for node in [1, 2] {
                let mut tracker = resp3_client(&cluster, node);
                run(&mut tracker, "CLIENT TRACKING ON");
                run(&mut tracker, "EXISTS doing other");
                tracker
                    .send(&["BLMOVE", "todo", "doing", "LEFT", "RIGHT", "0"])
                    .expect("it is sent");
                until("the client is blocked", WITHIN, || {
                    let blocked = cluster.client(node).info("clients", "blocked_clients");
                    blocked.ok().filter(|count| count == "1").ok_or_else(String::new)
                });
                run(&mut writer, "SET other 1");
                assert_eq!(tracker.receive().expect("a push while blocked"), invalidation("other"));
                run(&mut writer, "RPUSH todo letter");
                assert_eq!(
                    tracker.receive().expect("a reply"),
                    Value::bulk("letter"),
                    "{level}, n{node}"
                );
                assert_eq!(tracker.receive().expect("a push"), invalidation("doing"));
            }
        }
    });
}

#[test]
fn keys_that_change_together_share_one_broadcast_for_each_prefix() {
    simulate(|| {
        for (r, level) in [(1, "eventual"), (2, "quorum"), (2, "linear")] {
            let args = format!("--level {level} --vnodes 32");
            let cluster = Cluster::with(Options::new(3, 3, r, 2).together().args(&args));
            cluster.await_settled();
            for node in [1, 2] {
                let mut tracker = resp3_client(&cluster, node);
                run(
                    &mut tracker,
                    "CLIENT TRACKING ON BCAST PREFIX {s}cart: PREFIX {s}user: NOLOOP",
                );
                run(&mut tracker, "SET {s}cart:own 1");
                let write = "MSET {s}user:2 x {s}cart:1 x {s}log x {s}user:1 x {s}user:2 y";
                assert_eq!(run(&mut cluster.client(3), write), Value::ok());
                for keys in ["{s}cart:1", "{s}user:1 {s}user:2"] {
                    assert_eq!(tracker.receive().unwrap(), invalidation(keys), "{level}, n{node}");
                }
            }
        }
    });
}

#[test]
fn noloop_hides_own_command_that_is_split_by_key() {
    simulate(|| {
        for (r, level) in [(1, "eventual"), (2, "quorum"), (2, "linear")] {
            let args = format!("--level {level} --vnodes 32");
            let cluster = Cluster::with(Options::new(3, 3, r, 2).args(&args));
            cluster.await_settled();
            let mut tracker = resp3_client(&cluster, 1);
            run(&mut tracker, "CLIENT TRACKING ON BCAST NOLOOP");
            assert_eq!(run(&mut tracker, "MSET a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1"), Value::ok());
            assert_eq!(run(&mut tracker, "DEL a b c d e f g h"), Value::Integer(8), "{level}");
            run(&mut cluster.client(2), "SET other 1");
            assert_eq!(tracker.receive().unwrap(), invalidation("other"), "{level}");
        }
    });
}

#[test]
fn noloop_client_that_reads_behind_its_own_write_receives_the_next_invalidation() {
    simulate(|| {
        for (r, level) in [(1, "eventual"), (2, "linear")] {
            let args = format!("--level {level} --vnodes 32");
            let cluster = Cluster::with(Options::new(3, 3, r, 2).args(&args));
            cluster.await_settled();
            let script = "EVAL redis.call('set',KEYS[1],1)return(redis.call('get',KEYS[1])) 1 a";
            for node in 1..=3 {
                for commands in ["SET a 1;GET a", "MULTI;SET a 1;GET a;EXEC", script] {
                    let mut tracker = resp3_client(&cluster, node);
                    run(&mut tracker, "CLIENT TRACKING ON NOLOOP");
                    tracker
                        .pipeline(commands.split(';').map(|it| Vec::from_iter(it.split(' '))))
                        .unwrap();
                    run(&mut cluster.client(2), "SET a 2");
                    let push = tracker.receive().ok();
                    assert_eq!(push, Some(invalidation("a")), "{level}, n{node}: {commands}");
                }
            }
        }
    });
}

#[test]
fn key_beyond_the_table_limit_is_invalidated_after_its_value() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
        cluster.await_settled();
        for node in [1, 2] {
            let (mut tracker, mut admin) = (resp3_client(&cluster, node), cluster.client(node));
            assert_eq!(run(&mut admin, "CONFIG SET tracking-table-max-keys 1"), Value::ok());
            run(&mut tracker, "CLIENT TRACKING ON");
            assert_eq!(run(&mut tracker, "EXISTS a b"), Value::Integer(0), "n{node}");
            assert_eq!(tracker.receive().expect("a push"), invalidation("a"));

            run(&mut admin, "CONFIG SET tracking-table-max-keys 0");
            run(&mut tracker, "EXISTS c d");
            assert_eq!(admin.info("stats", "tracking_total_keys").expect("INFO"), "3");
            run(&mut admin, "CONFIG SET tracking-table-max-keys 2");
            assert!(
                ["b", "c", "d"].map(invalidation).contains(&tracker.receive().expect("a push"))
            );
            assert_eq!(run(&mut tracker, "ECHO end"), Value::bulk("end"));
        }
    });
}

#[test]
fn queued_invalidation_precedes_later_replies() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let mut tracker = resp3_client(&cluster, 1);
        run(&mut tracker, "SETRANGE large 263000 x");
        run(&mut tracker, "CLIENT TRACKING ON BCAST");
        // The large reply ends a batch, so the push is queued before PING runs.
        let requests = [vec!["SET", "a", "1"], vec!["GET", "large"], vec!["PING"]];
        assert_eq!(tracker.pipeline(requests).expect("answers")[2], invalidation("a"));
    });
}

#[test]
fn cache_does_not_stay_stale_behind_a_cut_link_or_after_a_partition() {
    simulate(|| {
        for (reader, cut_from, is_healed) in
            [(3, &[1][..], false), (3, &[1, 2], true), (1, &[2, 3], true)]
        {
            let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
            let (mut tracker, mut writer) = (cluster.client(reader), cluster.client(2));
            run(&mut writer, "KV.QUORUM W 3 SET key old");
            cluster.partition(&[reader], cut_from);
            thread::sleep(Duration::from_secs(10));
            run(&mut tracker, "HELLO 3");
            run(&mut tracker, "CLIENT TRACKING ON");
            assert_eq!(run(&mut tracker, "GET key"), Value::bulk("old"));
            assert_eq!(run(&mut writer, "SET key new"), Value::ok());
            if is_healed {
                cluster.heal();
            }
            // Like a cache, it reads again after each invalidation.
            loop {
                assert!(matches!(tracker.receive().expect("a push"), Value::Push(_)));
                let mut reply = run(&mut tracker, "GET key");
                while matches!(reply, Value::Push(_)) {
                    reply = tracker.receive().expect("an answer");
                }
                if reply == Value::bulk("new") {
                    break;
                }
            }
        }
    });
}
