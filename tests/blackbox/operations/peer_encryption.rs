//! Encrypted links between nodes: what an observer sees, who is rejected, and rolling changes.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ServerConfig, ServerConnection, StreamOwned};

use super::tls::Authority;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::hosts::free_ports;
use crate::support::load::{Guarantee, RunningWriters, Writer};
use crate::support::poll::until;
use crate::support::single_node::{SingleNode, WITHIN};

/// A node's connections with two peers: a data link and two gossip connections for each.
const CONNECTIONS: usize = 6;

fn peers_info(cluster: &Cluster, node: usize, field: &str) -> String {
    cluster.client(node).info("peers", field).unwrap()
}

/// Waits until `node` has all its connections, and `encrypted` of them use TLS.
fn await_encrypted(cluster: &Cluster, node: usize, encrypted: usize) {
    until("the links have their encryption", WITHIN, || {
        let counts = ["links_encrypted", "links_plain"].map(|it| peers_info(cluster, node, it));
        let is_reached = counts == [encrypted, CONNECTIONS - encrypted].map(|it| it.to_string());
        is_reached.then_some(()).ok_or(format!("n{node}: {counts:?}"))
    });
}

fn await_text(what: &str, text: impl Fn() -> String) {
    until(what, WITHIN, || Some(text()).filter(|text| !text.contains(what)).map_or(Ok(()), Err));
}

fn set_mode(cluster: &Cluster, node: usize, mode: &str) {
    let reply = cluster.client(node).call(&["CONFIG", "SET", "peer-encryption", mode]);
    assert_eq!(reply.unwrap(), Value::ok());
}

/// Runs writes, reads, a script, pub/sub and a repair. Returns how many of the keys, of the values,
/// and of the connections' handshakes can be read in the traffic between the nodes.
fn readable_in_recording(mode: &str) -> [usize; 3] {
    let args = format!("--vnodes 8 --peer-encryption {mode}");
    let mut cluster = Cluster::with(Options::new(3, 3, 2, 2).recorded().args(&args));
    let mut subscriber = cluster.client(2);
    subscriber.run("PSUBSCRIBE *").unwrap();
    cluster.kill(3);
    for number in 0..40 {
        let (key, value) = (format!("card-{number:04}"), format!("owner-{number:04}"));
        let request = match number % 4 {
            0 => format!("SET {key} {value}"),
            1 => format!("HSET {key} field {value}"),
            2 => format!("EVAL return(redis.call('rpush',KEYS[1],ARGV[1])) 1 {key} {value}"),
            _ => format!("PUBLISH {key} {value}"),
        };
        until(&request, WITHIN, || match cluster.client(1).run(&request).unwrap() {
            Value::Error(error) => Err(error),
            _ => Ok(()),
        });
        cluster.client(2).run(&format!("DUMP {key}")).unwrap();
    }
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    cluster.restart(3);
    await_equal(&cluster, 8, WITHIN);
    let recording = cluster.recording();
    let has = |track: &[u8], text: &str| memchr::memmem::find(track, text.as_bytes()).is_some();
    let count = |prefix: &str| {
        let is_seen = |n: &usize| recording.iter().any(|it| has(it, &format!("{prefix}-{n:04}")));
        (0..40).filter(is_seen).count()
    };
    let size: usize = recording.iter().map(Vec::len).sum();
    let hellos = recording.iter().filter(|track| has(track, "KVPR")).count();
    let readable = [count("card"), count("owner"), hellos];
    println!("{mode}: {size} bytes in {} tracks, readable: {readable:?}", recording.len());
    readable
}

#[test]
fn recording_of_encrypted_links_holds_no_key_and_no_value() {
    assert_eq!(readable_in_recording("require"), [0, 0, 0]);
}

#[test]
fn recording_of_plain_links_holds_every_key_and_value() {
    let [keys, values, hellos] = readable_in_recording("off");
    assert!(keys == 40 && values == 40 && hellos >= 18, "{keys} {values} {hellos}");
}

#[test]
fn cluster_goes_from_plain_to_required_under_load_and_loses_nothing() {
    let cluster = Cluster::with(Options::new(3, 3, 2, 2).args("--vnodes 8 --peer-encryption off"));
    let writers = (0..3).map(|n| Writer::new(&format!("writer{n}"), Guarantee::Quorum)).collect();
    let load = RunningWriters::start(writers, &[1, 2, 3].map(|node| cluster.address(node)));
    let await_progress = || {
        let goal = load.batches() + 10;
        until("writes go on", WITHIN, || {
            (load.batches() > goal).then_some(()).ok_or(String::new())
        });
    };
    for (mode, node, encrypted) in [
        ("off", 1, 0),
        ("prefer", 2, 0),
        ("prefer", 3, 3),
        ("prefer", 1, 6),
        ("require", 1, 6),
        ("require", 2, 6),
        ("require", 3, 6),
    ] {
        set_mode(&cluster, node, mode);
        await_encrypted(&cluster, node, encrypted);
        await_progress();
    }
    let mut writers = load.finish();
    await_equal(&cluster, 8, WITHIN);
    for (writer, node) in writers.iter_mut().zip([2, 3, 1]) {
        let wrong = until("the keys are read", WITHIN, || writer.check(&mut cluster.client(node)));
        assert!(wrong.is_empty() && writer.acknowledged > 0, "{wrong:?}");
        println!("{} writes acknowledged, {} rejected", writer.acknowledged, writer.rejected);
    }

    // Node 1 connects to node 2, and node 2 to node 3: both ends of a rejection say why.
    set_mode(&cluster, 2, "off");
    await_text("the peer does not encrypt", || peers_info(&cluster, 1, "peer_n2"));
    await_text("it requires encryption", || peers_info(&cluster, 2, "peer_n3"));
    assert_eq!(peers_info(&cluster, 2, "links_plain"), "0");
}

fn certificate_flags(authority: &Authority) -> String {
    format!("--vnodes 8 --tls-cluster yes {}", authority.server_flags(0))
}

#[test]
fn cluster_changes_to_certificates_node_by_node_and_rejects_other_issuers() {
    let (authority, other) = (Authority::new(), Authority::new());
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--vnodes 8"));
    cluster.set_args(&format!("{} --peer-encryption prefer", certificate_flags(&authority)));
    for (node, to_n3) in [(1, "temporary-key"), (2, "temporary-key"), (3, "certificate")] {
        cluster.kill(node);
        cluster.restart(node);
        await_encrypted(&cluster, node, CONNECTIONS);
        await_text(&format!("encryption={to_n3}"), || peers_info(&cluster, 1, "peer_n3"));
    }

    // `tls-cluster` alone requires certificates.
    cluster.kill(1);
    cluster.set_args(&certificate_flags(&authority));
    cluster.restart(1);
    for (flags, why) in [
        ("--vnodes 8".to_owned(), "does not use certificates"),
        (certificate_flags(&other), "not signed by a trusted authority"),
    ] {
        cluster.kill(3);
        cluster.set_args(&flags);
        cluster.launch(3);
        await_text(why, || peers_info(&cluster, 1, "peer_n3"));
    }
    // Reloaded files apply to links too.
    for name in ["ca.crt", "node.crt", "node.key"] {
        fs::copy(authority.path(name), other.path(name)).unwrap();
    }
    await_encrypted(&cluster, 1, CONNECTIONS);
}

/// Accepts one connection, opens a TLS session of its own with each side, and relays the packets of
/// the handshake. Returns the last one from the acceptor.
#[allow(deprecated, reason = "ring is the only provider that is built")]
fn terminate_tls(authority: &Authority, listener: &TcpListener, port: u16) -> io::Result<Vec<u8>> {
    let protocols = vec![b"kvorum-peer-x509".to_vec()];
    let chain = vec![CertificateDer::from_pem_file(authority.path("default.crt")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(authority.path("default.key")).unwrap();
    let mut config =
        ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
    (config.alpn_protocols, config.send_tls13_tickets) = (protocols.clone(), 0);
    let (socket, _) = listener.accept()?;
    socket.set_read_timeout(Some(WITHIN))?;
    let mut initiator = StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), socket);
    let with_protocol = |config: &mut ClientConfig| config.alpn_protocols = protocols;
    let mut acceptor = authority.connect_with(port, "default", with_protocol);
    let relay = |from: &mut dyn Read, to: &mut dyn Write| {
        let mut packet = vec![0; 8 << 10];
        let size = from.read(&mut packet)?;
        packet.truncate(size);
        to.write_all(&packet).and_then(|()| to.flush()).map(|()| packet)
    };
    relay(&mut initiator, &mut acceptor)?;
    relay(&mut acceptor, &mut initiator)?;
    relay(&mut initiator, &mut acceptor)?;
    relay(&mut acceptor, &mut initiator)
}

#[test]
fn proxy_that_terminates_tls_is_rejected_even_with_a_trusted_certificate() {
    let (authority, ports) = (Authority::new(), free_ports(5));
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    // Node 1 knows only the proxy, and node 2 only a closed port.
    let members = format!(
        "1=127.0.0.1:{}@{},2=127.0.0.1:{}@{}",
        ports[0],
        ports[4],
        ports[1],
        proxy.local_addr().unwrap().port()
    );
    let start = |id: usize| {
        let args = format!(
            "--node-id {id} --members {members} --peer-port {} --secret s {}",
            ports[id + 1],
            certificate_flags(&authority)
        );
        let args: Vec<&str> = args.split(' ').collect();
        SingleNode::start(Path::new(&authority.path("")), &args).unwrap()
    };
    let (second, _first) = (start(2), start(1));
    // The first connections may have timed out in the backlog.
    let answer = until("a handshake is relayed", WITHIN, || {
        terminate_tls(&authority, &proxy, ports[3]).map_err(|why| why.to_string())
    });
    let rejection_for_wrong_secret = b"KVPR\x03\x01\x00\x03";
    assert!(answer.starts_with(rejection_for_wrong_secret), "{answer:?}");
    await_text("or a proxy terminates TLS", || second.log_text());
    let mut client = Client::connect(([127, 0, 0, 1], ports[1]).into()).unwrap();
    assert_eq!(client.info("peers", "links_encrypted").unwrap(), "0");
}
