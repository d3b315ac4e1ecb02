//! Runs `kvorum setup` and the commands that it prints on three machines and a workstation, which
//! `machines.sh` makes of namespaces. Then those of `docs/setup.md` and `docs/security.md` that fit
//! that cluster.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use kvorum::config::descriptor::{find_setting, server_command};
use kvorum::config::settings::Settings;
use kvorum::config::source::SettingSources;

use crate::support::hosts::{program, tool};
use crate::support::permits;

const SETUP: &str = include_str!("../../../docs/setup.md");
const SECURITY: &str = include_str!("../../../docs/security.md");

/// Follows the printed lines that define `client`. It kills the node that has taken a write.
const FAILOVER: &str = r#"
import os, signal, time
import redis
client.set("shop:greeting", "hello")
if isinstance(client, redis.cluster.RedisCluster):
    host = client.get_node_from_key("shop:greeting").host
else:
    host = client.connection_pool.get_master_address()[0]
os.kill(int(open(f"../{host}.node-pid").read()), signal.SIGKILL)
open("killed", "w").write(host)
while True:
    try:
        client.append("shop:greeting", "!")
        break
    except (redis.RedisError, redis.exceptions.RedisClusterException):
        time.sleep(0.1)
assert client.get("shop:greeting").startswith(b"hello!")
"#;

/// What must hold on the workstation of a cluster with TLS, once the user `shop` exists.
const TLS_CHECKS: &str = r#"
cli() { command redis-cli --tls --cacert kvorum-setup/ca.crt "$@"; }
for host in 10.0.0.1 10.0.0.2 10.0.0.3; do
  [ "$(REDISCLI_AUTH=$KVORUM_CLI_PASSWORD cli -h $host config get peer-encryption | tail -1)" = require ]
  [[ $(redis-cli -h $host ping 2>&1) == *"requires TLS"* ]]
  [[ $(cli -h $host ping 2>&1) == NOAUTH* ]]
done
[[ $(REDISCLI_AUTH=$(cat kvorum-setup/shop.password) cli -h 10.0.0.3 --user shop get shop:greeting) == hello!* ]]
[[ $(REDISCLI_AUTH=$(cat kvorum-setup/shop.password) cli -h 10.0.0.3 --user shop sentinel masters) == name* ]]
redis-cli() { REDISCLI_AUTH=$KVORUM_CLI_PASSWORD cli -e -h 10.0.0.1 "$@"; }
"#;

/// The settings of a node with this file and these variables.
pub(super) fn settings_of(file: Option<&Path>, variables: Vec<(OsString, OsString)>) -> Settings {
    let config = file.map(|file| format!("--config={}", file.display()));
    let flags = server_command().get_matches_from(["server".to_owned()].into_iter().chain(config));
    let sources = SettingSources::gather(&flags, variables).expect("all are settings");
    assert_eq!(sources.remarks, [""; 0]);
    Settings::read(&sources).expect("they fit")
}

/// The names of the settings that `kvorum setup` writes for `purpose`, and in which `shipped`
/// differs. Those of one machine or cluster do not count.
pub(super) fn differences_from_setup(purpose: &str, shipped: &Settings) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let (exit, output) =
        tool(&["setup", "--for", purpose, "a", "b", "c", "--dir"], &dir.path().join("new"));
    assert!(exit.success(), "{output}");
    let file = dir.path().join("new/n1/kvorum.toml");
    let written = settings_of(Some(&file), Vec::new());
    assert_eq!(shipped.is_layout_given, written.is_layout_given);
    let own =
        ["node-id", "data-dir", "members", "bind", "port", "peer-port", "requirepass", "secret"];
    let differs = |name: &String| {
        let print = find_setting(name).expect("a setting").print;
        !own.contains(&name.as_str()) && print(shipped) != print(&written)
    };
    let table: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
    let mut names = Vec::from_iter(table.keys().filter(|name| differs(name)).cloned());
    names.sort();
    names
}

/// The shell blocks of a text.
fn blocks(text: &str) -> String {
    text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

fn commands_of(page: &str, title: &str) -> String {
    let commands = blocks(page.split("\n## ").find(|it| it.starts_with(title)).expect(title));
    assert!(!commands.is_empty(), "{title}");
    commands
}

/// Runs `setup` and what it prints, a failover and a backup. Then `workstation` there, and the
/// page's restart on a node.
fn deploy(setup: &str, workstation: &str) {
    let (_permit, dir) = (permits::shared(3), tempfile::tempdir().unwrap());
    let restart = commands_of(SETUP, "Tools");
    let scripts =
        [("setup", setup), ("failover", FAILOVER), ("more", workstation), ("restart", &restart)];
    for (name, script) in scripts {
        fs::write(dir.path().join(name), script).unwrap();
    }
    let root = env!("CARGO_MANIFEST_DIR");
    // Nothing outlives the first process of the PID namespace.
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", "180", "unshare", "--user", "--map-root-user", "--net"]);
    command.args(["--mount", "--pid", "--mount-proc", "--kill-child", "bash"]);
    command.arg(format!("{root}/tests/blackbox/operations/machines.sh")).current_dir(&dir);
    command.env_clear().env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap()));
    command.env("PROGRAM", std::path::absolute(program().get_program()).unwrap());
    command.env("PACKAGE", format!("{root}/scripts/package"));
    let output = command.stdin(Stdio::null()).output().expect("timeout (of coreutils) starts");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        output.status.success() && printed.contains("backed up 1 key"),
        "the commands fail, or this system allows no user, mount, PID and network namespaces (in a \
         container: --cap-add SYS_ADMIN or --security-opt seccomp=unconfined):\n{printed}"
    );
}

#[test]
fn setup_page_leads_from_nothing_to_three_secured_nodes() {
    let workstation = [
        &commands_of(SETUP, "4."),
        TLS_CHECKS,
        &commands_of(SETUP, "5."),
        &commands_of(SECURITY, "Users"),
        "kvorum status\n",
        &commands_of(SETUP, "Make a certificate"),
        // The restart of that node then uses it.
        "cp node.crt node.key ../home-10.0.0.2 && on 10.0.0.2 'cp node.* /etc/kvorum'\n",
    ];
    deploy(&commands_of(SETUP, "2."), &workstation.concat());
}

#[test]
fn sharded_setup_without_tls_serves_a_cluster_client() {
    let check = "[[ $(kvorum status) == *'layout spread'* ]]";
    deploy("kvorum setup --for sharded 10.0.0.1 10.0.0.2 10.0.0.3", check);
}
