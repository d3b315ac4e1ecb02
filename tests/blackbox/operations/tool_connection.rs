//! How the tools find their node and log in, and what they and a starting node say about mistakes.

use std::fs;

use crate::support::admin::{WITHIN, await_change, check_keys, launch_joiner, write_keys};
use crate::support::cluster::{Cluster, Options, SECRET};
use crate::support::hosts::{free_ports, program};
use crate::support::poll::until;
use crate::support::redis::Redis;

/// Runs a tool with these variables. Returns its exit code and all its output.
fn run(variables: &[(&str, &str)], words: &str) -> (i32, String) {
    let mut command = program();
    command.env_remove("REDISCLI_AUTH").envs(variables.to_vec()).args(words.split(' '));
    let output = command.output().expect("it runs");
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    (output.status.code().expect("it has exited"), printed)
}

fn check(variables: &[(&str, &str)], words: &str, code: i32, text: &str) {
    let (found, output) = run(variables, words);
    assert!(found == code && output.contains(text), "{variables:?} {words}: {found}\n{output}");
}

#[test]
fn address_comes_from_flags_then_variables_then_the_settings_file() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).password("sesame"));
    let (port, closed) = (cluster.address(1).port().to_string(), free_ports(1)[0].to_string());
    let (dir, address) = (tempfile::tempdir().unwrap(), cluster.address(1).to_string());
    let file = dir.path().join("k.toml").display().to_string();
    fs::write(&file, format!("port = {port}\nrequirepass = \"sesame\"\n")).unwrap();
    let (config, wrong_port) = (("KVORUM_CLI_CONFIG", &*file), ("KVORUM_CLI_PORT", &*closed));

    check(&[], &format!("health -h 127.0.0.1 -p {port}"), 0, "answers");
    check(&[], &format!("health -h 127.0.0.1 -p {closed}"), 1, "does not answer");
    check(&[wrong_port], &format!("health --host {address}"), 0, "answers");
    check(&[("KVORUM_CLI_HOST", &address), ("KVORUM_PORT", &closed)], "health", 0, "answers");
    check(&[], &format!("keyspace list --config {file}"), 0, "");
    check(&[config], &format!("backup {}", dir.path().display()), 0, "backed up 0 keys");
    check(&[config, wrong_port], "health", 1, &closed);
    check(
        &[("KVORUM_CLI_HOST", &format!("127.0.0.1:{closed}, {address}"))],
        "health",
        0,
        "answers",
    );
    let wrong_host = ("KVORUM_CLI_HOST", &*format!("127.0.0.1:{closed}"));
    check(&[wrong_host, wrong_port], &format!("cluster status --config {file}"), 0, "n1");
    check(&[config, wrong_port], &format!("cluster status -p {port}"), 0, "n1");
    check(&[config, ("KVORUM_CLI_PASSWORD", "x")], "status", 1, "taken from KVORUM_CLI_PASSWORD");

    check(&[], &format!("health -h {address} -p {closed}"), 2, "different ports");
    check(&[], &format!("health --config {file}.missing"), 2, "cannot be read");
    check(&[], "health --ready -h", 2, "a value is required");
    check(&[], "cluster status -h", 0, "Usage: kvorum cluster status");
}

#[test]
fn password_of_redis_cli_is_used_but_not_demanded_of_a_node() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let at = format!("-h {}", cluster.address(1));
    let tools = [format!("status {at}"), format!("backup {} {at}", dir.path().display())];
    let check_all = |password, code| {
        tools.iter().for_each(|words| check(&[("REDISCLI_AUTH", password)], words, code, ""));
    };
    check_all("of-another-server", 0);
    cluster.client(1).run("CONFIG SET requirepass sesame").unwrap();
    check_all("sesame", 0);
    check_all("of-another-server", 1);
}

#[test]
fn wrong_port_is_named() {
    let admin = free_ports(1)[0];
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args(&format!("--admin-port {admin}")));
    let (redis, dir) = (Redis::start(""), tempfile::tempdir().unwrap());
    let redis_address = redis.url().replace("redis://", "");
    let backup = format!("backup {}", dir.path().display());
    for tool in ["status", "health --ready", &backup] {
        check(&[], &format!("{tool} -p {admin}"), 1, "such as the admin port");
        check(&[], &format!("{tool} -h {}", cluster.peer_address(1)), 1, "the peer port");
        check(&[], &format!("{tool} -h {redis_address}"), 1, "not a Kvorum node");
    }
}

#[test]
fn server_started_like_redis_names_its_flags() {
    check(&[], "server redis.conf", 2, "--config FILE");
    check(&[], "server --dir data", 2, "--data-dir DIR");
}

#[test]
fn joining_node_gives_its_weight() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).joiners(1));
    let mut round = 0;
    write_keys(&cluster, 1, round);
    cluster.set_args("--weight 0");
    let joiner = launch_joiner(&mut cluster, 1);
    cluster.await_node(joiner);
    await_change(&cluster, 1, &mut round);
    // With N=1, its keys would be gone.
    cluster.kill(joiner);
    check_keys(&cluster, 1, round);
}

#[test]
fn joining_node_exits_when_its_secret_or_its_id_stays_refused() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let cases = [("2", "another", "secret does not match"), ("1", SECRET, "never used")];
    let joiners = cases.map(|(id, secret, reason)| {
        let (ports, log) = (free_ports(2), dir.path().join(format!("{id}.log")));
        let words = format!(
            "server --node-id {id} --n 1 --w 1 --port {} --peer-port {} --join {}",
            ports[0],
            ports[1],
            cluster.address(1)
        );
        let mut command = program();
        command.args(words.split(' ')).arg("--data-dir").arg(dir.path().join(id));
        command.env("KVORUM_SECRET", secret).stderr(fs::File::create(&log).unwrap());
        (Joiner(command.spawn().unwrap()), log, reason)
    });
    for (mut joiner, log, reason) in joiners {
        let said = || fs::read_to_string(&log).unwrap();
        let status = until("it exits", WITHIN, || joiner.0.try_wait().unwrap().ok_or_else(said));
        let last = said().lines().last().unwrap().to_owned();
        assert!(status.code() == Some(2) && last.contains("refuses this node"), "{status}: {last}");
        assert!(last.contains(reason), "{last}");
    }
}

/// A process that ends with the test.
struct Joiner(std::process::Child);

impl Drop for Joiner {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
