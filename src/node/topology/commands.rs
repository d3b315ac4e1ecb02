//! `KV.CLUSTER` and `KV.JOIN`: operator commands that change the topology, and admission of joining
//! nodes.
//!
//! ```text
//!  KV.CLUSTER PLAN ADD n4=host:6379     dry run: reports what would move
//!  KV.CLUSTER COMMIT ADD n4=host:6379   starts the change; replies once it is committed
//!  KV.CLUSTER ABORT                     rolls the change back
//!  KV.CLUSTER ABANDON n2 [FOREVER]      continues after the loss of the voter majority
//!  KV.CLUSTER FAILOVER                  moves the coordinator or leader
//!  KV.CLUSTER STATUS                    reports progress
//!  KV.CLUSTER MERGE n3                  lets a node with a foreign data directory link
//!  KV.CLUSTER INIT                      rejected: only for a node without a cluster
//!  KV.JOIN 4=host:6379 [proof]          the epoch for the proof; with it, the topology
//!  KV.JOIN 4=host:6379 proof KNOWN      read-only, for a member that cannot find its peers
//!  KV.JOIN 4=host:6379 proof SETTINGS   read-only: the settings that a new node needs
//! ```
//!
//! See [`super::abandon`] for ABANDON.
//!
//! A joining node does not use the client password. It proves knowledge of the cluster secret for
//! the current epoch, so an intercepted proof cannot be replayed once it has been used. Without a
//! secret it proves the password instead ([`kvorum_peer::keyring`]).

use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::AdminCommand;
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_config::members::{home, parse_member, region, zone};
use kvorum_meta::change_plan::{PlanError, TopologyOp};
use kvorum_meta::message::{MetaRequest, MetaResponse};
use kvorum_meta::region_change::RegionOp;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::layout::Layout;
use kvorum_ring::member::{DEFAULT_REGION, Member};
use kvorum_ring::region::Home;
use kvorum_ring::topology::{Epoch, Topology};
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{Instant, sleep};

use super::TopologyService;
use super::join_settings::JoinSettings;
use super::meta_driver::{MetaView, REMOVED_ERROR};
use super::progress::{WARNING, describe_change, planned_layout, weakening_lines};
use crate::common::batch::ReplyTo;
use crate::common::reply_queue::ReplyBytes;
use crate::common::{DONE, Request, RequestOutcome, reply_error};

/// How long a joining node waits for the contacted node to apply the new topology.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(10);

/// A member that any node has seen this recently is considered running.
const ALIVE_WINDOW_MS: u64 = 3_000;

/// The reply to a `KV.JOIN` with an unknown option, in every release.
pub const JOIN_USAGE: &str = "ERR expected a member and its proof";

const USAGE: &str = "ERR usage: ADD n4=HOST:PORT, REMOVE n2, REPLACE n2 n4=HOST:PORT, WEIGHT n2 3, ZONE n2 a, \
     LAYOUT SPREAD, REGION ADD|REMOVE us, REGION RENAME default eu or HOME eu|any; changes can be \
     combined";

/// Parses a member name: `n2` or `2`.
pub(crate) fn parse_node_id(arg: &[u8]) -> Result<NodeId, String> {
    let text = String::from_utf8_lossy(arg);
    let number = text.strip_prefix(['n', 'N']).unwrap_or(&text);
    number.parse().map(NodeId).map_err(|_| format!("ERR {text:?} is not a node id such as n2"))
}

pub(super) fn parse_region(arg: &[u8]) -> Result<String, String> {
    region(&String::from_utf8_lossy(arg)).map_err(|why| format!("ERR {why}"))
}

pub(super) fn parse_home(arg: &[u8]) -> Result<Home, String> {
    home(&String::from_utf8_lossy(arg)).map_err(|why| format!("ERR {why}"))
}

fn parse_topology_ops(mut args: &[&[u8]]) -> Result<Vec<TopologyOp>, String> {
    let member = |arg: &[u8]| {
        parse_member(&String::from_utf8_lossy(arg)).map_err(|why| format!("ERR {why}"))
    };
    let mut ops = Vec::new();
    while !args.is_empty() {
        let (op, rest) = match args {
            [arg, new, rest @ ..] if is_keyword(arg, "add") => {
                (TopologyOp::Add(member(new)?), rest)
            }
            [arg, node, rest @ ..] if is_keyword(arg, "remove") => {
                (TopologyOp::Remove(parse_node_id(node)?), rest)
            }
            [arg, node, new, rest @ ..] if is_keyword(arg, "replace") => {
                (TopologyOp::Replace(parse_node_id(node)?, member(new)?), rest)
            }
            [arg, node, weight, rest @ ..] if is_keyword(arg, "weight") => {
                let weight = parse_i64(weight).ok().and_then(|weight| u32::try_from(weight).ok());
                let weight = weight.filter(|weight| *weight <= 1_000);
                let weight = weight.ok_or("ERR a weight is a whole number from 0 to 1000")?;
                (TopologyOp::Weight(parse_node_id(node)?, weight), rest)
            }
            [arg, node, name, rest @ ..] if is_keyword(arg, "zone") => {
                let zone = zone(&String::from_utf8_lossy(name));
                (
                    TopologyOp::Zone(
                        parse_node_id(node)?,
                        zone.map_err(|why| format!("ERR {why}"))?,
                    ),
                    rest,
                )
            }
            [arg, name, rest @ ..] if is_keyword(arg, "layout") => {
                let layout = Layout::from_name(&String::from_utf8_lossy(name));
                (TopologyOp::Layout(layout.ok_or("ERR a layout is together or spread")?), rest)
            }
            [arg, what, old, new, rest @ ..]
                if is_keyword(arg, "region") && is_keyword(what, "rename") =>
            {
                (TopologyOp::Region(RegionOp::Rename(parse_region(old)?, parse_region(new)?)), rest)
            }
            [arg, what, name, rest @ ..]
                if is_keyword(arg, "region") && is_keyword(what, "add") =>
            {
                (TopologyOp::Region(RegionOp::Add(parse_region(name)?)), rest)
            }
            [arg, what, name, rest @ ..]
                if is_keyword(arg, "region") && is_keyword(what, "remove") =>
            {
                (TopologyOp::Region(RegionOp::Remove(parse_region(name)?)), rest)
            }
            [arg, name, rest @ ..] if is_keyword(arg, "home") => {
                (TopologyOp::Region(RegionOp::Home(Vec::new(), parse_home(name)?)), rest)
            }
            [node, rest @ ..] if matches!(ops.last(), Some(TopologyOp::Remove(_))) => {
                (TopologyOp::Remove(parse_node_id(node).map_err(|_| USAGE)?), rest)
            }
            _ => return Err(USAGE.to_owned()),
        };
        ops.push(op);
        args = rest;
    }
    if ops.is_empty() { Err(USAGE.to_owned()) } else { Ok(ops) }
}

pub(crate) fn write_lines(lines: &[String], out: &mut Reply) {
    out.array(lines.len());
    lines.iter().for_each(|line| out.bulk(line.as_bytes()));
}

/// Computes the proof that a node joining as `member` knows the secret.
pub fn join_proof(secret: &[u8], epoch: u64, member: &str) -> String {
    let key = blake3::derive_key("kvorum 2026-12 a node joins", secret);
    let mut hasher = blake3::Hasher::new_keyed(&key);
    hasher.update(&epoch.to_le_bytes());
    hasher.update(member.as_bytes());
    hasher.finalize().to_hex().to_string()
}

/// Turns a rejection by the metadata group into a client error, adding `ERR` if it has no code.
pub(crate) fn with_error_code(why: &str) -> String {
    let has_code = ["TRYAGAIN ", "UNCERTAIN "].iter().any(|code| why.starts_with(code));
    if has_code { why.to_owned() } else { format!("ERR {why}") }
}

impl TopologyService {
    /// Runs KV.CLUSTER.
    pub(crate) fn execute_cluster_command(
        self: &Arc<TopologyService>,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let Some(view) = self.topology_view() else {
            return reply_error(out, "TRYAGAIN the node is just starting, nothing was done");
        };
        if let ExecKind::Admin(AdminCommand::Join) = request.spec.run {
            return match request.args {
                [_, _] => {
                    out.integer(view.document.epoch().0 as i64);
                    DONE
                }
                [_, member, presented] => match self.verify_join_proof(&view, member, presented) {
                    Ok(member) => self.admit_member(&view, member, request.protocol, reply_to()),
                    Err(why) => reply_error(out, why),
                },
                [_, member, presented, arg] if is_keyword(arg, "known") => {
                    match self.verify_join_proof(&view, member, presented) {
                        Ok(member) => self.reply_with_topology(&member, out),
                        Err(why) => reply_error(out, why),
                    }
                }
                [_, member, presented, arg] if is_keyword(arg, "settings") => {
                    match self.verify_join_proof(&view, member, presented) {
                        Ok(_) => self.reply_with_settings(&view, out),
                        Err(why) => reply_error(out, why),
                    }
                }
                _ => reply_error(out, JOIN_USAGE),
            };
        }
        let proposal = match &request.args[1..] {
            [arg] if is_keyword(arg, "status") => {
                write_lines(&self.status_lines(&view), out);
                return DONE;
            }
            [arg, args @ ..] if is_keyword(arg, "plan") => {
                let facts = self.cluster.layout_facts();
                let change = parse_topology_ops(args).and_then(|ops| {
                    facts
                        .plan(&view.document, &ops)
                        .map_err(|why| with_error_code(&why.to_string()))
                });
                match change {
                    Ok(change) => {
                        let (topology, to) = (&view.document.topology, &change.to);
                        let mut lines =
                            describe_change(&change, topology.main_vnodes(), &self.vnode_sizes());
                        lines.extend(planned_layout(&facts, &change, topology));
                        lines.extend(weakening_lines(&view.document, (&to.members, &to.regions)));
                        lines.extend(self.address_clashes(&to.members));
                        lines.extend(self.upgrade.warning_of_change(&to.members));
                        write_lines(&lines, out);
                    }
                    Err(why) => return reply_error(out, why),
                }
                return DONE;
            }
            [arg] if is_keyword(arg, "init") => {
                let (me, topology) = (self.cluster.id(), &view.document.topology);
                let (cluster, count) = (topology.cluster(), topology.members().len());
                return reply_error(
                    out,
                    format!(
                        "ERR {me} already belongs to cluster {cluster}, which has {count} \
                         members. Nothing was done"
                    ),
                );
            }
            [arg, node] if is_keyword(arg, "merge") => {
                match parse_node_id(node).and_then(|node| self.merge_directory(node)) {
                    Ok(line) => write_lines(&[line], out),
                    Err(why) => return reply_error(out, why),
                }
                return DONE;
            }
            [arg] if is_keyword(arg, "failover") => {
                return self.execute_failover(request.protocol, reply_to(), |(old, new), out| {
                    write_lines(&[format!("{new} has taken over from {old}")], out)
                });
            }
            [arg] if is_keyword(arg, "abort") => MetaRequest::Abort,
            [arg, args @ ..] if is_keyword(arg, "abandon") => {
                return self.execute_abandon(&view, request, args, out, reply_to);
            }
            [arg, args @ ..] if is_keyword(arg, "commit") => {
                match parse_topology_ops(args).and_then(|ops| self.commit_request(ops)) {
                    Ok(proposal) => proposal,
                    Err(why) => return reply_error(out, why),
                }
            }
            _ => {
                return reply_error(
                    out,
                    "ERR expected INIT, PLAN, COMMIT, ABORT, ABANDON, MERGE, FAILOVER or STATUS",
                );
            }
        };
        let service = self.clone();
        let committed = async move { service.propose_with_retry(proposal).await };
        self.reply_when_committed(request.protocol, reply_to(), committed)
    }

    /// Lets the foreign `node` link. Logs of two histories cannot be compared, so a recovery could
    /// then take some shards from one side and some from the other, and tear their transactions.
    fn merge_directory(&self, node: NodeId) -> Result<String, String> {
        if let Some(shard) = self.cluster.topology().groups().iter().find(|it| it.shard.is_some()) {
            return Err(format!(
                "ERR keyspace \"{}\" has shards, whose logs cannot be merged, nothing was done. Back \
                 up one side, give it up, and bring its keys back with kvorum restore --prefix ''",
                shard.prefix.escape_ascii()
            ));
        }
        // A restore writes each element again, so a merge would keep it twice.
        if self.cluster.histories.is_predecessor(node)
            && self.cluster.vnodes().any(|vnode| self.engine.store.has_restored_keys(vnode))
        {
            return Err(format!(
                "ERR this cluster was filled by a restore or an import, and a merge would double \
                 the elements of lists and undo later writes of {node}, nothing was done. Start \
                 {node} where it cannot reach the cluster, run kvorum backup --allow-stale there, \
                 and bring its keys back with kvorum restore --prefix ''"
            ));
        }
        match self.cluster.histories.merge(node) {
            true => Ok(match self.cluster.keyspace_conflicts().get(&node) {
                Some(why) => format!("{node} is accepted, but stays apart for now: {why}"),
                None => format!("{node} may link now, and its data is merged"),
            }),
            false => Err(format!(
                "ERR {node} is not running on a foreign data directory, nothing was done"
            )),
        }
    }

    /// Warns of each new one among `members` that has the address of a running member.
    fn address_clashes(&self, members: &[Member]) -> Vec<String> {
        let topology = self.cluster.topology();
        let clash = |new: &Member| {
            let is_there = |old: &&Member| {
                old.host == new.host
                    && (old.client_port == new.client_port || old.peer_port == new.peer_port)
                    && self.is_member_alive(old.node)
            };
            let old = topology.members().iter().find(is_there)?;
            Some(format!(
                "{WARNING}{} is running at {}, so {} cannot start there, and the change would wait \
                 for it until `kvorum cluster abort`",
                old.node,
                old.endpoints(),
                new.node
            ))
        };
        members.iter().filter(|one| topology.member(one.node).is_none()).filter_map(clash).collect()
    }

    /// Builds the request for a change, unless it must record the layout during a rolling upgrade:
    /// a leader of an earlier release would spread the cluster, or fail to read the request.
    fn commit_request(&self, ops: Vec<TopologyOp>) -> Result<MetaRequest, String> {
        let facts = self.cluster.layout_facts();
        if !facts.outdated.is_empty()
            && let Some(view) = self.topology_view()
            && let Err(why @ PlanError::Outdated(_)) = facts.plan(&view.document, &ops)
        {
            return Err(why.to_string());
        }
        Ok(MetaRequest::Commit(ops))
    }

    /// Replies with the new topology's epoch once `committed` resolves.
    pub(crate) fn reply_when_committed(
        self: &Arc<TopologyService>,
        protocol: Protocol,
        reply_to: ReplyTo,
        committed: impl Future<Output = MetaResponse> + Send + 'static,
    ) -> RequestOutcome {
        let service = self.clone();
        spawn(async move {
            let mut reply = Reply::new(protocol);
            match committed.await {
                Ok(epoch) => reply.integer(epoch.0 as i64),
                Err(why) => reply.error(with_error_code(&why)),
            }
            service.complete_deferred(reply_to, &reply);
        });
        RequestOutcome::PENDING
    }

    pub(crate) fn complete_deferred(&self, reply_to: ReplyTo, reply: &Reply) {
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::from(&reply.bytes[..]));
        self.executor.spawn_commit(batch);
    }

    /// Checks a join proof and returns the member that it authenticates.
    fn verify_join_proof(
        &self,
        view: &MetaView,
        member: &[u8],
        presented: &[u8],
    ) -> Result<Member, String> {
        let text = String::from_utf8_lossy(member).into_owned();
        let epoch = view.document.epoch().0;
        let matches_secret = |secret: &[u8]| {
            let expected = blake3::hash(join_proof(secret, epoch, &text).as_bytes());
            // Hashes are compared in constant time.
            expected == blake3::hash(presented)
        };
        let member = parse_member(&text);
        let node = member.as_ref().ok().map(|member| member.node);
        let mut accepted = self.cluster.keyring.accepted().into_iter();
        if !accepted
            .any(|(only, secret)| (only.is_none() || only == node) && matches_secret(&secret.0))
        {
            return Err(
                "WRONGPASS the cluster secret does not match, or the topology has just changed \
                 (without a secret, nodes must have the same password)"
                    .to_owned(),
            );
        }
        member.map_err(|why| format!("ERR {why}"))
    }

    /// Sends the topology, with the addresses known here, to a member that cannot find its peers.
    fn reply_with_topology(&self, member: &Member, out: &mut Reply) -> RequestOutcome {
        let topology = self.cluster.topology();
        if topology.member(member.node).is_none() {
            return reply_error(out, format!("ERR {} is not a member", member.node));
        }
        let mut bytes = Vec::new();
        topology.encode(&mut bytes);
        out.bulk(&bytes);
        DONE
    }

    /// Sends the settings that a joining node needs, unless this node's own may be the wrong ones.
    fn reply_with_settings(&self, view: &MetaView, out: &mut Reply) -> RequestOutcome {
        let cluster = &self.cluster;
        if !cluster.config_check.is_compatible() && !cluster.differing_peers().is_empty() {
            let cause = cluster.peer_mismatch().phrase();
            return reply_error(out, format!("TRYAGAIN that member {cause} its peers"));
        }
        // For the full N: contracts that are equal in a small cluster may differ once it has grown.
        let contracts = cluster.configured_contracts_for(view.document.contract.n());
        out.bulk(&JoinSettings::new(&view.document.topology, contracts.into_vec()).to_bytes());
        DONE
    }

    /// Whether a process with this member id is linked or was seen recently by any node.
    pub(crate) fn is_member_alive(&self, node: NodeId) -> bool {
        let is_linked =
            self.cluster.routes.index(node).is_some_and(|peer| self.replication.is_linked(peer));
        node == self.cluster.id()
            || is_linked
            || self.cluster.seen_by_others_ms(node).is_some_and(|ms| ms < ALIVE_WINDOW_MS)
    }

    /// Admits a joining node and replies with a topology that lists it.
    fn admit_member(
        self: &Arc<TopologyService>,
        view: &MetaView,
        member: Member,
        protocol: Protocol,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let (service, epoch) = (self.clone(), view.document.epoch());
        let known = view.document.topology.member(member.node);
        // Use the member's current address.
        let known =
            known.map(|known| self.cluster.topology().member(member.node).unwrap_or(known).clone());
        spawn(async move {
            let mut reply = Reply::new(protocol);
            let since = match known {
                _ if service.cluster.config_check.is_removed() => Err(REMOVED_ERROR.to_owned()),
                Some(known) if ![DEFAULT_REGION, &known.region].contains(&&*member.region) => {
                    Err(format!(
                        "the cluster has {} in region {}, not in {}",
                        known.node, known.region, member.region
                    ))
                }
                // A retry after a lost reply, or a member added by an operator, possibly with a
                // weight.
                Some(known) if known.endpoints() == member.endpoints() => Ok(epoch),
                Some(known) if service.is_member_alive(known.node) => Err(format!(
                    "TRYAGAIN {} runs at {}: a new node needs an id that was never used",
                    known.node,
                    known.endpoints().for_clients()
                )),
                // The member returns with a new address and without its data directory.
                Some(_) => Ok(epoch),
                None => match service.commit_request(vec![TopologyOp::Add(member.clone())]) {
                    Ok(proposal) => service.propose(proposal).await,
                    Err(why) => Err(why),
                },
            };
            match since {
                Ok(since) => match service.wait_for_topology(since).await {
                    // After a restart, the topology may be ahead of what is known to be committed.
                    Some(topology) if topology.member(member.node).is_none() => {
                        reply.error(format!("TRYAGAIN {} has just been removed", member.node));
                    }
                    Some(topology) => {
                        let mut bytes = Vec::new();
                        topology.encode(&mut bytes);
                        reply.bulk(&bytes);
                    }
                    None => reply.error("TRYAGAIN the new topology has not reached this node yet"),
                },
                Err(why) => reply.error(with_error_code(&why)),
            }
            service.complete_deferred(reply_to, &reply);
        });
        RequestOutcome::PENDING
    }

    /// Returns this node's topology once it has reached `epoch`, or `None` on timeout.
    pub(crate) async fn wait_for_topology(&self, epoch: Epoch) -> Option<Arc<Topology>> {
        let deadline = Instant::now() + APPLY_WAIT_MAX;
        while Instant::now() < deadline {
            let topology = self.cluster.topology();
            if topology.epoch() >= epoch {
                return Some(topology);
            }
            sleep(Duration::from_millis(20)).await;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<TopologyOp>, String> {
        let args: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        parse_topology_ops(&args)
    }

    #[test]
    fn topology_ops_parse_and_invalid_ones_are_rejected() {
        let new = Member { peer_port: 17_001, ..Member::new(NodeId(4), "10.0.0.4", 7_001) };
        let all =
            parse("add n4=10.0.0.4:7001 REMOVE 2 replace n3 4=10.0.0.4:7001 weight n1 5 zone n1 b");
        let expected = [
            TopologyOp::Add(new.clone()),
            TopologyOp::Remove(NodeId(2)),
            TopologyOp::Replace(NodeId(3), new),
            TopologyOp::Weight(NodeId(1), 5),
            TopologyOp::Zone(NodeId(1), "b".to_owned()),
        ];
        assert_eq!(all.unwrap(), expected);
        for text in [
            "",
            "add",
            "add 4",
            "remove x",
            "weight n1",
            "weight n1 -1",
            "weight n1 1001",
            "zone n1 /",
            "layout",
            "layout alone",
        ] {
            assert!(parse(text).unwrap_err().starts_with("ERR "), "{text}");
        }
    }
}
