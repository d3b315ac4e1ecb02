//! A feed on the node of its follower: a backup that is repeated for the keys that have changed.
//!
//! ```text
//!  base ─► confirm ─► round ─► confirm ─► round ─► round ─► confirm …
//!                                           └ not confirmed: the next one has its keys too
//! ```
//!
//! The base is a [run](super::run) whose sources go on to [collect names](super::feed_source). A
//! round is a run over those names, with the same promises.
//!
//! Invariant: the base and the confirmed rounds equal a backup at the last round's instants. A round
//! fails with `ERR` where that is in doubt: the feed is *broken*, and the follower needs a new base.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_base::id::NodeId;
use kvorum_base::time::UnixMs;
use kvorum_ring::database::Database;
use kvorum_runtime::task::Task;
use kvorum_runtime::time::Instant;
use kvorum_transfer::feed::{FollowerKind, UNFINISHED_COPY};

use super::message::{BackupRequest, capture_of_round};
use super::plan::BackupPlan;
use super::run::{BackupRun, RunPurpose};
use super::{BackupTolerance, Backups};
use crate::cluster::capabilities::Capability;

const NO_BASE: &str = "ERR the base of this feed has not been confirmed";

/// A running feed. Dropping it frees the sources. Errors are reply lines.
pub struct Feed {
    backups: Arc<Backups>,
    id: u64,
    kind: FollowerKind,
    /// That of the base.
    plan: BackupPlan,
    keepalive: Task<()>,
    /// The numbers of the last round that has begun, and that was confirmed. The base has 0.
    begun: u64,
    confirmed: Option<u64>,
    /// When the confirmed one began.
    confirmed_at: UnixMs,
    /// The requests that tell the members of the last round.
    announcements: Vec<Task<Result<Vec<u8>, String>>>,
}

impl Feed {
    /// Begins a feed and its base. It replaces any other of this `follower`.
    pub async fn start(
        backups: Arc<Backups>,
        (kind, follower): (FollowerKind, u64),
    ) -> Result<(Feed, BackupRun), String> {
        let (id, asked_at) = (fastrand::u64(..), Instant::now());
        let plan = BackupPlan::new(&backups, BackupTolerance::OtherRegions).await?;
        let lacks_feeds = |node: &&NodeId| {
            let peer = backups.cluster.routes.index(**node);
            peer.filter(|&peer| backups.replication.is_linked(peer))
                .is_some_and(|peer| !backups.replication.supports(peer, Capability::Feeds))
        };
        if let Some(node) =
            plan.sources.keys().filter(|it| **it != backups.cluster.id()).find(lacks_feeds)
        {
            return Err(format!("ERR {node} runs a release that cannot be followed; upgrade it"));
        }
        let keepalive = backups.keep_alive(id, plan.sources.keys().copied().collect());
        let (begun, confirmed, confirmed_at, announcements) = Default::default();
        let feed = Feed {
            backups,
            id,
            kind,
            plan: plan.clone(),
            keepalive,
            begun,
            confirmed,
            confirmed_at,
            announcements,
        };
        let request = |vnodes| BackupRequest::Follow { id, follower, vnodes };
        let (backups, purpose) = (feed.backups.clone(), RunPurpose::Base);
        let base = BackupRun::begin(backups, plan, (id, asked_at), purpose, &request).await?;
        feed.check_import(&base)?;
        Ok((feed, base))
    }

    /// Begins a round of the keys that have changed since the last confirmed one.
    pub async fn begin_round(&mut self) -> Result<BackupRun, String> {
        let (confirmed, asked_at) = (self.confirmed.ok_or(NO_BASE)?, Instant::now());
        let plan = BackupPlan::new(&self.backups, BackupTolerance::OtherRegions).await?;
        if plan.sources != self.plan.sources {
            return Err("ERR the coordinators or leaders have changed".into());
        }
        self.begun += 1;
        let (id, number) = (self.id, self.begun);
        let request = |_| BackupRequest::Round { id, number, confirmed };
        let (backups, start) = (self.backups.clone(), (capture_of_round(id, number), asked_at));
        let round = BackupRun::begin(backups, plan, start, RunPurpose::Round, &request).await?;
        self.check_import(&round)?;
        Ok(round)
    }

    /// An export would delete what the import has yet to copy, and perhaps at its source.
    fn check_import(&self, run: &BackupRun) -> Result<(), String> {
        match run.has_unfinished_import && self.kind == FollowerKind::Export {
            true => Err(format!("TRYAGAIN {UNFINISHED_COPY}: an import has not cut over")),
            false => Ok(()),
        }
    }

    /// Records that the follower has stored `run`, the last one that has begun.
    pub fn confirm(&mut self, run: &BackupRun) -> Result<(), String> {
        run.check_read()?;
        (self.confirmed, self.confirmed_at) = (Some(self.begun), run.began_at);
        Ok(())
    }

    /// Tells the members that the follower's copy equals the confirmed round. It waits for none.
    pub fn announce(&mut self) -> Result<(), String> {
        self.confirmed.ok_or(NO_BASE)?;
        let request = BackupRequest::Followed(self.kind, self.confirmed_at);
        let announce = |member| self.backups.spawn_request(member, request.clone());
        self.announcements = self.backups.reachable_members().into_iter().map(announce).collect();
        Ok(())
    }

    /// Those of these keys that the sources lack.
    pub async fn recheck<'n>(
        &self,
        database: Database,
        names: &'n [Vec<u8>],
    ) -> Result<Vec<&'n [u8]>, String> {
        let cluster = &self.backups.cluster;
        let stored = |name: &[u8]| cluster.key_placement().stored(database, name).to_vec();
        let mut by_source = BTreeMap::<NodeId, Vec<&[u8]>>::new();
        for name in names {
            let source = self.plan.source_of(cluster.vnode_of(&stored(name)));
            by_source
                .entry(source.ok_or("ERR the keyspaces have changed")?)
                .or_default()
                .push(name);
        }
        let requests = by_source.iter().map(|(source, names)| {
            let keys = names.iter().map(|name| stored(name)).collect();
            (*source, BackupRequest::Recheck { id: self.id, keys })
        });
        let (requests, mut missing) = (Vec::from_iter(requests), Vec::new());
        for (source, flags) in self.backups.ask_each(requests.into_iter()).await {
            let flagged = by_source[&source].iter().zip(flags?);
            missing.extend(flagged.filter(|(_, flag)| *flag == 1).map(|(name, _)| *name));
        }
        Ok(missing)
    }

    /// Ends the feed. If it has announced rounds, it tells the members that no more are due.
    pub async fn stop(mut self) {
        if self.announcements.is_empty() {
            return;
        }
        // Or one could arrive later.
        for announcement in std::mem::take(&mut self.announcements) {
            drop(announcement.await);
        }
        let request = |member| (member, BackupRequest::Followed(self.kind, UnixMs(0)));
        self.backups.ask_each(self.backups.reachable_members().into_iter().map(request)).await;
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.keepalive.abort();
        for &source in self.plan.sources.keys() {
            drop(self.backups.spawn_request(source, BackupRequest::Unfollow { id: self.id }));
        }
    }
}
