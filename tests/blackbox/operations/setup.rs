//! Runs the commands of `docs/setup.md` on three machines and a workstation, which `machines.sh`
//! makes of namespaces. Then those of `docs/security.md` that fit that cluster.

use std::fs;
use std::process::{Command, Stdio};

use crate::support::hosts::program;
use crate::support::permits;

const SETUP: &str = include_str!("../../../docs/setup.md");
const SECURITY: &str = include_str!("../../../docs/security.md");

/// What must hold on the workstation, with the variables that the page has set there.
const CHECKS: &str = r#"
for host in 10.0.0.1 10.0.0.2 10.0.0.3; do
  until kvorum health --ready -h $host; do sleep 0.1; done
  [ "$(admin -h $host config get peer-encryption | tail -1)" = require ]
  [[ $(redis-cli -h $host ping 2>&1) == *"requires TLS"* ]]
  [[ $(redis-cli -h $host --tls --cacert ca.crt ping 2>&1) == NOAUTH* ]]
done
[ "$(admin -h 10.0.0.3 get shop:greeting)" = hello ]
[[ $(admin -h 10.0.0.2 acl list | grep 'user default') == *" off "* ]]
kvorum backup shop.backup
"#;

/// The shell blocks of a text.
fn blocks(text: &str) -> String {
    text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

fn section<'a>(page: &'a str, title: &str) -> &'a str {
    page.split("\n## ").find(|section| section.starts_with(title)).expect(title)
}

#[test]
fn setup_page_leads_from_nothing_to_three_secured_nodes() {
    let (_permit, dir) = (permits::shared(3), tempfile::tempdir().unwrap());
    let admin = r#"admin() {
      redis-cli --tls --cacert ca.crt --user admin --pass "$KVORUM_CLI_PASSWORD" --no-auth-warning "$@"
    }"#;
    let users = format!("{admin}\n{}{CHECKS}", blocks(section(SETUP, "3.")));
    // That page assumes redis-cli's defaults, and a new administrator's password.
    let security = format!(
        "redis-cli() {{ command redis-cli -e -h 10.0.0.1 --tls --cacert ca.crt --user admin \
         --pass \"$KVORUM_CLI_PASSWORD\" \"$@\"; }}\n{}kvorum status\n",
        blocks(section(SECURITY, "Users"))
    );
    for (name, script) in [
        ("certificates", blocks(section(SETUP, "1."))),
        ("node", blocks(section(SETUP, "2."))),
        ("users", users + &security),
        ("restart", blocks(section(SETUP, "Tools"))),
    ] {
        assert!(script.lines().count() > 1, "{name}");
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
        "the page fails, or this system allows no user, mount, PID and network namespaces (in a \
         container: --cap-add SYS_ADMIN or --security-opt seccomp=unconfined):\n{printed}"
    );
}
