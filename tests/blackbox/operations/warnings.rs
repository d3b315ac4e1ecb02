//! The tools say when a command weakens a guarantee, and name the cause when one is rejected.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::admin::{WITHIN, await_keyspaces_active, await_status, create_keyspace};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{program, tool_at};
use crate::support::poll::until;

fn three_nodes() -> Cluster {
    Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 16"))
}

/// Asserts that a tool succeeds or fails, and prints each of `texts`.
#[track_caller]
fn assert_prints(cluster: &Cluster, words: &str, succeeds: bool, texts: &[&str]) {
    let (exit, output) = cluster.tool(1, &Vec::from_iter(words.split(' ')));
    let is_right = exit.success() == succeeds && texts.iter().all(|text| output.contains(text));
    assert!(is_right, "{words}: {exit}: {output}");
}

/// Runs a tool on a terminal, types `answer`, and returns what was shown.
fn on_terminal(cluster: &Cluster, words: &str, answer: &str) -> String {
    let line = format!("\"$PROGRAM\" {words} --port {}", cluster.address(1).port());
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh");
    script.env("PROGRAM", program().get_program()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = script.spawn().expect("script (of util-linux) starts");
    let mut keyboard = script.stdin.take().unwrap();
    writeln!(keyboard, "{answer}").unwrap();
    String::from_utf8_lossy(&script.wait_with_output().unwrap().stdout).into_owned()
}

#[test]
fn removal_that_lowers_w_is_announced_and_a_terminal_is_asked() {
    let cluster = &three_nodes();
    create_keyspace(cluster, 1, "lock: LEVEL linear");
    let warnings = [
        "warning: the default keyspace falls from N=3 R=1 W=2 to N=2 R=1 W=1",
        "warning: keyspace \"lock:\" falls from N=3 R=2 W=2 to N=2 R=2 W=2: writes stop",
    ];
    assert_prints(cluster, "cluster plan remove n3", true, &warnings);
    assert_prints(cluster, "cluster plan weight n3 0", true, &warnings);
    let shown = on_terminal(cluster, "cluster commit remove n3", "n");
    assert!(shown.contains("Continue? [y/N]") && shown.contains("cancelled"), "{shown}");
    assert_prints(cluster, "cluster status", true, &["change none", "\nn3 ", "\ncoordinator n1\n"]);
    assert!(cluster.tool(1, &["status"]).1.contains("layout together, coordinator n1"));
    assert_prints(cluster, "cluster commit remove n3 --watch", true, &warnings);
    assert!(cluster.log_text(1).contains("falls from N=3 R=1 W=2"), "{}", cluster.log_text(1));
}

#[test]
fn new_member_at_the_address_of_a_running_one_is_announced() {
    let cluster = &three_nodes();
    let (client, peer) = cluster.member_addresses()[1];
    let commit = format!("cluster commit add n4={client}@{}", peer.port());
    let shown = on_terminal(cluster, &commit, "n");
    assert!(shown.contains("Continue? [y/N]") && shown.contains("cancelled"), "{shown}");
    assert_prints(cluster, "cluster status", true, &["change none"]);
    let warning =
        ["warning: n2 is running at ", "n4 cannot start there", "until `kvorum cluster abort`"];
    assert_prints(cluster, &commit, true, &warning);
    assert_prints(cluster, "cluster abort --watch", true, &["change none"]);
}

/// Starts a fourth node by mistake without `--join`, and then with it. Each start must log its text.
fn follow_remedy_for_missing_join(lists_itself: bool, before: &str, after: &str) {
    let options = Options::new(3, 3, 1, 2).together().joiners(1).args("--vnodes 16");
    let cluster = &mut Cluster::with(options);
    let (node, host) = (cluster.join(), cluster.address(1).to_string());
    let run_until_logged = |cluster: &mut Cluster, text: &str| {
        let start = cluster.log_text(node).len();
        cluster.launch(node);
        until("the node logs the text", WITHIN, || {
            let log = cluster.log_text(node).split_off(start);
            log.contains(text).then_some(()).ok_or(log)
        });
        cluster.terminate(node);
    };
    if !lists_itself {
        cluster.omit_members();
    }
    run_until_logged(cluster, before);
    cluster.omit_members();
    cluster.add_args(&["--join", &host]);
    run_until_logged(cluster, after);
    cluster.wipe(node);
    cluster.restart(node);
    await_status(cluster, 1, |line| line.starts_with("n4 "));
}

#[test]
fn new_node_that_lists_itself_as_an_initial_member_names_the_remedy() {
    let flags = "--join instead of its own entry in --members";
    follow_remedy_for_missing_join(true, flags, "it needs an empty data directory");
}

#[test]
fn new_node_that_has_started_alone_names_the_remedy() {
    follow_remedy_for_missing_join(false, "serves clients on", "instead, stop it and empty ");
}

#[test]
fn single_node_that_looks_like_a_cluster_names_the_setting_that_ends_that() {
    let cluster = &mut Cluster::with(Options::new(1, 1, 1, 1).together());
    assert_prints(cluster, "status", true, &["only database 0", "`--cluster-enabled no`"]);
    cluster.terminate(1);
    cluster.add_args(&["--cluster-enabled", "no"]);
    cluster.restart(1);
    assert_eq!(cluster.client(1).info("cluster", "cluster_enabled").unwrap(), "0");
    let (exit, status) = cluster.tool(1, &["status"]);
    assert!(exit.success() && !status.contains("Redis Cluster"), "{status}");
}

#[test]
fn status_names_a_node_that_cannot_join_while_it_runs() {
    let options = Options::new(3, 3, 1, 2).together().joiners(1).args("--vnodes 16");
    let cluster = &mut Cluster::with(options);
    let node = cluster.join();
    cluster.launch(node);
    let await_warning = |cluster: &Cluster, is_expected: bool| {
        until("the status changes", WITHIN, || {
            let (_, status) = cluster.tool(1, &["status"]);
            let is_shown = status.contains("WARNING: n4 is running, but cannot join.");
            (is_shown == is_expected).then_some(()).ok_or(status)
        });
    };
    await_warning(cluster, true);
    cluster.kill(node);
    await_warning(cluster, false);
}

#[test]
fn status_reports_a_removed_directory_whose_keys_a_backup_saves() {
    let (cluster, dir) = (&Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    assert_eq!(cluster.client(1).run("SET key 1").unwrap(), Value::ok());
    // Unlike a removal, this cannot race with a file that the node creates.
    std::fs::rename(cluster.data_dir(1), cluster.data_dir(1).with_extension("moved")).unwrap();
    let (_, status) = cluster.tool(1, &["status"]);
    assert!(status.contains("CRITICAL: The data directory of n1 was removed"), "{status}");
    assert_prints(cluster, &format!("backup {}", dir.path().display()), true, &["backed up 1 key"]);
}

#[test]
fn status_names_each_node_that_turns_clients_away() {
    let cluster = &mut three_nodes();
    let await_problem = |cluster: &Cluster, text: &str| {
        until("the status has the problem", WITHIN, || {
            let (_, status) = cluster.tool(2, &["status"]);
            status.contains(text).then_some(()).ok_or(status)
        });
    };
    cluster.terminate(3);
    cluster.add_args(&["--databases", "4"]);
    cluster.restart(3);
    await_problem(cluster, "differ in databases: one value on n1 n2, another on n3.");

    let mut admin = cluster.client(3);
    assert_eq!(admin.run("CONFIG SET requirepass other maxclients 1").unwrap(), Value::ok());
    await_problem(cluster, "differ in requirepass: one value on n1 n2, another on n3.");
    await_problem(cluster, "n3 has reached maxclients.");

    let mut looping = cluster.client(1);
    assert_eq!(looping.run("CONFIG SET busy-reply-threshold 100").unwrap(), Value::ok());
    looping.send(&["EVAL", "while true do end", "1", "key"]).unwrap();
    await_problem(cluster, "has run for longer than busy-reply-threshold");
    assert_eq!(cluster.client(2).run("SCRIPT KILL").unwrap(), Value::ok());
}

#[test]
fn node_whose_peer_port_is_taken_starts_no_change() {
    let options = Options::new(3, 3, 1, 2).together().joiners(1).args("--vnodes 16");
    let cluster = &mut Cluster::with(options);
    let (node, host) = (cluster.join(), cluster.address(1).to_string());
    cluster.omit_members();
    cluster.add_args(&["--join", &host]);
    let _taken = std::net::TcpListener::bind(cluster.peer_address(node)).unwrap();
    let (exit, log) = cluster.launch_expecting_exit(node);
    assert!(!exit.success() && log.contains("peer-port"), "{exit}: {log}");
    assert_prints(cluster, "cluster status", true, &["change none"]);
}

#[test]
fn keyspace_is_created_again_only_with_its_own_settings() {
    let cluster = &three_nodes();
    for words in ["bank: LEVEL linear", "loan: WITH bank:", "cart: R 2 W 1"] {
        create_keyspace(cluster, 1, words);
        assert_prints(cluster, &format!("keyspace create {words}"), true, &["exists already"]);
    }
    for words in ["bank: LEVEL quorum", "bank: LEVEL linear FSYNC everysec", "bank: WITH loan:"] {
        assert_prints(cluster, &format!("keyspace create {words}"), false, &["drop it first"]);
    }
}

#[test]
fn keyspace_that_gives_less_than_it_seems_to_is_announced() {
    let cluster = &three_nodes();
    let pattern = ["warning: a prefix is no pattern", "begin with \"lock:\""];
    assert_prints(cluster, "keyspace create lock:* LEVEL linear", true, &pattern);
    let (_, status) = cluster.tool(1, &["status"]);
    assert!(status.contains("WARNING: A prefix is no pattern") && status.contains("drop 'lock:*'"));
    let capped = "warning: too few members for N=5: until more join, it has level quorum (N=3";
    assert_prints(cluster, "keyspace create five: LEVEL quorum N 5", true, &[capped]);
    create_keyspace(cluster, 1, "stock: LEVEL quorum");
    await_keyspaces_active(cluster, &[1], 4);
    let weaker =
        "will follow the default keyspace: level eventual (N=3 R=1 W=2) instead of level quorum";
    assert_prints(cluster, "keyspace drop stock:", true, &[weaker]);
}

#[test]
fn weaker_keyspace_and_restart_with_a_lower_r_are_announced() {
    let mut cluster = Cluster::with(Options::new(3, 3, 2, 2).together().args("--vnodes 16"));
    let weaker = "will have R 1 W 1 instead of level quorum";
    assert_prints(&cluster, "keyspace create s R 1 W 1", true, &[weaker]);
    cluster.terminate(3);
    cluster.set_contract(1, 2, "--vnodes 16");
    cluster.launch(3);
    until("the node warns", WITHIN, || {
        let log = cluster.log_text(3);
        log.contains("the settings lower the default keyspace").then_some(()).ok_or(log)
    });
}

#[test]
fn rejected_keyspace_names_the_word_or_the_key_in_its_way() {
    let cluster = &Cluster::start(1, 1, 1, 1);
    for (options, cause) in [
        ("linear", "\"linear\" is not an option"),
        ("LEVEL=linear", "\"LEVEL=linear\" is not an option"),
        ("REGIONS eu us", "\"us\" is not an option"),
        ("LEVEL", "LEVEL lacks its value"),
        ("--level linear", "write LEVEL without dashes"),
    ] {
        let words = format!("keyspace create x: {options}");
        assert_prints(cluster, &words, false, &[cause, "create cart: LEVEL quorum"]);
    }
    create_keyspace(cluster, 1, "bank: LEVEL linear");
    let mut client = cluster.client(1);
    for words in ["SELECT 5", "SET x:1 v", "SET bank:1 v"] {
        assert_eq!(client.run(words).unwrap(), Value::ok());
    }
    let causes = ["such as \"x:1\" in database 5", "with LEVEL linear the keyspace"];
    assert_prints(cluster, "keyspace create x: LEVEL linear", false, &causes);
    assert_prints(cluster, "keyspace drop bank:", false, &["\"bank:1\" in database 5"]);
}

#[test]
fn change_without_commit_is_not_mistaken_for_recover() {
    for change in ["remove n3", "add n4=host:1 --watch", "replace n3 n4=host:1"] {
        let words = Vec::from_iter(["cluster"].into_iter().chain(change.split(' ')));
        let (exit, output) = tool_at(&words);
        let tip = format!("`kvorum cluster commit {} ...`", words[1]);
        assert!(exit.code() == Some(2) && output.contains(&tip), "{output}");
    }
}
