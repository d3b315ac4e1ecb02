//! Warnings about settings that are valid but probably unintended.

use std::net::IpAddr;

use kvorum_base::invisible_chars::{self, strip_byte_order_mark};
use kvorum_ring::layout::Layout;

use super::descriptor::{SettingDescriptor, find_setting};
use super::memory_limit::memory_limit;
use super::secret::Secret;
use super::settings::Settings;
use super::tls::{ClientAuth, PeerEncryption};

impl Settings {
    /// An address at which clients on other machines need only what the user `default` asks for.
    pub fn exposed_client_address(&self) -> Option<IpAddr> {
        let needs_certificate = self.is_tls_only() && self.tls.auth_clients == ClientAuth::Required;
        let is_guarded = self.is_protected() || needs_certificate;
        self.bind.exposed().filter(|_| self.has_tcp_clients() && !is_guarded)
    }

    /// Whether a peer needs neither a secret nor a password.
    pub fn admits_any_peer(&self) -> bool {
        match &self.secret_also {
            Some(also) if also.reveal().is_empty() => {
                self.secret.is_none() || self.requirepass.is_none()
            }
            _ => self.secret.is_none() && self.requirepass.is_none(),
        }
    }

    /// Warnings about these settings, one log line each.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.without_effect.clone();
        let weighted_count = self.members.iter().filter(|member| member.weight > 0).count();
        let contract = self.contract();
        let effective = contract.capped(weighted_count);
        if effective != contract && self.members.len() > 1 {
            warnings.push(format!("{contract} runs as {effective} with {weighted_count} nodes"));
        }
        if !self.cluster_enabled && self.layout == Layout::Spread {
            warnings.push("cluster-enabled no has no effect in the layout spread".to_owned());
        }
        let own = self.own_member();
        let is_announced = self.announce_client.is_some() || self.announce_peer.is_some();
        if !is_announced && (own.client_port, own.peer_port) != (self.port, self.peer_port) {
            warnings.push(format!(
                "this node listens on {} and {}, but --members lists {} and {}",
                self.port, self.peer_port, own.client_port, own.peer_port
            ));
        }
        let is_deaf = match own.host.parse::<IpAddr>() {
            Ok(ip) => !self.bind.covers(ip),
            Err(_) => own.host != "localhost" && self.bind.exposed().is_none(),
        };
        if is_deaf && self.members.len() > 1 && self.announce_peer.is_none() {
            warnings.push(format!(
                "this node listens on {}, but --members lists it at {}: unless that address is \
                 forwarded, the other nodes cannot connect; set --bind",
                self.bind, own.host
            ));
        }
        if self.weight.is_some() && self.join.is_none() {
            let warning = "weight has no effect, because this node joins no cluster: see --members";
            warnings.push(warning.to_owned());
        }
        let exposed = self.bind.exposed().filter(|_| self.has_tcp_clients());
        if exposed.is_some() && self.is_protected() && !self.acl.has_users() {
            warnings.push(
                "protected mode: clients on other machines are rejected until requirepass is set"
                    .to_owned(),
            );
        }
        let exposed = exposed.filter(|_| !self.is_protected());
        if self.secret.is_none() && (self.members.len() > 1 || exposed.is_some()) {
            warnings.push(match self.requirepass {
                Some(_) => "there is no secret: peers authenticate by the password".to_owned(),
                None => {
                    "there is no secret: any host that can reach the peer port is accepted as a \
                     peer"
                        .to_owned()
                }
            });
        }
        if self.admits_any_peer()
            && self.secret_also.as_ref().is_some_and(|also| also.reveal().is_empty())
        {
            warnings.push(
                "secret-also is empty: any host that can reach the peer port is accepted as \
                     a peer"
                    .to_owned(),
            );
        }
        for (name, secret) in self.secrets() {
            let text = secret.as_ref().map_or("", Secret::reveal).as_bytes();
            let is_for_peers = find_setting(name).is_some_and(SettingDescriptor::is_peer_secret);
            let text = if is_for_peers { strip_byte_order_mark(text) } else { text };
            if let Some(margin) = invisible_chars::describe(text) {
                warnings.push(format!("{name} {margin}, which counts as a part of it"));
            }
        }
        if self.sentinel_password.is_some() && self.sentinel_port == 0 {
            warnings.push("sentinel-password has no effect without sentinel-port".to_owned());
        }
        if self.tls.is_enabled() && self.peer_encryption == PeerEncryption::Off {
            let warning = "peer-encryption is off: traffic between nodes is not encrypted";
            warnings.push(warning.to_owned());
        }
        let limit = memory_limit();
        if (1..self.maxmemory).contains(&limit) {
            warnings.push(format!(
                "maxmemory is above the {limit} bytes of this container or machine: the node may \
                 be killed before it moves values to disk"
            ));
        }
        if self.accept_damage {
            warnings
                .push("accept-damage: vnodes that lost records are served as they are".to_owned());
        }
        let has_login = self.requirepass.is_some() || self.acl.has_users();
        if let Some(exposed) = self.exposed_client_address().filter(|_| !has_login) {
            warnings.push(format!(
                "there is no password: any client that can reach {exposed}:{} has full access",
                self.port
            ));
        }
        warnings
    }
}
