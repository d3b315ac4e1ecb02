//! Import and export over TLS, and as ACL users.

use super::fill;
use crate::operations::tls::{AS_CLIENT, Authority};
use crate::support::hosts::free_ports;
use crate::support::redis::Redis;

const AT_SOURCE: &str = "--source-cacert @ca.crt --source-cert @node.crt --source-key @node.key";

#[test]
fn import_and_export_speak_tls_at_both_ends_and_name_each_mistake() {
    let (authority, ports) = (Authority::new(), free_ports(2));
    let [cert, key, ca] = ["node.crt", "node.key", "ca.crt"].map(|name| authority.path(name));
    let source = Redis::start(&format!(
        "tls-port {}\ntls-cert-file {cert}\ntls-key-file {key}\ntls-ca-cert-file {ca}\n\
         user mover on >word ~* &* +@all",
        ports[0]
    ));
    fill(&mut source.client());
    let _node = authority.start(ports[1], "--vnodes 8").unwrap();
    let url = format!("rediss://mover:word@127.0.0.1:{}", ports[0]);
    let import =
        |url: &str, flags: &str| authority.tool(ports[1], &format!("import {url} {flags}"));
    let both = format!("{AS_CLIENT} {AT_SOURCE}");
    for (url, flags, why) in [
        (url.clone(), AT_SOURCE.to_owned(), "use --tls"),
        (url.clone(), format!("{AS_CLIENT} --source-cacert @ca.crt"), "with --source-cert"),
        (url.clone(), format!("{both} --source-sni other"), "lacks the host's name"),
        (url.clone(), format!("{both} --user nobody"), "the password was rejected"),
        (url.replace("rediss", "redis"), AS_CLIENT.to_owned(), "use rediss://"),
    ] {
        let (is_ok, output) = import(&url, &flags);
        assert!(!is_ok && output.contains(why), "{flags}: {output}");
    }
    for (more, result) in [("", "imported"), (" --verify --user default", "no difference")] {
        let (is_ok, output) = import(&url, &format!("{both}{more}"));
        assert!(is_ok && output.contains(result), "{output}");
    }
    let (is_ok, output) = authority.tool(ports[1], &format!("export @out.rdb {AS_CLIENT}"));
    assert!(is_ok && output.contains("exported"), "{output}");
    let export = format!("export {url} --replace {}", both.replace("--source-", "--target-"));
    let (is_ok, output) = authority.tool(ports[1], &export);
    assert!(is_ok && output.contains("exported 16 keys"), "{output}");
    let (is_ok, output) = authority.tool(ports[1], &format!("status {AS_CLIENT} --user nobody"));
    assert!(!is_ok && output.contains("WRONGPASS"), "{output}");
}
