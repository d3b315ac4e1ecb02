//! Resolves a node's settings in two steps: each descriptor parses its given text or its default;
//! then the values that depend on others are derived and validated.
//!
//! Between the two steps, a zero or an empty list means "not given".

use std::mem;
use std::path::PathBuf;

use clap::ArgMatches;

use kvorum_base::id::NodeId;
use kvorum_ring::contract::{ConsistencyLevel, Contract, ContractError};
use kvorum_ring::layout::Layout;
use kvorum_ring::member::{DEFAULT_REGION, Member};
use kvorum_ring::region::{Home, RegionError};
use kvorum_ring::slot::vnode_count_for;

use super::descriptor::{SettingDefault, SettingDescriptor, find_setting};
use super::error::{ConfigError, SettingSource};
use super::given::GivenSetting;
use super::members::address_text;
use super::parse::{DEFAULT_PORT, peer_port_of};
use super::settings::{LANES_MAX, SETTINGS, Settings};
use super::source::SettingSources;
use super::tls::PeerEncryption;

impl Settings {
    /// Reads the settings from the flags (of [`super::descriptor::server_command`]), the
    /// environment and the file.
    pub fn from_command_line(flags: &ArgMatches) -> Result<Settings, ConfigError> {
        Settings::read(&SettingSources::gather(flags, std::env::vars_os())?)
    }

    /// Parses the given text or the default of each of `descriptors`.
    fn parse(
        sources: &SettingSources,
        descriptors: &mut dyn Iterator<Item = &'static SettingDescriptor>,
    ) -> Result<Settings, ConfigError> {
        let mut settings = Settings::default();
        for descriptor in descriptors {
            let given = match (sources.get(descriptor.name), descriptor.default) {
                (Some(given), _) => given,
                (None, SettingDefault::Value(text)) => by_default(descriptor, text),
                (None, SettingDefault::Described(_)) => continue,
            };
            (descriptor.read)(&mut settings, &given.text)
                .map_err(|why| given.reject(why.startup_message))?;
        }
        Ok(settings)
    }

    /// Resolves only what a client needs: the node's addresses and ports. A tool may be unable to
    /// read the cluster's secret.
    pub(super) fn read_for_tool(sources: &SettingSources) -> Result<Settings, ConfigError> {
        let mut descriptors = SETTINGS.iter().filter(|descriptor| !descriptor.is_peer_secret());
        let mut settings = Settings::parse(sources, &mut descriptors)?;
        settings.split_off_founders(sources);
        settings.resolve_identity(sources).map(|()| settings)
    }

    /// Resolves the settings from `sources`. Reads secret files if any are named.
    pub fn read(sources: &SettingSources) -> Result<Settings, ConfigError> {
        let mut settings = Settings::parse(sources, &mut SETTINGS.iter())?;
        settings.without_effect = sources.remarks.clone();
        settings.redis_files = sources.redis_files.clone();
        if sources.get("requirepass").is_some_and(|given| given.text.is_empty()) {
            let warning = "requirepass is empty: clients need no password".to_owned();
            settings.without_effect.push(warning);
        }
        let founders = settings.split_off_founders(sources);
        settings.resolve_identity(sources)?;
        settings.check_listeners(sources)?;
        if settings.tls.is_for_peers && sources.get("peer-encryption").is_none() {
            settings.peer_encryption = PeerEncryption::Require;
        }
        settings.resolve_contract(sources)?;
        settings.resolve_regions(sources)?;
        settings.resolve_layout(sources, &founders);
        settings.resolve_sizes(sources, &founders);
        Ok(settings)
    }

    /// `--members` lists the initial members. A node that is not among them joins the cluster,
    /// through them unless `--join` is given. In that case they are returned, and the node is its
    /// own only member until it is admitted.
    fn split_off_founders(&mut self, sources: &SettingSources) -> Vec<Member> {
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

    /// Resolves this node's id and ports.
    fn resolve_identity(&mut self, sources: &SettingSources) -> Result<(), ConfigError> {
        let announced = self.announce_peer.as_ref().map(|peer| &peer.host);
        let hosts = match announced.or(self.announce_host.as_ref()) {
            Some(host) => vec![host.clone()],
            None => self.bind.reachable().iter().map(ToString::to_string).collect(),
        };
        if self.is_tls_only() {
            self.port = self.tls.port;
        }
        let port = if self.port == 0 { DEFAULT_PORT } else { self.port };
        let is_alone = self.members.is_empty();
        let own = match is_alone {
            true => Member::new(NodeId(self.node.0.max(1)), &hosts[0], port),
            false => self.find_own(sources, &hosts, port)?,
        };
        self.node = own.node;
        if self.port == 0 {
            self.port = own.client_port;
        }
        let refuse = |allowed: String| given_or(sources, "port", self.port).reject(allowed);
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
        self.resolve_advertised();
        Ok(())
    }

    /// Rejects settings with which no client, or no peer, could connect.
    fn check_listeners(&self, sources: &SettingSources) -> Result<(), ConfigError> {
        if self.is_port_closed && self.unixsocket.is_none() && self.tls.port == 0 {
            let allowed = "must be a port from 1 to 65535, unless unixsocket or tls-port is set";
            return Err(given_or(sources, "port", 0).reject(allowed));
        }
        let ports = [
            ("port", self.open_port()),
            ("peer-port", self.peer_port),
            ("tls-port", self.tls.port),
            ("sentinel-port", self.sentinel_port),
            ("replica-port", self.replica_port),
            ("admin-port", self.admin_port),
        ];
        for (at, &(name, port)) in ports.iter().enumerate().filter(|(_, (_, port))| *port != 0) {
            if let Some((other, _)) = ports[..at].iter().find(|(_, other)| *other == port) {
                return Err(
                    given_or(sources, name, port).reject(format!("must differ from {other}"))
                );
            }
        }
        self.check_tls(sources)?;
        if self.is_peer_port_protected() && (self.members.len() > 1 || self.join.is_some()) {
            let allowed = "keeps other machines from the peer port: set secret or requirepass, or \
                           bind only loopback addresses";
            return Err(given_or(sources, "protected-mode", "yes").reject(allowed));
        }
        Ok(())
    }

    /// Rejects TLS that lacks its files, or that the peer port would undermine.
    fn check_tls(&self, sources: &SettingSources) -> Result<(), ConfigError> {
        let allowed = match &self.tls {
            tls if !tls.is_enabled() => return Ok(()),
            tls if tls.cert_file.is_none() || tls.key_file.is_none() => {
                "needs tls-cert-file and tls-key-file"
            }
            _ if self.is_peer_port_open() => {
                "needs a secret, because other machines can reach the peer port: set \
                 KVORUM_SECRET or secret-file, and no empty secret-also"
            }
            _ => return Ok(()),
        };
        Err(match self.tls.port {
            0 => given_or(sources, "tls-cluster", "yes").reject(allowed),
            port => given_or(sources, "tls-port", port).reject(allowed),
        })
    }

    /// Resolves the advertised addresses, which this node sends to other nodes during a join.
    fn resolve_advertised(&mut self) {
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
            // On another host the port may be a different one.
            if client.host == own.host {
                own.client_port = client.port;
            }
        }
    }

    /// Finds this node among the members: by id if given, otherwise by address.
    fn find_own(
        &self,
        sources: &SettingSources,
        hosts: &[String],
        port: u16,
    ) -> Result<Member, ConfigError> {
        let is_given = sources.get("node-id").is_some();
        let is_own = |member: &&Member| match is_given {
            true => member.node == self.node,
            false => hosts.contains(&member.host) && member.client_port == port,
        };
        if let (Some(own), _) | (None, [own]) = (self.members.iter().find(is_own), &*self.members) {
            return Ok(own.clone());
        }
        let is_announced = self.announce_peer.is_some() || self.announce_host.is_some();
        let Some(exposed) = self.bind.exposed().filter(|_| !is_announced) else {
            return Err(ConfigError::NodeUnknown { address: format!("{}:{port}", hosts[0]) });
        };
        let is_here =
            |member: &&Member| member.client_port == port && self.bind.serves(&member.host);
        match self.members.iter().filter(is_here).collect::<Vec<_>>()[..] {
            [own] => Ok(own.clone()),
            [] if !exposed.is_unspecified() => {
                Err(ConfigError::NodeUnknown { address: format!("{exposed}:{port}") })
            }
            [] => Err(ConfigError::NodeUnknown {
                address: format!("on port {port} of an address of this machine"),
            }),
            [one, other, ..] => Err(given_or(sources, "bind", &self.bind).reject(format!(
                "covers the addresses of {} and {}: set --node-id to this node's id",
                one.node, other.node
            ))),
        }
    }

    /// Resolves and validates N, R and W, and the second R and W.
    fn resolve_contract(&mut self, sources: &SettingSources) -> Result<(), ConfigError> {
        if let Some(level) = self.level {
            let (r, w) = level.quorums(self.n);
            self.r = if sources.get("r").is_some() { self.r } else { r };
            self.w = if self.w > 0 { self.w } else { w };
        }
        if self.w == 0 {
            // If only N is given, choose a W that fits it.
            self.w = self.n.min(2);
        }
        let also = self.r_w_also();
        for ((r, w), names) in
            [((self.r, self.w), ["n", "r", "w"]), (also, ["n", "r-also", "w-also"])]
        {
            Contract::new(self.n, r, w).map_err(|why| contract_error(sources, why, names))?;
        }
        self.check_level(sources)
    }

    /// Rejects settings that contradict `--level`.
    fn check_level(&self, sources: &SettingSources) -> Result<(), ConfigError> {
        let (Some(level), Some(given)) = (self.level, sources.get("level")) else { return Ok(()) };
        let has_majorities =
            (self.r, self.w) == level.quorums(self.n) && self.contract_also().is_none();
        let why = match level {
            ConsistencyLevel::Linear if !has_majorities => {
                "uses majorities of --n: leave out --r, --w, --r-also and --w-also".to_owned()
            }
            // A single replica is never stale.
            _ if self.contract().level() == level || self.n == 1 => return Ok(()),
            _ => format!("does not match {}", self.contract()),
        };
        Err(given.reject(why))
    }

    /// Rejects a `--region` that contradicts `--members`, and a `--home` or level that cannot work.
    fn resolve_regions(&mut self, sources: &SettingSources) -> Result<(), ConfigError> {
        if let Some(region) = self.region.clone() {
            let listed = &self.own_member().region;
            if ![DEFAULT_REGION, &region].contains(&&**listed) {
                return Err(given_or(sources, "region", region)
                    .reject(format!("--members has this node in region {listed}")));
            }
            if let [alone] = &mut self.members[..] {
                alone.region = region;
            }
        }
        let is_strong = self.level.is_some_and(|level| level != ConsistencyLevel::Eventual);
        let mut contracts = [self.contract()].into_iter().chain(self.contract_also());
        if self.home == Some(Home::Any)
            && (is_strong || !contracts.all(Contract::counts_per_region))
        {
            return Err(
                given_or(sources, "home", "any").reject(RegionError::AnyNeedsEventual.to_string())
            );
        }
        let has_regions = self.members.iter().any(|member| member.region != self.members[0].region);
        if has_regions && is_strong && self.contract().counts_per_region() {
            return Err(
                given_or(sources, "n", self.n).reject(RegionError::SingleReplica.to_string())
            );
        }
        Ok(())
    }

    /// Defaults the layout to `together` if every node holds every key.
    fn resolve_layout(&mut self, sources: &SettingSources, founders: &[Member]) {
        let members = self.members.iter().chain(founders).filter(|member| member.weight > 0);
        let is_beside = |one: &Member, other: &Member| {
            !self.contract().counts_per_region() || one.region == other.region
        };
        let sizes = members
            .clone()
            .map(|one| members.clone().filter(|other| is_beside(one, other)).count());
        let weighted_count = sizes.max().unwrap_or(0);
        let is_linear = self.level == Some(ConsistencyLevel::Linear);
        self.is_layout_given = sources.get("layout").is_some();
        if !self.is_layout_given && (is_linear || weighted_count <= self.n) {
            self.layout = Layout::Together;
        }
        if sources.get("uncertain-closes").is_none() {
            self.uncertain_closes = self.layout == Layout::Together;
        }
    }

    /// Defaults that depend on the machine, the members and each other.
    fn resolve_sizes(&mut self, sources: &SettingSources, founders: &[Member]) {
        if self.threads == 0 {
            self.threads = default_threads();
        }
        if self.lanes == 0 {
            // With `together`, transactions span any keys, and a power cut can tear one that spans
            // lanes.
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

/// The default thread count. One core is left for the kernel's network processing and other
/// processes: in measurements, a node with a thread on every core spent the last one on waking
/// threads.
fn default_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() - 1).max(1)
}

fn by_default(descriptor: &'static SettingDescriptor, text: impl ToString) -> GivenSetting {
    GivenSetting { descriptor, text: text.to_string(), origin: SettingSource::Default }
}

/// The given setting `name`, or else `value` as its default.
fn given_or(sources: &SettingSources, name: &str, value: impl ToString) -> GivenSetting {
    sources.get(name).unwrap_or_else(|| by_default(find_setting(name).expect("a setting"), value))
}

fn contract_error(
    sources: &SettingSources,
    why: ContractError,
    [n, r, w]: [&'static str; 3],
) -> ConfigError {
    let (name, value) = match why {
        ContractError::N(value) => (n, value),
        ContractError::R { r: value, .. } => (r, value),
        ContractError::W { w: value, .. } => (w, value),
    };
    given_or(sources, name, value).reject(why.to_string())
}
