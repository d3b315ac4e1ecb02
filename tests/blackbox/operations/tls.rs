//! TLS for clients: certificates, reloading, limits, advertised ports and the command-line tools.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::support::client::{Client, encode};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::{free_ports, tool_at};
use crate::support::http;
use crate::support::poll::until;
use crate::support::single_node::{SingleNode, WITHIN};

type TlsClient = StreamOwned<ClientConnection, TcpStream>;

/// A certificate authority, and a directory with `ca.crt` and what it has issued: at first `node`
/// and `default`.
pub(crate) struct Authority {
    dir: TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let authority = Authority { dir: tempfile::tempdir().unwrap(), issuer };
        fs::write(authority.path("ca.crt"), authority.issuer.pem()).unwrap();
        authority.issue("node", 2100);
        authority.issue("default", 2100);
        authority
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    /// Writes `NAME.crt` and `NAME.key` for 127.0.0.1, valid until the start of `year`.
    fn issue(&self, name: &str, year: i32) {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(self.path(&format!("{name}.crt")), certificate.pem()).unwrap();
        fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    pub(super) fn server_flags(&self, port: u16) -> String {
        let [cert, key, ca] = ["node.crt", "node.key", "ca.crt"].map(|name| self.path(name));
        format!(
            "--tls-port {port} --tls-cert-file {cert} --tls-key-file {key} --tls-ca-cert-file {ca}"
        )
    }

    /// Starts a node that has only the TLS port `port`.
    pub(crate) fn start(&self, port: u16, more: &str) -> Result<SingleNode, String> {
        let args =
            format!("--port 0 --peer-port {} {} {more}", free_ports(1)[0], self.server_flags(port));
        SingleNode::start(self.dir.path(), &args.split_whitespace().collect::<Vec<_>>())
    }

    /// Connects with the client certificate `name`.
    fn connect(&self, port: u16, name: &str) -> TlsClient {
        self.connect_with(port, name, |_| {})
    }

    #[allow(deprecated, reason = "ring is the only provider that is built")]
    pub(super) fn connect_with(
        &self,
        port: u16,
        name: &str,
        adjust: impl FnOnce(&mut ClientConfig),
    ) -> TlsClient {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        let chain = vec![CertificateDer::from_pem_file(self.path(&format!("{name}.crt"))).unwrap()];
        let key = PrivateKeyDer::from_pem_file(self.path(&format!("{name}.key"))).unwrap();
        let config =
            ClientConfig::builder().with_root_certificates(roots).with_client_auth_cert(chain, key);
        let mut config = config.unwrap();
        adjust(&mut config);
        let tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap());
        let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(WITHIN)).unwrap();
        StreamOwned::new(tls.unwrap(), socket)
    }

    /// Connects without a client certificate.
    #[allow(deprecated, reason = "ring is the only provider that is built")]
    fn connect_anonymously(&self, port: u16) -> TlsClient {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap());
        StreamOwned::new(tls.unwrap(), http::connect(([127, 0, 0, 1], port)).unwrap())
    }

    /// Runs a subcommand in the notation of a command line, where a leading `@` is the directory.
    pub(crate) fn tool(&self, port: u16, words: &str) -> (bool, String) {
        let words = format!("{words} --port {port}").replace(" @", &format!(" {}", self.path("")));
        let (status, output) = tool_at(&words.split(' ').collect::<Vec<_>>());
        (status.success(), output)
    }
}

pub(crate) const AS_CLIENT: &str = "--tls --cacert @ca.crt --cert @default.crt --key @default.key";

/// Sends inline requests and QUIT, and returns all replies.
fn exchange(mut client: TlsClient, requests: &str) -> io::Result<String> {
    client.write_all(format!("{requests}\r\nQUIT\r\n").as_bytes())?;
    let mut replies = String::new();
    client.read_to_string(&mut replies).map(|_| replies)
}

#[test]
fn large_pipeline_arrives_whole_and_certificate_may_replace_the_password() {
    let (authority, port) = (Authority::new(), free_ports(1)[0]);
    let _node = authority.start(port, "--requirepass word --tls-auth-clients-user CN").unwrap();
    assert!(exchange(authority.connect(port, "node"), "PING").unwrap().starts_with("-NOAUTH"));

    // The replies exceed the socket's buffers, so writes are left unfinished.
    let value: String = (0..100_000).map(|number| format!("{number:07} ")).collect();
    let (mut client, mut requests) = (authority.connect(port, "default"), Vec::new());
    encode(&["SET", "k", &value], &mut requests);
    client.write_all(&requests).unwrap();
    let replies = exchange(client, &"GET k\r\n".repeat(20)).unwrap();
    let reply = format!("${}\r\n{value}\r\n", value.len());
    assert!(replies == format!("+OK\r\n{}+OK\r\n", reply.repeat(20)), "{} bytes", replies.len());

    exchange(authority.connect(port, "default"), "ACL SETUSER node on +acl|whoami\r\nPING")
        .unwrap();
    let replies = exchange(authority.connect(port, "node"), "ACL WHOAMI\r\nGET k").unwrap();
    assert!(replies.starts_with("$4\r\nnode\r\n-NOPERM"), "{replies}");
}

#[test]
fn admin_port_speaks_https_and_serves_metrics_without_a_client_certificate() {
    let (authority, ports) = (Authority::new(), free_ports(2));
    let _node = authority.start(ports[0], &format!("--admin-port {}", ports[1])).unwrap();
    let head = "GET /metrics HTTP/1.1\r\nHost: localhost";
    let metrics = http::exchange(authority.connect_anonymously(ports[1]), head, "").unwrap();
    let expires_in_s = metrics.metric("kvorum_tls_certificate_expires_in_seconds");
    assert!(expires_in_s > Some(1e9), "{metrics:?}");
    let plain = http::get(ports[1], "/metrics").unwrap();
    assert!(plain.status == 400 && plain.body.contains("use https://"), "{plain:?}");

    let head = "POST /api/commands HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let status = |client| http::exchange(client, head, r#"{"commands":[]}"#).unwrap().status;
    assert_eq!(status(authority.connect_anonymously(ports[1])), 403);
    assert_eq!(status(authority.connect(ports[1], "default")), 200);
}

#[test]
fn each_mistake_gets_a_message_that_names_it() {
    let (authority, other, port) = (Authority::new(), Authority::new(), free_ports(1)[0]);
    authority.issue("old", 2001);
    let node = authority.start(port, "").unwrap();
    assert!(authority.tool(port, &format!("cluster status {AS_CLIENT}")).0);
    let foreign = format!("--cert {} --key {}", other.path("node.crt"), other.path("node.key"));
    for (flags, why) in [
        (" --tls --cacert @ca.crt", "requires a client certificate"),
        ("", "requires TLS: use --tls"),
        (" --tls --cacert @ca.crt --cert @old.crt --key @old.key", "finds our certificate expired"),
        (&format!(" --tls --cacert @ca.crt {foreign}"), "does not trust the issuer"),
        (&format!(" --tls --cacert {}", other.path("ca.crt")), "not signed by a trusted authority"),
        (&format!(" {AS_CLIENT} --sni cache.example"), "lacks the host's name"),
        (" --tls --cacert @ca.crt --cert @old.crt --key @node.key", "is not the key of"),
    ] {
        let (is_ok, output) = authority.tool(port, &format!("status{flags}"));
        assert!(!is_ok && output.contains(why), "{flags}: {output}");
    }
    assert!(node.log_text().contains("the client has no certificate"), "{}", node.log_text());
    drop(node);

    authority.issue("node", 2001);
    let node = authority.start(port, "").unwrap();
    until("the warning", WITHIN, || {
        Some(node.log_text()).filter(|log| !log.contains("has expired")).map_or(Ok(()), Err)
    });
    assert!(
        authority.tool(port, &format!("health {AS_CLIENT}")).1.contains("certificate has expired")
    );
    drop(node);
    fs::copy(authority.path("old.key"), authority.path("node.key")).unwrap();
    assert!(authority.start(port, "").unwrap_err().contains("node.key is not the key of"));
}

#[test]
fn changed_files_are_loaded_only_if_valid_and_connections_stay_open() {
    let (authority, port) = (Authority::new(), free_ports(1)[0]);
    let node = authority.start(port, "").unwrap();
    let mut early = authority.connect(port, "default");
    early.write_all(b"SET k v\r\n").unwrap();
    let presented = || {
        let mut client = authority.connect(port, "default");
        client.flush().expect("a handshake");
        client.conn.peer_certificates().unwrap()[0].clone()
    };
    let in_file = |name| CertificateDer::from_pem_file(authority.path(name)).unwrap();
    let first = presented();

    authority.issue("next", 2099);
    fs::copy(authority.path("next.crt"), authority.path("node.crt")).unwrap();
    until("the warning", WITHIN, || {
        Some(node.log_text()).filter(|log| !log.contains("is not the key of")).map_or(Ok(()), Err)
    });
    assert_eq!(presented(), first);
    fs::copy(authority.path("next.key"), authority.path("node.key")).unwrap();
    until("the reload", WITHIN, || {
        (presented() == in_file("next.crt")).then_some(()).ok_or_else(String::new)
    });

    authority.issue("old", 2001);
    let set = |name: &str| {
        format!("CONFIG SET tls-cert-file {0}.crt tls-key-file {0}.key", authority.path(name))
    };
    let replies =
        exchange(early, &format!("{}\r\n{}\r\nGET k", set("old"), set("default"))).unwrap();
    assert!(
        replies.ends_with("old.crt has expired; renew it\r\n+OK\r\n$1\r\nv\r\n+OK\r\n"),
        "{replies}"
    );
    assert_eq!(presented(), in_file("default.crt"));
}

#[test]
fn unfinished_handshakes_are_limited_in_number_and_time() {
    let (authority, port) = (Authority::new(), free_ports(1)[0]);
    let node = authority.start(port, "--tls-handshakes-max 1 --tls-handshake-timeout 1").unwrap();
    let silent = [(); 2].map(|()| Client::connect(([127, 0, 0, 1], port).into()).unwrap());
    for mut client in silent {
        assert_eq!(client.receive_until_closed().unwrap(), b"");
    }
    assert!(node.log_text().contains("too many handshakes"), "{}", node.log_text());
    until("a handshake succeeds", WITHIN, || {
        exchange(authority.connect(port, "node"), "PING").map_err(|why| why.to_string())
    });
}

#[test]
fn cluster_and_sentinel_clients_get_ports_of_their_own_kind() {
    let (authority, ports) = (Authority::new(), free_ports(3));
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 8"));
    for node in 1..=3 {
        cluster.terminate(node);
        cluster.set_args(&format!("--vnodes 8 {}", authority.server_flags(ports[node - 1])));
        cluster.restart(node);
    }
    cluster.await_settled();
    let plain_ports: Vec<u16> = (1..=3).map(|node| cluster.address(node).port()).collect();
    for (request, count) in [
        ("CLUSTER SLOTS", 3),
        ("CLUSTER SHARDS", 3),
        ("SENTINEL SENTINELS mymaster", 2),
        ("SENTINEL MASTERS", 1),
    ] {
        let plain = cluster.client(1).run(request).unwrap().text();
        let secure = exchange(authority.connect(ports[0], "default"), request).unwrap();
        let found = |reply: &str, ports: &[u16]| {
            let words: Vec<&str> = reply.split(['\r', '\n', '"', ':']).collect();
            ports.iter().filter(|port| words.contains(&&*port.to_string())).count()
        };
        assert_eq!([found(&plain, &plain_ports), found(&plain, &ports)], [count, 0], "{plain}");
        assert_eq!([found(&secure, &ports), found(&secure, &plain_ports)], [count, 0], "{secure}");
    }
}

#[test]
fn node_with_both_ports_joins_through_either_kind() {
    let (authority, ports) = (Authority::new(), free_ports(9));
    let start = |id: usize, more: &str| {
        let [port, peer_port, tls_port] = ports[3 * id - 3..3 * id] else { unreachable!() };
        let args = format!(
            "--node-id {id} --port {port} --peer-port {peer_port} --secret s --vnodes 8 {} {more}",
            authority.server_flags(tls_port)
        );
        SingleNode::start(authority.dir.path(), &args.split_whitespace().collect::<Vec<_>>())
    };
    let _first = start(1, "").unwrap();
    // A node serves only once it has been admitted.
    let _second = start(2, &format!("--join 127.0.0.1:{}", ports[2])).unwrap();
    let _third = start(3, &format!("--join 127.0.0.1:{}", ports[0])).unwrap();
}

#[test]
fn node_without_plain_port_joins_over_tls() {
    let (authority, ports) = (Authority::new(), free_ports(3));
    let _first = authority.start(ports[0], "--secret s --vnodes 8").unwrap();
    exchange(authority.connect(ports[0], "default"), "SET k v").unwrap();
    let more = format!(
        "--secret s --vnodes 8 --node-id 2 --join 127.0.0.1:{} --sentinel-port {}",
        ports[0], ports[2]
    );
    let _second = authority.start(ports[1], &more).unwrap();
    for (port, request, part) in
        [(ports[1], "GET k", "$1\r\nv\r\n"), (ports[2], "ROLE", "sentinel")]
    {
        until(request, WITHIN, || match exchange(authority.connect(port, "default"), request) {
            Ok(reply) if reply.contains(part) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}
