//! Joining a running cluster: a new node asks to be admitted, and receives a topology that includes
//! it.
//!
//! ```text
//!  KV.JOIN 4=host:6379                 ──► the epoch to compute a proof for
//!  KV.JOIN 4=host:6379 proof SETTINGS  ──► the cluster's settings; a node with others stops here
//!  KV.JOIN 4=host:6379 proof           ──► the topology; it is written to the empty data
//!                                          directory, and the node starts as usual
//! ```
//!
//! A returning member that cannot find its peers discovers their addresses in the same way:
//!
//! ```text
//!  KV.JOIN 4=host:6379 proof KNOWN  ──► the topology, with the peers' current addresses
//! ```
//!
//! If no cluster exists yet, the node waits and may be asked to initialize one
//! ([`super::pre_join`]).
//!
//! With `--rejoin`, a removed node starts again as a new one. It deletes only data that it has
//! handed over.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError};
use kvorum_config::error::SetupError;
use kvorum_config::members::{address_text, member_text};
use kvorum_config::settings::Settings;
use kvorum_meta::persistent_state::PersistentState;
use kvorum_node::Node;
use kvorum_node::topology::commands::{JOIN_USAGE, join_proof};
use kvorum_node::topology::join_settings::JoinSettings;
use kvorum_peer::options::ClusterSecret;
use kvorum_resp::value::RespValue;
use kvorum_ring::member::Member;
use kvorum_ring::topology::Topology;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::thread;
use kvorum_runtime::time::{Instant, sleep};
use kvorum_runtime::{info, warn};
use kvorum_storage::node_state::directory_record::owner_of;
use kvorum_storage::node_state::{self, decommission};

use super::client::{Client, REQUIRES_TLS};
use super::pre_join::{PreJoinState, connect_to, own_member};

/// Delay before retrying when a node is unreachable or busy with a change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node's secret or id may be refused before it gives up. A proof fails when the topology
/// has just changed, and a member that has moved counts as running until it is found to be dead.
const REFUSAL_MAX: Duration = Duration::from_secs(20);

/// Maximum interval between attempts to discover missing members.
const DISCOVERY_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Joins the cluster named by `--join` if the data directory is new. Blocks until the node is
/// admitted or asked to initialize a cluster.
///
/// # Errors
/// The join is rejected, or the data directory cannot be written.
pub(crate) fn join(
    settings: &Settings,
    secrets: &[ClusterSecret],
    waiting: &PreJoinState,
) -> io::Result<()> {
    let Some(hosts) = &settings.join else { return Ok(()) };
    let dir = &settings.data_dir;
    // That this node is no member says nothing about the directory of another.
    let owner = owner_of(dir)?.unwrap_or(settings.node);
    if settings.rejoin && has_left(settings, owner)? {
        let aside = decommission::path_aside(dir, owner)?;
        match &aside {
            Some(path) => warn!(
                ?path,
                "this node was removed before it had handed over its data; setting that aside and \
                 joining again"
            ),
            None => {
                warn!("this node was removed from its cluster; deleting its data and joining again")
            }
        }
        decommission::wipe(dir, aside.as_deref())?;
    }
    if node_state::read(dir)?.is_some() || node_state::has_topology(dir)? {
        return Ok(());
    }
    let own = own_member(settings);
    waiting.begin();
    super::systemd::notify_started("waiting to join a cluster");
    let (mut hosts, mut last_warning) = (hosts.split(',').cycle(), String::new());
    let mut refusal = RefusalTimer::default();
    let (host, topology) = loop {
        let host = hosts.next().expect("there is one at least");
        match request_join(host, settings, secrets, &own) {
            Ok(topology) => break (host, topology),
            Err(why) if why.to_string().contains(REQUIRES_TLS) => {
                return Err(SetupError(why.to_string()).into());
            }
            Err(why) if SetupError::is_cause_of(&why) || is_permanent(&why) => return Err(why),
            Err(why) if refusal.has_lasted(&why.to_string(), Instant::now()) => {
                let why = why.to_string();
                let why = why.split_once(' ').map_or(&*why, |(_code, text)| text);
                return Err(SetupError(format!("{host} refuses this node: {why}")).into());
            }
            Err(why) => {
                let why = format!("cannot join through {host} yet, retrying: {why}");
                if why != last_warning {
                    warn!("{why}");
                    last_warning = why;
                }
            }
        }
        if waiting.pause(RETRY_INTERVAL) {
            return Ok(());
        }
    };
    node_state::join(dir, &topology)?;
    info!("joined the cluster through {host}; receiving this node's share of the data");
    Ok(())
}

/// Since when the cluster has refused a joining node for its secret or its id.
#[derive(Default)]
struct RefusalTimer(Option<Instant>);

impl RefusalTimer {
    /// Takes the error of an attempt. Returns whether it is a refusal that has lasted too long.
    fn has_lasted(&mut self, error: &str, now: Instant) -> bool {
        if error.starts_with("WRONGPASS ") || error.ends_with("an id that was never used") {
            return now.duration_since(*self.0.get_or_insert(now)) >= REFUSAL_MAX;
        }
        // That member may admit the node. One that is silent or waits to join says nothing.
        if ["TRYAGAIN ", "UNCERTAIN ", "LOADING "].iter().any(|code| error.starts_with(code)) {
            self.0 = None;
        }
        false
    }
}

/// Whether the data directory says that its `owner` was removed from the cluster.
fn has_left(settings: &Settings, owner: NodeId) -> io::Result<bool> {
    if decommission::is_decommissioned(&settings.data_dir)? {
        return Ok(true);
    }
    let Some(group) = decommission::read_raft_state(&settings.data_dir)? else { return Ok(false) };
    let state = PersistentState::decode(&group).map_err(io::Error::other)?;
    Ok(state.document().is_some_and(|last| last.topology.member(owner).is_none()))
}

fn request_join(
    host: &str,
    settings: &Settings,
    secrets: &[ClusterSecret],
    own: &Member,
) -> io::Result<Topology> {
    let mut client = connect_to(host)?;
    let is_hidden = own.host.parse::<IpAddr>().is_ok_and(|own| own.is_loopback());
    if is_hidden && !client.is_loopback() {
        let why = format!("other nodes cannot reach {}: set --announce-host", own.host);
        return Err(SetupError(why).into());
    }
    let mut request = |option| join_with_any_secret(&mut client, secrets, own, option);
    match request(Some("SETTINGS")) {
        // An earlier release reveals its settings only in the topology, which is checked below.
        Err(why) if why.to_string() == JOIN_USAGE => {}
        reply => decode(&reply?, JoinSettings::decode)?.check(settings)?,
    }
    let topology = decode(&request(None)?, Topology::decode)?;
    // An earlier release may reply so just after it has restarted.
    if topology.member(own.node).is_none() {
        return Err(io::Error::other(format!("TRYAGAIN its topology does not list {}", own.node)));
    }
    JoinSettings::new(&topology, Vec::new()).check(settings)?;
    Ok(topology)
}

fn decode<T>(
    reply: &RespValue,
    read: fn(&mut Cursor<'_>) -> Result<T, WireError>,
) -> io::Result<T> {
    let RespValue::Bulk(bytes) = reply else {
        return Err(io::Error::other("ERR unexpected reply"));
    };
    read(&mut Cursor::new(bytes)).map_err(|why| io::Error::other(format!("ERR {why}")))
}

/// Sends `KV.JOIN` with `option`, and tries each secret in turn.
fn join_with_any_secret(
    client: &mut Client,
    secrets: &[ClusterSecret],
    own: &Member,
    option: Option<&str>,
) -> io::Result<RespValue> {
    let (last, others) = secrets.split_last().expect("a secret, if an empty one");
    for secret in others {
        match join_with_secret(client, secret, own, option) {
            Err(why) if why.to_string().starts_with("WRONGPASS ") => {}
            answer => return answer,
        }
    }
    join_with_secret(client, last, own, option)
}

fn join_with_secret(
    client: &mut Client,
    secret: &ClusterSecret,
    own: &Member,
    option: Option<&str>,
) -> io::Result<RespValue> {
    let own = member_text(own);
    let RespValue::Integer(epoch) = client.call(&["KV.JOIN", &own])? else {
        return Err(io::Error::other("ERR unexpected reply"));
    };
    let signature = join_proof(&secret.0, epoch as u64, &own);
    let words: Vec<&str> = ["KV.JOIN", &own, &signature].into_iter().chain(option).collect();
    client.call(&words)
}

/// Searches for members that this node has not reached, until none is left. Every address may have
/// changed, so it queries both the `--join` addresses and the members' old ones.
pub(crate) fn spawn_address_discovery(settings: &Settings, node: &Arc<Node>) -> io::Result<()> {
    let keyring = node.cluster.keyring.clone();
    let (settings, node) = (settings.clone(), Arc::downgrade(node));
    // A thread, because connecting blocks. It ends with the process.
    let thread = thread::spawn("discovery", move || {
        let mut delay = RETRY_INTERVAL;
        loop {
            thread::sleep(delay);
            delay = (2 * delay).min(DISCOVERY_INTERVAL_MAX);
            let Some(others) = node.upgrade().map(|node| node.members_to_query()) else { return };
            let others = match others {
                Some(others) if others.is_empty() => return,
                Some(others) => others,
                // The node is still loading its log.
                None => continue,
            };
            let seeds = settings.join.iter().flat_map(|hosts| hosts.split(',').map(str::to_owned));
            for host in seeds.chain(others.iter().map(address_text)) {
                let found = discover_at(&settings, &keyring.to_prove(None), &host);
                if let (Ok(found), Some(node)) = (found, node.upgrade()) {
                    node.on_member_addresses(&found);
                }
            }
        }
    });
    thread.map(drop)
}

/// Fetches the topology from members that joined in a time which this node has lost. No link brings
/// it if all members that the node knows have lost that time too.
pub(crate) async fn follow_unknown_members(settings: Settings, node: Arc<Node>) {
    let (settings, mut reports) = (Arc::new(settings), node.unknown_member.subscribe());
    while reports.changed().await.is_ok() {
        let Some((at, epoch)) = reports.borrow_and_update().clone() else { continue };
        // Usually it has just joined, and the topology is on its way.
        sleep(RETRY_INTERVAL).await;
        if epoch <= node.cluster.topology().epoch() {
            continue;
        }
        warn!(%at, "an unknown member has a later topology; fetching it");
        let (settings, secrets) = (settings.clone(), node.cluster.keyring.to_prove(None));
        let fetch = move || discover_at(&settings, &secrets, &at.to_string());
        let applied = match spawn_blocking(fetch).await.unwrap_or_else(Err) {
            Ok(topology) => node.topology.apply_topology(topology).await.map_err(io::Error::other),
            Err(why) => Err(why),
        };
        if let Err(why) = applied {
            warn!(%why, "the topology of that member was not applied");
        }
    }
}

fn discover_at(settings: &Settings, secrets: &[ClusterSecret], host: &str) -> io::Result<Topology> {
    let (client, own) = (&mut connect_to(host)?, settings.own_member());
    decode(&join_with_any_secret(client, secrets, own, Some("KNOWN"))?, Topology::decode)
}

/// Whether a retry would fail in the same way. A request whose outcome is unknown, as when the
/// metadata leader was partitioned, is retried: joining is idempotent.
fn is_permanent(why: &io::Error) -> bool {
    let why = why.to_string();
    why.starts_with("ERR ") && !why.starts_with("ERR no answer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_final_only_if_no_member_has_given_hope_meanwhile() {
        let (mut timer, start) = (RefusalTimer::default(), Instant::now());
        let mut lasted =
            |error, seconds| timer.has_lasted(error, start + Duration::from_secs(seconds));
        assert!(!lasted("WRONGPASS the secret", 0) && !lasted("TRYAGAIN a change is running", 10));
        assert!(!lasted("WRONGPASS the secret", 25) && !lasted("Connection refused", 50));
        assert!(lasted("WRONGPASS the secret", 51));
    }

    #[test]
    fn join_with_an_unknown_outcome_is_repeated() {
        let is_final = |reply: &str| is_permanent(&io::Error::other(reply));
        assert!(!is_final("ERR no answer: look whether it was done"));
        assert!(is_final("ERR unexpected reply"));
    }
}
