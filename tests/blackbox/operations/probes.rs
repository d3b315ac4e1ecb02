//! What probes, errors and the service manager are told about a node is true.

use std::os::unix::net::UnixDatagram;
use std::process::{Child, Stdio};

use crate::support::client::Client;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{free_ports, program, tool_at};
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Starts a node as systemd would, and returns it with its first notification.
fn start_as_service(dir: &tempfile::TempDir, args: &str) -> (KilledOnDrop, String) {
    let path = dir.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(WITHIN)).unwrap();
    let mut command = program();
    command.arg("server").args(args.split(' ')).current_dir(dir).env("NOTIFY_SOCKET", path);
    let node = KilledOnDrop(command.stderr(Stdio::null()).spawn().unwrap());
    let mut message = [0; 256];
    let size = manager.recv(&mut message).expect("a notification");
    (node, String::from_utf8_lossy(&message[..size]).into_owned())
}

fn health(port: u16, more: &[&str]) -> (bool, String) {
    let (status, output) = tool_at(&[&["health", "--port", &port.to_string()], more].concat());
    (status.success(), output)
}

#[test]
fn node_that_waits_to_join_is_started_but_not_ready_even_without_the_password() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(3));
    let [port, peers, seed] = ports[..] else { unreachable!() };
    let args = format!("--port {port} --peer-port {peers} --join 127.0.0.1:{seed} --requirepass p");
    let (_node, message) = start_as_service(&dir, &args);
    assert_eq!(message, "READY=1\nSTATUS=waiting to join a cluster");
    assert!(health(port, &[]).0);
    let (is_ready, output) = health(port, &["--ready"]);
    assert!(!is_ready && output.contains("is not ready"), "{output}");
}

#[test]
fn node_is_alive_but_not_ready_while_it_is_full_or_paused() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let args = format!("--port {} --peer-port {} --vnodes 8", ports[0], ports[1]);
    let (_node, message) = start_as_service(&dir, &args);
    assert_eq!(message, "READY=1\nSTATUS=serving clients");
    let mut client = Client::connect(([127, 0, 0, 1], ports[0]).into()).unwrap();
    assert_eq!(client.run("SET k v").unwrap().error_code(), None);
    client.run("CONFIG SET maxclients 1").unwrap();
    let (is_alive, output) = health(ports[0], &[]);
    assert!(is_alive && output.contains("maxclients"), "{output}");
    assert!(!health(ports[0], &["--ready"]).0);
    client.run("CONFIG SET maxclients 10").unwrap();
    client.run("CLIENT PAUSE 60000 ALL").unwrap();
    assert!(health(ports[0], &[]).0);
    assert!(health(ports[0], &["--ready"]).1.contains("has paused its clients"));
}

#[test]
fn node_with_another_secret_names_the_secret() {
    let mut cluster = Cluster::with(Options::new(2, 2, 1, 2).args("--vnodes 8"));
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    cluster.set_secret("another", "--vnodes 8");
    cluster.launch(2);
    until("the reason", WITHIN, || match cluster.tool(2, &["health", "--ready"]).1 {
        output if output.contains("does not know the cluster's secret") => Ok(()),
        output => Err(output),
    });
}

#[test]
fn silent_name_server_is_reported_and_does_not_delay_a_stop() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).on_machines());
    cluster.terminate(1);
    cluster.add_phantom_member("silent");
    cluster.launch(1);
    until("the node gives the reason", WITHIN, || match cluster.log_text(1) {
        log if log.contains("the resolver does not answer") => Ok(()),
        log => Err(log),
    });
    assert!(cluster.terminate(1).success());
}
