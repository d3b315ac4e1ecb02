//! The command line for a new user: its error messages, and stopping and restarting a `kvorum dev`
//! cluster.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::dev_cluster::DevCluster;
use crate::support::hosts::{free_ports, program, tool, tool_at};

#[test]
fn log_and_its_filter_name_modules_below_kvorum() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let (dev, output) = DevCluster::start("--nodes 2", dir.path(), "off,kvorum::peer=info");
    let logged: Vec<&String> = output.iter().filter(|line| line.contains("INFO")).collect();
    assert!(logged.iter().any(|line| line.contains("kvorum::peer::link: link up")), "{output:?}");
    assert!(logged.iter().all(|line| line.contains("kvorum::peer::")), "{output:?}");
    dev.terminate();
}

#[test]
fn dev_cluster_is_quiet_by_default_and_keeps_its_data_across_restarts() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let (dev, output) = DevCluster::start("--nodes 2", dir.path(), "");
    assert!(
        !output.iter().any(|line| line.contains("INFO") || line.contains("peer")),
        "{output:?}"
    );
    let mode = fs::metadata(dir.path().join("n1")).expect("a directory").permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    let mut client = dev.client(2);
    assert_eq!(client.run("SET greeting hello").expect("an answer"), Value::ok());
    // This comes before the first election of the metadata group.
    let created = client.run("KV.KEYSPACE CREATE bank: LEVEL linear").expect("an answer");
    assert_eq!(created, Value::ok());
    dev.terminate();
    let (exit, output) = tool(&["dev", "--nodes", "3", "--data-dir"], dir.path());
    assert!(!exit.success() && output.contains("start it with --nodes 2"), "{output}");
    let (dev, output) = DevCluster::start("--nodes 2", dir.path(), "info");
    assert!(output.iter().any(|line| line.contains("INFO")), "{output:?}");
    let mut client = dev.client(2);
    let greeting = client.run("GET greeting").expect("an answer");
    assert_eq!(greeting, Value::bulk("hello"));
    dev.terminate();
}

#[test]
fn dev_cluster_has_regions_whose_state_the_tools_show() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    for (flags, reason) in [
        ("--regions eu,us --home mars", "no member is in that region"),
        ("--regions eu,us --home any --level linear", "HOME any needs level eventual"),
        ("--regions eu,any", "any"),
    ] {
        let words: Vec<&str> = flags.split(' ').collect();
        let (exit, output) =
            tool(&[&["dev"], &words[..], &["--data-dir"]].concat(), &dir.path().join("refused"));
        assert!(!exit.success() && output.contains(reason), "{flags}: {output}");
    }
    let (dev, _) =
        DevCluster::start("--nodes 2 --regions eu,us --home any", &dir.path().join("data"), "");
    let mut client = dev.client(1);
    assert_eq!(client.run("SET greeting hello").expect("an answer"), Value::ok());
    assert_eq!(client.run("WAIT 3 0").expect("an answer"), Value::Integer(3));
    assert_eq!(dev.client(4).run("GET greeting").expect("an answer"), Value::bulk("hello"));
    assert_eq!(dev.client(4).info("replication", "region").expect("INFO"), "us");
    let (_, output) = tool_at(&["status", "--port", &dev.ports[0].to_string()]);
    for text in ["home any", "2 of 2", "n3 n4", "third region"] {
        assert!(output.contains(text), "{output}");
    }
    dev.terminate();
}

#[test]
fn port_in_use_is_reported_at_any_log_level() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let listener = TcpListener::bind(("127.0.0.1", free_ports(1)[0])).expect("it was free");
    let (taken, free) = (listener.local_addr().expect("it is bound"), free_ports(1)[0].to_string());
    let port = taken.port().to_string();
    for (flags, flag) in [
        (["--port", &port, "--peer-port", &free, "--log", "info"], "--port"),
        (["--port", &free, "--peer-port", &port, "--log", "off"], "--peer-port"),
    ] {
        let flags = [&["server"], &flags[..], &["--data-dir"]].concat();
        let (exit, output) = tool(&flags, dir.path());
        let why = format!("n1 cannot serve: {taken} is taken by another program; choose another");
        assert!(!exit.success() && output.contains(&format!("{why} {flag}\n")), "{output}");
    }
    let (exit, output) = tool_at(&["health", "--port", &port]);
    assert!(!exit.success() && output.contains("no answer within 2 s"), "{output}");
}

#[test]
fn config_file_and_required_password_are_reported() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let file = dir.path().join("k.toml");
    fs::write(&file, "maxclients = 77\n").expect("a file");
    let options = Options::new(1, 1, 1, 1).args(&format!("--config {}", file.display()));
    let cluster = &mut Cluster::with(options.password("sesame"));
    let mut client = cluster.client(1);
    assert_eq!(client.info("server", "config_file").expect("INFO"), file.display().to_string());
    let port = cluster.address(1).port().to_string();
    for command in ["status", "repair"] {
        let (exit, output) = tool_at(&[command, "--port", &port]);
        assert!(!exit.success() && output.contains("password in KVORUM_CLI_PASSWORD"), "{output}");
    }
    assert_eq!(client.run("ACL SETUSER admin on >other +@all").expect("an answer"), Value::ok());
    for (variables, is_accepted) in [
        (&[("KVORUM_REQUIREPASS", "sesame")][..], true),
        (&[("KVORUM_CLI_PASSWORD", "other")], false),
        (&[("KVORUM_CLI_PASSWORD", "other"), ("KVORUM_CLI_USER", "admin")], true),
        (&[("KVORUM_CLI_PASSWORD", "sesame"), ("KVORUM_REQUIREPASS", "wrong")], true),
    ] {
        let output = program().args(["status", "--port", &port]).envs(variables.to_vec()).output();
        assert_eq!(output.expect("it runs").status.success(), is_accepted, "{variables:?}");
    }
    let (exit, output) = tool_at(&["health", "--ready", "--port", &port]);
    assert!(exit.success(), "{output}");
}

#[test]
fn import_of_a_bare_address_suggests_the_url() {
    let (exit, output) = tool_at(&["import", "localhost:1"]);
    assert!(!exit.success() && output.contains("write redis://localhost:1"), "{output}");
}

#[test]
fn plan_is_a_summary_and_takes_several_members_to_remove() {
    let cluster = Cluster::start(3, 1, 1, 1);
    let (exit, plan) = cluster.tool(1, &["cluster", "plan", "remove", "n2", "n3"]);
    assert!(exit.success() && plan.contains(", then 256") && plan.lines().count() < 10, "{plan}");
    let (_, list) = cluster.tool(1, &["cluster", "plan", "remove", "n2", "--list-vnodes"]);
    assert!(list.lines().filter(|line| line.starts_with("vnode ")).count() > 80, "{list}");
}

#[test]
fn settings_written_by_config_rewrite_survive_a_restart() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let file = dir.path().join("k.toml");
    fs::write(&file, "# ours\nmaxclients = 77 # few\n").expect("a file");
    let options = Options::new(1, 1, 1, 1).args(&format!("--config {}", file.display()));
    let mut cluster = Cluster::with(options);
    let mut client = cluster.client(1);
    let set = client.run("CONFIG SET maxclients 88 maxmemory 1gb slowlog-log-slower-than -1");
    assert_eq!(set.expect("an answer"), Value::ok());
    // Whatever can be set must be written in a form that the next start accepts.
    let before = client.run("CONFIG GET *").expect("an answer");
    let Value::Array(pairs) = &before else { panic!("no settings") };
    for pair in pairs.chunks(2) {
        let [name, value] = [0, 1].map(|at| pair[at].last_string().expect("a text"));
        client.call(&[b"CONFIG", &b"SET"[..], name, value]).expect("an answer");
    }
    assert_eq!(client.run("CONFIG REWRITE").expect("an answer"), Value::ok());
    let text = fs::read_to_string(&file).expect("a file");
    assert!(text.starts_with("# ours\nmaxclients = \"88\" # few\n"), "{text}");
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    assert_eq!(client.run("CONFIG GET *").expect("an answer"), before);
    fs::remove_file(&file).expect("it is removed");
    let reply = client.run("CONFIG REWRITE").expect("an answer").text();
    assert!(reply.starts_with("-ERR Rewriting config file: "), "{reply}");
}
