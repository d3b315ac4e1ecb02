//! A backup on the node of its client: chooses the sources, and reads from them in turn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::{MemberIndex, NodeId, VnodeId};
use crate::base::time::UnixMs;
use crate::base::wire::Cursor;
use crate::coordinator::reachability::Reachability;
use crate::node::Node;
use crate::node::cluster::capabilities::Capability;
use crate::node::common::clock;
use crate::resp::decode::decode;
use crate::resp::reply::Protocol;
use crate::resp::value::RespValue;
use crate::ring::contract::majority;
use crate::runtime::task::{Task, spawn};
use crate::runtime::time::{Instant, sleep};
use crate::transfer::backup::records::KeyBlock;

use super::REPORT_KIND;
use super::message::{BackupRequest, decode_block};
use super::source::IDLE_MAX;

/// How long a member has for a request. It may wait for a script or for its disk.
const REPLY_TIMEOUT: Duration = Duration::from_secs(55);

/// A running backup. Dropping it frees the sources. Errors are reply lines.
pub(crate) struct BackupRun {
    node: Arc<Node>,
    id: u64,
    began_at: UnixMs,
    /// The sources that have more blocks, the next one first.
    sources: VecDeque<NodeId>,
    keepalive: Option<Task<()>>,
    /// About how many keys there are.
    pub(crate) keys: u64,
    /// Why acknowledged writes may be missing.
    pub(crate) warnings: BTreeSet<String>,
}

impl BackupRun {
    /// Takes the instants. With `allows_stale`, a reason why writes may be missing is only a warning.
    pub(crate) async fn start(node: Arc<Node>, allows_stale: bool) -> Result<BackupRun, String> {
        let (id, began_at, mut warnings) = (fastrand::u64(..), clock::now(), BTreeSet::new());
        let (asked_at, plan) = (Instant::now(), node.plan_backup(allows_stale, &mut warnings)?);
        let sources: Vec<NodeId> = plan.keys().copied().collect();
        let is_streamed = |vnode: &VnodeId| !node.executor.groups.contains(*vnode);
        let streamed = plan.iter().filter(|(_, vnodes)| vnodes.iter().any(is_streamed));
        let streamed: Vec<NodeId> = streamed.map(|(source, _)| *source).collect();
        let members = node.reachable_members().into_iter().filter(|_| !streamed.is_empty());
        let drain = |member| (member, BackupRequest::Drain(streamed.clone()));
        for (_, drained) in node.ask_each(members.map(drain)).await {
            match drained {
                Err(why) if allows_stale => _ = warnings.insert(without_code(&why).to_owned()),
                drained => _ = drained?,
            }
        }
        if allows_stale {
            warnings
                .insert("it was taken with --allow-stale, so recent writes may be missing".into());
        }
        let (keeping, kept) = (node.clone(), sources.clone());
        let keepalive = Some(spawn(async move {
            loop {
                sleep(IDLE_MAX / 4).await;
                for &source in &kept {
                    drop(keeping.spawn_request(source, BackupRequest::Keep { id }));
                }
            }
        }));
        let sources = sources.into();
        let mut run = BackupRun { node, id, began_at, sources, keepalive, keys: 0, warnings };
        let begin = |(source, vnodes)| (source, BackupRequest::Begin { id, vnodes, allows_stale });
        let begun = run.node.ask_each(plan.into_iter().map(begin));
        for (_, keys) in run.node.executor.with_shards_locked(asked_at, begun).await? {
            run.keys = run.keys.saturating_add(Cursor::new(&keys?).varint().unwrap_or(0));
        }
        Ok(run)
    }

    /// The next block; `None` after the last. After an error, blocks may be missing.
    pub(crate) async fn next_block(&mut self) -> Result<Option<KeyBlock>, String> {
        while let Some(&source) = self.sources.front() {
            let read = self.node.ask(source, BackupRequest::Read { id: self.id }).await;
            let bytes = read.map_err(|why| format!("ERR {}", without_code(&why)))?;
            if bytes.is_empty() {
                self.sources.pop_front();
                drop(self.node.spawn_request(source, BackupRequest::End { id: self.id }));
                continue;
            }
            let block = decode_block(&bytes).map_err(|why| format!("ERR {source}: {why}"))?;
            // In turn, so that no source keeps the old values of its changed keys for long.
            self.sources.rotate_left(block.ends_key.into());
            return Ok(Some(block));
        }
        Ok(None)
    }

    /// Tells the reachable members that the backup is stored.
    pub(crate) async fn confirm(self) -> Result<(), String> {
        if !self.sources.is_empty() {
            return Err("ERR the backup has not been read to its end".into());
        }
        let done = |member| (member, BackupRequest::Done(self.began_at));
        self.node.ask_each(self.node.reachable_members().into_iter().map(done)).await;
        Ok(())
    }
}

impl Drop for BackupRun {
    fn drop(&mut self) {
        self.keepalive.iter().for_each(Task::abort);
        for &source in &self.sources {
            drop(self.node.spawn_request(source, BackupRequest::End { id: self.id }));
        }
    }
}

fn without_code(line: &str) -> &str {
    line.split_once(' ').map_or(line, |(_, text)| text)
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

type MemberReply = Result<Vec<u8>, String>;

impl Node {
    /// The vnodes of each source.
    fn plan_backup(
        &self,
        allows_stale: bool,
        warnings: &mut BTreeSet<String>,
    ) -> Result<BTreeMap<NodeId, Vec<VnodeId>>, String> {
        let (routes, mut plan) = (&self.cluster.routes, BTreeMap::<_, Vec<_>>::new());
        let version = routes.version();
        for vnode in self.cluster.used_vnodes() {
            let replicas = routes.all_replicas(vnode);
            let is_absent = |peer: &&_| !routes.reachability(**peer).is_quorum_eligible();
            let absent = replicas.iter().filter(is_absent).map(|&peer| routes.node(peer));
            let mut absent: Vec<NodeId> = absent.collect();
            absent.sort_unstable();
            let Some(source) = self.executor.router.leader_or_coordinator(vnode) else {
                let missing = if absent.is_empty() { "a leader".into() } else { list(&absent) };
                return Err(format!("TRYAGAIN some keys cannot be read without {missing}"));
            };
            plan.entry(source).or_default().push(vnode);
            let copies = usize::from(self.cluster.strictest_at(vnode).w_min());
            let may_hide_writes = |group: &[MemberIndex]| {
                group.iter().filter(is_absent).count() >= copies.min(group.len())
            };
            if !routes.quorum_groups(vnode).any(may_hide_writes)
                || self.executor.groups.contains(vnode)
            {
                continue;
            }
            let text = format!("the last writes of some keys may be only on {}", list(&absent));
            let has_majority =
                replicas.len() - absent.len() >= majority(replicas.len() as u8).into();
            if !has_majority && !allows_stale {
                return Err(format!("TRYAGAIN {text}; --allow-stale does without them"));
            }
            warnings.insert(text);
        }
        match routes.version() == version {
            true => Ok(plan),
            false => Err("TRYAGAIN the coordinators are changing".into()),
        }
    }

    /// This node, and the members that it has not declared dead.
    fn reachable_members(&self) -> Vec<NodeId> {
        let routes = &self.cluster.routes;
        let peers =
            self.cluster.peers().filter(|&it| routes.reachability(it) != Reachability::Down);
        peers.chain([routes.me()]).map(|member| routes.node(member)).collect()
    }

    /// Sends the requests at once, and returns the replies.
    async fn ask_each(
        self: &Arc<Node>,
        requests: impl Iterator<Item = (NodeId, BackupRequest)>,
    ) -> Vec<(NodeId, MemberReply)> {
        let tasks: Vec<_> = requests.map(|(to, it)| (to, self.spawn_request(to, it))).collect();
        let mut replies = Vec::new();
        for (to, task) in tasks {
            replies.push((to, task.await.unwrap_or_else(|why| Err(format!("ERR {to}: {why}")))));
        }
        replies
    }

    fn spawn_request(self: &Arc<Node>, to: NodeId, request: BackupRequest) -> Task<MemberReply> {
        let node = self.clone();
        spawn(async move { node.ask(to, request).await })
    }

    async fn ask(self: &Arc<Node>, to: NodeId, request: BackupRequest) -> MemberReply {
        if to == self.cluster.id() {
            return self.serve_backup(request).await;
        }
        let silent = || format!("TRYAGAIN {to} does not answer");
        let peer = self.cluster.routes.index(to).filter(|&peer| self.replication.is_linked(peer));
        let peer = peer.ok_or_else(silent)?;
        if !self.replication.supports(peer, Capability::Backups) {
            return Err(format!("ERR {to} runs a release without backups; upgrade it"));
        }
        let request = request.encode();
        let replies = self.executor.query_peers(vec![peer], REPORT_KIND, &request, REPLY_TIMEOUT);
        let reply = replies.await.pop().ok_or_else(silent)?;
        match decode(&reply, Protocol::Resp2) {
            Ok(Some((RespValue::Bulk(bytes), _))) => Ok(bytes.into()),
            Ok(Some((RespValue::Error(line), _))) if self.replication.is_linked(peer) => {
                Err(String::from_utf8_lossy(&line).into_owned())
            }
            _ => Err(silent()),
        }
    }
}
