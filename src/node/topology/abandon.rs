//! `KV.CLUSTER ABANDON n2`: recovery from the permanent loss of the metadata group's voter
//! majority. See [`kvorum_meta::abandon`] for the consequences.
//!
//! ```text
//!  ABANDON n2            dry run: reports what would remain
//!  ABANDON n2 FOREVER    the other members continue without n2
//! ```
//!
//! The command is rejected while there is any alternative: while the group has a leader, while a
//! named member is reachable, and while an unreachable member is not named. Such a member may be on
//! the other side of a network partition and continue on its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_base::id::NodeId;
use kvorum_command::spec::parse::is_keyword;
use kvorum_meta::abandon::AbandonOutcome;
use kvorum_meta::document::TopologyDocument;
use kvorum_resp::reply::Reply;

use super::TopologyService;
use super::commands::{parse_node_id, write_lines};
use super::meta_driver::{MetaView, REMOVED_ERROR};
use super::progress::{format_nodes, weakening_lines};
use crate::common::batch::ReplyTo;
use crate::common::{DONE, Request, RequestOutcome, reply_error};

const USAGE: &str = "ERR usage: ABANDON n2, naming all members that are permanently lost";

impl TopologyService {
    /// Runs KV.CLUSTER ABANDON; `args` are the arguments after the subcommand.
    pub(crate) fn execute_abandon(
        self: &Arc<TopologyService>,
        view: &MetaView,
        request: &Request<'_>,
        args: &[&[u8]],
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let (named, is_confirmed) = match args {
            [named @ .., arg] if is_keyword(arg, "forever") => (named, true),
            named => (named, false),
        };
        let lost: Result<BTreeSet<NodeId>, String> =
            named.iter().map(|arg| parse_node_id(arg)).collect();
        let rest = lost.and_then(|lost| Ok((self.plan_abandon(view, &lost)?, lost)));
        let (rest, lost) = match rest {
            Ok(rest) => rest,
            Err(why) => return reply_error(out, why),
        };
        if !is_confirmed {
            write_lines(&describe_abandon(&view.document, &rest, &lost), out);
            return DONE;
        }
        let service = self.clone();
        let decided = async move { service.abandon(lost).await };
        self.reply_when_committed(request.protocol, reply_to(), decided)
    }

    /// Validates the request and computes what would remain without the `lost` members.
    fn plan_abandon(
        &self,
        view: &MetaView,
        lost: &BTreeSet<NodeId>,
    ) -> Result<AbandonOutcome, String> {
        let me = self.cluster.id();
        if self.cluster.config_check.is_removed() {
            return Err(format!("ERR {REMOVED_ERROR}"));
        }
        if lost.is_empty() {
            return Err(USAGE.to_owned());
        }
        if let Some(leader) = view.leader {
            return Err(format!(
                "ERR the voter majority is intact ({leader} is the leader): use COMMIT REMOVE or \
                 REPLACE"
            ));
        }
        for node in lost {
            if self.cluster.routes.index(*node).is_none() {
                return Err(format!("ERR {node} is not a member, nothing was done"));
            }
            if self.cluster.routes.index(*node).is_some_and(|peer| self.replication.is_linked(peer))
            {
                return Err(format!("ERR {node} is reachable, nothing was done"));
            }
            if self.is_member_alive(*node) {
                return Err(format!("TRYAGAIN {node} was seen alive just now, nothing was done"));
            }
        }
        let others = self.cluster.peers();
        let unlinked = others.filter(|&peer| !self.replication.is_linked(peer));
        let unlinked = unlinked.map(|peer| self.cluster.routes.node(peer));
        let unnamed: Vec<NodeId> = unlinked.filter(|node| !lost.contains(node)).collect();
        if !unnamed.is_empty() {
            let unnamed = format_nodes(unnamed);
            return Err(format!(
                "ERR also unreachable: {unnamed}. Wait for members that may return, and name \
                 those that never will. Nothing was done"
            ));
        }
        let rest = view.document.without(lost, 0).map_err(|why| format!("ERR {why}"))?;
        debug_assert!(rest.document.topology.member(me).is_some(), "{me} cannot abandon itself");
        Ok(rest)
    }
}

/// Formats the dry-run report, one line per entry.
fn describe_abandon(
    before: &TopologyDocument,
    rest: &AbandonOutcome,
    lost: &BTreeSet<NodeId>,
) -> Vec<String> {
    let topology = &rest.document.topology;
    let (lost, remaining) =
        (format_nodes(lost.iter().copied()), topology.members().iter().map(|one| one.node));
    let mut lines = vec![
        format!("{} would continue without {lost}", format_nodes(remaining)),
        format!("writes that only {lost} had would be lost"),
    ];
    if !rest.lost_vnodes.is_empty() {
        let (gone, all) = (rest.lost_vnodes.len(), topology.vnodes());
        lines.push(format!(
            "no replica is left of {gone} of {all} vnodes: their keys would be lost"
        ));
    }
    lines.extend(weakening_lines(before, rest.document.target()));
    lines.push(format!("if {lost} returned, the others would reject the connection"));
    lines.push("nothing was done; to proceed, repeat with FOREVER (--forever)".to_owned());
    lines
}
