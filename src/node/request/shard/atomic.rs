//! Drives an [atomic request across groups](kvorum_linear::txn) from the client's node.
//!
//! A request that only reads first tries without locks: it fetches digests of its keys, and then
//! reads them. If no digest has changed, all keys had those values at one instant in between.
//!
//! ```text
//!  decision   stage v │ has copies u8 │ copies s │ argument s …    (v = varint, s = length and bytes)
//! ```

use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::VnodeId;
use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::copy::{EncodedCopies, decode_copies, encode_copies};
use kvorum_linear::txn::message::{PartHeader, PartOp, PartReply, PartStatus, TxnId};
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{Instant, sleep, timeout_at};

use super::client::{ErrorLine, PartContent, RETRY_PAUSE, ShardClient, error_line};
use super::gather::Gathered;
use super::plan::{GroupKeys, Shard, ShardCommand, StepReplies, TxnPlan};

const NOT_DONE: &str = "TRYAGAIN a shard of the request did not answer in time, nothing was done";
const UNCERTAIN: &str =
    "UNCERTAIN a shard of the request did not answer, it is done in all of them or in none";

/// What the task of a request shares with the one that answers the client.
struct AtomicProgress {
    /// When the client gets an error. The request itself goes on until its locks are gone.
    reply_by: Instant,
    is_given_up: bool,
    may_be_decided: bool,
}

/// One stage of a request, as its home stores it.
pub(super) struct Decision {
    stage: usize,
    /// Those of its first command, if groups run that on copies.
    copies: Option<EncodedCopies>,
}

impl Decision {
    fn encode(&self, request: &ShardCommand) -> Vec<u8> {
        let (mut out, mut copies) = (Vec::new(), Vec::new());
        out.put_varint(self.stage as u64);
        out.put_u8(self.copies.is_some().into());
        encode_copies(self.copies.iter().flatten(), &mut copies);
        out.put_bytes(&copies);
        request.args.iter().for_each(|arg| out.put_bytes(arg));
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<(Decision, ShardCommand)> {
        let mut at = Cursor::new(bytes);
        let (stage, has_copies) = (at.varint().ok()? as usize, at.u8().ok()? != 0);
        let copies = decode_copies(at.bytes().ok()?).ok()?.into_iter();
        let copies =
            has_copies.then(|| copies.map(|(key, it)| (key.to_vec(), it.to_vec())).collect());
        let args: Vec<&[u8]> = std::iter::from_fn(|| at.bytes().ok()).collect();
        let spec = lookup_internal(args.get(..2)?).ok()?;
        Some((Decision { stage, copies }, ShardCommand::new(spec, args)))
    }
}

/// Why an attempt has ended without a decision.
enum Abort {
    /// The client gets this.
    Reply(Vec<u8>),
    /// Another attempt may succeed. If there is no time for it, the client gets this.
    Retry(ErrorLine),
}

impl Abort {
    fn of(error: ErrorLine) -> Abort {
        match is_uncertain(&error) {
            true => Abort::Retry(error_line(NOT_DONE)),
            false if error.starts_with(b"-TRYAGAIN") => Abort::Retry(error),
            false => Abort::Reply(error),
        }
    }
}

fn is_uncertain(error: &[u8]) -> bool {
    error.starts_with(b"-UNCERTAIN")
}

/// One attempt at a request, or the completion of one that another node has decided.
pub(super) struct AtomicRun<'r> {
    client: &'r mut ShardClient,
    plan: &'r TxnPlan,
    /// Names the request, its home and its fence.
    header: PartHeader,
    replies: StepReplies,
    /// The bytes that the locked shards expect to log.
    claimed: u32,
}

impl ShardClient {
    /// A header for a new request with this home.
    pub(super) fn new_header(&self, home: Shard) -> PartHeader {
        let (node, home) = (self.node.cluster.id(), VnodeId(home));
        let run = self.node.replication.run_of(node).unwrap_or_default();
        let (id, fence) = (TxnId { node, run, nonce: fastrand::u64(..) }, self.fence_of(home, 0));
        PartHeader { id, home, fence, ..PartHeader::new(PartOp::Lock) }
    }

    /// Runs a request and returns its reply.
    pub(super) async fn run_atomic(&mut self, plan: &Arc<TxnPlan>) -> Vec<u8> {
        let reply_by = Instant::after(self.node.time_for_locks(plan.groups.len()));
        let progress = AtomicProgress { reply_by, is_given_up: false, may_be_decided: false };
        let progress = Arc::new(Mutex::new(progress));
        let (mut client, own_plan, shared) = (self.fork(), plan.clone(), progress.clone());
        let mut task =
            spawn(async move { (client.run_attempts(&own_plan, &shared).await, client.barriers) });
        loop {
            let reply_by = progress.lock().reply_by;
            let reply = timeout_at(reply_by, &mut task).await;
            let mut progress = progress.lock();
            match reply {
                Ok(Ok((reply, barriers))) if !(plan.is_read_only && is_uncertain(&reply)) => {
                    self.barriers = barriers;
                    return reply;
                }
                Err(_) if progress.reply_by > reply_by => continue,
                _ => progress.is_given_up = true,
            }
            let is_uncertain = progress.may_be_decided && !plan.is_read_only;
            return error_line(if is_uncertain { UNCERTAIN } else { NOT_DONE });
        }
    }

    async fn run_attempts(&mut self, plan: &TxnPlan, progress: &Mutex<AtomicProgress>) -> Vec<u8> {
        let (retry_until, mut needs_locks) =
            (Instant::after(self.node.request_timeout()), !plan.is_read_only);
        loop {
            let header = self.new_header(plan.home());
            let mut run = AtomicRun::new(self, plan, header);
            let ended = if needs_locks { run.attempt(progress).await } else { run.read().await };
            match ended {
                Ok(()) => {
                    let reply = plan.reply(&run.replies, run.client.protocol());
                    return reply.unwrap_or_else(|| error_line(UNCERTAIN));
                }
                Err(Abort::Retry(_)) if Instant::now() < retry_until => {
                    if std::mem::replace(&mut needs_locks, true) {
                        sleep(RETRY_PAUSE).await;
                    }
                }
                Err(Abort::Retry(reply) | Abort::Reply(reply)) => return reply,
            }
        }
    }

    /// Removes the locks of a request that will not be decided. Returns how many it still had.
    pub(super) async fn release(&mut self, header: &PartHeader, groups: &[Shard]) -> usize {
        let header = PartHeader { op: PartOp::Release, ..header.clone() };
        let part = |&shard: &Shard| self.part(Some(shard), header.clone(), &PartContent::default());
        let answers = self.insist(&Vec::from_iter(groups.iter().map(part))).await;
        answers.iter().flatten().filter(|answer| answer.status == PartStatus::Done).count()
    }
}

impl<'r> AtomicRun<'r> {
    pub(super) fn new(
        client: &'r mut ShardClient,
        plan: &'r TxnPlan,
        header: PartHeader,
    ) -> AtomicRun<'r> {
        AtomicRun { client, plan, header, replies: plan.no_replies(), claimed: 0 }
    }

    /// The answer to a part, if it is done.
    fn accept(&self, answer: Result<PartReply, ErrorLine>) -> Result<PartReply, Abort> {
        let answer = answer.map_err(Abort::of)?;
        match answer.status {
            PartStatus::Done => Ok(answer),
            PartStatus::WatchFailed => Err(Abort::Reply(self.client.reply_with(Reply::null_array))),
            PartStatus::Refused => Err(Abort::Retry(error_line(NOT_DONE))),
        }
    }

    async fn publish_misses(&mut self) {
        self.client.publish_misses(&self.replies.take_misses()).await;
    }

    /// Runs a request that only reads, without locks.
    async fn read(&mut self) -> Result<(), Abort> {
        let plan = self.plan;
        let before = self.read_round(0).await?;
        for stage in 0..plan.stages.len() {
            self.prepare(stage, false).await.map_err(Abort::of)?;
        }
        if self.read_round(plan.steps.len()).await? != before {
            return Err(Abort::Retry(error_line(NOT_DONE)));
        }
        self.publish_misses().await;
        Ok(())
    }

    /// Runs so many steps in all groups at once, and returns the digests of each group's keys.
    async fn read_round(&mut self, steps: usize) -> Result<Vec<Option<Vec<u8>>>, Abort> {
        let (mut parts, mut places, mut digests) = (Vec::new(), Vec::new(), Vec::new());
        for (shard, GroupKeys { all, watched }) in &self.plan.groups {
            let (commands, of_replies) = self.plan.commands_of(*shard, 0..steps, None);
            let content = PartContent { watched, keys: all, commands, ..PartContent::default() };
            parts.push(self.client.part(Some(*shard), PartHeader::new(PartOp::Read), &content));
            places.push(of_replies);
        }
        for (answer, places) in self.client.send_all(&parts).await.into_iter().zip(places) {
            let mut answer = self.accept(answer)?;
            digests.push(answer.replies.pop());
            self.replies.set(&places, answer);
        }
        Ok(digests)
    }

    /// Locks, decides and finishes. After an `Err` the request has had no effect, and never will.
    async fn attempt(&mut self, progress: &Mutex<AtomicProgress>) -> Result<(), Abort> {
        let mut locked = Vec::new();
        match self.lock_and_decide(&mut locked, progress).await {
            Ok(Some(decision)) => self.finish(decision).await,
            // A lock that is still there shows that the decision was not made, and deleted since.
            Ok(None) if self.client.resolve(&self.header, &locked).await > 0 => {
                progress.lock().may_be_decided = false;
                return Err(Abort::Retry(error_line(NOT_DONE)));
            }
            Ok(None) => {}
            Err(abort) => {
                progress.lock().may_be_decided = false;
                let (mut client, header) = (self.client.fork(), self.header.clone());
                spawn(async move { client.release(&header, &locked).await });
                return Err(abort);
            }
        }
        Ok(())
    }

    /// Returns the first decision, or `None` if the home may or may not have stored it.
    async fn lock_and_decide(
        &mut self,
        locked: &mut Vec<Shard>,
        progress: &Mutex<AtomicProgress>,
    ) -> Result<Option<Decision>, Abort> {
        let (plan, given_up) = (self.plan, || Abort::Reply(error_line(NOT_DONE)));
        let is_short = plan.stages.len() == 1 && plan.gathered_in(0).is_none();
        for (shard, keys) in &plan.groups[..plan.groups.len() - usize::from(is_short)] {
            if progress.lock().is_given_up {
                return Err(given_up());
            }
            let GroupKeys { all: keys, watched } = keys;
            let content = PartContent {
                watched,
                keys,
                grows: plan.may_grow,
                space_check: plan.space_check(*shard, self.claimed),
                ..PartContent::default()
            };
            locked.push(*shard);
            let part = self.client.part(Some(*shard), self.header.clone(), &content);
            let answer = self.client.send(&part).await;
            if let Some(claimed) =
                self.accept(answer)?.replies.first().and_then(|it| it.first_chunk())
            {
                self.claimed = u32::from_le_bytes(*claimed);
            }
        }
        // A command that is refused later would leave the rest of a transaction done.
        let stages = (0..plan.stages.len()).filter(|_| plan.steps.len() > 1);
        for (_, step) in stages.filter_map(|stage| plan.gathered_in(stage)) {
            self.client.check_gathered_size(step, &self.header).await.map_err(Abort::of)?;
        }
        let (decision, _memory) = self.prepare(0, true).await.map_err(Abort::of)?;
        let (part, places) =
            self.decide(&decision, if is_short { PartOp::LockAndDecide } else { PartOp::Decide });
        {
            let mut progress = progress.lock();
            if progress.is_given_up {
                return Err(given_up());
            }
            // As for any large write: half a second for each MiB.
            let size: usize = part.args.iter().map(Vec::len).sum();
            progress.reply_by += Duration::from_millis(size as u64 >> 11);
            progress.may_be_decided = true;
        }
        match self.client.send(&part).await {
            Err(error) if is_uncertain(&error) => Ok(None),
            answer => {
                self.client.fence_of(self.header.home, answer.as_ref().map_or(0, |it| it.fence));
                let answer = self.accept(answer)?;
                self.replies.set(&places, answer);
                Ok(Some(decision))
            }
        }
    }

    /// Fetches the copies that a stage needs.
    async fn prepare(
        &mut self,
        stage: usize,
        is_locked: bool,
    ) -> Result<(Decision, impl Send + use<>), ErrorLine> {
        let (mut decision, mut memory) = (Decision { stage, copies: None }, None);
        if let Some((at, step)) = self.plan.gathered_in(stage) {
            let holder = PartHeader { stage: stage as u64, ..self.header.clone() };
            match self.client.gather(step, is_locked.then_some(&holder)).await? {
                Gathered::Copies(copies, held) => (decision.copies, memory) = (Some(copies), held),
                Gathered::Reply(reply, absent) => self.replies.set_gathered(at, reply, absent),
            }
            if is_locked {
                self.publish_misses().await;
            }
        }
        Ok((decision, memory))
    }

    /// The home's part of a stage, with the decision.
    fn decide(
        &self,
        decision: &Decision,
        op: PartOp,
    ) -> (ShardCommand, Vec<Option<(usize, usize)>>) {
        let home = self.plan.groups.last().expect("a request has keys");
        let header =
            PartHeader { op, decision: decision.encode(&self.plan.request), ..self.header.clone() };
        self.stage_part(home, decision, header)
    }

    fn stage_part(
        &self,
        (shard, GroupKeys { all, watched }): &(Shard, GroupKeys),
        Decision { stage, copies }: &Decision,
        header: PartHeader,
    ) -> (ShardCommand, Vec<Option<(usize, usize)>>) {
        let (plan, copies) = (self.plan, copies.as_ref());
        let (commands, places) = plan.commands_of(*shard, plan.stages[*stage].clone(), copies);
        let step = plan.gathered_in(*stage).filter(|(_, step)| step.runners.contains(shard));
        let content = PartContent {
            watched: if header.op.waits() { watched } else { &[] },
            keys: all,
            copies: step
                .zip(copies)
                .map_or(Vec::new(), |((_, step), it)| step.copies_for(*shard, it)),
            commands,
            grows: plan.may_grow,
            space_check: header
                .op
                .waits()
                .then(|| plan.space_check(*shard, self.claimed))
                .flatten(),
        };
        let header =
            PartHeader { stage: *stage as u64, is_last: stage + 1 == plan.stages.len(), ..header };
        (self.client.part(Some(*shard), header, &content), places)
    }

    /// Runs a decided stage in the other groups, and then the later stages. What it cannot do in
    /// time is left to the groups.
    pub(super) async fn finish(&mut self, mut decision: Decision) {
        let plan = self.plan;
        let Some(((_, _), others)) =
            plan.groups.split_last().filter(|_| decision.stage < plan.stages.len())
        else {
            return;
        };
        loop {
            let header = PartHeader { op: PartOp::Run, ..self.header.clone() };
            let part = |group| self.stage_part(group, &decision, header.clone());
            let (parts, places): (Vec<_>, Vec<_>) = others.iter().map(part).unzip();
            for (answer, places) in self.client.insist(&parts).await.into_iter().zip(places) {
                // It is refused if it has run before.
                let Some(answer) = answer else { return };
                self.replies.set(&places, answer);
            }
            self.publish_misses().await;
            if decision.stage + 1 == plan.stages.len() {
                return self.client.forget(&self.header);
            }
            let Ok((next, _memory)) = self.prepare(decision.stage + 1, true).await else { return };
            let (part, places) = self.decide(&next, PartOp::Decide);
            let answer = self.client.insist(&[part]).await.pop().flatten();
            let Some(answer) = answer.filter(|it| it.status == PartStatus::Done) else { return };
            self.replies.set(&places, answer);
            decision = next;
        }
    }
}
