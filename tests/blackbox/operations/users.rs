//! ACL users in a cluster: made once and valid everywhere, their files, and the audit log.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::support::admin::launch_joiner;
use crate::support::client::{Client, Value, pairs};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

#[track_caller]
pub(super) fn ok(client: &mut Client, request: &str) {
    assert_eq!(client.run(request).unwrap(), Value::ok(), "{request}");
}

/// A connection of `user`, whose password is `word`.
#[track_caller]
pub(super) fn log_in(cluster: &Cluster, node: usize, user: &str) -> Client {
    let mut client = Client::connect(cluster.address(node)).unwrap();
    ok(&mut client, &format!("AUTH {user} word"));
    client
}

/// Checks that the node closes the connection without sending `secret`.
#[track_caller]
pub(super) fn assert_closed(client: &mut Client, secret: &str) {
    let rest = client.receive_until_closed().expect("the connection is closed");
    assert!(!String::from_utf8_lossy(&rest).contains(secret));
}

/// Whether `user` can log in, by the first reply that is not LOADING. It polls from the node's
/// first moment, so a short time with outdated users would show.
fn can_log_in(cluster: &Cluster, node: usize, user: &str) -> bool {
    until("a decision about the login", WITHIN, || {
        let reply = Client::connect(cluster.address(node))
            .and_then(|mut client| client.run(&format!("AUTH {user} word")));
        match reply.map_err(|why| why.to_string())? {
            reply if reply.error_code() == Some("LOADING") => Err("LOADING".to_owned()),
            reply => Ok(reply == Value::ok()),
        }
    })
}

fn copy_dir(from: &Path, to: &Path) {
    assert!(
        std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success()
    );
}

#[test]
fn user_is_valid_everywhere_at_once_on_a_new_member_and_without_a_majority() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 1).joiners(1));
    let requests = ["ACL SETUSER app on >word +@all ~*", "AUTH app word", "ACL WHOAMI"];
    let replies = cluster.client(2).pipeline::<&str>(requests.map(|one| one.split(' ').collect()));
    assert_eq!(replies.unwrap()[2], Value::bulk("app"));
    (1..=3).for_each(|node| drop(log_in(&cluster, node, "app")));
    let joined = launch_joiner(&mut cluster, 1);
    assert!(can_log_in(&cluster, joined, "app"));

    (1..=joined).for_each(|node| cluster.kill(node));
    cluster.launch(3);
    assert!(can_log_in(&cluster, 3, "app"));
}

#[test]
fn concurrent_changes_of_one_user_all_take_effect() {
    let cluster = Cluster::start(3, 3, 1, 2);
    std::thread::scope(|scope| {
        for (node, mut client) in (1..=3).map(|node| (node, cluster.client(node))) {
            scope.spawn(move || {
                (0..5).for_each(|n| ok(&mut client, &format!("ACL SETUSER app ~key{node}{n}")))
            });
        }
    });
    assert_eq!(cluster.client(1).run("ACL LIST").unwrap().text().matches("~key").count(), 15);
}

#[test]
fn deleting_a_user_closes_its_connections_on_every_node() {
    let cluster = Cluster::start(3, 3, 1, 2);
    ok(&mut cluster.client(1), "ACL SETUSER app on >word +@all");
    let mut clients = [1, 2, 3].map(|node| log_in(&cluster, node, "app"));
    assert!(cluster.client(3).run("CLIENT LIST USER app").unwrap().text().contains("user=app"));
    assert_eq!(clients[1].run("ACL DELUSER app unknown").unwrap(), Value::Integer(1));
    clients.iter_mut().for_each(|client| assert_closed(client, "OK"));
}

#[test]
fn deleted_user_is_never_accepted_by_a_node_that_was_down_restored_or_wiped() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    fs::write(
        &file,
        "user down on >word\nuser restored on >word\nuser wiped on >word\nuser kept on >word",
    )
    .unwrap();
    let mut cluster =
        Cluster::with(Options::new(3, 3, 1, 2).args(&format!("--aclfile {}", file.display())));
    ok(&mut cluster.client(1), "ACL SETUSER kept +ping");
    for (node, user) in [(1, "down"), (2, "restored"), (3, "wiped")] {
        let (data, backup) = (cluster.data_dir(node), dir.path().join(user));
        cluster.kill(node);
        copy_dir(&data, &backup);
        if user != "down" {
            cluster.restart(node);
        }
        until("the deletion", WITHIN, || {
            match cluster.client(node % 3 + 1).run(&format!("ACL DELUSER {user}")) {
                Ok(Value::Integer(_)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        if user != "down" {
            cluster.kill(node);
            fs::remove_dir_all(&data).unwrap();
        }
        if user == "restored" {
            fs::rename(&backup, &data).unwrap();
        }
        cluster.launch(node);
        assert!(!can_log_in(&cluster, node, user), "{user}");
        assert!(can_log_in(&cluster, node, "kept"));
        cluster.await_node(node);
        until("a change at the returned node", WITHIN, || {
            match cluster.client(node).run("ACL SETUSER kept on") {
                Ok(reply) if reply == Value::ok() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        (1..=3).for_each(|other| assert!(!can_log_in(&cluster, other, user)));
    }
}

#[test]
fn single_node_follows_edits_of_its_file_and_keeps_later_changes() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    fs::write(&file, "\u{feff}user a on >word\r\nuser b on >word\r\n").unwrap();
    let mut cluster =
        Cluster::with(Options::new(1, 1, 1, 1).args(&format!("--aclfile {}", file.display())));
    let known = |cluster: &Cluster| ["a", "b", "c"].map(|user| can_log_in(cluster, 1, user));
    assert_eq!(known(&cluster), [true, true, false]);
    ok(&mut cluster.client(1), "ACL SAVE");
    cluster.client(1).run("ACL DELUSER a").unwrap();
    cluster.kill(1);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("user b ", "user c ")).unwrap();
    cluster.restart(1);
    assert_eq!(known(&cluster), [false, false, true]);
    ok(&mut cluster.client(1), "ACL LOAD");
    assert_eq!(known(&cluster), [true, false, true]);

    fs::write(&file, "user b on\nuser d hunter2\n").unwrap();
    let refused = cluster.client(1).run("ACL LOAD").unwrap().text();
    assert!(refused.contains("users.acl:2: rule 1 of user 'd'"), "{refused}");
    assert_eq!(known(&cluster), [true, false, true]);
    cluster.kill(1);
    let (status, log) = cluster.launch_expecting_exit(1);
    assert_eq!(status.code(), Some(2), "systemd would restart it");
    assert!(log.contains("users.acl:2") && !log.contains("hunter2"), "{log}");
}

#[test]
fn logs_record_denials_and_changes_without_passwords() {
    let dir = tempfile::tempdir().unwrap();
    let audit = dir.path().join("audit.jsonl");
    let flags = format!("--audit-log {} --slowlog-log-slower-than 0", audit.display());
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args(&flags));
    let (mut admin, mut monitor) = (cluster.client(1), cluster.client(1));
    ok(&mut monitor, "MONITOR");
    ok(&mut admin, "ACL SETUSER app on >word >hunter2 +get +eval");
    ok(&mut admin, "CONFIG SET requirepass hunter2");
    admin.run("KV.QUORUM R 1 AUTH hunter2").unwrap();
    let mut app = log_in(&cluster, 1, "app");
    app.call(&["AUTH", "x\"}\n{\u{1b}", "hunter2"]).unwrap();
    for request in ["GET k", "GET k", "SET k 1", "EVAL redis.call('get','k') 0"] {
        assert!(app.run(request).unwrap().error_code().is_some());
    }
    let Value::Array(denials) = admin.run("ACL LOG").unwrap() else { panic!("no entries") };
    let summary = |entry: &Value| {
        let Value::Array(fields) = entry else { panic!("no entry") };
        (fields[1].clone(), fields[3].clone(), fields[5].clone())
    };
    let expected = [
        (1, "key", "lua"),
        (1, "command", "toplevel"),
        (2, "key", "toplevel"),
        (1, "auth", "toplevel"),
    ];
    let expected =
        expected.map(|(count, why, at)| (Value::Integer(count), Value::bulk(why), Value::bulk(at)));
    assert_eq!(denials.iter().map(summary).collect::<Vec<_>>(), expected);
    assert_eq!(pairs(&denials[3])["object"], Value::bulk("AUTH"), "as the client has spelled it");
    assert_eq!(admin.info("stats", "acl_access_denied_key").unwrap(), "3");

    let mut shown = admin.run("SLOWLOG GET -1").unwrap().text() + &cluster.log_text(1);
    admin.run("ECHO end").unwrap();
    while !shown.contains("ECHO") {
        shown += &monitor.receive().unwrap().text();
    }
    let lines = fs::read_to_string(audit).unwrap();
    assert!(lines.is_ascii() && !(shown + &lines).contains("hunter2"));
    let events = lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let mut events: Vec<_> =
        events.map(|event| event["event"].as_str().unwrap().to_owned()).collect();
    events.sort();
    let expected =
        [("admin_command", 3), ("command_denied", 4), ("login_failed", 1), ("users_changed", 1)];
    assert_eq!(
        events,
        expected.iter().flat_map(|(name, count)| vec![*name; *count]).collect::<Vec<_>>()
    );
}

#[test]
fn client_without_a_login_cannot_make_the_node_hold_much() {
    let cluster = Cluster::start(1, 1, 1, 1);
    ok(&mut cluster.client(1), "ACL SETUSER default off");
    for start in ["*2\r\n$4\r\nAUTH\r\n$100000\r\n", "*1000\r\n"] {
        let mut stranger = Client::connect(cluster.address(1)).unwrap();
        assert_eq!(stranger.run("GET k").unwrap().error_code(), Some("NOAUTH"));
        stranger.send_raw(start.as_bytes()).unwrap();
        assert!(stranger.receive().unwrap().text().contains("unauthenticated"));
        assert_closed(&mut stranger, "OK");
    }
}

#[test]
fn users_are_refused_beside_an_open_peer_port() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).secret("").args("--bind 0.0.0.0"));
    let refused = cluster.client(1).run("ACL SETUSER app").unwrap().text();
    assert!(refused.contains("peer port without a secret"), "{refused}");
    cluster.kill(1);
    cluster.add_args(&["--acl-users", "user app"]);
    let (status, log) = cluster.launch_expecting_exit(1);
    assert!(status.code() == Some(2) && log.contains("peer port without a secret"), "{log}");
}

#[test]
fn change_beside_many_users_is_appended_and_survives_a_crash() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    let paths = ["users", "group"].map(|name| cluster.data_dir(1).join(name));
    let read_files = || paths.each_ref().map(|path| fs::read(path).unwrap());
    let (mut client, pattern) = (cluster.client(1), "k".repeat(500));
    for nth in 0..30 {
        ok(&mut cluster.client(nth % 3 + 1), &format!("ACL SETUSER u{nth} on >word ~{pattern}"));
    }
    until("a change only appends to both files", WITHIN, || {
        let before = read_files();
        ok(&mut client, "ACL SETUSER last on >word");
        let is_appended = |(new, old): (&Vec<u8>, &Vec<u8>)| new != old && new.starts_with(old);
        read_files()
            .iter()
            .zip(&before)
            .all(is_appended)
            .then_some(())
            .ok_or("rewritten".to_owned())
    });
    assert_eq!(client.run("ACL DELUSER u7").unwrap(), Value::Integer(1));
    let (users, before) = (client.run("ACL LIST").unwrap(), read_files());

    (2..=3).for_each(|node| cluster.kill(node));
    cluster.terminate(1);
    assert!(read_files().iter().zip(&before).all(|(new, old)| !new.starts_with(old)), "compacted");
    (2..=3).for_each(|node| cluster.launch(node));
    for node in 2..=3 {
        assert!(can_log_in(&cluster, node, "last") && !can_log_in(&cluster, node, "u7"));
        assert_eq!(cluster.client(node).run("ACL LIST").unwrap(), users);
    }
}
