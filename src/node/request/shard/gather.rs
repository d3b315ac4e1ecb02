//! Fetches the [copies](kvorum_command::txn::copy) that a command needs of other shards' keys.
//!
//! ```text
//!  small copies, and the sizes of the others ─► too much? refuse ─► wait for memory ─► the others
//! ```

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::common::clock;
use crate::common::hit_stats::{CountingViews, HitStats};
use crate::common::scatter_gather::{bulk, integer};
use crate::request::invoke::Invocation;
use crate::request::local::LocalExecutor;
use crate::request::txn::SIZE_MAX;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::txn::copy::{EncodedCopies, KeyCopies};
use kvorum_command::txn::specs;
use kvorum_linear::txn::message::{PartHeader, PartOp};
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::spawn_blocking;

use super::client::{ErrorLine, PartContent, ShardClient, error_line};
use super::plan::{CopySource, GatheredStep, ShardCommand};

/// The limit on the copies of one request, and on the large ones of all requests of a node
/// together.
const GATHER_SIZE_MAX: usize = 64 << 20;

/// A copy up to this size is sent at the first request, if the request has few keys.
const SMALL_SIZE_MAX: usize = 64 << 10;

/// The limit is divided into so many shares.
const SHARES: usize = 1_024;

/// The shares that no request holds.
pub(in crate::request) struct GatherBudget(Arc<Semaphore>);

impl Default for GatherBudget {
    fn default() -> GatherBudget {
        GatherBudget(Arc::new(Semaphore::new(SHARES)))
    }
}

/// What fetching has brought.
pub(super) enum Gathered {
    /// The copies for the shards that run the command, and the memory that they may take.
    Copies(EncodedCopies, Option<OwnedSemaphorePermit>),
    /// The reply of a command that no shard need run: it only reads, or would gather too much. With
    /// it come the keys whose `keymiss` is to be published.
    Reply(Vec<u8>, Vec<Vec<u8>>),
}

impl LocalExecutor {
    /// The limit, which is lower under a small `maxmemory`.
    pub(super) fn gather_size_max(&self) -> usize {
        self.engine.script_memory_limit(GATHER_SIZE_MAX)
    }

    pub(super) fn too_large_error(&self) -> String {
        format!(
            "ERR the request would move more than {} bytes between shards: give its keys one hash \
             tag, nothing was done",
            self.gather_size_max()
        )
    }
}

/// The size of the copy that a reply of `kv.copy` has, or withholds.
fn copy_size(reply: &[u8]) -> usize {
    bulk(reply).map_or(integer(reply) as usize, <[u8]>::len)
}

fn total_size(replies: &[Vec<u8>]) -> usize {
    replies.iter().fold(0, |sum, reply| sum.saturating_add(copy_size(reply)))
}

impl ShardClient {
    /// Refuses the transaction `holder` if the keys that `step` must copy exceed the limit already.
    pub(super) async fn check_gathered_size(
        &mut self,
        step: &GatheredStep,
        holder: &PartHeader,
    ) -> Result<(), ErrorLine> {
        let sources = step.sources.iter().map(|it| (it, 0)).collect();
        let size = total_size(&self.fetch(sources, Some(holder)).await?);
        let local = &self.node.router.local;
        match size <= local.gather_size_max() {
            true => Ok(()),
            false => Err(error_line(&format!("{EXEC_ABORT_PREFIX}{}", local.too_large_error()))),
        }
    }

    /// With a `holder`, the keys are locked by that request.
    pub(super) async fn gather(
        &mut self,
        step: &GatheredStep,
        holder: Option<&PartHeader>,
    ) -> Result<Gathered, ErrorLine> {
        let (usual, count) = (self.node.router.local.gather_size_max(), step.sources.len());
        // A transaction that has begun runs whole, although its earlier commands may have grown the keys.
        let limit = if holder.is_some_and(|it| it.stage > 0) { SIZE_MAX } else { usual };
        let small = (usual / 16 / count).min(SMALL_SIZE_MAX);
        let mut replies =
            self.fetch(step.sources.iter().map(|it| (it, small)).collect(), holder).await?;
        let size = total_size(&replies);
        let large: Vec<usize> = (0..count).filter(|&at| bulk(&replies[at]).is_none()).collect();
        let mut memory = None;
        if size <= limit && !large.is_empty() {
            let budget = self.node.router.gather_budget.0.clone();
            let shares = (size * SHARES).div_ceil(usual).min(SHARES);
            memory = budget.acquire_many_owned(shares as u32).await.ok();
            let growth = (limit - size) / large.len();
            let sized =
                large.iter().map(|&at| (&step.sources[at], copy_size(&replies[at]) + growth));
            let fetched = self.fetch(sized.collect(), holder).await?;
            large.iter().zip(fetched).for_each(|(&at, reply)| replies[at] = reply);
        }
        let copy = |(source, reply): (&CopySource, Vec<u8>)| {
            Some((source.key.clone(), bulk(&reply)?.to_vec()))
        };
        let Some(copies) = step.sources.iter().zip(replies).map(copy).collect() else {
            return Ok(Gathered::Reply(
                error_line(&self.node.router.local.too_large_error()),
                Vec::new(),
            ));
        };
        if !step.runners.is_empty() {
            return Ok(Gathered::Copies(copies, memory));
        }
        let (command, seed) = (step.command.clone(), self.node.engine.store.seed());
        let protocol = self.protocol();
        let records_misses = self.announces_misses();
        let run = move || {
            let copies = copies.iter().map(|(key, copy)| (&key[..], &copy[..]));
            let copies = KeyCopies::decode(copies, seed).map_err(|why| {
                error_line(&format!("ERR a shard has sent a malformed copy: {why}"))
            })?;
            let counted = CountingViews::new(&copies, HitStats::default(), records_misses);
            let mut out = Reply::new(protocol);
            Invocation::new(command.spec, &command.args(), clock::now(), 0).run(&counted, &mut out);
            Ok::<_, ErrorLine>((out.bytes.to_vec(), counted.missing()))
        };
        let ran = if size <= SMALL_SIZE_MAX { Ok(run()) } else { spawn_blocking(run).await };
        let (reply, absent) =
            ran.map_err(|why| error_line(&format!("ERR the command failed: {why}")))??;
        Ok(Gathered::Reply(reply, absent))
    }

    /// The replies of `kv.copy` for these keys and size limits.
    async fn fetch(
        &mut self,
        sources: Vec<(&CopySource, usize)>,
        holder: Option<&PartHeader>,
    ) -> Result<Vec<Vec<u8>>, ErrorLine> {
        let request = |&(source, size_max): &(&CopySource, usize)| {
            let mut copy =
                ShardCommand::named(&specs::COPY, &[&source.key, size_max.to_string().as_bytes()]);
            copy.args.extend(source.outline.clone());
            let Some(holder) = holder else { return copy };
            let (keys, commands) = (std::slice::from_ref(&source.key), vec![&copy]);
            let header = PartHeader { op: PartOp::Peek, is_last: false, ..holder.clone() };
            self.part(
                Some(source.shard),
                header,
                &PartContent { keys, commands, ..PartContent::default() },
            )
        };
        let requests: Vec<ShardCommand> = sources.iter().map(request).collect();
        let lost = || error_line("TRYAGAIN the request has lost a lock, nothing was done");
        let replies = match holder {
            None => self.call_all(&requests).await,
            Some(_) => {
                let answers = self.send_all(&requests).await.into_iter();
                answers.map(|it| it?.replies.pop().ok_or_else(lost)).collect::<Result<_, _>>()?
            }
        };
        replies.into_iter().map(|it| if it.starts_with(b"-") { Err(it) } else { Ok(it) }).collect()
    }
}
