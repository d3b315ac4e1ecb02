//! The check of the `Host` header, against DNS rebinding.
//!
//! A web page can point its own name at this node's address, and then read the node's replies as if
//! they were its own. Its requests carry that name, so only names that the operator has chosen are
//! served. An IP address cannot be rebound.

use std::net::{Ipv4Addr, Ipv6Addr};

use hyper::http::uri::Authority;

use kvorum_config::settings::Settings;

/// The names under which the admin port may be addressed.
#[derive(Debug)]
pub(super) struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// `localhost`, the node's advertised hosts, and those in `admin-hosts`.
    pub(super) fn of(settings: &Settings) -> AllowedHosts {
        let mut names = vec!["localhost".to_owned(), settings.own_member().host.clone()];
        names.extend(settings.announce_host.clone());
        names.extend(settings.announce_client.as_ref().map(|address| address.host.clone()));
        names.extend(settings.admin_hosts.iter().cloned());
        AllowedHosts(names)
    }

    /// Whether a request with this `Host` header is served. Its port does not matter: tunnels and
    /// containers change it.
    pub(super) fn allows(&self, header: &[u8]) -> bool {
        let Ok(authority) = Authority::try_from(header) else { return false };
        let host = authority.host().trim_end_matches('.');
        let is_address = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(bare) => bare.parse::<Ipv6Addr>().is_ok(),
            None => host.parse::<Ipv4Addr>().is_ok(),
        };
        let is_named =
            |name: &String| name == "*" || name.trim_end_matches('.').eq_ignore_ascii_case(host);
        !header.contains(&b'@') && (is_address || self.0.iter().any(is_named))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_listed_names_are_allowed() {
        let hosts = AllowedHosts(vec!["localhost".to_owned(), "db.example".to_owned()]);
        for header in ["localhost", "LocalHost:80", "db.example.:1", "10.0.0.1:8379", "[::1]:8379"]
        {
            assert!(hosts.allows(header.as_bytes()), "{header}");
        }
        for header in ["", "other.example", "db.example.org", "127.0.0.1.example", "a@localhost"] {
            assert!(!hosts.allows(header.as_bytes()), "{header}");
        }
        assert!(AllowedHosts(vec!["*".to_owned()]).allows(b"other.example"));
    }
}
