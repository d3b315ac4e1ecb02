//! The files that `scripts/package.sh` installs match the program: the service's command line, and
//! the settings file with all its examples.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::hosts::{free_ports, tool};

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
        args.extend(["--bind", "127.0.0.1", "--port", &taken, "--peer-port", &free, "--data-dir"]);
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
