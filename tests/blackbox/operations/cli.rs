//! The command line for a new user: its error messages, and stopping and restarting a `kvorum dev`
//! cluster.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{dev_port, free_ports, program, tool, tool_at};

/// A cluster of `kvorum dev`. Its nodes stop when their parent is killed.
struct DevCluster(Child);

impl DevCluster {
    /// Starts the cluster in a directory, with `log` in `KVORUM_LOG`. Also returns the address of
    /// its last node, and the lines before its welcome text.
    fn start(dir: &TempDir, log: &str) -> (DevCluster, SocketAddr, Vec<String>) {
        let mut command = program();
        command.args(["dev", "--nodes", "2", "--port", &dev_port().to_string(), "--data-dir"]);
        let child = command.arg(dir.path()).env("KVORUM_LOG", log).stdout(Stdio::piped()).spawn();
        let mut dev = DevCluster(child.expect("the program starts"));
        let lines = BufReader::new(dev.0.stdout.take().expect("it is piped")).lines();
        let mut lines = lines.map(|line| line.expect("UTF-8"));
        let mut before = Vec::new();
        let ready = lines
            .by_ref()
            .inspect(|line| before.push(line.clone()))
            .find(|line| line.contains(" nodes are ready on 127.0.0.1, ports "));
        let ready = ready.expect("the nodes become ready");
        // Keep draining the nodes' log output.
        std::thread::spawn(move || lines.for_each(drop));
        let ports = ready.split("ports ").nth(1).and_then(|rest| rest.split(": ").next());
        let last = ports.and_then(|ports| ports.split(", ").last()?.parse::<u16>().ok());
        (dev, ([127, 0, 0, 1], last.expect("a port")).into(), before)
    }

    fn terminate(mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("it can be signalled");
        assert!(self.0.wait().expect("a child can be awaited").success());
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn dev_cluster_is_quiet_by_default_and_keeps_its_data_across_restarts() {
    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let (dev, address, output) = DevCluster::start(&dir, "");
    assert!(!output.iter().any(|line| line.contains("INFO")), "{output:?}");
    let mut client = Client::connect(address).expect("it takes connections");
    assert_eq!(client.run("SET greeting hello").expect("an answer"), Value::ok());
    // This comes before the first election of the metadata group.
    let created = client.run("KV.KEYSPACE CREATE bank: LEVEL linear").expect("an answer");
    assert_eq!(created, Value::ok());
    dev.terminate();
    let (exit, output) = tool(&["dev", "--nodes", "3", "--data-dir"], dir.path());
    assert!(!exit.success() && output.contains("start it with --nodes 2"), "{output}");
    let (dev, address, output) = DevCluster::start(&dir, "info");
    assert!(output.iter().any(|line| line.contains("INFO")), "{output:?}");
    let mut client = Client::connect(address).expect("it takes connections");
    let greeting = client.run("GET greeting").expect("an answer");
    assert_eq!(greeting, Value::bulk("hello"));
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
        assert!(!exit.success() && output.contains("password in KVORUM_REQUIREPASS"), "{output}");
    }
    let (exit, output) = tool_at(&["health", "--ready", "--port", &port]);
    assert!(exit.success(), "{output}");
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
