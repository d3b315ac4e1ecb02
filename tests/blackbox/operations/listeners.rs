//! Unix sockets, several `bind` addresses, `port 0` and protected mode.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::support::client::{Client, Value, encode};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{free_ports, tool_at};
use crate::support::single_node::{SingleNode, WITHIN};

/// Sends requests over a Unix socket, and returns all replies.
fn exchange(path: &Path, requests: &[u8]) -> String {
    let mut stream = UnixStream::connect(path).expect("the node listens");
    stream.set_read_timeout(Some(WITHIN)).unwrap();
    stream.write_all(requests).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    replies
}

#[test]
fn node_with_port_0_serves_only_its_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let (name, peer_port) = (path.to_str().unwrap(), free_ports(1)[0]);
    let peer = peer_port.to_string();
    let args =
        ["--port", "0", "--peer-port", &peer, "--unixsocket", name, "--unixsocketperm", "640"];
    let node = SingleNode::start(dir.path(), &args).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    assert!(node.log_text().contains(&format!("serves clients on {name} (")));
    assert!(TcpStream::connect(("127.0.0.1", peer_port)).is_err(), "the peer port is open");

    // Larger than the socket's buffers, in both directions.
    let (value, mut requests) = ("v".repeat(2 << 20), Vec::new());
    encode(&["SET", "k", &value], &mut requests);
    requests.extend(b"GET k\r\nCLIENT INFO\r\nINFO server\r\n");
    let replies = exchange(&path, &requests);
    let rest = replies.split_once(&value).expect("the value").1;
    for part in [&format!("addr={name}:0 laddr={name}:0 "), " flags=U ", "tcp_port:0\r\n"] {
        assert!(rest.contains(part), "{part}: {rest}");
    }
    let (status, output) = tool_at(&["health", "--host", name]);
    assert!(status.success(), "{output}");

    let second = SingleNode::start(dir.path(), &[&args[..], &["--data-dir", "other"]].concat());
    assert!(second.unwrap_err().contains("another program listens on it"));
    drop(node);
    assert!(path.exists(), "a killed node leaves its socket");
    let node = SingleNode::start(dir.path(), &args).unwrap();
    assert_eq!(exchange(&path, b"EXISTS k\r\n"), ":1\r\n");
    node.terminate();
    assert!(!path.exists());

    fs::write(&path, "precious").unwrap();
    assert!(SingleNode::start(dir.path(), &args).unwrap_err().contains("is not a socket"));
    assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
}

/// The nodes know each other at 127.0.0.1, which is not their first address. No machine has an
/// address of the documentation range 2001:db8::/32.
#[test]
fn cluster_listens_on_every_bind_address_and_skips_missing_optional_ones() {
    let mut cluster =
        Cluster::with(Options::new(3, 3, 1, 3).args("--bind 127.0.0.2,-2001:db8::1,127.0.0.1"));
    let at =
        |cluster: &Cluster, last| SocketAddr::from(([127, 0, 0, last], cluster.address(1).port()));
    assert_eq!(Client::connect(at(&cluster, 2)).unwrap().run("SET k v").unwrap(), Value::ok());
    assert_eq!(cluster.client(3).run("GET k").unwrap(), Value::bulk("v"));
    assert!(Client::connect(at(&cluster, 3)).is_err());
    cluster.kill(1);
    for (bind, why) in [
        ("--bind=127.0.0.1,2001:db8::1", "2001:db8::1 is not an address of this machine"),
        ("--bind=-2001:db8::1", "this machine has none of -2001:db8::1"),
    ] {
        cluster.set_args(bind);
        let (_, log) = cluster.launch_expecting_exit(1);
        assert!(log.contains(why), "{log}");
    }
}

/// An address of this machine that is not loopback, from the kernel's table of local addresses.
pub(crate) fn own_external_ip() -> IpAddr {
    let table = fs::read_to_string("/proc/net/fib_trie").unwrap();
    let lines: Vec<&str> = table.lines().collect();
    let local = lines.windows(2).filter(|two| two[1].contains("/32 host LOCAL"));
    let mut addresses = local.filter_map(|two| two[0].rsplit(' ').next()?.parse::<IpAddr>().ok());
    addresses.find(|ip| !ip.is_loopback()).expect("this test needs a network interface")
}

#[test]
fn protected_mode_rejects_other_addresses_until_there_is_a_password() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let args =
        format!("--bind * --protected-mode yes --port {} --peer-port {}", ports[0], ports[1]);
    let _node = SingleNode::start(dir.path(), &args.split(' ').collect::<Vec<_>>()).unwrap();
    let external = || Client::connect((own_external_ip(), ports[0]).into()).unwrap();
    assert_eq!(external().receive().unwrap().error_code(), Some("DENIED"));
    assert!(TcpStream::connect((own_external_ip(), ports[1])).is_err(), "the peer port is open");
    let mut local = Client::connect(([127, 0, 0, 1], ports[0]).into()).unwrap();
    assert_eq!(local.run("CONFIG SET requirepass word").unwrap(), Value::ok());
    assert_eq!(external().run("AUTH word").unwrap(), Value::ok());
}

#[test]
fn listen_queue_holds_a_burst_of_connections_up_to_tcp_backlog() {
    for (args, expected) in [("", 450..=450), ("--tcp-backlog 8", 1..=20)] {
        let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args(args));
        cluster.freeze(1);
        let connect = |_| TcpStream::connect_timeout(&cluster.address(1), Duration::from_secs(1));
        let waiting: Vec<TcpStream> = (0..450).map(connect).map_while(Result::ok).collect();
        assert!(expected.contains(&waiting.len()), "{args}: {}", waiting.len());
    }
}
