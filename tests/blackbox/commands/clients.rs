//! Commands that act on other connections: CLIENT PAUSE, LIST and KILL.

use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

const NO_WRITES: &str = "#!lua flags=no-writes\nreturn 1";

fn run(client: &mut Client, line: &str) -> Value {
    client.run(line).expect("an answer")
}

#[test]
fn pause_of_writes_holds_up_exactly_the_requests_that_may_write() {
    const LIBRARY: &str = "#!lua name=l\nredis.register_function('writes', function() return 1 end) \
        redis.register_function{function_name='reads', callback=function() return 1 end, \
        flags={'no-writes'}}";
    let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
    cluster.await_settled();
    let [mut admin, mut queued] = [(); 2].map(|()| cluster.client(2));
    admin.call(&["FUNCTION", "LOAD", LIBRARY]).expect("an answer");
    run(&mut queued, "MULTI");
    run(&mut queued, "SET a 1");
    assert_eq!(run(&mut admin, "CLIENT PAUSE 600000 WRITE"), Value::ok());

    for request in [
        &["MULTI"][..],
        &["FCALL", "reads", "0"],
        &["GET", "a"],
        &["EVAL_RO", "return 1", "0"],
        &["EXEC"],
        &["EVAL", NO_WRITES, "0"],
        &["FCALL", "reads", "0"],
        &["KV.QUORUM", "R", "2", "GET", "a"],
    ] {
        assert_eq!(admin.call(request).expect("it is not paused").error_code(), None);
    }
    queued.send(&["EXEC"]).expect("it is sent");
    let mut paused = vec![queued];
    for request in [
        &["SET", "a", "1"][..],
        &["EVAL", "return 1", "0"],
        &["FCALL", "writes", "0"],
        &["PUBLISH", "news", "1"],
        &["SPUBLISH", "news", "1"],
        &["PFCOUNT", "visitors"],
        &["KV.QUORUM", "W", "2", "SET", "a", "1"],
    ] {
        let mut client = cluster.client(2);
        client.send(request).expect("it is sent");
        paused.push(client);
    }
    until("all writers count as blocked", WITHIN, || {
        let count = admin.info("clients", "blocked_clients").expect("INFO");
        if count == paused.len().to_string() { Ok(()) } else { Err(count) }
    });
    assert_eq!(run(&mut admin, "GET a"), Value::Nil);
    run(&mut admin, "CLIENT UNPAUSE");
    for client in &mut paused {
        assert_eq!(client.receive().expect("an answer").error_code(), None);
    }
    assert_eq!(admin.info("clients", "blocked_clients").expect("INFO"), "0");
}

#[test]
fn pause_holds_up_its_own_pipeline_beyond_the_idle_timeout() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--timeout 1"));
    let mut paused = cluster.client(1);
    paused.send_raw(b"CLIENT PAUSE 600000 WRITE\r\nINCR n\r\n").expect("it is sent");
    assert_eq!(paused.receive().expect("an answer"), Value::ok());
    cluster.client(1).receive_until_closed().expect("a younger idle connection times out");
    assert_eq!(run(&mut cluster.client(1), "GET n"), Value::Nil);
    run(&mut cluster.client(1), "CLIENT UNPAUSE");
    assert_eq!(paused.receive().expect("an answer"), Value::Integer(1));
}

#[test]
fn list_and_kill_select_the_same_clients() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let [mut admin, mut worker, mut spared] = [(); 3].map(|()| cluster.client(1));
    for client in [&mut admin, &mut worker, &mut spared] {
        run(client, "CLIENT SETINFO LIB-NAME jobs");
    }
    run(&mut spared, "SELECT 4");
    let mut count = |filters: &str| {
        let listed = run(&mut admin, &format!("CLIENT LIST {filters}"));
        String::from_utf8_lossy(listed.last_string().expect("a text")).lines().count()
    };
    assert_eq!(count("LIB-NAME jobs NOT-DB 4"), 2);
    assert_eq!(count("LIB-NAME jobs NOT-DB 4 SKIPME yes"), 1);
    assert_eq!(run(&mut admin, "CLIENT KILL LIB-NAME jobs MAXAGE 100000"), Value::Integer(0));
    assert_eq!(run(&mut admin, "CLIENT KILL LIB-NAME jobs NOT-DB 4"), Value::Integer(1));
    assert!(worker.run("PING").is_err());
    assert_eq!(run(&mut spared, "ECHO here"), Value::bulk("here"));
}
