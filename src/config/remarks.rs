//! What is allowed in settings and may yet not be meant.

use crate::base::margin;

use super::settings::Settings;

impl Settings {
    /// What a careful reader of these settings would remark: one line each, for the log.
    pub fn remarks(&self) -> Vec<String> {
        let mut remarks = self.without_effect.clone();
        let holders = self.members.iter().filter(|member| member.weight > 0).count();
        let contract = self.contract();
        let kept = contract.capped(holders);
        if kept != contract && self.members.len() > 1 {
            remarks.push(format!("{contract} is kept as {kept} with {holders} nodes"));
        }
        let own = self.own_member();
        let is_announced = self.announce_client.is_some() || self.announce_peer.is_some();
        if !is_announced && (own.client_port, own.peer_port) != (self.port, self.peer_port) {
            remarks.push(format!(
                "this node listens on {} and {}, but members name {} and {}",
                self.port, self.peer_port, own.client_port, own.peer_port
            ));
        }
        if self.secret.is_none() && (self.members.len() > 1 || !self.bind.0.is_loopback()) {
            remarks.push(match self.requirepass {
                Some(_) => "there is no secret: peers authenticate by the password".to_owned(),
                None => "there is no secret: whoever reaches the peer port is a peer".to_owned(),
            });
        }
        let is_guarded = self.secret.is_some() && self.requirepass.is_some();
        if !is_guarded && self.secret_also.as_ref().is_some_and(|also| also.reveal().is_empty()) {
            remarks
                .push("secret-also is empty: whoever reaches the peer port is a peer".to_owned());
        }
        for (name, secret) in self.secrets() {
            let margin =
                secret.as_ref().and_then(|secret| margin::told(secret.reveal().as_bytes()));
            if let Some(margin) = margin {
                remarks.push(format!("{name} {margin}, which counts as a part of it"));
            }
        }
        if self.accept_damage {
            remarks
                .push("accept-damage: vnodes that lost records are served as they are".to_owned());
        }
        if self.requirepass.is_none() && !self.bind.0.is_loopback() {
            remarks.push(format!("whoever reaches {}:{} may use it", self.bind.0, self.port));
        }
        remarks
    }
}
