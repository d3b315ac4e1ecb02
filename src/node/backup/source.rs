//! A member's part of a backup. Errors are reply lines; after `TRYAGAIN` a new run may succeed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;

use crate::common::clock;
use crate::common::function_cache::LIBRARIES_KEY;
use crate::search::catalog::CATALOG_KEY;
use kvorum_anti_entropy::recovery::LossExtent;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::restore_marker::{FOLLOW_MARKER, RESTORE_MARKER};
use kvorum_base::time::UnixMs;
use kvorum_base::wire::WireWrite;
use kvorum_linear::replica::GroupRoute;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::sleep;
use kvorum_runtime::warn;
use kvorum_storage::store::point_in_time::{BeginInstant, PointInTime};
use kvorum_transfer::backup::create::SOURCE_FAILED;
use kvorum_transfer::backup::records::KeyBlock;
use kvorum_transfer::feed::FollowerKind;
use kvorum_value::view::ValueKind;

use super::Backups;
use super::backlog::BlockBacklog;
use super::encoder::spawn_encoder;
use super::message::{BackupRequest, CatalogKey, CopyRank, CopyState, encode_block};

/// A capture or feed ends if no request for it arrives for this long.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(30);

/// How the reply to a request of a later release begins.
pub(super) const INVALID_REQUEST: &str = "ERR invalid request for a backup";

/// Each one costs every write a copy of its key.
const CAPTURES_MAX: usize = 4;

const BLOCKS_AHEAD: usize = 2;

/// The keys of one instant, on their way to a backup. Dropping it ends its thread.
pub(super) struct Capture {
    /// `None` follows the last block.
    blocks: tokio::sync::Mutex<mpsc::Receiver<io::Result<Option<KeyBlock>>>>,
    is_used: AtomicBool,
}

impl Backups {
    /// Answers an encoded request with an encoded reply.
    pub async fn answer_backup_request(self: Arc<Backups>, request: Vec<u8>) -> Vec<u8> {
        let mut reply = Reply::default();
        match BackupRequest::decode(&request) {
            Ok(request) => match self.serve_backup(request).await {
                Ok(bytes) => reply.bulk(&bytes),
                Err(line) => reply.error(line),
            },
            Err(why) => reply.error(format!("{INVALID_REQUEST}: {why}")),
        }
        reply.bytes.to_vec()
    }

    pub(super) async fn serve_backup(
        self: &Arc<Backups>,
        request: BackupRequest,
    ) -> Result<Vec<u8>, String> {
        let (me, mut reply) = (self.cluster.id(), Vec::new());
        match request {
            BackupRequest::Drain(sources) => {
                self.drain_to(&sources).await?;
                self.reachable_members().iter().for_each(|member| reply.put_u16(member.0));
            }
            BackupRequest::Begin { id, vnodes, allows_stale } => {
                let begin =
                    |store: &_, vnodes: &_, now| Some(PointInTime::begin(store, vnodes, now));
                let parts = self.take_instants(vnodes, allows_stale, Arc::new(begin)).await?;
                reply.put_varint(self.start_capture(id, parts, None)?);
            }
            BackupRequest::Read { id } => {
                match self.capture(id)?.blocks.lock().await.recv().await {
                    Some(Ok(block)) => reply = block.as_ref().map(encode_block).unwrap_or_default(),
                    Some(Err(why)) => return Err(format!("ERR {me} {SOURCE_FAILED}: {why}")),
                    None => return Err(format!("ERR {me} has failed to read its keys")),
                }
            }
            BackupRequest::Keep { id } => {
                let feed = self.feeds.lock().get(&id).cloned();
                feed.inspect(|feed| feed.is_used.store(true, Ordering::Relaxed));
                drop(self.capture(id));
            }
            BackupRequest::End { id } => drop(self.captures.lock().remove(&id)),
            BackupRequest::Done(time) => self.record_backup(time).await,
            BackupRequest::Rank(vnodes) => self.rank_copies(&vnodes, &mut reply),
            BackupRequest::Values(key) => reply = self.read_hash(key).await?,
            BackupRequest::Follow { id, follower, vnodes } => {
                reply.put_varint(self.begin_feed((id, follower), vnodes).await?);
                let state = self.engine.node_state.clone();
                let accepted_at = spawn_blocking(move || state.last_accepted_loss()).await;
                reply.put_varint(accepted_at.map_err(|why| format!("ERR {me}: {why}"))?.0);
            }
            BackupRequest::Round { id, number, confirmed } => {
                reply.put_varint(self.begin_round(id, (number, confirmed)).await?);
            }
            BackupRequest::Recheck { id, keys } => reply = self.find_missing(id, keys).await?,
            BackupRequest::Unfollow { id } => self.end_feed(id).await,
            BackupRequest::Followed(kind, time) => self.record_round(kind, time).await,
        }
        Ok(reply)
    }

    async fn drain_to(&self, sources: &[NodeId]) -> Result<(), String> {
        let (me, caught_up) = (self.cluster.id(), self.executor.caught_up_peers().await);
        let has_all = |node: NodeId| {
            self.cluster.routes.index(node).is_some_and(|peer| caught_up.contains(peer))
                && self.repair.hints.hints_for(node).0 == 0
        };
        // The backup warns of one that this node does not reach.
        let reachable = self.reachable_members();
        match sources.iter().find(|&&it| it != me && reachable.contains(&it) && !has_all(it)) {
            Some(node) => Err(format!("TRYAGAIN {node} lacks writes that {me} has")),
            None => Ok(()),
        }
    }

    /// One instant for each group among `vnodes`, and one for the others.
    pub(super) async fn take_instants(
        self: &Arc<Backups>,
        mut vnodes: Vec<VnodeId>,
        allows_stale: bool,
        begin: Arc<BeginInstant>,
    ) -> Result<Vec<PointInTime>, String> {
        let (me, mut reads, mut parts) = (self.cluster.id(), Vec::new(), Vec::new());
        vnodes.sort_unstable();
        vnodes.dedup();
        for group in self.executor.groups.all() {
            let own: Vec<_> =
                vnodes.extract_if(.., |vnode| group.spec.vnodes.contains(&vnode.0)).collect();
            if !own.is_empty() {
                let (backups, begin) = (self.clone(), begin.clone());
                reads.push(spawn(async move {
                    match allows_stale && group.route() == GroupRoute::Down {
                        true => backups.linear.read_replica(group.spec.id, own).await,
                        false => backups.executor.read_group_instant(&group, own, begin).await,
                    }
                }));
            }
        }
        for read in reads {
            let part = read.await.ok().flatten();
            parts.push(part.ok_or_else(|| format!("TRYAGAIN {me} has lost a leadership"))?);
        }
        if !allows_stale && vnodes.iter().any(|&vnode| self.engine.damaged.contains(vnode)) {
            return Err(format!(
                "CLUSTERDOWN {me} has lost records that no replica can restore; see `kvorum status`. \
                 A backup with --allow-stale takes what there is"
            ));
        }
        let backups = self.clone();
        let part = spawn_blocking(move || {
            let is_whole = || vnodes.iter().all(|&vnode| backups.is_whole(vnode, allows_stale));
            // Also afterwards, in case the vnode has left or been unsettled in between.
            let begin = || {
                let _one = backups.executor.local.lock_exclusive_if_multi(&vnodes);
                begin(&backups.engine.store, &vnodes, clock::now())
            };
            is_whole().then(begin).flatten().filter(|_| is_whole())
        });
        let part = part.await.ok().flatten();
        parts.push(part.ok_or_else(|| format!("TRYAGAIN {me} is catching up with its peers"))?);
        Ok(parts)
    }

    /// Whether this node serves `vnode`, and knows of no write that it lacks. Any copy will do for
    /// a stale backup, whose plan has compared them.
    fn is_whole(&self, vnode: VnodeId, allows_stale: bool) -> bool {
        match self.state_of_copy(vnode) {
            CopyState::Absent => false,
            _ if allows_stale => true,
            state => {
                state == CopyState::Intact
                    && self.cluster.is_settled(vnode)
                    && !self.is_under_repair()
            }
        }
    }

    /// Whether a running repair may have brought a part of a transaction. One that waits for an absent
    /// member must not stop the backups.
    fn is_under_repair(&self) -> bool {
        self.cluster.unsettled.read(|pending| {
            (pending.is_partly_repaired() || pending.has_remote_parts())
                && pending.awaited_for_repair().is_empty()
        })
    }

    /// What this node has of a vnode that is in no group.
    fn state_of_copy(&self, vnode: VnodeId) -> CopyState {
        let routes = &self.cluster.routes;
        if vnode.0 >= routes.vnodes()
            || self.engine.is_loading()
            || !routes.is_serving(vnode, routes.me())
        {
            return CopyState::Absent;
        }
        if self.engine.damaged.contains(vnode) {
            return CopyState::Damaged;
        } else if routes.reachability(routes.me()).is_quorum_eligible() {
            return CopyState::Intact;
        }
        match self.cluster.unsettled.read(|pending| pending.recovery().loss(vnode)) {
            Some(LossExtent::Anything) => CopyState::Damaged,
            Some(LossExtent::Unacknowledged | LossExtent::Tail) | None => CopyState::Behind,
        }
    }

    /// Encodes the rank of this node's copy of each of `vnodes`. One that serves may still lack what
    /// only absent members can restore.
    fn rank_copies(&self, vnodes: &[VnodeId], reply: &mut Vec<u8>) {
        let views = self.linear.views();
        for &vnode in vnodes {
            let rank = match views.iter().find(|view| view.spec.vnodes.contains(&vnode.0)) {
                None => {
                    let at_best = match self.cluster.unsettled.read(|it| it.recovery().loss(vnode))
                    {
                        Some(LossExtent::Tail | LossExtent::Anything) => CopyState::Behind,
                        Some(LossExtent::Unacknowledged) | None => CopyState::Intact,
                    };
                    CopyRank { state: self.state_of_copy(vnode).min(at_best), last_entry: (0, 0) }
                }
                Some(view) if view.is_loading || view.last.0 == 0 => CopyRank::default(),
                Some(view) => CopyRank {
                    state: CopyState::Intact,
                    last_entry: (view.last_term.0, view.last.0),
                },
            };
            rank.encode(reply);
        }
    }

    /// Encodes the values in this node's copy of a hash.
    async fn read_hash(&self, key: CatalogKey) -> Result<Vec<u8>, String> {
        let names = key.stored_names(self);
        let (me, vnode) = (self.cluster.id(), self.cluster.vnode_of(&names[0]));
        let store = match self.executor.groups.of_vnode(vnode) {
            Some(group) => group.scheduler().map(|it| it.engine.store.clone()),
            None => (!self.engine.is_loading()).then(|| self.engine.store.clone()),
        };
        let store = store.ok_or_else(|| format!("TRYAGAIN {me} is loading its log"))?;
        let read = spawn_blocking(move || {
            let (now, mut reply) = (clock::now(), Vec::new());
            for name in names {
                let Some(entry) = store.load_entry(vnode, &name, now)? else { continue };
                for hash in
                    entry.collection_views(now).iter().filter(|it| it.kind() == ValueKind::Hash)
                {
                    hash.members().for_each(|field| reply.put_bytes(&field.value));
                }
            }
            Ok(reply)
        });
        read.await.unwrap_or_else(Err).map_err(|why| format!("ERR {me} {SOURCE_FAILED}: {why}"))
    }

    /// Returns the number of keys. A round has the `placement` of its feed.
    pub(super) fn start_capture(
        self: &Arc<Backups>,
        id: u64,
        parts: Vec<PointInTime>,
        placement: Option<Arc<KeyPlacement>>,
    ) -> Result<u64, String> {
        let keys = parts.iter().map(|part| part.keys).sum();
        let (me, (sender, blocks)) = (self.cluster.id(), mpsc::channel(BLOCKS_AHEAD));
        let mut captures = self.captures.lock();
        if captures.len() >= CAPTURES_MAX {
            return Err(format!("TRYAGAIN {me} is busy with {CAPTURES_MAX} other backups"));
        }
        let backlog = BlockBacklog::new(&self.engine, &self.backlogs, sender);
        spawn_encoder(parts, placement, backlog)
            .map_err(|why| format!("ERR {me} cannot start a thread: {why}"))?;
        captures.insert(id, Arc::new(Capture { blocks: blocks.into(), is_used: true.into() }));
        let backups = self.clone();
        spawn(async move {
            await_idle(|| {
                Some(backups.captures.lock().get(&id)?.is_used.swap(false, Ordering::Relaxed))
            })
            .await;
            backups.captures.lock().remove(&id);
        });
        Ok(keys)
    }

    fn capture(&self, id: u64) -> Result<Arc<Capture>, String> {
        let capture = self.captures.lock().get(&id).cloned();
        let capture = capture.inspect(|capture| capture.is_used.store(true, Ordering::Relaxed));
        capture.ok_or_else(|| format!("ERR {} has restarted, or was cut off", self.cluster.id()))
    }

    async fn record_round(self: &Arc<Backups>, kind: FollowerKind, time: UnixMs) {
        let is_backup = kind == FollowerKind::Backup;
        if is_backup {
            self.advance_last(time);
        }
        if !self.last_rounds.record(kind, time) {
            return;
        }
        let backups = self.clone();
        let persist = move || backups.last_rounds.persist(kind, &backups.engine.node_state);
        if let Err(why) = spawn_blocking(persist).await.unwrap_or_else(Err) {
            warn!(%why, "cannot store the time of a follower's last round; a restart will forget it");
        }
        if is_backup {
            self.record_backup(time).await;
        }
    }

    /// A time in the future is from a wrong clock, and would hide that later backups have ceased.
    fn advance_last(&self, time: UnixMs) {
        let now = clock::now();
        let later = |last: u64| if last > now.0 { time.0 } else { last.max(time.0) };
        self.last_ms.update(Ordering::Relaxed, Ordering::Relaxed, later);
    }

    async fn record_backup(self: &Arc<Backups>, time: UnixMs) {
        self.advance_last(time);
        let backups = self.clone();
        let persist = move || backups.engine.node_state.persist_last_backup(backups.last());
        if let Err(why) = spawn_blocking(persist).await.unwrap_or_else(Err) {
            warn!(%why, "cannot store the time of the last backup; a restart will forget it");
        }
    }
}

/// Waits until a capture or feed is gone, or has not been used since the last call of `take_use`.
pub(super) async fn await_idle(take_use: impl Fn() -> Option<bool>) {
    while take_use() == Some(true) {
        sleep(IDLE_MAX).await;
    }
}

impl CatalogKey {
    /// Its names in the store, one for each database that may have it. They share a vnode.
    pub(super) fn stored_names(self, backups: &Backups) -> Vec<Vec<u8>> {
        let name = match self {
            CatalogKey::Libraries => return vec![LIBRARIES_KEY.to_vec()],
            CatalogKey::Indexes => return vec![CATALOG_KEY.to_vec()],
            CatalogKey::RestoreMarker => RESTORE_MARKER.as_bytes(),
            CatalogKey::FollowMarker => FOLLOW_MARKER.as_bytes(),
        };
        let placement = backups.cluster.key_placement();
        Database::selectable().map(|database| placement.stored(database, name).to_vec()).collect()
    }
}
