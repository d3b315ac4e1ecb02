//! Nodes in containers all get the same configuration, and join and leave automatically. The
//! Compose and Kubernetes files match the program.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use kvorum::config::descriptor::find_setting;
use kvorum::config::members::member_text;
use kvorum::config::settings::{SETTINGS, Settings};
use tempfile::TempDir;

use super::setup::{differences_from_setup, settings_of};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{free_ports, program};
use crate::support::http;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(180);

const KEYS: usize = 200;

fn write(cluster: &Cluster, at: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let key = key.to_string();
        until("a write is accepted", WITHIN, || match client.call(&["SET", &key, &key]) {
            Ok(reply) if reply == Value::ok() => Ok(()),
            reply => Err(format!("{key} at n{at}: {reply:?}")),
        });
    }
}

fn check(cluster: &Cluster, at: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let key = key.to_string();
        until("a read is answered", WITHIN, || match client.call(&["GET", &key]) {
            Ok(Value::Bulk(value)) if value == key.as_bytes() => Ok(()),
            reply => Err(format!("{key} at n{at}: {reply:?}")),
        });
    }
}

fn await_ready(cluster: &Cluster, node: usize) {
    until("the node is ready", WITHIN, || match cluster.tool(node, &["health", "--ready"]) {
        (status, _) if status.success() => Ok(()),
        (_, output) => Err(output),
    });
}

/// Waits until `node` reports no change in progress, and lists or does not list `member`, as
/// requested.
fn await_members(cluster: &Cluster, node: usize, member: &str, is_member: bool) {
    until("the member list is as expected", WITHIN, || {
        let (_, output) = cluster.tool(node, &["cluster", "status"]);
        let is_there = output.lines().any(|line| line.starts_with(&format!("{member} 127")));
        let is_idle = output.lines().any(|line| line == "change none");
        if is_there == is_member && is_idle { Ok(()) } else { Err(output) }
    });
}

#[test]
fn linear_cluster_takes_a_further_pod_and_lets_it_leave() {
    let options = Options::new(3, 3, 2, 2).together().joiners(1).initial_members_only();
    let cluster = &mut Cluster::with(options.args("--vnodes 16 --rejoin yes --level linear"));
    write(cluster, 1);
    let joiner = cluster.join();
    cluster.launch(joiner);
    await_members(cluster, joiner, "n4", true);
    await_ready(cluster, joiner);
    check(cluster, joiner);
    assert!(PreStopHook::new().run(cluster, joiner, Some(3)).success());
    await_members(cluster, 1, "n4", false);
}

#[test]
fn node_given_the_initial_members_bootstraps_joins_or_rejoins() {
    let options = Options::new(3, 3, 1, 2).joiners(1).initial_members_only();
    let cluster = &mut Cluster::with(options.args("--vnodes 16 --rejoin yes"));
    write(cluster, 1);
    let joiner = cluster.join();
    cluster.launch(joiner);
    await_members(cluster, joiner, "n4", true);
    await_ready(cluster, joiner);
    check(cluster, joiner);

    // A wiped initial member learns the current topology from the others.
    cluster.kill(1);
    fs::remove_dir_all(cluster.data_dir(1)).expect("a directory");
    cluster.launch(1);
    await_ready(cluster, 1);
    await_members(cluster, 1, "n4", true);
    check(cluster, 1);

    // A terminating pod leaves the cluster only on a scale-down.
    let hook = PreStopHook::new();
    for scale in [Some(4), Some(2), None] {
        let status = hook.run(cluster, joiner, scale);
        assert_eq!(status.success(), scale.is_some(), "{scale:?}");
        await_members(cluster, joiner, "n4", true);
    }
    // A node that does not answer has not left.
    hook.set_busy(true);
    let mut leaving = hook.start(cluster, joiner, Some(3));
    hook.await_retry(&mut leaving, "cluster status");
    hook.set_busy(false);
    assert!(leaving.wait().expect("a child").success());
    await_members(cluster, joiner, "n4", false);
    assert!(cluster.terminate(joiner).success());

    // In a rolling update, a pod waits for another that is down.
    cluster.kill(2);
    until("n3 has noticed", WITHIN, || match cluster.tool(3, &["status"]) {
        (status, output) if status.success() => Err(output),
        _ => Ok(()),
    });
    let mut updated = hook.start(cluster, 3, Some(3));
    hook.await_retry(&mut updated, "status");
    cluster.launch(2);
    assert!(updated.wait().expect("a child").success());
    assert!(hook.seconds_slept() > 15, "the returned pod gets time to catch up");
    await_members(cluster, 3, "n3", true);
    write(cluster, 2);

    // It rejoins with its old volume.
    cluster.launch(joiner);
    await_ready(cluster, joiner);
    await_members(cluster, joiner, "n4", true);
    check(cluster, joiner);
    assert!(cluster.log_text(joiner).contains("deleting its data and joining again"));
}

fn read_repo_file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    fs::read_to_string(path).expect("a file of the repository")
}

const KUBERNETES: &str = "scripts/package/kubernetes.yaml";

/// The pod's preStop hook, with a file as a mock of the API server.
struct PreStopHook(TempDir);

impl PreStopHook {
    fn new() -> PreStopHook {
        let dir = TempDir::with_prefix("kvorum-").expect("a directory");
        let curl = dir.path().join("curl");
        let text = "#!/bin/sh\ncase \"$*\" in\n  *https://kubernetes.default.svc/apis/apps/v1/namespaces/here/statefulsets/kvorum/scale*) cat \"$0.says\" ;;\n  *) exit 3 ;;\nesac\n";
        fs::write(&curl, text).expect("a file");
        fs::set_permissions(&curl, fs::Permissions::from_mode(0o755)).expect("its owner's");
        let kvorum = dir.path().join("kvorum");
        let text = format!(
            "#!/bin/sh\n[ ! -e \"$0.busy\" ] && '{}' \"$@\" && exit\necho \"$*\" >>\"$0.failed\"\nrm -f \"${{0%/*}}/sleep.seconds\"\nexit 1\n",
            program().get_program().display()
        );
        fs::write(&kvorum, text).expect("a file");
        fs::set_permissions(&kvorum, fs::Permissions::from_mode(0o755)).expect("its owner's");
        let sleep = dir.path().join("sleep");
        let text = "#!/bin/sh\necho \"$1\" >>\"$0.seconds\"\nexec /bin/sleep 0.1\n";
        fs::write(&sleep, text).expect("a file");
        fs::set_permissions(&sleep, fs::Permissions::from_mode(0o755)).expect("its owner's");
        PreStopHook(dir)
    }

    /// Runs the hook in the pod of `node`, with the StatefulSet scaled to `replicas`. With `None`
    /// the API request fails.
    fn run(&self, cluster: &Cluster, node: usize, replicas: Option<usize>) -> ExitStatus {
        self.start(cluster, node, replicas).wait().expect("a child")
    }

    /// Makes every `kvorum` command fail, as at `maxclients`, or ends that.
    fn set_busy(&self, is_busy: bool) {
        let file = self.0.path().join("kvorum.busy");
        if is_busy { fs::write(file, "") } else { fs::remove_file(file) }.expect("a file");
    }

    /// The seconds that the hook has asked to sleep since a `kvorum` command last failed.
    fn seconds_slept(&self) -> u32 {
        let slept = fs::read_to_string(self.0.path().join("sleep.seconds")).unwrap_or_default();
        slept.lines().map(|line| line.parse::<u32>().expect("seconds")).sum()
    }

    /// Waits until the running `hook` has tried `kvorum <command>` again after it failed.
    fn await_retry(&self, hook: &mut Child, command: &str) {
        until("the hook tries again", WITHIN, || {
            assert_eq!(hook.try_wait().expect("a child"), None, "it has ended early");
            let failed =
                fs::read_to_string(self.0.path().join("kvorum.failed")).unwrap_or_default();
            if failed.lines().filter(|line| *line == command).count() > 1 {
                Ok(())
            } else {
                Err(failed)
            }
        });
    }

    fn start(&self, cluster: &Cluster, node: usize, replicas: Option<usize>) -> Child {
        let _ = fs::remove_file(self.0.path().join("kvorum.failed"));
        let response_file = self.0.path().join("curl.says");
        let scale = |replicas| {
            format!(
                r#"{{"kind":"Scale","apiVersion":"autoscaling/v1","metadata":{{"name":"kvorum","namespace":"here"}},"spec":{{"replicas":{replicas}}},"status":{{"replicas":4,"selector":"a=b"}}}}"#
            )
        };
        match replicas {
            Some(replicas) => fs::write(response_file, scale(replicas)).expect("a file"),
            None => fs::remove_file(response_file).expect("it was there"),
        }
        let yaml = read_repo_file(KUBERNETES);
        let (_, hook) = yaml.split_once("- -ec\n").expect("the hook is run by a shell");
        let (_, script) = hook.split_once("- |\n").expect("its script");
        let (script, _) = script.split_once("\n  volumeClaimTemplates:").expect("what follows it");
        // Not the account of the machine that runs the test.
        let account = self.0.path().to_str().expect("UTF-8");
        let script = script.replace("/var/run/secrets/kubernetes.io/serviceaccount", account);
        fs::write(self.0.path().join("token"), "token").expect("a file");
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        command.arg("-ec").arg(script).env("PATH", format!("{}:{path}", self.0.path().display()));
        command.env("KVORUM_NODE_ID", node.to_string()).env("POD_NAMESPACE", "here");
        command.env("KVORUM_PORT", cluster.address(node).port().to_string());
        command.spawn().expect("there is a shell")
    }
}

/// The names and values of the lines that have `separator`, except comments.
fn assignments<'a>(text: &'a str, separator: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.filter_map(move |line| line.split_once(separator))
}

/// The environment variables of pod number `pod`, as Kubernetes expands them. `config_map` is the
/// file of the ConfigMap `kvorum`.
fn pod_environment(pod: usize, config_map: &str) -> Vec<(OsString, OsString)> {
    let yaml = read_repo_file(KUBERNETES);
    let defaults = between(&yaml, "name: kvorum-defaults\ndata:\n", "---");
    let maps = assignments(&yaml, "- configMapRef: ").flat_map(|(_, reference)| match reference {
        "{name: kvorum-defaults}" => assignments(defaults, ": "),
        "{name: kvorum, optional: true}" => assignments(config_map, "="),
        other => panic!("a running cluster has no ConfigMap {other}"),
    });
    let (_, after) = yaml.split_once("          env:\n").expect("the pod's environment");
    let (env, _) = after.split_once("          resources:\n").expect("what follows it");
    let env: Vec<&str> = env.lines().map(str::trim).filter(|line| !line.starts_with('#')).collect();
    let env = env.join(" ");
    let variables = env.split("- name: ").skip(1).map(|variable| {
        let (name, value) = variable.trim().split_once(' ').expect("a value");
        let value = match value.split_once("value: ") {
            Some((_, value)) => value.trim_start_matches(">-").trim().trim_matches('"').to_owned(),
            None if value.contains("pod-index") => pod.to_string(),
            None if value.contains("requests.cpu") => "1".to_owned(),
            None => name.to_lowercase(),
        };
        let value = value.replace("$(POD_NAME)", &format!("kvorum-{pod}"));
        (name.into(), value.replace("$(POD_NAMESPACE)", "here").into())
    });
    // The last value of a name prevails.
    let all = maps.map(|(name, value)| (name.into(), value.into())).chain(variables);
    Vec::from_iter(all.collect::<BTreeMap<OsString, OsString>>())
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).expect(start).1.split_once(end).expect(end).0
}

/// The settings that decide how a cluster serves, as the values of their flags.
fn behaviour(settings: &Settings) -> String {
    let names = ["n", "r", "w", "layout", "cluster-enabled", "maxmemory-policy", "admin-port"];
    let values = names.map(|name| (find_setting(name).expect("a setting").print)(settings));
    format!("{:?} {}", settings.level, values.join(" "))
}

#[test]
fn new_pods_have_the_settings_of_setup_and_earlier_ones_keep_theirs() {
    for purpose in ["programs", "cache", "sharded"] {
        let config_map = read_repo_file(&format!("scripts/package/kubernetes-{purpose}.env"));
        let settings = settings_of(None, pod_environment(1, &config_map));
        assert_eq!(differences_from_setup(purpose, &settings), [""; 0], "{purpose}");
    }
    let earlier = settings_of(None, pod_environment(1, ""));
    assert_eq!(behaviour(&earlier), "None 3 1 2 spread yes noeviction 8379");
}

/// The settings that all nodes of `compose.yaml` get with this `.env`.
fn compose_settings(env_file: &str) -> Settings {
    let (compose, given) =
        (read_repo_file("compose.yaml"), BTreeMap::from_iter(assignments(env_file, "=")));
    let shared = assignments(between(&compose, "&settings\n", "\nservices:"), ": ");
    let variables = shared.chain([("KVORUM_NODE_ID", "1")]).map(|(name, value)| {
        let value =
            match value.strip_prefix("${").and_then(|it| it.strip_suffix('}')?.split_once(':')) {
                Some((name, default)) => {
                    given.get(name).copied().or(default.strip_prefix('-')).expect(name)
                }
                None => value.trim_matches('"'),
            };
        (name.into(), value.into())
    });
    settings_of(None, variables.collect())
}

#[test]
fn new_compose_cluster_has_the_settings_of_setup_and_an_earlier_one_keeps_its_own() {
    let (compose, dir) = (read_repo_file("compose.yaml"), tempfile::tempdir().unwrap());
    let arguments = between(&compose, "#   printf", "#   docker").replace("\n#", "\n");
    let mut shell = Command::new("sh");
    assert!(
        shell
            .arg("-c")
            .arg(format!("printf{arguments}"))
            .current_dir(&dir)
            .status()
            .unwrap()
            .success()
    );
    let env_file = fs::read_to_string(dir.path().join(".env")).unwrap();
    // The nodes share one machine, and are published only on its loopback address.
    let expected = ["maxmemory", "peer-encryption", "protected-mode"];
    assert_eq!(differences_from_setup("programs", &compose_settings(&env_file)), expected);
    let profile = between(between(&compose, "\n  backup:", "command:"), "profiles: [", "]");
    assert!(env_file.contains(&format!("COMPOSE_PROFILES={profile}\n")), "{env_file}");

    let earlier = compose_settings("KVORUM_SECRET=a-secret");
    assert_eq!(behaviour(&earlier), "None 3 1 2 together no noeviction 0");
}

#[test]
fn compose_backs_up_at_three_through_the_first_node_that_answers() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let closed = format!("127.0.0.1:{}", free_ports(1)[0]);
    let script = between(&read_repo_file("compose.yaml"), "- |\n", "    volumes:")
        .replace("$$", "$")
        .replace("/data", dir.path().to_str().unwrap())
        .replace("kvorum1:6379", &closed)
        .replace("kvorum2:6380", &cluster.address(1).to_string())
        .replace("kvorum3:6381", &cluster.address(1).to_string());
    // It is 04:00, and the second sleep ends the loop.
    let mocks = r#"date() { echo $((86400 + 4 * 3600)); }
        sleep() { echo "sleeps $1"; [ -z "$slept" ] && slept=yes; }
        kvorum() { "$PROGRAM" "$@"; }"#;
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("{mocks}\n{script}")).env_clear();
    let output = shell.env("PROGRAM", program().get_program()).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(printed.starts_with(&format!("sleeps {}\n", 23 * 3_600)), "{printed}");
    assert_eq!(printed.matches("backed up ").count(), 1, "{printed}");
}

#[test]
fn pods_derive_their_identity_from_the_environment() {
    for pod in [1, 3, 4] {
        let settings = settings_of(None, pod_environment(pod, ""));
        let own =
            format!("{pod}=kvorum-{pod}.kvorum-nodes.here.svc:6379@16379;zone=default;weight=1");
        assert_eq!(member_text(settings.own_member()), own);
        assert!(settings.threads == 1 && settings.maxmemory > 0);
        assert_eq!(settings.members.len(), if pod <= 3 { 3 } else { 1 });
        let hosts = settings.join.map_or(0, |hosts| hosts.split(',').count());
        assert_eq!(hosts, if pod <= 3 { 0 } else { 3 });
    }
}

#[test]
fn autoscaler_uses_a_metric_that_the_pods_serve() {
    let autoscaler = read_repo_file("scripts/package/kubernetes-autoscaler.yaml");
    let (_, after) = autoscaler.split_once("metric: {name: ").expect("a metric of the node");
    let (name, _) = after.split_once('}').expect("its end");
    let port = free_ports(1)[0];
    let _node = Cluster::with(Options::new(1, 1, 1, 1).args(&format!("--admin-port {port}")));
    assert!(http::get(port, "/metrics").unwrap().metric(name).is_some(), "{name}");
    let admin = pod_environment(1, "").into_iter().find(|(name, _)| name == "KVORUM_ADMIN_PORT");
    let annotation = format!("prometheus.io/port: {:?}", admin.expect("an admin port").1);
    assert!(read_repo_file(KUBERNETES).contains(&annotation), "{annotation}");
}

#[test]
fn compose_services_together_fit_the_machines_memory() {
    let compose = read_repo_file("compose.yaml");
    let (_, after) = compose.split_once("${KVORUM_MAXMEMORY:-").expect("a default");
    let percent: usize = after.split_once("%}").expect("a share").0.parse().expect("a number");
    let services = compose.matches("<<: *settings").count();
    assert!(services >= 3 && services * percent <= 75, "{services} times {percent} %");
}

#[test]
fn every_container_variable_is_a_setting() {
    for name in [KUBERNETES, "compose.yaml", "Dockerfile"] {
        let text = read_repo_file(name);
        let is_of_a_name = |letter: char| letter.is_ascii_uppercase() || letter == '_';
        let names =
            text.split(|letter| !is_of_a_name(letter)).filter(|word| word.starts_with("KVORUM_"));
        for variable in names {
            let is_setting =
                SETTINGS.iter().any(|row| row.variables().any(|known| known == variable));
            assert!(is_setting, "{variable} in {name}");
        }
    }
}
