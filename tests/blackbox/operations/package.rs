//! The files that `scripts/package.sh` installs match the program: the service's command line, and
//! the settings file with all its examples.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::setup::{differences_from_setup, settings_of};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::hosts::{free_ports, tool, tool_at};
use crate::support::poll::until;
use crate::support::single_node::{SingleNode, WITHIN};

fn read_package_file(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/package");
    fs::read_to_string(dir.join(name)).expect("a file of the package")
}

/// Uncomments every setting that directly follows a `#`. Prose comments have a space there.
fn uncomment_settings(settings: &str) -> String {
    let uncomment = |line: &str| match line.strip_prefix('#') {
        Some(setting) if !setting.starts_with(' ') => format!("{setting}\n"),
        _ => format!("{line}\n"),
    };
    settings.lines().map(uncomment).collect()
}

#[test]
fn packaged_service_and_settings_are_accepted() {
    let (service, settings) =
        (read_package_file("kvorum.service"), read_package_file("kvorum.toml"));
    let line = service.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/kvorum "));
    let args: Vec<&str> = line.expect("the service runs the program").split(' ').collect();
    let all = uncomment_settings(&settings);
    assert!(all.contains("\n[[member]]\nid = 1\n"), "{all}");

    let dir = TempDir::with_prefix("kvorum-").expect("a directory");
    let file = dir.path().join("kvorum.toml");
    let file_name = file.to_str().expect("UTF-8");
    // Settings are validated before anything starts, and a port in use then aborts the start.
    let listener = TcpListener::bind(("127.0.0.1", free_ports(1)[0])).expect("it was free");
    let taken = listener.local_addr().expect("it is bound").port().to_string();
    let free = free_ports(1)[0].to_string();
    for text in [settings, all] {
        fs::write(&file, &text).expect("a file");
        let mut args: Vec<&str> = args
            .iter()
            .map(|&arg| if arg == "/etc/kvorum/kvorum.toml" { file_name } else { arg })
            .collect();
        assert!(args.contains(&file_name), "the service names its settings file: {args:?}");
        args.extend(["--bind", "127.0.0.1", "--port", &taken, "--peer-port", &free]);
        args.extend(["--admin-port", "0", "--data-dir"]);
        let (exit, output) = tool(&args, dir.path());
        let is_taken = output.contains(&format!("127.0.0.1:{taken} is taken"));
        assert!(!exit.success() && is_taken, "{output}\n{text}");
    }
}

#[test]
fn scheduled_backups_run_their_commands() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let after = |name, start| {
        let line = read_package_file(name).lines().find_map(|line| {
            line.trim().strip_prefix(start).map(|rest: &str| rest.replace([',', '"', ']'], ""))
        });
        line.expect(start)
    };
    let service = after("kvorum-backup.service", "ExecStart=/usr/bin/kvorum ")
        .replace("${BACKUP_KEEP}", &after("backup.env", "BACKUP_KEEP="))
        .replace("$BACKUP_FLAGS", &after("backup.env", "BACKUP_FLAGS="))
        .replace(
            "/etc/kvorum/kvorum.toml",
            &format!("{}/scripts/package/kvorum.toml", env!("CARGO_MANIFEST_DIR")),
        );
    let job = after("kubernetes-backup.yaml", "args: [").replace("--host kvorum", "");
    for line in [service, job] {
        let mut args: Vec<&str> = line.split_whitespace().collect();
        args[1] = dir.path().to_str().unwrap();
        let (exit, output) = cluster.tool(1, &args);
        assert!(exit.success() && output.contains(".backup"), "{line}: {output}");
    }
}

/// Runs a maintainer script with its paths below `root`, and mocks of what needs the user `kvorum`.
fn run_maintainer_script(root: &Path, name: &str, args: &[&str]) {
    let dirs = ["/etc/", "/var/", "/usr/", "/run/"];
    let script = dirs.iter().fold(read_package_file(name), |text, dir| {
        text.replace(&format!(" {dir}"), &format!(" .{dir}"))
    });
    let mocks = "adduser() { :; }; deluser() { :; }; chgrp() { :; }";
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("{mocks}\n{script}")).arg(name).args(args).current_dir(root);
    let output = shell.output().expect("there is a shell");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn first_install_writes_the_settings_of_setup_and_no_upgrade_changes_them() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    for path in ["etc/kvorum", "var/lib/kvorum", "usr/share/kvorum"] {
        fs::create_dir_all(root.join(path)).unwrap();
    }
    fs::write(root.join("usr/share/kvorum/kvorum.toml"), read_package_file("kvorum.toml")).unwrap();
    let file = root.join("etc/kvorum/kvorum.toml");
    run_maintainer_script(root, "postinst", &["configure", ""]);
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o640);
    // It is a single node.
    let differences = differences_from_setup("programs", &settings_of(Some(&file), Vec::new()));
    assert_eq!(differences, ["level", "peer-encryption"]);

    let own = "cluster-enabled = \"no\"\n";
    fs::write(&file, own).unwrap();
    for earlier in ["", "0.2.0", "0.3.0"] {
        run_maintainer_script(root, "postinst", &["configure", earlier]);
        assert_eq!(fs::read_to_string(&file).unwrap(), own, "from {earlier:?}");
    }
    run_maintainer_script(root, "postrm", &["remove"]);
    assert!(file.exists());
    run_maintainer_script(root, "postrm", &["purge"]);
    assert!(!root.join("etc/kvorum").exists());
}

#[test]
fn status_of_a_packaged_node_advises_systemctl() {
    let service = read_package_file("kvorum.service").replace("%N", "kvorum");
    let variables =
        service.lines().filter_map(|it| it.strip_prefix("Environment=")?.split_once('='));
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(4));
    let args = format!("--port {} --peer-port {}", ports[0], ports[1]);
    let args = Vec::from_iter(args.split(' '));
    let node =
        SingleNode::start_with_variables(dir.path(), &args, &Vec::from_iter(variables)).unwrap();
    assert!(!node.log_text().contains("is not a setting"), "{}", node.log_text());
    let absent = format!("n2=127.0.0.1:{}@{}", ports[2], ports[3]);
    until("the status says how to start n2", WITHIN, || {
        tool_at(&["cluster", "commit", "add", &absent, "--port", args[1]]);
        let (_, output) = tool_at(&["status", "--port", args[1]]);
        output.contains("$ sudo systemctl start kvorum  # on n2\n").then_some(()).ok_or(output)
    });
}

#[test]
fn node_that_root_starts_leaves_only_files_of_the_directorys_owner() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: only root can give a directory to another user");
    }
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    chown(&data, Some(1_234), Some(2_345)).unwrap();
    // The node must keep the rights of root to get through it.
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
    let args = format!("--port {} --peer-port {} --data-dir data", ports[0], ports[1]);
    let start = || SingleNode::start(dir.path(), &Vec::from_iter(args.split(' '))).unwrap();
    let node = start();
    let mut client = Client::connect(SocketAddr::from(([127, 0, 0, 1], ports[0]))).unwrap();
    assert_eq!(client.run("SET k v").unwrap(), Value::ok());
    drop(node);
    let listing =
        Command::new("find").arg(&data).args(["-printf", "%U:%G %P\\n"]).output().unwrap();
    let listing = String::from_utf8_lossy(&listing.stdout);
    let is_owned = listing.lines().all(|line| line.starts_with("1234:2345 "));
    assert!(is_owned && listing.contains(" log/"), "{listing}");

    // As an earlier release has left it.
    chown(data.join("lock"), Some(0), Some(0)).unwrap();
    let log = start().log_text();
    assert!(log.contains(&format!("chown -R 1234:2345 {}", data.display())), "{log}");
}
