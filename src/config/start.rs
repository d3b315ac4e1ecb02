//! From what was said to the settings of a node, in two steps.
//!
//! ```text
//!  each row reads its text, or else its default ──► what depends on others is found, and checked
//! ```
//!
//! In between, a number that is 0 and a list that is empty were not said by anybody.

use std::mem;
use std::path::PathBuf;

use clap::ArgMatches;

use crate::base::id::NodeId;
use crate::ring::contract::{Contract, ContractError};
use crate::ring::layout::Layout;
use crate::ring::member::Member;
use crate::ring::slot::vnode_count_for;

use super::members::address_text;
use super::row::{Row, Unsaid, row};
use super::settings::{LANES_MAX, ROWS, Settings};
use super::source::{ConfigError, Given, Source, Sources};
use super::value::{PORT, peer_port_of};

impl Settings {
    /// The settings that flags (of [`super::row::server_command`]), environment and file give.
    pub fn from_command_line(flags: &ArgMatches) -> Result<Settings, ConfigError> {
        Settings::read(&Sources::gather(flags, std::env::vars_os())?)
    }

    /// The settings that `sources` give. Reads the secret's file if one is named.
    pub fn read(sources: &Sources) -> Result<Settings, ConfigError> {
        let mut settings = Settings::default();
        for row in ROWS {
            let given = match (sources.get(row.name), row.default) {
                (Some(given), _) => given,
                (None, Unsaid::Text(text)) => by_default(row, text),
                (None, Unsaid::Words(_)) => continue,
            };
            (row.read)(&mut settings, &given.text).map_err(|why| given.refuse(why.at_start))?;
        }
        settings.without_effect = sources.remarks.clone();
        if sources.get("requirepass").is_some_and(|given| given.text.is_empty()) {
            let remark = "requirepass is empty: clients need no password".to_owned();
            settings.without_effect.push(remark);
        }
        let founders = settings.part_from_founders(sources);
        settings.find_place(sources)?;
        settings.find_contract(sources)?;
        settings.find_layout(sources, &founders);
        settings.find_sizes(sources, &founders);
        Ok(settings)
    }

    /// `--members` says who founds the cluster. A node that is none of them joins it, through them if it is told no
    /// other way: the founders are given back then, and it is a member alone until it is let in.
    fn part_from_founders(&mut self, sources: &Sources) -> Vec<Member> {
        let is_founder = self.members.iter().any(|member| member.node == self.node);
        if is_founder || sources.get("node-id").is_none() || self.members.is_empty() {
            return Vec::new();
        }
        let founders = mem::take(&mut self.members);
        if self.join.is_none() {
            self.join = Some(founders.iter().map(address_text).collect::<Vec<_>>().join(","));
        }
        founders
    }

    /// Who this node is and where it is found.
    fn find_place(&mut self, sources: &Sources) -> Result<(), ConfigError> {
        let announced = self.announce_peer.as_ref().map(|peer| &peer.host);
        let host = announced.or(self.announce_host.as_ref()).cloned();
        let host = host.unwrap_or_else(|| self.bind.reachable().to_string());
        let port = if self.port == 0 { PORT } else { self.port };
        let is_alone = self.members.is_empty();
        let own = match is_alone {
            true => Member::new(NodeId(self.node.0.max(1)), &host, port),
            false => self.find_own(sources, &host, port)?,
        };
        self.node = own.node;
        if self.port == 0 {
            self.port = own.client_port;
        }
        let refuse = |allowed: String| given_or(sources, "port", self.port).refuse(allowed);
        if self.peer_port == 0 {
            self.peer_port = match !is_alone && self.port == own.client_port {
                true => own.peer_port,
                false => peer_port_of(self.port).map_err(refuse)?,
            };
        }
        if self.peer_port == self.port {
            return Err(refuse(
                "the port for clients and the port for peers must differ".to_owned(),
            ));
        }
        if is_alone {
            self.members = vec![Member { peer_port: self.peer_port, ..own }];
        }
        self.announce();
        Ok(())
    }

    /// Where this node is found from elsewhere: what it tells of itself to who joins it, or whom it joins.
    fn announce(&mut self) {
        let or = |port, listens| if port == 0 { listens } else { port };
        let own = self.members.iter_mut().find(|member| member.node == self.node);
        let own = own.expect("it was found, or is the only one");
        if let Some(peer) = &mut self.announce_peer {
            peer.port = or(peer.port, self.peer_port);
            own.host.clone_from(&peer.host);
            own.peer_port = peer.port;
        }
        if let Some(client) = &mut self.announce_client {
            client.port = or(client.port, self.port);
            // Elsewhere it may be another one.
            if client.host == own.host {
                own.client_port = client.port;
            }
        }
    }

    /// Which of the members this node is: by its id, or else by its address.
    fn find_own(&self, sources: &Sources, host: &str, port: u16) -> Result<Member, ConfigError> {
        let is_given = sources.get("node-id").is_some();
        let is_own = |member: &&Member| match is_given {
            true => member.node == self.node,
            false => member.host == host && member.client_port == port,
        };
        match (self.members.iter().find(is_own), &*self.members) {
            (Some(own), _) | (None, [own]) => Ok(own.clone()),
            _ => Err(ConfigError::NodeUnknown { address: format!("{host}:{port}") }),
        }
    }

    /// N, R and W, and what R and W are changed to or from.
    fn find_contract(&mut self, sources: &Sources) -> Result<(), ConfigError> {
        if self.w == 0 {
            // Who says only N gets a W that fits.
            self.w = self.n.min(2);
        }
        let also = self.r_w_also();
        for ((r, w), names) in
            [((self.r, self.w), ["n", "r", "w"]), (also, ["n", "r-also", "w-also"])]
        {
            Contract::new(self.n, r, w).map_err(|why| refuse_contract(sources, why, names))?;
        }
        Ok(())
    }

    /// Who coordinates: one node, where that can be.
    fn find_layout(&mut self, sources: &Sources, founders: &[Member]) {
        let members = self.members.iter().chain(founders);
        let holders = members.filter(|member| member.weight > 0).count();
        self.is_layout_given = sources.get("layout").is_some();
        if !self.is_layout_given && holders <= self.n {
            self.layout = Layout::Together;
        }
        if sources.get("uncertain-closes").is_none() {
            self.uncertain_closes = self.layout == Layout::Together;
        }
    }

    /// Defaults that depend on the machine, the members and each other.
    fn find_sizes(&mut self, sources: &Sources, founders: &[Member]) {
        if self.threads == 0 {
            self.threads = threads();
        }
        if self.lanes == 0 {
            // Together, units run over any keys, and one in several lanes may be torn by a power cut.
            let lanes = if self.layout == Layout::Spread { self.threads / 2 } else { 1 };
            self.lanes = u16::try_from(lanes).unwrap_or(LANES_MAX).clamp(1, LANES_MAX);
        }
        if self.vnodes == 0 {
            self.vnodes = vnode_count_for(self.members.len().max(founders.len()));
        }
        if sources.get("data-dir").is_none() {
            self.data_dir = PathBuf::from("kvorum-data").join(self.node.to_string());
        }
    }
}

/// Threads when nobody says how many.
/// One core is left to the kernel's share of the network work and to everyone else: measured, a
/// node with a thread on every core spends the last one on waking threads.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() - 1).max(1)
}

fn by_default(row: &'static Row, text: impl ToString) -> Given {
    Given { row, text: text.to_string(), origin: Source::Default }
}

/// What was said of `name`, or that it is `value` although nobody said so.
fn given_or(sources: &Sources, name: &str, value: impl ToString) -> Given {
    sources.get(name).unwrap_or_else(|| by_default(row(name).expect("a setting"), value))
}

fn refuse_contract(
    sources: &Sources,
    why: ContractError,
    [n, r, w]: [&'static str; 3],
) -> ConfigError {
    let (name, value) = match why {
        ContractError::N(value) => (n, value),
        ContractError::R { r: value, .. } => (r, value),
        ContractError::W { w: value, .. } => (w, value),
    };
    given_or(sources, name, value).refuse(why.to_string())
}
