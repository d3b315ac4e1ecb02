//! A cluster with a password and no secret admits no node that lacks the password, and no error
//! prints a password or secret.

use std::fs;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::program;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

fn without_secret() -> Options {
    Options::new(3, 3, 1, 2).secret("").args("--vnodes 16")
}

fn client(cluster: &Cluster, node: usize, password: Option<&str>) -> Result<Client, String> {
    let mut client = Client::connect(cluster.address(node)).map_err(|error| error.to_string())?;
    match password.map(|password| client.call(&["AUTH", password])) {
        None => Ok(client),
        Some(Ok(reply)) if reply == Value::ok() => Ok(client),
        Some(other) => Err(format!("AUTH: {other:?}")),
    }
}

/// Waits until `node` has a write confirmed by all three nodes.
fn await_replication(cluster: &Cluster, node: usize, password: Option<&str>) {
    until("a write reaches all nodes", WITHIN, || {
        match client(cluster, node, password)?.run("KV.QUORUM W 3 SET card 4111") {
            Ok(reply) if reply == Value::ok() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn await_unproved(cluster: &Cluster, node: usize, password: &str, expected: &str) {
    until("the peers that have not proved the password", WITHIN, || {
        match client(cluster, node, Some(password))?.info("peers", "password_unproved_by") {
            Ok(peers) if peers == expected => Ok(()),
            other => Err(format!("n{node}: {other:?}")),
        }
    });
}

/// Restarts `node` with another password, and waits until it replicates again.
fn restart_with(cluster: &mut Cluster, node: usize, password: Option<&str>) {
    assert!(cluster.terminate(node).success());
    cluster.set_password(password);
    cluster.launch(node);
    await_replication(cluster, node, password);
}

/// Starts `node` with an empty directory and `password`: both ends reject the link.
fn assert_replacement_is_rejected(cluster: &mut Cluster, node: usize, password: Option<&str>) {
    cluster.kill(node);
    fs::remove_dir_all(cluster.data_dir(node)).expect("the directory is removed");
    let logged = cluster.log_text(node).len();
    cluster.set_password(password);
    cluster.launch(node);
    let log = until("a peer and the new node meet", WITHIN, || {
        let log = cluster.log_text(node).split_off(logged);
        let has_met = log.contains("link up") || log.contains("must have the same password");
        if has_met && log.contains("serves clients") { Ok(log) } else { Err(log) }
    });
    assert!(!log.contains("link up"), "{log}");
    let reply = client(cluster, node, password).expect("a connection").run("GET card");
    assert_ne!(reply.expect("an answer"), Value::bulk("4111"));
}

/// The first node connects to its peers, and the last accepts their connections.
#[test]
fn replacement_node_needs_the_password() {
    let mut cluster = Cluster::with(without_secret().password("sesame"));
    for (node, wrong) in [(3, None), (1, None), (3, Some("guess"))] {
        await_replication(&cluster, 2, Some("sesame"));
        assert_replacement_is_rejected(&mut cluster, node, wrong);
        cluster.kill(node);
        fs::remove_dir_all(cluster.data_dir(node)).expect("the directory is removed");
        cluster.set_password(Some("sesame"));
        cluster.restart(node);
    }
}

#[test]
fn joining_node_needs_the_password() {
    let options = Options::new(1, 3, 1, 2).secret("").password("sesame");
    let mut cluster = Cluster::with(options.joiners(1).initial_members_only());
    let joiner = cluster.join();
    cluster.set_password(None);
    cluster.launch(joiner);
    let log = until("the node asks to join", WITHIN, || {
        let log = cluster.log_text(joiner);
        if log.contains("WRONGPASS") || log.contains("joined the cluster through") {
            Ok(log)
        } else {
            Err(log)
        }
    });
    assert!(!log.contains("joined the cluster through"), "{log}");
    cluster.kill(joiner);
    cluster.set_password(Some("sesame"));
    cluster.restart(joiner);
}

/// To its peers, a node of an earlier release is a node without a password, so the first round is
/// also the rolling upgrade.
#[test]
fn password_is_set_changed_and_removed_node_by_node() {
    let mut cluster = Cluster::with(without_secret());
    for password in ["one", "two"] {
        for (node, unproved) in [(2, "n1,n3"), (1, "n3"), (3, "")] {
            restart_with(&mut cluster, node, Some(password));
            await_unproved(&cluster, 2, password, unproved);
        }
        await_unproved(&cluster, 1, password, "");
        await_unproved(&cluster, 3, password, "");
    }
    (1..=3).for_each(|node| restart_with(&mut cluster, node, None));
}

#[test]
fn old_password_stays_rejected_after_a_restart() {
    let mut cluster = Cluster::with(without_secret().password("old"));
    (1..=3).for_each(|node| restart_with(&mut cluster, node, Some("new")));
    (1..=2).for_each(|node| await_unproved(&cluster, node, "new", ""));
    cluster.kill(3);
    for node in 1..=2 {
        cluster.kill(node);
        cluster.launch(node);
        await_unproved(&cluster, node, "new", "");
    }
    cluster.launch(3);
    await_replication(&cluster, 1, Some("new"));
    assert_replacement_is_rejected(&mut cluster, 3, Some("old"));
}

#[test]
fn node_restored_from_a_snapshot_still_demands_the_password_of_its_peers() {
    let mut cluster = Cluster::with(without_secret().password("sesame"));
    assert_eq!(client(&cluster, 1, Some("sesame")).unwrap().run("SAVE").unwrap(), Value::ok());
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.restore_snapshot(1);
    cluster.launch(1);
    await_unproved(&cluster, 1, "sesame", "");
}

#[test]
fn password_from_config_set_guards_the_peer_port() {
    let mut cluster = Cluster::with(without_secret());
    for node in 1..=3 {
        let reply = cluster.client(node).run("CONFIG SET requirepass sesame");
        assert_eq!(reply.expect("an answer"), Value::ok());
    }
    (1..=3).for_each(|node| await_unproved(&cluster, node, "sesame", ""));
    // CONFIG SET is not persisted, and the node must find its peers all the same.
    restart_with(&mut cluster, 2, None);
    cluster.kill(2);
    assert_replacement_is_rejected(&mut cluster, 3, None);
}

#[test]
fn secret_replaces_the_password_node_by_node() {
    let mut cluster = Cluster::with(without_secret().password("sesame"));
    for (secret, also) in
        [("", &["--secret-also", "s"][..]), ("s", &["--secret-also", ""]), ("s", &[])]
    {
        cluster.set_secret(secret, "--vnodes 16");
        cluster.add_args(also);
        (1..=3).for_each(|node| restart_with(&mut cluster, node, Some("sesame")));
    }
}

#[test]
fn empty_secret_also_admits_a_node_without_the_password() {
    let mut cluster = Cluster::with(without_secret().password("sesame"));
    cluster.add_args(&["--secret-also", ""]);
    (1..=2).for_each(|node| restart_with(&mut cluster, node, Some("sesame")));
    cluster.kill(3);
    fs::remove_dir_all(cluster.data_dir(3)).expect("the directory is removed");
    cluster.set_password(None);
    cluster.launch(3);
    await_replication(&cluster, 3, None);
}

#[test]
fn errors_in_settings_do_not_print_secrets() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let assert_hidden = |arguments: &[&str], hint: &str| {
        let mut command = program();
        let output = command.args(arguments).current_dir(&dir).output().expect("it starts");
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {printed}");
        assert!(!printed.contains("c0ffee") && printed.contains(hint), "{arguments:?}: {printed}");
    };
    for (text, hint) in [
        ("secret = c0ffee42", "line 1"),
        ("n = 3\nrequirepass c0ffee42", "line 2"),
        ("requirepass = \"c0ffee42", "line 1"),
        ("secret = \"c0ffee\\q\"", "line 1"),
        ("secret = \"a\"\nsecret = \"c0ffee42\"", "line 2"),
        ("secret\u{a0}= \"c0ffee42\"", "line 1 has a non-ASCII space"),
        ("\"requirepass c0ffee42\" = 1", "line 1"),
        ("log = '''info\nsecret = \"c0ffee42\",x\n'''\nport = 'x secret = c0ffee42'", "k.toml"),
    ] {
        fs::write(dir.path().join("k.toml"), text).expect("a file");
        assert_hidden(&["server", "--config", "k.toml"], hint);
    }
    for (arguments, hint) in [
        (&["server", "--requirepass", "my", "c0ffee42"][..], "unexpected argument"),
        (&["server", "--secret=my", "c0ffee42"], "unexpected argument"),
        (&["server", "--secret", "--c0ffee42"], "a value is required"),
        (&["server", "--requirepass c0ffee42"], "--requirepass"),
        (&["server", "KVORUM_SECRET=c0ffee42"], "unexpected argument"),
        (&["server", "--bind", "::1\nKVORUM_SECRET=c0ffee42"], "--bind"),
        (&["server", "--members", "redis://:c0ffee42@127.0.0.1:1"], "--members"),
        (&["status", "redis://:c0ffee42@127.0.0.1:1"], "unexpected argument"),
        (&["server", "--secret", "c0ffee42", "--colour"], "--colour"),
    ] {
        assert_hidden(arguments, hint);
    }
}
