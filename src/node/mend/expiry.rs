//! Collecting what has expired.
//!
//! An expired key is invisible at once, everywhere. Its bytes go with the next floor, on each replica alone
//! ([`crate::storage::store::floor`]). Where no floor comes, or only a part has ended, they go by an ordinary
//! delete that the vnode's coordinator alone writes, so that replicas never remove anything by their own clocks. So it
//! is with a field of a hash, which takes the hash along if it was the last.
//!
//! Each vnode lists who ends when, so the cost follows the number of what has expired. In a cluster the sweep rests
//! as long as it works, and while replicas lag: else a whole second's deletes would stand in the streams in front of
//! clients' writes.
//!
//! The coordinator announces each expiry, from the vnode's [watermark](crate::node::task::ended) on. A node that
//! did not announce has left keys to the floor unseen, so it looks at those again when it begins to.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::base::id::VnodeId;
use crate::base::limits::VNODES_MAX;
use crate::base::time::UnixMs;
use crate::node::request::Requests;
use crate::node::task::Missed;
use crate::node::task::batch::Batch;
use crate::node::task::notices::Notices;
use crate::storage::store::collecting::Collected;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::change::Change;
use crate::value::entry::Entry;
use crate::value::view::Views;

/// How often all vnodes are looked at.
const SWEEP: Duration = Duration::from_millis(100);

/// Keys collected under one lock.
const KEYS_MAX: usize = 64;

/// Bytes of records that removals of fields make under one lock, about.
const RECORDS_SIZE_MAX: usize = 64 << 10;

/// So often keys are collected in one vnode before the others have their turn.
const TURNS_MAX: usize = 64;

/// How long a key is left to the vnode's coordinator, and to a disk that could not be read, before it
/// is looked at again.
const PATIENCE_MS: u64 = 1_000;

/// How long a sweep rests at least. Then it works as long as it has rested, up to [`WORK_MAX`].
const REST: Duration = Duration::from_millis(2);
const WORK_MAX: Duration = Duration::from_millis(10);

/// It rests on while a replica has so many bytes left to confirm, but not for ever: they may all be clients'.
const UNCONFIRMED_MAX: usize = 512 << 10;
const REST_MAX: Duration = Duration::from_millis(40);

/// Whether nothing but fields of a hash has ended, all of them.
fn has_ended_by_fields(held: &VnodeWrite<'_>, key: &[u8]) -> bool {
    let ends = |entry: Entry| entry.meta().iter().any(|meta| meta.expire_at.is_some());
    held.view(key).is_none() && !held.history(key).is_none_or(ends)
}

fn tell_collected(notices: &mut Notices, collected: Collected, fields_only: bool, key: &[u8]) {
    match collected {
        Collected::Nothing => {}
        Collected::Key if !fields_only => notices.expired(key),
        Collected::Key | Collected::Fields => {
            notices.expired_in_part(key, collected == Collected::Key);
        }
    }
}

impl Requests {
    pub(in crate::node) async fn expire_always(&self) {
        let mut batch = self.batch();
        let mut sweeps = tokio::time::interval(SWEEP);
        // By vnode: whether the last look at it announced what had expired.
        let mut announced = vec![false; usize::from(VNODES_MAX)];
        loop {
            sweeps.tick().await;
            self.begin(&mut batch);
            let (now, mut is_swept) = (batch.now, true);
            let mut rests_at = Instant::now() + WORK_MAX;
            for vnode in self.cluster.vnodes() {
                let announced = &mut announced[vnode.index()];
                self.collect_ended(&mut batch, vnode, announced, &mut rests_at).await;
                is_swept &= !self.engine.store.ends_due(vnode, now);
            }
            if is_swept {
                self.ended.sweep(now);
            }
            if batch.notices.is_on() {
                let own = self.cluster.vnodes().filter(|vnode| announced[vnode.index()]);
                self.channels.share_watermarks(&mut batch, own);
                self.flush(&mut batch);
            }
            // All that was done is concluded.
            batch.stay.leave();
        }
    }

    /// Removes what has expired of a vnode, if this node coordinates it. The others only see to it that
    /// whoever takes its place finds it.
    async fn collect_ended(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        announced: &mut bool,
        rests_at: &mut Instant,
    ) {
        let (now, actor) = (batch.now, self.engine.actor());
        let later = UnixMs(now.0 + PATIENCE_MS);
        for _ in 0..TURNS_MAX {
            let coordinates = self.take_role(batch, vnode, announced);
            if !self.engine.store.ends_due(vnode, now) {
                if coordinates {
                    self.ended.raise(vnode, now);
                }
                return;
            }
            self.begin_turn(batch, rests_at).await;
            let coordinates = self.take_role(batch, vnode, announced);
            let refuses = self.engine.log.as_ref().is_some_and(|log| log.refusal().is_some());
            let (mut seen, notices) = (HashSet::new(), &mut batch.notices);
            let tells = *announced;
            let keys = self.engine.store.write(vnode, now, |held| {
                let keys = match notices.is_on() {
                    true => held.take_ended_seen(now, KEYS_MAX, |key, at| {
                        if tells && seen.insert(key.to_vec()) && self.ended.is_news(vnode, key, at)
                        {
                            notices.expired(key);
                        }
                    }),
                    false => held.take_ended(now, KEYS_MAX),
                };
                if !coordinates || refuses {
                    keys.iter().for_each(|key| held.put_off(key, later));
                    return Vec::new();
                }
                keys
            });
            if !seen.is_empty() && !self.engine.store.ends_due(vnode, now) {
                // It leaves with the events: the next batch may already find another coordinator.
                self.ended.raise(vnode, now);
                self.channels.share_watermarks(batch, std::iter::once(vnode));
            }
            if keys.is_empty() {
                self.flush(batch);
                continue;
            }
            self.warm_ended(batch, vnode, &keys);
            let records = &mut batch.records;
            records.clear();
            let collected = self.engine.store.write(vnode, now, |held| {
                let mut gone = 0;
                for key in &keys {
                    if records.bytes.len() > RECORDS_SIZE_MAX {
                        held.put_off(key, now);
                        continue;
                    }
                    let fields_only = tells && has_ended_by_fields(held, key);
                    let collected = held.collect_ended(key, later, actor, &mut records.bytes);
                    if tells && !seen.contains(key) {
                        tell_collected(&mut batch.notices, collected, fields_only, key);
                    }
                    match collected {
                        Collected::Nothing => continue,
                        Collected::Fields => {}
                        Collected::Key => gone += 1,
                    }
                    records.mark();
                }
                gone
            });
            self.metrics.expired_keys.add(collected);
            self.engine.note(batch, vnode);
            self.replicate(batch, vnode, &[], None, 1);
            // What is not held is removed again after a restart.
            let _ = self.conclude(batch).await;
        }
    }

    /// Returns whether this node coordinates `vnode`, and updates whether it announces its expiries.
    fn take_role(&self, batch: &Batch, vnode: VnodeId, announced: &mut bool) -> bool {
        let routes = &self.cluster.routes;
        let coordinates = routes.standing(vnode).coordinator == Some(routes.me());
        let announces = coordinates && batch.notices.is_on();
        if announces && !*announced {
            let since = self.ended.watermark(vnode);
            self.engine.store.write(vnode, batch.now, |held| held.recall_ended(since));
        }
        *announced = announces;
        coordinates
    }

    /// Begins a batch anew that has left, after a rest if one is due.
    async fn begin_turn(&self, batch: &mut Batch, rests_at: &mut Instant) {
        let now = Instant::now();
        if now >= *rests_at && self.cluster.others().next().is_some() {
            batch.stay.leave();
            sleep(REST).await;
            while self.links.is_any_behind(UNCONFIRMED_MAX) && now.elapsed() < REST_MAX {
                sleep(REST).await;
            }
            *rests_at = Instant::now() + now.elapsed().min(WORK_MAX);
        }
        self.begin(batch);
    }

    /// Brings what collecting `keys` must know of and is on disk.
    fn warm_ended(&self, batch: &mut Batch, vnode: VnodeId, keys: &[Vec<u8>]) {
        self.warm_those(batch, vnode, keys, |held, key| held.lacks_to_collect(key));
    }

    /// Brings what deletes of `keys` must know of and is on disk.
    pub(in crate::node) fn warm_for_delete(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        keys: &[Vec<u8>],
    ) {
        self.warm_those(batch, vnode, keys, |held, key| held.lacks(key, &Change::Delete));
    }

    /// Brings those of `keys` into memory of which `lacks` holds. One that cannot be read stays on disk,
    /// and what was to be done with it is left out.
    fn warm_those(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        keys: &[Vec<u8>],
        lacks: fn(&VnodeWrite<'_>, &[u8]) -> bool,
    ) {
        let _ = self.engine.run_waiting(batch, |batch| {
            let lacking: Missed = self.engine.store.write(vnode, batch.now, |held| {
                keys.iter().filter(|key| lacks(held, key)).cloned().collect()
            });
            if lacking.is_empty() { Ok(()) } else { Err(lacking) }
        });
    }
}
