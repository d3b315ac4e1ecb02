//! Certificates as OpenSSL and editors make them: each works, or gets a command that replaces it.

use std::fs;
use std::process::Command;

use super::tls::{AS_CLIENT, Authority};
use crate::support::hosts::{free_ports, program};
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

/// Runs a shell command in the authority's directory.
fn shell(authority: &Authority, command: &str) {
    let output = Command::new("sh").args(["-ec", command]).current_dir(authority.path("")).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

/// An authority with a key on `curve` that signs itself, `node` and `default` with `digest`.
fn made_by_openssl(curve: &str, digest: &str) -> Authority {
    let (authority, request) = (Authority::new(), format!("openssl req -x509 -new -{digest}"));
    let commands = format!(
        "{request} -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -subj /CN=ca \
           -keyout ca.key -out ca.crt
         for name in node default; do
           {request} -key $name.key -subj /CN=$name -CA ca.crt -CAkey ca.key -out $name.crt \
             -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:localhost
         done"
    );
    shell(&authority, &commands);
    authority
}

/// Runs the commands that `message` quotes, for the node's certificate and the client's.
fn follow_advice(authority: &Authority, message: &str) {
    for command in message.split('`').filter(|part| part.starts_with("openssl ")) {
        for name in ["node", "default"] {
            shell(authority, &command.replace("NAME", name).replace("HOST", "localhost"));
        }
    }
}

fn assert_serves(authority: &Authority, flags: &str) {
    let port = free_ports(1)[0];
    let _node = authority.start(port, flags).unwrap();
    let (is_ok, output) = authority.tool(port, &format!("health {AS_CLIENT} --sni localhost"));
    assert!(is_ok, "{output}");
}

#[test]
fn unsupported_certificate_stops_the_start_with_a_command_that_repairs_it() {
    // Version 1 is the default before OpenSSL 3.2, which has a flag for it.
    let version_1 = "openssl req -new -x509v1 -config /dev/null -key node.key -subj /CN=node \
                       -out node.crt ||
                     openssl req -new -key node.key -subj /CN=node |
                       openssl x509 -req -key node.key -out node.crt";
    for (curve, digest, change, flags, reason) in [
        ("P-256", "sha256", version_1, "", "version 1"),
        ("P-256", "sha256", "cp ca.crt node.crt; cp ca.key node.key", "", "CA:TRUE"),
        ("P-521", "sha256", "", "", "P-521"),
        ("P-384", "sha512", "", "--tls-cluster yes", "ECDSA with SHA-512"),
    ] {
        let authority = made_by_openssl(curve, digest);
        shell(&authority, change);
        let log = authority.start(free_ports(1)[0], flags).expect_err(reason);
        assert!(log.contains(reason) && log.ends_with("exit status: 2"), "{log}");
        follow_advice(&authority, &log);
        assert_serves(&authority, flags);
    }
}

#[test]
fn node_may_present_its_authority_if_clients_need_not() {
    let authority = made_by_openssl("P-256", "sha256");
    shell(&authority, "cp ca.crt node.crt; cp ca.key node.key");
    for flags in [
        "--tls-auth-clients optional",
        "--tls-client-cert-file default.crt --tls-client-key-file default.key",
    ] {
        authority.start(free_ports(1)[0], flags).unwrap();
    }
}

#[test]
fn unsupported_signature_of_a_client_is_named_at_the_start_and_in_the_handshake() {
    let (authority, port) = (made_by_openssl("P-384", "sha512"), free_ports(1)[0]);
    let node = authority.start(port, "").unwrap();
    let reason = "is signed by an unsupported algorithm (ECDSA with SHA-512)";
    assert!(node.log_text().contains(&format!("ca.crt is rejected if it {reason}")));
    let client = format!("-connect 127.0.0.1:{port} -cert default.crt -key default.key");
    shell(&authority, &format!("! echo QUIT | openssl s_client -quiet {client}"));
    until("the handshake's failure is logged", WITHIN, || match node.log_text() {
        log if log.contains(&format!("the client's certificate {reason}")) => Ok(()),
        log => Err(log),
    });
}

#[test]
fn byte_order_marks_in_pem_files_are_ignored() {
    let (authority, other) = (made_by_openssl("P-256", "sha256"), Authority::new());
    let marked = |path: String| format!("\u{feff}{}", fs::read_to_string(path).unwrap());
    for name in ["node.crt", "node.key", "default.crt", "default.key"] {
        fs::write(authority.path(name), marked(authority.path(name))).unwrap();
    }
    let bundle = [&other, &authority].map(|one| marked(one.path("ca.crt"))).concat();
    fs::write(authority.path("ca.crt"), bundle).unwrap();
    assert_serves(&authority, "");
}

#[test]
fn tools_trust_the_authorities_in_the_variables_of_openssl() {
    let (authority, port) = (Authority::new(), free_ports(1)[0]);
    let _node = authority.start(port, "--tls-auth-clients no").unwrap();
    let missing = authority.path("missing");
    for (variable, value, is_trusted) in [
        ("SSL_CERT_FILE", authority.path("ca.crt"), true),
        ("SSL_CERT_DIR", format!("{missing}:{}", authority.path("")), true),
        ("SSL_CERT_FILE", missing, false),
    ] {
        let args = ["health", "--tls", "--port", &port.to_string()];
        let output = program().args(args).env(variable, value).output().unwrap();
        assert_eq!(output.status.success(), is_trusted, "{variable}: {output:?}");
    }
}
