//! The `bind` setting: the IP addresses that a node listens on, in Redis's notation.

use kvorum_base::shared_sort::SharedSort;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket};

/// Maximum number of addresses, as in Redis.
const ADDRESSES_MAX: usize = 16;

/// One address to listen on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BindAddress {
    /// The address; an unspecified one stands for all of its family.
    pub ip: IpAddr,
    /// Whether it is skipped if the machine does not have it (`-` before the address).
    pub is_optional: bool,
    /// Whether it is `::*`, which unlike `::` never accepts IPv4 connections.
    pub is_v6_only: bool,
}

impl BindAddress {
    fn parse(word: &str) -> Option<BindAddress> {
        let text = word.strip_prefix('-').unwrap_or(word);
        let ip = match text {
            "*" => Ipv4Addr::UNSPECIFIED.into(),
            "::*" => Ipv6Addr::UNSPECIFIED.into(),
            _ => text.parse().ok()?,
        };
        Some(BindAddress { ip, is_optional: text != word, is_v6_only: text == "::*" })
    }

    /// The address at which this machine reaches the listener.
    fn reachable(self) -> IpAddr {
        match self.ip {
            IpAddr::V4(address) if address.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(address) if address.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            address => address,
        }
    }
}

impl fmt::Display for BindAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mark, star) = (["", "-"], ["", "*"]);
        let (mark, star) =
            (mark[usize::from(self.is_optional)], star[usize::from(self.is_v6_only)]);
        write!(f, "{mark}{}{star}", self.ip)
    }
}

/// The distinct addresses that a node listens on, at least one; loopback by default.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BindAddresses(Vec<BindAddress>);

impl Default for BindAddresses {
    fn default() -> BindAddresses {
        let ip = Ipv4Addr::LOCALHOST.into();
        BindAddresses(vec![BindAddress { ip, is_optional: false, is_v6_only: false }])
    }
}

impl BindAddresses {
    /// Parses addresses that are separated by spaces or commas. Brackets, as around a TOML array or
    /// an IPv6 address, are ignored.
    pub(super) fn parse(text: &str) -> Result<BindAddresses, String> {
        let text = text.replace(['[', ']'], "");
        let words = text.split([' ', '\t', ',']).filter(|word| !word.is_empty());
        let all: Option<Vec<BindAddress>> = words.map(BindAddress::parse).collect();
        let all = all.filter(|all| (1..=ADDRESSES_MAX).contains(&all.len())).ok_or_else(|| {
            format!(
                "must be an IP address to listen on, or up to {ADDRESSES_MAX} separated by spaces"
            )
        })?;
        match (1..all.len()).find(|&at| all[..at].iter().any(|other| other.ip == all[at].ip)) {
            Some(at) => Err(format!("must not name {} twice", all[at].ip)),
            None => Ok(BindAddresses(all)),
        }
    }

    /// The addresses, in the order given.
    pub fn iter(&self) -> impl Iterator<Item = BindAddress> + '_ {
        self.0.iter().copied()
    }

    /// The first address that other machines can connect to.
    pub(crate) fn exposed(&self) -> Option<IpAddr> {
        self.iter().map(|address| address.ip).find(|ip| !ip.is_loopback())
    }

    /// Whether a connection to `ip` would arrive here, if that is an address of this machine.
    pub(super) fn covers(&self, ip: IpAddr) -> bool {
        self.iter().any(|address| match address.ip {
            bound if !bound.is_unspecified() => bound == ip,
            IpAddr::V4(_) => ip.is_ipv4(),
            IpAddr::V6(_) => ip.is_ipv6() || !address.is_v6_only,
        })
    }

    /// Whether `host` leads to one of these addresses on this machine. Blocks to look a name up.
    pub(super) fn serves(&self, host: &str) -> bool {
        // Only an address of this machine can be bound. Nothing is sent.
        let mut addresses = (host, 0).to_socket_addrs().into_iter().flatten();
        addresses.any(|address| self.covers(address.ip()) && UdpSocket::bind(address).is_ok())
    }

    /// The loopback addresses among those that these cover, if any.
    pub(super) fn loopback_only(&self) -> Option<BindAddresses> {
        let mut all: Vec<BindAddress> = Vec::new();
        for address in self.iter() {
            let ip = address.reachable();
            if ip.is_loopback() && all.iter().all(|other| other.ip != ip) {
                all.push(BindAddress { ip, is_v6_only: false, ..address });
            }
        }
        all.iter().any(|address| !address.is_optional).then_some(BindAddresses(all))
    }

    /// The addresses at which this machine reaches the listeners, the best to advertise first.
    pub(super) fn reachable(&self) -> Vec<IpAddr> {
        let mut all = self.0.clone();
        all.shared_sort_by_key(|address| (address.is_optional, address.reachable().is_loopback()));
        all.into_iter().map(BindAddress::reachable).collect()
    }
}

impl fmt::Display for BindAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(|address| address.to_string()).collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_in_redis_notation() {
        for (text, shown, advertised) in [
            ("::", "::", "::1"),
            ("127.0.0.1  -::1", "127.0.0.1 -::1", "127.0.0.1"),
            ("* -::*", "0.0.0.0 -::*", "127.0.0.1"),
            ("[127.0.0.1, 10.0.0.5]", "127.0.0.1 10.0.0.5", "10.0.0.5"),
            ("-10.0.0.5,[::1]", "-10.0.0.5 ::1", "::1"),
        ] {
            let addresses = BindAddresses::parse(text).unwrap();
            assert_eq!(addresses.to_string(), shown);
            assert_eq!(addresses.reachable()[0].to_string(), advertised);
            assert_eq!(BindAddresses::parse(shown), Ok(addresses));
        }
        let many: String = (1..=17).map(|last| format!("10.0.0.{last} ")).collect();
        for text in ["", "-", "localhost", "127.0.0.1 x", "--::1", "* 0.0.0.0", &many] {
            assert!(BindAddresses::parse(text).is_err(), "{text}");
        }
    }
}
