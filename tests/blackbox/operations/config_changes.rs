//! Settings that must match on every node. A node started with different values is rejected and
//! serves no requests. Those that may change are changed by a rolling restart.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(20);

/// Waits until all of `nodes` have logged `words`.
fn await_logged(cluster: &Cluster, nodes: &[usize], words: &str) {
    for &node in nodes {
        until(&format!("n{node} logs {words:?}"), SOON, || {
            if cluster.log_text(node).contains(words) { Ok(()) } else { Err(String::new()) }
        });
    }
}

fn set(client: &mut Client, key: &str, value: &str) {
    until(&format!("{key} is written"), SOON, || match client.call(&["SET", key, value]) {
        Ok(reply) if reply == Value::ok() => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn node_with_different_r_and_w_is_rejected_and_serves_no_stale_read() {
    let mut cluster = Cluster::start(3, 3, 2, 2);
    set(&mut cluster.client(1), "key", "old");
    cluster.terminate(3);
    cluster.set_contract(1, 2, "");
    cluster.launch(3);
    await_logged(&cluster, &[1, 2, 3], "was started with --r 2 --w 2, n3 with --r 1 --w 2");
    set(&mut cluster.client(1), "key", "new");
    cluster.kill(1);
    cluster.kill(2);
    let mut mismatched = cluster.client(3);
    for _ in 0..30 {
        let reply = mismatched.run("GET key").expect("an answer");
        assert!(reply.is_rejection(), "{reply:?}");
        thread::sleep(Duration::from_millis(50));
    }
    // The others restart with the original settings. n3 stays out until its settings match.
    cluster.set_contract(2, 2, "");
    cluster.launch(1);
    cluster.launch(2);
    cluster.await_node(1);
    cluster.await_node(2);
    assert!(mismatched.run("GET key").expect("an answer").is_rejection());
    cluster.terminate(3);
    cluster.restart(3);
    cluster.await_settled();
    assert_eq!(cluster.client(3).run("GET key").expect("an answer"), Value::bulk("new"));
}

#[test]
fn config_mismatch_is_named_in_both_logs() {
    for (words, named) in [
        ("--n 2", "n1 was started with --n 3, n2 with --n 2"),
        ("--vnodes 128", "n1 was started with --vnodes 256, n2 with --vnodes 128"),
        ("--members", "n1 and n2 were started with other --members"),
        ("--cluster other", "another cluster"),
        ("--secret", "secret"),
    ] {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2));
        cluster.terminate(2);
        fs::remove_dir_all(cluster.data_dir(2)).expect("its directory");
        match words {
            "--secret" => cluster.set_secret("another", ""),
            "--members" => cluster.add_phantom_member("127.0.0.1"),
            "--n 2" => cluster.set_n(2),
            words => cluster.set_args(words),
        }
        cluster.launch(2);
        await_logged(&cluster, &[1, 2], named);
        set(&mut cluster.client(1), "key", "value");
        let answer = cluster.client(2).run("GET key").expect("an answer");
        assert!(answer.is_rejection(), "{words}: {answer:?}");
    }
}

/// Returns the context token of `key`.
fn token(client: &mut Client, key: &str) -> String {
    match client.call(&["KV.GET", key]) {
        Ok(Value::Array(flat)) => {
            String::from_utf8_lossy(flat[7].last_string().expect("a token")).into_owned()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn secret_is_rotated_node_by_node_under_load() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    set(&mut cluster.client(1), "key", "value");
    let before = token(&mut cluster.client(1), "key");
    let is_over = Arc::new(AtomicBool::new(false));
    let clients = (1..=3).map(|node| {
        let (address, is_over) = (cluster.address(node), Arc::clone(&is_over));
        thread::spawn(move || {
            let (mut client, mut number) = (None, 0);
            while !is_over.load(Ordering::SeqCst) {
                let Some(open) = &mut client else {
                    client = Client::connect(address).ok();
                    thread::sleep(Duration::from_millis(5));
                    continue;
                };
                match open.call(&["SET", &format!("n{node}"), &(number + 1).to_string()]) {
                    Ok(reply) if reply == Value::ok() => number += 1,
                    // Expected during a restart: the outcome is unknown, or the node is down or
                    // still starting.
                    Ok(reply)
                        if reply.is_rejection() || reply.error_code() == Some("UNCERTAIN") => {}
                    Ok(reply) => panic!("{reply:?}"),
                    Err(_) => client = None,
                }
            }
            number
        })
    });
    let clients: Vec<_> = clients.collect();
    let info_fields = |cluster: &Cluster, node| {
        let mut client = cluster.client(node);
        let info_field = |name| client.info("peers", name).expect("an answer");
        ["secret_also_unknown_to", "secret_also_used_by"].map(info_field)
    };

    cluster.set_args("--secret-also new-one");
    cluster.terminate(1);
    cluster.restart(1);
    cluster.await_settled();
    assert_eq!(info_fields(&cluster, 1), ["n2,n3", ""].map(str::to_owned));
    cluster.rolling_restart();
    let old = crate::support::cluster::SECRET;
    cluster.set_secret("new-one", "");
    cluster.set_arg_list(&["--secret-also", old]);
    assert_eq!(info_fields(&cluster, 2)[0], "", "all know the new one");
    cluster.terminate(1);
    cluster.restart(1);
    cluster.await_settled();
    assert_eq!(info_fields(&cluster, 1), ["", "n2,n3"].map(str::to_owned));
    cluster.rolling_restart();
    assert_eq!(
        info_fields(&cluster, 3),
        ["", ""].map(str::to_owned),
        "no node needs the old secret"
    );
    let mut client = cluster.client(2);
    let reply = client.call(&["KV.SET", "key", "other", "CONTEXT", &before]).expect("an answer");
    assert_eq!(reply, Value::ok(), "a token from before is good");
    cluster.set_args("");
    cluster.rolling_restart();

    is_over.store(true, Ordering::SeqCst);
    for (node, client) in (1..=3).zip(clients) {
        let number: u64 = client.join().expect("every answer was right");
        assert!(number > 0);
        let stored = cluster.client(node % 3 + 1).call(&["GET", &format!("n{node}")]).unwrap();
        let Value::Bulk(stored) = stored else { panic!("{stored:?}") };
        let stored: u64 = String::from_utf8_lossy(&stored).parse().expect("a number");
        assert!(stored == number || stored == number + 1, "n{node}: {stored} for {number}");
    }
    assert!(!(1..=3).any(|node| cluster.log_text(node).contains("new-one")));

    // A node with only the old secret is rejected. A new node with only the new secret is accepted.
    cluster.terminate(3);
    fs::remove_dir_all(cluster.data_dir(3)).expect("its directory");
    cluster.set_secret(old, "");
    cluster.launch(3);
    await_logged(&cluster, &[1, 2], "n3 was rejected");
    cluster.terminate(3);
    fs::remove_dir_all(cluster.data_dir(3)).expect("its directory");
    cluster.set_secret("new-one", "");
    cluster.restart(3);
    cluster.await_settled();
    await_equal(&cluster, 256, SOON);
    assert_eq!(cluster.client(3).run("GET key").expect("an answer"), Value::bulk("other"));
}

#[test]
fn byte_order_mark_in_a_secret_file_makes_no_difference() {
    let mut cluster = Cluster::with(Options::new(2, 2, 1, 2).secret("hush").args("--vnodes 8"));
    assert_eq!(cluster.client(1).run("SET k v").unwrap(), Value::ok());
    let file = cluster.data_dir(2).with_file_name("secret");
    fs::write(&file, "\u{feff}hush\r\n").unwrap();
    cluster.set_secret("", &format!("--vnodes 8 --secret-file {}", file.display()));
    for is_wiped in [false, true] {
        cluster.terminate(2);
        if is_wiped {
            fs::remove_dir_all(cluster.data_dir(2)).unwrap();
        }
        cluster.restart(2);
        cluster.await_settled();
        assert_eq!(cluster.client(2).run("GET k").unwrap(), Value::bulk("v"));
    }
}

#[test]
fn initial_member_started_without_members_stays_in_its_cluster() {
    let mut cluster = Cluster::with(Options::new(3, 3, 2, 2).together().args("--vnodes 8"));
    cluster.omit_members();
    for (is_wiped, value) in [(false, "kept"), (true, "wiped")] {
        cluster.terminate(3);
        if is_wiped {
            fs::remove_dir_all(cluster.data_dir(3)).unwrap();
            cluster.set_args(&format!("--vnodes 8 --join {}", cluster.address(1)));
        }
        assert_eq!(cluster.client(1).call(&["SET", "k", value]).unwrap(), Value::ok());
        cluster.restart(3);
        cluster.await_settled();
        assert_eq!(cluster.client(3).run("GET k").unwrap(), Value::bulk(value));
    }
}
