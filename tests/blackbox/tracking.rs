//! Who keeps what he has read hears when it changes, whichever node he and the writer are connected to.

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};

fn say(client: &mut Client, line: &str) -> Value {
    client.say(line).expect("an answer")
}

/// What RESP3 connections are told of a key.
fn changed(key: &str) -> Value {
    Value::Push(vec![Value::bulk("invalidate"), Value::Array(vec![Value::bulk(key)])])
}

#[test]
fn a_write_by_any_node_and_an_end_are_heard_of_at_any() {
    let cluster = Cluster::start(3, 3, 1, 2);
    cluster.await_settled();
    for node in 1..=3 {
        let mut keeper = cluster.client(node);
        say(&mut keeper, "HELLO 3");
        assert_eq!(say(&mut keeper, "CLIENT TRACKING ON"), Value::ok());
        for by in 1..=3 {
            let mut writer = cluster.client(by);
            say(&mut writer, "SET kept old");
            assert_eq!(say(&mut keeper, "GET kept"), Value::bulk("old"));
            say(&mut writer, "SET kept new");
            assert_eq!(keeper.receive().expect("a push"), changed("kept"));
            say(&mut writer, "SET soon 1 PX 300");
            say(&mut keeper, "GET soon");
            assert_eq!(keeper.receive().expect("a push"), changed("soon"));
        }
    }
}

#[test]
fn another_connection_may_hear_instead() {
    let cluster = Cluster::start(2, 2, 1, 2);
    cluster.await_settled();
    let (mut hearer, mut keeper, mut writer) =
        (cluster.client(2), cluster.client(2), cluster.client(1));
    let Value::Integer(id) = say(&mut hearer, "CLIENT ID") else { panic!("a number") };
    say(&mut hearer, "SUBSCRIBE __redis__:invalidate");
    assert_eq!(say(&mut keeper, &format!("CLIENT TRACKING ON REDIRECT {id}")), Value::ok());
    assert_eq!(say(&mut keeper, "CLIENT GETREDIR"), Value::Integer(id));
    say(&mut keeper, "GET kept");
    say(&mut writer, "SET kept 1");
    let told = |keys: Value| {
        Value::Array(vec![Value::bulk("message"), Value::bulk("__redis__:invalidate"), keys])
    };
    assert_eq!(hearer.receive().expect("a message"), told(Value::Array(vec![Value::bulk("kept")])));
    say(&mut writer, "FLUSHALL");
    assert_eq!(hearer.receive().expect("a message"), told(Value::NilArray));
}

#[test]
fn keys_that_a_script_reads_are_tracked_at_any_node() {
    const READ: &str = "return redis.call('GET', ARGV[1])";
    const LIBRARY: &str = "#!lua name=l\nredis.register_function{function_name='read', \
        callback=function(_, args) return redis.call('GET', args[1]) end, flags={'no-writes'}}";
    for r in [1, 2] {
        let cluster = Cluster::with(Options::new(3, 3, r, 2).together());
        cluster.await_settled();
        let mut writer = cluster.client(3);
        assert_eq!(writer.call(&["FUNCTION", "LOAD", LIBRARY]).unwrap(), Value::bulk("l"));
        for node in [1, 2] {
            let mut keeper = cluster.client(node);
            say(&mut keeper, "HELLO 3");
            assert_eq!(say(&mut keeper, "CLIENT TRACKING ON OPTIN"), Value::ok());
            for (call, is_queued) in [
                (&["EVAL_RO", READ, "1", "kept", "kept"][..], false),
                (&["EVAL", READ, "1", "other", "kept"], false),
                (&["EVAL", READ, "0", "kept"], true),
                (&["FCALL_RO", "read", "1", "kept", "kept"], false),
            ] {
                keeper.call(&["EVAL", READ, "0", "uncached"]).expect("an answer");
                say(&mut keeper, "CLIENT CACHING YES");
                if is_queued {
                    say(&mut keeper, "MULTI");
                }
                assert_eq!(keeper.call(call).expect("an answer").error_code(), None);
                if is_queued {
                    say(&mut keeper, "EXEC");
                }
                for key in ["uncached", "other", "kept"] {
                    assert_eq!(say(&mut writer, &format!("SET {key} 1")), Value::ok());
                }
                let push = keeper.receive().map_err(|why| why.kind());
                assert_eq!(push, Ok(changed("kept")), "R={r}, n{node}: {call:?}");
            }
        }
    }
}
