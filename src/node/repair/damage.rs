//! Reports the [damage](kvorum_storage::store::damage) of this node's stores, and repairs their
//! unreadable keys by the rule of [`kvorum_anti_entropy::key_copy`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_anti_entropy::key_copy::{CopyAnswer, CopySearch, LostState, SearchVerdict};
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_peer::message::Message;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::{Instant, timeout};
use kvorum_runtime::{debug, error, info, warn};
use kvorum_storage::store::page_file;

use super::RepairService;
use crate::cluster::capabilities::Capability;
use crate::common::clock;
use crate::engine::Engine;
use crate::engine::data_loss::DataLoss;

/// Most keys whose copies are awaited at once.
const SEARCHES_MAX: usize = 16;

/// When a key is asked for again.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that has repaired this many keys or pages within that time lets others coordinate.
const MUCH_DAMAGE_KEYS: usize = 256;
const MUCH_DAMAGE_TIME: Duration = Duration::from_secs(600);

/// The repairs in progress, and the latest ones.
#[derive(Debug, Default)]
pub(super) struct DamageRepairs {
    searches: Mutex<BTreeMap<(VnodeId, Vec<u8>), Search>>,
    repaired_at: Mutex<VecDeque<Instant>>,
}

#[derive(Debug)]
struct Search {
    state: LostState,
    answers: CopySearch,
    began: Instant,
}

impl RepairService {
    /// Repairs damage as it is found, forever.
    pub(crate) async fn damage_loop(self: Arc<Self>) {
        let repair = self.clone();
        let _ = spawn_blocking(move || repair.report_lost_pages()).await;
        loop {
            let repair = self.clone();
            let lost = spawn_blocking(move || repair.poll_damage()).await.unwrap_or_default();
            if !lost.is_empty() {
                self.recover_without(lost).await;
            }
            let woken = self.engine.damage_found.notified();
            match self.metrics.unreadable_keys.value() > 0 || self.update_much_damage() {
                true => _ = timeout(SEARCH_TIMEOUT / 2, woken).await,
                false => woken.await,
            }
            self.update_much_damage();
        }
    }

    /// Counts it as much damage if this process has replaced one that had lost a page.
    fn report_lost_pages(&self) {
        let node_state = &self.engine.node_state;
        let age_ms = clock::now().0.abs_diff(node_state.last_lost_page().0);
        if Duration::from_millis(age_ms) < MUCH_DAMAGE_TIME {
            self.metrics.damage_found.bump();
            node_state.damaged_files.record(format!("log/{}", page_file::NAME));
            (0..MUCH_DAMAGE_KEYS).for_each(|_| self.record_repair());
        }
    }

    /// Returns the states that only a recovery can replace. Blocks on the disk.
    fn poll_damage(&self) -> Vec<LostState> {
        let (mut lost, mut listed) = (Vec::new(), BTreeSet::new());
        for engine in self.engine.attached().iter().chain([&self.engine]) {
            let keys = engine.store.damage.keys();
            if let Some(log) = engine.log.as_ref().filter(|_| engine.store.needs_parity()) {
                engine.store.damage.repair_from_parity(log);
            }
            self.report_damaged_files(engine);
            for key in keys {
                let is_group = !Arc::ptr_eq(engine, &self.engine);
                lost.extend(self.poll_key(engine, is_group, &key));
                listed.insert(key);
            }
        }
        self.damage.searches.lock().retain(|key, _| listed.contains(key));
        self.metrics.unreadable_keys.set(self.engine.unreadable_keys().len() as u64);
        lost
    }

    fn report_damaged_files(&self, engine: &Engine) {
        let (node_state, Some(log)) = (&engine.node_state, &engine.log) else { return };
        let dir = log.dir().strip_prefix(node_state.dir()).unwrap_or(log.dir());
        for file in engine.store.damage.take_unreported() {
            let path = dir.join(file).display().to_string();
            error!(path, "a file is damaged; writing its content again");
            self.metrics.damage_found.bump();
            node_state.damaged_files.record(path);
            engine.wake_compaction();
        }
        (0..engine.store.damage.take_repaired_pages()).for_each(|_| self.record_repair());
    }

    fn poll_key(
        &self,
        engine: &Engine,
        is_group: bool,
        id: &(VnodeId, Vec<u8>),
    ) -> Option<LostState> {
        let (store, (vnode, key)) = (&engine.store, id);
        let searches = self.damage.searches.lock();
        let is_recent = |search: &&Search| search.began.elapsed() < SEARCH_TIMEOUT;
        if let Some(search) = searches.get(id).filter(is_recent) {
            let verdict = search.answers.verdict()?;
            store.damage.end_wait(*vnode, key);
            // A group's log is the same on all replicas, so one with that state will answer.
            return (verdict == SearchVerdict::Recover && !is_group).then(|| search.state.clone());
        }
        let awaited =
            searches.values().filter(is_recent).filter(|it| it.answers.verdict().is_none());
        if awaited.count() >= SEARCHES_MAX {
            return None;
        }
        drop(searches);
        let digest = store.recheck_unreadable(*vnode, key)?;
        self.begin_search(LostState { vnode: *vnode, key: key.clone(), digest });
        None
    }

    fn begin_search(&self, state: LostState) {
        let (routes, body) = (&self.cluster.routes, &state.encode(None));
        let home =
            self.executor.groups.of_vnode(state.vnode).map_or(state.vnode, |it| it.spec.home());
        let is_replica = |peer: &MemberIndex| {
            home.0 < routes.vnodes() && routes.all_replicas(home).contains(peer)
        };
        // Locked first, so that no answer comes before its search.
        let (mut searches, mut answers) = (self.damage.searches.lock(), CopySearch::default());
        for peer in self.cluster.peers().filter(is_replica) {
            match self.replication.outbox(peer) {
                Some(_) if !self.replication.supports(peer, Capability::KeyCopies) => {
                    answers.on_unsupported()
                }
                Some(link) if link.send(&Message::KeyCopy { body }).is_ok() => {
                    answers.on_asked(routes.node(peer))
                }
                _ => answers.on_absent(),
            }
        }
        if answers.verdict().is_some() {
            self.engine.damage_found.notify_one();
        }
        let id = (state.vnode, state.key.clone());
        searches.insert(id, Search { state, answers, began: Instant::now() });
    }

    /// Handles a request for a copy, or an answer.
    pub(crate) fn on_key_copy(self: &Arc<Self>, peer: MemberIndex, body: &[u8]) {
        let (state, answer) = match LostState::decode(body) {
            Ok(message) if message.0.vnode.0 < self.engine.store.vnode_count() => message,
            _ => return error!("a peer sent an unreadable message about the copy of a key"),
        };
        let (repair, link) = (self.clone(), self.replication.outbox(peer));
        spawn_blocking(move || {
            // A replica that is being loaded is asked again.
            let Some(engine) = repair.engine_of(state.vnode) else { return };
            if let Some(answer) = answer {
                return repair.on_copy_answer(&engine, peer, state, &answer);
            }
            match engine.store.copy_of(state.vnode, &state.key, state.digest) {
                Ok(answer) => {
                    let body = &state.encode(Some(&answer));
                    link.inspect(|link| _ = link.send(&Message::KeyCopy { body }));
                }
                Err(why) => debug!(%why, "cannot read a key for a peer; it asks again"),
            }
        });
    }

    fn engine_of(&self, vnode: VnodeId) -> Option<Arc<Engine>> {
        match self.executor.groups.of_vnode(vnode) {
            Some(group) => group.scheduler().map(|scheduler| scheduler.engine.clone()),
            None => Some(self.engine.clone()),
        }
    }

    fn on_copy_answer(
        &self,
        engine: &Engine,
        peer: MemberIndex,
        state: LostState,
        answer: &CopyAnswer,
    ) {
        let (from, id) = (self.cluster.routes.node(peer), (state.vnode, state.key.clone()));
        match answer {
            CopyAnswer::Same(record)
                if engine.store.restore_copy(state.vnode, &state.key, record) =>
            {
                info!(vnode = state.vnode.0, %from, "restored a damaged value from a replica");
                self.damage.searches.lock().remove(&id);
                self.record_repaired_key();
            }
            _ => {
                let mut searches = self.damage.searches.lock();
                let search = searches.get_mut(&id).filter(|search| search.state == state);
                search.into_iter().for_each(|search| search.answers.on_answer(from, answer));
            }
        }
        self.engine.damage_found.notify_one();
    }

    fn record_repaired_key(&self) {
        self.metrics.keys_restored.bump();
        self.record_repair();
    }

    fn record_repair(&self) {
        let mut times = self.damage.repaired_at.lock();
        if times.len() == MUCH_DAMAGE_KEYS {
            times.pop_front();
        }
        times.push_back(Instant::now());
    }

    /// Returns whether this node yields for its damage.
    fn update_much_damage(&self) -> bool {
        let times = self.damage.repaired_at.lock();
        let is_much = times.len() == MUCH_DAMAGE_KEYS && times[0].elapsed() < MUCH_DAMAGE_TIME;
        drop(times);
        if self.cluster.has_much_damage.swap(is_much, Ordering::AcqRel) != is_much {
            if is_much {
                warn!("the disk has much damage; other replicas coordinate in place of this node");
            }
            self.cluster.update_local_state(&self.engine);
            self.replication.broadcast_status(&self.engine);
        }
        is_much
    }

    /// Drops keys, and recovers their vnodes as after a start that has found them damaged. No request
    /// may see them missing, so the node counts for nothing from before the first is dropped.
    async fn recover_without(self: &Arc<Self>, lost: Vec<LostState>) {
        let set_dropping = |is_dropping| {
            self.cluster.is_dropping_keys.store(is_dropping, Ordering::Release);
            self.cluster.update_local_state(&self.engine);
            self.replication.broadcast_status(&self.engine);
        };
        set_dropping(true);
        self.executor.wait_for_earlier_requests().await;
        let repair = self.clone();
        if let Ok(Err(why)) = spawn_blocking(move || repair.drop_keys(&lost)).await {
            warn!(%why, "cannot persist that keys are damaged; retrying");
        }
        set_dropping(false);
    }

    fn drop_keys(&self, lost: &[LostState]) -> std::io::Result<()> {
        let damaged = BTreeSet::from_iter(lost.iter().map(|state| state.vnode));
        // First, so that a crash does not hide the loss.
        self.engine.node_state.record_damaged_vnodes(&damaged)?;
        warn!(keys = lost.len(), "no replica has an equal copy of damaged values; taking theirs");
        // What the links have begun to compare or confirm rests on these keys.
        let _no_new_link = self.replication.link_up_lock.lock();
        self.cluster.peers().for_each(|peer| self.replication.close_link(peer));
        let rising = self.gc.lock_watermarks();
        self.gc.reset_watermarks(&Vec::from_iter(damaged.iter().copied()));
        for LostState { vnode, key, digest } in lost {
            self.engine.store.drop_unreadable(*vnode, key, *digest);
            self.damage.searches.lock().remove(&(*vnode, key.clone()));
            self.record_repaired_key();
        }
        drop(rising);
        self.begin_recovery(&DataLoss { damaged, ..DataLoss::default() });
        Ok(())
    }
}
