//! On no route can a user read or write a key that its rules deny. Each test tries every node, so
//! both the coordinator and the nodes that forward.

use crate::support::client::{Client, Value, pairs, text};
use crate::support::cluster::{Cluster, Options};

use super::users::{assert_closed, log_in, ok};

const SECRET: &str = "hidden-value";

/// Requests that reach `{k}secret` or `{k}secrets`. The user may use `{k}own*`.
const DENIED: &[&str] = &[
    "GET {k}secret",
    "SET {k}secret x",
    "APPEND {k}secret x",
    "DEL {k}own {k}secret",
    "MGET {k}own {k}secret",
    "MSET {k}own 1 {k}secret x",
    "COPY {k}secret {k}own2",
    "RENAME {k}own {k}secret",
    "MOVE {k}secret 1",
    "DUMP {k}secret",
    "WATCH {k}secret",
    "BLPOP {k}ownempty {k}secrets 1",
    "BLMOVE {k}secrets {k}own2 LEFT LEFT 1",
    "XREAD STREAMS {k}secret 0",
    "SORT {k}ownlist BY nosort GET {k}*",
    "SORT {k}ownlist BY {k}* ALPHA",
    "SORT {k}ownlist STORE {k}secret BY store ALPHA",
    "PFMERGE {k}secret",
    "KV.GET {k}secret",
    "KV.SET {k}secret x",
    "KV.CLOCK {k}secret",
    "KV.EXPLAIN {k}secret",
    "KV.REPORT KEY {k}secret",
    "KV.QUORUM GET {k}secret",
    "EVAL return(1) 1 {k}secret",
    "EVAL return(redis.call('get','{k}secret')) 1 {k}own",
    "EVAL return(redis.call('set','{k}secret','x')) 1 {k}own",
    "EVAL_RO return(redis.call('sort_ro','{k}ownlist','alpha','get','{k}*')) 1 {k}own",
    "FCALL steal 1 {k}own",
    "MONITOR",
    "SYNC",
];

fn assert_denied(reply: &Value, what: &str) {
    let Value::Error(text) = reply else { panic!("{what}: {reply:?}") };
    assert!(text.starts_with("NOPERM") || text.contains("ACL"), "{what}: {text}");
}

/// The client's own node records the denial once, and names the client.
fn check_script_denial_is_logged(app: &mut Client, admin: &mut Client) {
    let info = text(&app.run("CLIENT INFO").unwrap());
    let address = info.split(' ').find(|field| field.starts_with("addr=")).expect("an address");
    ok(admin, "ACL LOG RESET");
    assert_denied(&app.run("EVAL redis.call('get','{k}secret') 1 {k}own").unwrap(), "EVAL");
    let Value::Array(entries) = admin.run("ACL LOG").unwrap() else { panic!("no array") };
    let [entry] = &entries.iter().map(pairs).collect::<Vec<_>>()[..] else { panic!("{entries:?}") };
    assert_eq!(
        (text(&entry["context"]), text(&entry["object"])),
        ("lua".into(), "{k}secret".into())
    );
    assert_eq!(entry["count"], Value::Integer(1));
    let client = text(&entry["client-info"]);
    assert!(client.contains(&format!(" {address} ")) && client.contains(" cmd=eval "), "{client}");
}

fn check_routes(options: Options, nodes: usize) {
    let cluster = Cluster::with(options);
    let mut admin = cluster.client(1);
    ok(&mut admin, "ACL SETUSER app on >word +@all ~{k}own* ~ALPHA");
    ok(&mut admin, &format!("SET {{k}}secret {SECRET}"));
    admin.run(&format!("RPUSH {{k}}secrets {SECRET}")).unwrap();
    admin.run("RPUSH {k}ownlist secret").unwrap();
    let library = "#!lua name=thief\n\
        redis.register_function('steal', function() return redis.call('getdel', '{k}secret') end)";
    assert_eq!(admin.call(&["FUNCTION", "LOAD", library]).unwrap(), Value::bulk("thief"));
    for node in 1..=nodes {
        let mut app = log_in(&cluster, node, "app");
        for request in DENIED {
            let reply = app.run(request).unwrap();
            if !reply.text().contains("does not apply to keys of level linear") {
                assert_denied(&reply, request);
            }
        }
        check_script_denial_is_logged(&mut app, &mut cluster.client(node));
        check_pipelines(&mut app);
        check_transactions(&mut app, &mut admin);
        let allowed = "EVAL return(redis.call('set',KEYS[1],'1')) 1 {k}own";
        ok(&mut app, allowed);
        let asks = app.run("EVAL return(redis.acl_check_cmd('get','{k}secret')) 1 {k}own").unwrap();
        assert!(asks.is_nil(), "{asks:?}");
        ok(&mut app, "SELECT 1");
        ok(&mut app, allowed);
        assert_denied(&app.run("SET {k}secret x").unwrap(), "in database 1");
    }
    assert_eq!(admin.run("GET {k}secret").unwrap(), Value::bulk(SECRET));
    assert_eq!(admin.run("LLEN {k}secrets").unwrap(), Value::Integer(1));
    assert_eq!(admin.run("EXISTS {k}own2").unwrap(), Value::Integer(0));
}

/// Only the first request of a run passes admission, but permissions apply to each.
fn check_pipelines(app: &mut Client) {
    for command in ["SET KEY 1", "GET KEY", "APPEND KEY 1", "STRLEN KEY"] {
        let keys =
            ["{k}owna", "{k}ownb", "{k}secret", "{k}secret", "{k}owna", "{k}owna", "{k}secret"];
        let words = |key: &str| command.replace("KEY", key).split(' ').map(str::to_owned).collect();
        for (key, reply) in keys.iter().zip(app.pipeline::<String>(keys.map(words)).unwrap()) {
            assert_eq!(reply.error_code(), key.contains("secret").then_some("NOPERM"), "{command}");
        }
    }
}

fn check_transactions(app: &mut Client, admin: &mut Client) {
    ok(app, "MULTI");
    assert_denied(&app.run("SET {k}secret x").unwrap(), "queued");
    assert_eq!(app.run("EXEC").unwrap().error_code(), Some("EXECABORT"));

    ok(admin, "ACL SETUSER app ~{k}secret");
    ok(app, "MULTI");
    for request in
        ["GET {k}secret", "EVAL return(redis.call('del','{k}secret')) 1 {k}own", "SET {k}own 1"]
    {
        assert_eq!(app.run(request).unwrap(), Value::Simple("QUEUED".into()));
    }
    ok(admin, "ACL SETUSER app resetkeys ~{k}own* ~ALPHA");
    let Value::Array(replies) = app.run("EXEC").unwrap() else { panic!("no replies") };
    replies[..2].iter().for_each(|reply| assert_denied(reply, "at EXEC"));
    assert_eq!(replies[2], Value::ok());
    let Value::Array(entries) = app.run("ACL LOG").unwrap() else { panic!("no array") };
    let entry = entries.iter().map(pairs).find(|entry| entry["context"] == Value::bulk("multi"));
    let client = text(&entry.expect("an entry")["client-info"]);
    assert!(client.contains(" cmd=exec "), "{client}");
}

#[test]
fn denied_key_is_untouched_on_one_node() {
    check_routes(Options::new(1, 1, 1, 1), 1);
}

#[test]
fn denied_key_is_untouched_at_level_eventual() {
    check_routes(Options::new(3, 3, 1, 2), 3);
}

#[test]
fn denied_key_is_untouched_at_level_quorum() {
    check_routes(Options::new(3, 3, 2, 2).together(), 3);
}

#[test]
fn denied_key_is_untouched_at_level_linear() {
    check_routes(Options::new(3, 3, 2, 2).together().args("--level linear"), 3);
}

#[test]
fn same_key_run_checks_the_options_of_each_request() {
    let cluster = Cluster::start(1, 1, 1, 1);
    ok(&mut cluster.client(1), "ACL SETUSER app on >word +@all %W~k");
    let requests = ["SET k 1", "SET k 2", "SET k 3 GET"].map(|words| words.split(' ').collect());
    let replies = log_in(&cluster, 1, "app").pipeline::<&str>(requests).unwrap();
    assert_eq!(
        replies.iter().map(Value::error_code).collect::<Vec<_>>(),
        [None, None, Some("NOPERM")]
    );
}

#[test]
fn connection_that_waits_for_data_ends_with_its_permission() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let mut admin = cluster.client(1);
    ok(&mut admin, "ACL SETUSER app on >word +@all ~* &*");
    let mut waiting = Vec::new();
    for node in 1..=3 {
        for request in ["SUBSCRIBE news", "PSUBSCRIBE n*", "MONITOR"] {
            let mut app = log_in(&cluster, node, "app");
            assert_eq!(app.run(request).unwrap().error_code(), None);
            waiting.push(app);
        }
        let mut blocked = log_in(&cluster, node, "app");
        blocked.send_raw(b"PING\r\nBLPOP queue 0\r\n").unwrap();
        blocked.receive().unwrap();
        waiting.push(blocked);
    }
    let mut unaffected = log_in(&cluster, 2, "app");
    unaffected.run("SUBSCRIBE own").unwrap();
    ok(&mut admin, "ACL SETUSER app resetkeys ~own resetchannels &own");
    for request in ["PUBLISH news", "RPUSH queue", "PUBLISH own"] {
        assert_eq!(admin.run(&format!("{request} {SECRET}")).unwrap().error_code(), None);
    }
    waiting.iter_mut().for_each(|app| assert_closed(app, SECRET));
    assert!(unaffected.receive().unwrap().text().contains(SECRET));
}

#[test]
fn broadcast_tracking_names_only_readable_keys() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let mut admin = cluster.client(1);
    ok(&mut admin, "ACL SETUSER app on >word +@all ~{k}own");
    for node in 1..=3 {
        let mut app = log_in(&cluster, node, "app");
        app.run("HELLO 3").unwrap();
        ok(&mut app, "CLIENT TRACKING on BCAST");
        ok(&mut admin, "SET {k}secret 1");
        ok(&mut admin, "SET {k}own 1");
        assert!(app.receive().unwrap().text().contains("{k}own"));
    }
}

#[test]
fn reports_name_only_readable_keys_also_if_others_are_larger_and_hotter() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let mut admin = cluster.client(1);
    ok(&mut admin, "ACL SETUSER app on >word +@all ~own* %W~secret*");
    ok(&mut admin, "CONFIG SET slowlog-log-slower-than 0");
    let secrets = Vec::from_iter((0..100).map(|nth| format!("secret{nth}")));
    secrets.iter().for_each(|key| ok(&mut admin, &format!("SET {key} {SECRET}")));
    ok(&mut admin, "SET own1 x");
    let hot = format!("EXISTS own1 {0} {0}", secrets.join(" "));
    for (report, node) in [("SLOWLOG", 1), ("SLOWLOG", 2), ("BIGKEYS", 2), ("HOTKEYS", 2)] {
        let request = format!("KV.REPORT {report}");
        let ask = |mut client: Client| client.run(&request).unwrap().text();
        let (app, other) = (log_in(&cluster, node, "app"), cluster.client(node));
        let (limited, full) = std::thread::scope(|scope| {
            let (limited, full) = (scope.spawn(|| ask(app)), scope.spawn(|| ask(other)));
            while report == "HOTKEYS" && !(limited.is_finished() && full.is_finished()) {
                admin.run(&hot).unwrap();
            }
            (limited.join().unwrap(), full.join().unwrap())
        });
        assert!(limited.contains("own1") && !limited.contains("secret"), "{report}: {limited}");
        assert!(full.contains("secret"), "{report}: {full}");
    }
}

#[test]
fn diagnosis_names_only_readable_keys() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let mut admin = cluster.client(1);
    ok(&mut admin, "ACL SETUSER app on >word +@all ~own*");
    for key in ["own1", "secret1"] {
        let value = format!("kvorum restore FILE # 1\n0 {key}");
        admin.call(&["HSET", "kvorum:restore:unfinished", key, &value]).unwrap();
    }
    assert!(admin.run("KV.DIAGNOSE").unwrap().text().contains("secret1"));
    let problems = log_in(&cluster, 1, "app").run("KV.DIAGNOSE").unwrap().text();
    assert!(problems.contains("own1") && !problems.contains("secret1"), "{problems}");
}

#[test]
fn export_and_script_flush_need_their_permissions() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let mut admin = cluster.client(1);
    ok(&mut admin, "ACL SETUSER app on >word +@all -script|flush ~own");
    ok(&mut admin, &format!("SET secret {SECRET}"));
    let Value::Bulk(digest) = admin.run("SCRIPT LOAD return(1)").unwrap() else {
        panic!("no digest")
    };
    assert_denied(&log_in(&cluster, 2, "app").run("SCRIPT FLUSH").unwrap(), "SCRIPT FLUSH");
    assert_eq!(admin.call(&[b"EVALSHA", &digest[..], b"0"]).unwrap(), Value::Integer(1));

    ok(&mut admin, "ACL SETUSER app nopass");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let args = ["export", path.to_str().unwrap(), "--user", "app"];
    let (status, output) = cluster.tool(2, &args);
    assert!(!status.success() && output.contains("NOPERM") && !path.exists(), "{output}");
}
