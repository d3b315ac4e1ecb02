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
use std::time::Duration;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_base::wire::Cursor;
use kvorum_ring::database::Database;
use kvorum_runtime::task::Task;
use kvorum_runtime::time::Instant;
use kvorum_transfer::feed::{FollowerKind, UNFINISHED_COPY};

use super::message::{BackupRequest, capture_of_round};
use super::plan::BackupPlan;
use super::run::{BackupRun, RunPurpose};
use super::{BackupTolerance, Backups};
use crate::cluster::capabilities::Capability;

/// A member writes the time of the last backup to its disk, so it learns of few rounds that way.
const RECORD_INTERVAL: Duration = Duration::from_secs(600);

const NO_BASE: &str = "ERR the base of this feed has not been confirmed";

/// A running feed. Dropping it frees the sources. Errors are reply lines.
pub struct Feed {
    backups: Arc<Backups>,
    id: u64,
    kind: FollowerKind,
    /// The vnodes of each source of the base.
    sources: BTreeMap<NodeId, Vec<VnodeId>>,
    keepalive: Task<()>,
    /// The numbers of the last round that has begun, and that was confirmed. The base has 0.
    begun: u64,
    confirmed: Option<u64>,
    recorded_at: Option<Instant>,
    /// The requests that tell the members of the last round.
    announcements: Vec<Task<Result<Vec<u8>, String>>>,
}

impl Feed {
    /// Begins a feed and its base.
    pub async fn start(
        backups: Arc<Backups>,
        kind: FollowerKind,
    ) -> Result<(Feed, BackupRun), String> {
        let (id, asked_at) = (fastrand::u64(..), Instant::now());
        let plan = BackupPlan::new(&backups, BackupTolerance::Nothing).await?;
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
        let sources = plan.sources.clone();
        let keepalive = backups.keep_alive(id, sources.keys().copied().collect());
        let (begun, confirmed, recorded_at, announcements) = Default::default();
        let feed = Feed {
            backups,
            id,
            kind,
            sources,
            keepalive,
            begun,
            confirmed,
            recorded_at,
            announcements,
        };
        let request = |vnodes| BackupRequest::Follow { id, vnodes };
        let (backups, purpose) = (feed.backups.clone(), RunPurpose::Base);
        let base = BackupRun::begin(backups, plan, (id, asked_at), purpose, &request).await?;
        feed.check_import(&base)?;
        Ok((feed, base))
    }

    /// Begins a round of the keys that have changed since the last confirmed one.
    pub async fn begin_round(&mut self) -> Result<BackupRun, String> {
        let (confirmed, asked_at) = (self.confirmed.ok_or(NO_BASE)?, Instant::now());
        let plan = BackupPlan::new(&self.backups, BackupTolerance::Nothing).await?;
        if plan.sources != self.sources {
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
        self.confirmed = Some(self.begun);
        self.announcements.clear();
        self.announce(BackupRequest::Followed(self.kind, run.began_at));
        let is_due = self.recorded_at.is_none_or(|at| at.elapsed() >= RECORD_INTERVAL);
        if self.kind == FollowerKind::Backup && is_due {
            self.recorded_at = Some(Instant::now());
            self.announce(BackupRequest::Done(run.began_at));
        }
        Ok(())
    }

    /// Adds to the next round those of these keys that the cluster lacks, and returns how many.
    pub async fn recheck(&self, database: Database, names: &[Vec<u8>]) -> Result<u64, String> {
        let (cluster, mut by_source) = (&self.backups.cluster, BTreeMap::<_, Vec<_>>::new());
        for name in names {
            let stored = cluster.key_placement().stored(database, name).to_vec();
            let vnode = cluster.vnode_of(&stored);
            let source = self.sources.iter().find(|(_, all)| all.binary_search(&vnode).is_ok());
            let (source, _) = source.ok_or("ERR the keyspaces have changed")?;
            by_source.entry(*source).or_default().push(stored);
        }
        let request = |(source, keys)| (source, BackupRequest::Recheck { id: self.id, keys });
        let replies = self.backups.ask_each(by_source.into_iter().map(request)).await;
        let count = |reply: Vec<u8>| Cursor::new(&reply).varint().unwrap_or(0);
        replies.into_iter().map(|(_, reply)| reply.map(count)).sum()
    }

    /// Ends the feed, and tells the members that no more rounds are due.
    pub async fn stop(mut self) {
        // Or one could arrive later.
        for announcement in std::mem::take(&mut self.announcements) {
            drop(announcement.await);
        }
        let request = |member| (member, BackupRequest::Followed(self.kind, UnixMs(0)));
        self.backups.ask_each(self.backups.reachable_members().into_iter().map(request)).await;
    }

    /// Tells the reachable members, without waiting for a slow one.
    fn announce(&mut self, request: BackupRequest) {
        for member in self.backups.reachable_members() {
            self.announcements.push(self.backups.spawn_request(member, request.clone()));
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.keepalive.abort();
        for &source in self.sources.keys() {
            drop(self.backups.spawn_request(source, BackupRequest::Unfollow { id: self.id }));
        }
    }
}
