//! `KV.KEYSPACE`, and this node's part in a contract change.
//!
//! ```text
//!  create or drop ─► committed ─► applied by all nodes ─► older requests drained
//!       new contract active, old one retired ◄─ all replicas compared ◄─┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::topology::commands::{parse_home, parse_region};
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_command::kv::keyspace::{parse_contract, parse_policy};
use kvorum_command::spec::parse::is_keyword;
use kvorum_coordinator::quorum::Quorum;
use kvorum_meta::change_plan::TopologyOp;
use kvorum_meta::contract_change::ContractReport;
use kvorum_meta::message::MetaRequest;
use kvorum_meta::region_change::RegionOp;
use kvorum_resp::reply::Reply;
use kvorum_ring::contract::{ConsistencyLevel, Contract};
use kvorum_ring::keyspace_ring::{KeyspaceRing, Ring};
use kvorum_ring::keyspaces::Keyspace;
use kvorum_ring::layout::Layout;
use kvorum_ring::prefix_move::MoveFailure;
use kvorum_ring::region::{RegionError, RingScope, ScopeOptions};
use kvorum_runtime::task::spawn;

use super::TopologyService;
use super::commands::with_error_code;
use crate::common::batch::ReplyTo;
use crate::common::{DONE, Request, RequestOutcome, reply_error};

/// A keyspace as currently applied on this node.
#[derive(Clone, Debug)]
pub struct KeyspaceInfo {
    /// The key prefix; empty for the default keyspace.
    pub prefix: Vec<u8>,
    /// The quorum currently in effect.
    pub quorum: Quorum,
    /// Whether it is a group of level `linear`.
    pub is_linear: bool,
    /// How its coordinators are assigned.
    pub layout: Layout,
    /// Its own eviction policy, if it has one.
    pub policy: Option<EvictionPolicy>,
    /// Its home and regions; `None` in a cluster without regions.
    pub scope: Option<RingScope>,
    /// `holds`; `settling` while an earlier contract also applies; `ending`; or `shifting` while
    /// its keys move to another N or layout.
    pub state: &'static str,
}

impl KeyspaceInfo {
    /// The consistency level that the quorum provides.
    pub fn level(&self) -> ConsistencyLevel {
        if self.is_linear { ConsistencyLevel::Linear } else { self.quorum.level() }
    }
}

/// Parses `HOME` and `REGIONS` among the options after the prefix.
fn parse_scope(options: &[&[u8]]) -> Result<ScopeOptions, String> {
    let (pairs, _) = options.as_chunks();
    let value = |name| pairs.iter().rfind(|[it, _]| is_keyword(it, name)).map(|&[_, value]| value);
    let names = value("regions").into_iter().flat_map(|list| list.split(|&byte| byte == b','));
    let only: BTreeSet<String> =
        names.map(|name| parse_region(name.trim_ascii())).collect::<Result<_, _>>()?;
    Ok(ScopeOptions {
        home: value("home").map(parse_home).transpose()?,
        only: only.into_iter().collect(),
    })
}

impl TopologyService {
    /// Schedules the exchanges that a contract change requires, and reports their progress.
    pub(crate) fn poll_contract_change(self: &Arc<TopologyService>) -> ContractReport {
        if let Some(since) = self.cluster.comparison_due() {
            self.repair.pending_sync.update(PendingSync::on_contract_changed);
            self.cluster.record_comparison_start(since);
        }
        let has_hints = |peer| self.repair.hints.hints_for(self.cluster.routes.node(peer)).0 > 0;
        self.cluster.contract_report(self.cluster.peers().any(has_hints), self.poll_prefix_move())
    }

    /// All keyspaces, the default one first.
    pub fn keyspaces(&self) -> Vec<KeyspaceInfo> {
        let state = if self.cluster.contracts().len() > 1 { "settling" } else { "holds" };
        let topology = self.cluster.topology();
        let keyspaces = topology.keyspaces();
        let mut states = BTreeMap::from([(&[][..], state)]);
        for one in keyspaces.all() {
            let state = match one.contract {
                None => "ending",
                Some(_) if !one.previous.is_empty() => "settling",
                Some(_) => "holds",
            };
            states.insert(&one.prefix, state);
        }
        if let Some(shift) = topology.prefix_move().filter(|shift| shift.is_running()) {
            states.insert(&shift.prefix, "shifting");
        }
        let info = |(prefix, state): (&[u8], _)| KeyspaceInfo {
            prefix: prefix.to_vec(),
            quorum: self.cluster.quorum_of(prefix),
            is_linear: topology.is_linear(keyspaces.ring_of(prefix)),
            layout: self.layout_of(keyspaces.ring_of(prefix)),
            policy: keyspaces.of(prefix).and_then(|one| one.policy),
            scope: topology.scope_of(keyspaces.ring_of(prefix)).cloned(),
            state,
        };
        states.into_iter().map(info).collect()
    }

    /// The arguments of KV.KEYSPACE CREATE for each keyspace, enclosing ones first.
    pub fn keyspace_definitions(&self) -> Vec<Vec<Vec<u8>>> {
        let topology = self.cluster.topology();
        let define = |one: &Keyspace| {
            let contract = one.contract?;
            let mut options = match contract.linear_fsync() {
                Some(fsync) => format!("LEVEL linear FSYNC {}", fsync.name()),
                None => format!("R {} W {}", contract.r(), contract.w()),
            };
            let enclosing = topology.keyspaces().ring_of(&one.prefix[..one.prefix.len() - 1]);
            if let Some(ring) = one.ring.filter(|_| one.ring != enclosing) {
                options += &format!(" N {} LAYOUT {}", contract.n(), ring.layout().name());
            }
            if let Some((scope, outer)) =
                topology.scope_of(one.ring).zip(topology.scope_of(enclosing))
            {
                options.extend(
                    (scope.home != outer.home).then(|| format!(" HOME {}", scope.home.name())),
                );
                options.extend(
                    (scope.only != outer.only)
                        .then(|| format!(" REGIONS {}", scope.only.join(","))),
                );
            }
            options.extend(one.policy.map(|policy| format!(" POLICY {}", policy.name())));
            Some(
                [one.prefix.clone()].into_iter().chain(options.split(' ').map(Vec::from)).collect(),
            )
        };
        topology.keyspaces().all().iter().filter_map(define).collect()
    }

    fn layout_of(&self, ring: Ring) -> Layout {
        ring.map_or_else(|| self.cluster.layout(), KeyspaceRing::layout)
    }

    /// Runs KV.KEYSPACE.
    pub(crate) fn execute_keyspace(
        self: &Arc<TopologyService>,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let policy = match parse_policy(request.args.get(3..).unwrap_or_default()) {
            Ok(policy) => policy,
            Err(why) => return reply_error(out, format!("ERR {why}")),
        };
        let proposal = match request.args {
            [_, what] if is_keyword(what, "list") => {
                self.list_keyspaces(out);
                return DONE;
            }
            [_, what, prefix] if is_keyword(what, "drop") => MetaRequest::Drop(prefix.to_vec()),
            [_, what, prefix, option, value] if is_keyword(what, "alter") => {
                match parse_home(value) {
                    _ if is_keyword(option, "policy") => {
                        MetaRequest::SetPolicy(prefix.to_vec(), policy)
                    }
                    _ if !is_keyword(option, "home") => {
                        return reply_error(
                            out,
                            "ERR only the POLICY of a keyspace can be altered, or its HOME",
                        );
                    }
                    Ok(_) if self.cluster.topology().regions().names().is_empty() => {
                        return reply_error(out, "ERR this cluster has no regions");
                    }
                    Ok(home) => MetaRequest::Commit(vec![TopologyOp::Region(RegionOp::Home(
                        prefix.to_vec(),
                        home,
                    ))]),
                    Err(why) => return reply_error(out, why),
                }
            }
            [_, _, prefix, options @ ..] => {
                let Some(view) = self.topology_view() else {
                    return reply_error(
                        out,
                        "TRYAGAIN the node is just starting, nothing was done",
                    );
                };
                match self.create_keyspace_request(prefix, options, view.document.contract) {
                    Ok(proposal) => proposal,
                    Err(why) => return reply_error(out, why),
                }
            }
            _ => return reply_error(out, "ERR syntax error"),
        };
        let (service, reply_to, protocol) = (self.clone(), reply_to(), request.protocol);
        let prefix = request.args[2].to_vec();
        spawn(async move {
            let mut reply = Reply::new(protocol);
            let is_created =
                matches!(proposal, MetaRequest::Create(..) | MetaRequest::CreateInRegions(..));
            match service.change_keyspace(&prefix, proposal).await {
                Ok(()) if is_created && policy.is_some() => {
                    let set_policy = MetaRequest::SetPolicy(prefix.clone(), policy);
                    match service.change_keyspace(&prefix, set_policy).await {
                        Ok(()) => reply.ok(),
                        Err(why) => reply.error(format!(
                            "ERR the keyspace was created, but may lack its POLICY; set it by \
                             KV.KEYSPACE ALTER: {why}"
                        )),
                    }
                }
                Ok(()) => reply.ok(),
                Err(why) => reply.error(with_error_code(&why)),
            }
            service.complete_deferred(reply_to, &reply);
        });
        RequestOutcome::PENDING
    }

    /// Builds the metadata group request that creates a keyspace. `default` is the default
    /// keyspace's contract.
    fn create_keyspace_request(
        &self,
        prefix: &[u8],
        options: &[&[u8]],
        default: Contract,
    ) -> Result<MetaRequest, String> {
        let topology = self.cluster.topology();
        let enclosing =
            topology.keyspaces().all().iter().filter(|one| prefix.starts_with(&one.prefix));
        let enclosing = enclosing.rev().find_map(|one| one.contract).unwrap_or(default);
        let (contract, layout) =
            parse_contract(options, enclosing).map_err(|why| format!("ERR {why}"))?;
        let (ring, requested) = (topology.keyspaces().ring_of(prefix), parse_scope(options)?);
        let scope =
            topology.scope_for(prefix, contract, &requested).map_err(|why| format!("ERR {why}"))?;
        let is_quorum =
            |[name, value]: &[&[u8]; 2]| is_keyword(name, "level") && is_keyword(value, "quorum");
        if contract.n() == 1
            && topology.spans_regions()
            && options.as_chunks::<2>().0.iter().any(is_quorum)
            && scope.as_ref().is_some_and(|scope| scope.only.len() != 1)
        {
            return Err(format!("ERR {}", RegionError::SingleReplica));
        }
        // While there is only one region, it makes no difference how N is counted.
        let has_same_scope = scope.as_ref() == topology.scope_of(ring)
            || requested == ScopeOptions::default()
                && !topology.spans_regions()
                && scope.as_ref().map(|scope| &scope.home)
                    == topology.scope_of(ring).map(|scope| &scope.home);
        // A group has one keyspace.
        let keeps_ring = contract.n() == enclosing.n()
            && contract.linear_fsync().or(enclosing.linear_fsync()).is_none()
            && match layout {
                None => true,
                // The main ring is together only until the cluster grows.
                Some(Layout::Together) if ring.is_none() => false,
                Some(layout) => layout == self.layout_of(ring),
            };
        // Another home is no reason for a program's transactions to stop working.
        let layout = layout
            .unwrap_or_else(|| if keeps_ring { self.layout_of(ring) } else { Layout::default() });
        Ok(match (keeps_ring && has_same_scope, requested == ScopeOptions::default()) {
            (true, _) => MetaRequest::Create(prefix.to_vec(), contract, None),
            (false, true) => MetaRequest::Create(prefix.to_vec(), contract, Some(layout)),
            (false, false) => {
                MetaRequest::CreateInRegions(prefix.to_vec(), contract, layout, requested)
            }
        })
    }

    /// Creates, alters or drops a keyspace. On success the change is in effect on this node.
    async fn change_keyspace(&self, prefix: &[u8], proposal: MetaRequest) -> Result<(), String> {
        let contract = match proposal {
            MetaRequest::Create(_, contract, _) | MetaRequest::CreateInRegions(_, contract, ..) => {
                Some(contract)
            }
            _ => None,
        };
        if contract.is_some_and(|contract| contract.linear_fsync().is_some())
            && let Some(node) = self.replication.unseen_member()
        {
            return Err(MoveFailure::Unavailable(node).to_string());
        }
        let epoch = self.propose_with_retry(proposal).await?;
        let topology = self.wait_for_topology(epoch).await;
        let topology = topology
            .ok_or("UNCERTAIN the change is committed, but this node has not applied it yet")?;
        self.limiter.poll_data_limits();
        let is_prefix_move = topology.prefix_move().is_some_and(|shift| shift.since >= epoch.0);
        if is_prefix_move { self.wait_for_prefix_move(prefix, contract).await } else { Ok(()) }
    }

    fn list_keyspaces(&self, out: &mut Reply) {
        let (all, regions) = (self.keyspaces(), self.cluster.topology().regions().names().to_vec());
        out.array(all.len());
        for one in all {
            out.map(7 + usize::from(one.policy.is_some()) + 2 * usize::from(one.scope.is_some()));
            out.bulk(b"prefix");
            out.bulk(&one.prefix);
            out.bulk(b"level");
            out.bulk(one.level().name().as_bytes());
            let Quorum { n, r, w, .. } = one.quorum;
            for (name, count) in [("n", n), ("r", r), ("w", w)] {
                out.bulk(name.as_bytes());
                out.integer(i64::from(count));
            }
            out.bulk(b"state");
            out.bulk(one.state.as_bytes());
            out.bulk(b"layout");
            out.bulk(one.layout.name().as_bytes());
            if let Some(policy) = one.policy {
                out.bulk(b"policy");
                out.bulk(policy.name().as_bytes());
            }
            if let Some(RingScope { home, only, .. }) = &one.scope {
                out.bulk(b"home");
                out.bulk(home.name().as_bytes());
                out.bulk(b"regions");
                out.bulk(if only.is_empty() { &regions } else { only }.join(",").as_bytes());
            }
        }
    }
}
