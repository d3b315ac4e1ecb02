//! `KV.LINEAR`: leadership transfer, and recovery from the loss of a majority.

use std::sync::Arc;

use crate::common::batch::ReplyTo;
use crate::common::{Request, RequestOutcome, reply_error};
use crate::linear::view::GroupView;
use kvorum_command::spec::parse::is_keyword;
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::spawn;

use super::TopologyService;
use super::commands::with_error_code;
use super::meta_driver::REMOVED_ERROR;

impl TopologyService {
    /// Runs KV.LINEAR.
    pub(crate) fn execute_linear(
        self: &Arc<TopologyService>,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let (is_recovery, prefix) = match request.args {
            [_, what, prefix @ ..] if prefix.len() <= 1 => {
                (is_keyword(what, "recover"), prefix.first())
            }
            _ => return reply_error(out, "ERR syntax error"),
        };
        let (mut groups, topology) = (self.linear.views(), self.cluster.topology());
        let prefix = prefix.map(|prefix| topology.keyspaces().first_prefix(prefix));
        groups.retain(|group| prefix.is_none_or(|prefix| group.spec.prefix == prefix));
        if groups.is_empty() {
            return reply_error(out, "ERR no such keyspace of level linear, see KV.KEYSPACE LIST");
        }
        let (service, reply_to, protocol) = (self.clone(), reply_to(), request.protocol);
        spawn(async move {
            let mut reply = Reply::new(protocol);
            let done = match is_recovery {
                true => service.recover_groups(groups, &mut reply).await,
                false => service.transfer_groups(groups, &mut reply).await,
            };
            if let Err(why) = done {
                reply.error(with_error_code(&why));
            }
            service.complete_deferred(reply_to, &reply);
        });
        RequestOutcome::PENDING
    }

    async fn transfer_groups(&self, groups: Vec<GroupView>, out: &mut Reply) -> Result<(), String> {
        for group in groups {
            self.linear.transfer(group.spec.id).await?;
        }
        out.ok();
        Ok(())
    }

    /// Replies with each recovered group's prefix, followed by `#` and its index if it is a shard,
    /// and the member whose log it continues.
    async fn recover_groups(&self, groups: Vec<GroupView>, out: &mut Reply) -> Result<(), String> {
        if self.cluster.config_check.is_removed() {
            return Err(REMOVED_ERROR.to_owned());
        }
        let mut recovered = Vec::new();
        let (topology, routes) = (self.cluster.topology(), &self.cluster.routes);
        let is_stranded = |group: &GroupView| {
            let linked = self.cluster.peers().filter(|&peer| self.replication.is_linked(peer));
            let barred = topology.barred_members(&group.spec);
            linked.chain([routes.me()]).all(|member| barred.contains(&routes.node(member)))
        };
        // A keyspace whose regions are lost cannot be recovered, and must not stop the others.
        let (stranded, others): (Vec<_>, Vec<_>) =
            groups.into_iter().filter(|group| group.leader.is_none()).partition(is_stranded);
        for group in if others.is_empty() { stranded } else { others } {
            let source = self
                .linear
                .recover(group.spec.id)
                .await
                .map_err(|why| format!("{why} for {}", group.spec.describe()))?;
            let shard = group.spec.shard.map_or(String::new(), |index| format!("#{index}"));
            recovered.push(([&group.spec.prefix, shard.as_bytes()].concat(), source));
        }
        if recovered.is_empty() {
            return Err("there is a leader, so no majority is lost; nothing was done".to_owned());
        }
        out.map(recovered.len());
        for (prefix, source) in recovered {
            out.bulk(&prefix);
            out.bulk(source.to_string().as_bytes());
        }
        Ok(())
    }
}
