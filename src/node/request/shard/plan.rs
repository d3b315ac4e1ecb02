//! Divides a command or a transaction among the shards of its keys (sans-I/O).
//!
//! A transaction runs in *stages*. A command that needs copies begins a new one, because it must
//! see what the earlier commands have written. An XREAD ends one, so that its `keymiss` events
//! precede the events of later commands. A node that finishes another's request plans it again, so
//! these rules are part of the format of a decision.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::common::scatter_gather::{MergeRule, ScatterGather};
use crate::request::txn::space_check::SpaceCheck;
use kvorum_base::hash::Digest;
use kvorum_base::shared_sort::SharedSort;
use kvorum_command::key::sort::has_key_patterns;
use kvorum_command::spec::flags::{Access, Flag};
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::stream_layout::StreamReadLayout;
use kvorum_command::spec::{ExecKind, ReplyMerge, Spec};
use kvorum_command::table::key_access::for_each_key;
use kvorum_command::table::{error, lookup_internal};
use kvorum_command::txn::copy::{EncodedCopies, encode_copies};
use kvorum_command::txn::{TxnRequest, TxnStep};
use kvorum_linear::txn::TxnRule;
use kvorum_linear::txn::message::PartReply;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};

/// A slot, or at level `linear` the first vnode of a group.
pub(super) type Shard = u16;

/// Stands for the home, which runs the commands without keys.
const ANY_SHARD: Shard = Shard::MAX;

type ShardLookup<'l> = &'l dyn Fn(&[u8]) -> Option<Shard>;

/// A command that owns its arguments.
#[derive(Clone, Debug)]
pub(super) struct ShardCommand {
    pub(super) spec: &'static Spec,
    pub(super) args: Vec<Vec<u8>>,
}

impl ShardCommand {
    pub(super) fn new(
        spec: &'static Spec,
        args: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> ShardCommand {
        ShardCommand { spec, args: args.into_iter().map(|arg| arg.as_ref().to_vec()).collect() }
    }

    /// A request of `spec` with these arguments after its name.
    pub(super) fn named(spec: &'static Spec, args: &[&[u8]]) -> ShardCommand {
        ShardCommand::new(spec, [spec.name.as_bytes()].iter().chain(args))
    }

    pub(super) fn args(&self) -> Vec<&[u8]> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    fn key_positions(&self) -> Vec<usize> {
        self.spec.key_positions(&self.args()).into_iter().flatten().collect()
    }

    /// What a script will write is unknown.
    pub(super) fn may_grow(&self) -> bool {
        self.spec.flags.has(Flag::Denyoom)
            || matches!(self.spec.run, ExecKind::Atomic(AtomicCommand::Eval | AtomicCommand::FCall))
    }

    /// Whether it pops from the first of its keys that exists.
    pub(super) fn is_pop(&self) -> bool {
        let name = self.spec.name;
        name.ends_with("mpop") || matches!(name, "blpop" | "brpop" | "bzpopmin" | "bzpopmax")
    }

    /// The same pop for each of its keys.
    pub(super) fn pops(&self) -> Vec<ShardCommand> {
        let keys = self.key_positions();
        let (before, after) = (&self.args[..keys[0]], &self.args[keys[0] + keys.len()..]);
        let of_key = |&at: &usize| {
            let mut pop =
                ShardCommand::new(self.spec, before.iter().chain([&self.args[at]]).chain(after));
            if self.spec.keys.numkeys_index > 0 {
                pop.args[keys[0] - 1] = b"1".to_vec();
            }
            pop
        };
        keys.iter().map(of_key).collect()
    }

    /// The same XREAD for each of its keys, without BLOCK.
    fn stream_reads(&self) -> Option<Vec<ShardCommand>> {
        let mut args = self.args();
        while let Some(timeout) = StreamReadLayout::of(&args)?.timeout {
            args.drain(timeout - 1..=timeout);
        }
        let keys = StreamReadLayout::of(&args)?.keys;
        let of_key = |at: usize| {
            let named = [args[at], args[at + keys.len()]];
            ShardCommand::new(self.spec, args[..keys.start].iter().chain(&named))
        };
        Some(keys.clone().map(of_key).collect())
    }
}

/// A key of which a copy is needed.
#[derive(Debug)]
pub(super) struct CopySource {
    pub(super) key: Vec<u8>,
    pub(super) shard: Shard,
    /// Set if an outline is enough: the member that it is asked about.
    pub(super) outline: Option<Vec<u8>>,
}

/// A command that needs keys of several shards at once.
#[derive(Debug)]
pub(super) struct GatheredStep {
    pub(super) command: ShardCommand,
    /// The keys that it may change.
    pub(super) written: Vec<Vec<u8>>,
    /// Their shards, each of which runs it. If there are none, the client's node does.
    pub(super) runners: Vec<Shard>,
    /// In the order of the arguments.
    pub(super) sources: Vec<CopySource>,
}

impl GatheredStep {
    fn of(command: &ShardCommand, keys: &[(usize, Shard)]) -> Option<GatheredStep> {
        let (spec, args, mut written) = (command.spec, command.args(), BTreeSet::new());
        if spec.flags.has(Flag::Write) {
            let record = |at, access: kvorum_command::spec::flags::AccessFlags| {
                written.extend((!access.has(Access::Ro)).then_some(at));
            };
            for_each_key(spec, &args, record).ok()?;
        }
        let (mut runners, mut seen) = (Vec::new(), BTreeSet::new());
        for (_, shard) in keys.iter().filter(|(at, _)| written.contains(at)) {
            runners.extend(seen.insert(shard).then_some(*shard));
        }
        let source = |&(at, shard): &(usize, Shard)| {
            // Every shard of a JSON.MSET must find the same errors.
            let is_read = spec.name.starts_with("rename") && at == 1 || spec.name == "json.mset";
            let member = if spec.name == "smove" { args[3].to_vec() } else { Vec::new() };
            let outline = (written.contains(&at) && !is_read).then_some(member);
            CopySource { key: args[at].to_vec(), shard, outline }
        };
        let mut named = BTreeSet::new();
        let foreign =
            keys.iter().filter(|(at, shard)| runners != [*shard] && named.insert(args[*at]));
        let sources = foreign.map(source).collect();
        let local = keys.iter().filter(|(_, shard)| runners.contains(shard));
        let written = local.map(|(at, _)| args[*at].to_vec()).collect();
        Some(GatheredStep { command: command.clone(), written, runners, sources })
    }

    /// Those of `copies` that a shard lacks, encoded. They are in the order of the sources.
    pub(super) fn copies_for(&self, shard: Shard, copies: &EncodedCopies) -> Vec<u8> {
        let foreign = self.sources.iter().zip(copies).filter(|(source, _)| source.shard != shard);
        let mut out = Vec::new();
        encode_copies(foreign.map(|(_, copy)| copy), &mut out);
        out
    }

    /// The runner whose reply counts. Of a pop, only the shard of the first key that exists has it.
    fn replier(&self, copies: &EncodedCopies) -> Option<Shard> {
        let existing = self.sources.iter().zip(copies).filter(|(_, (_, copy))| !copy.is_empty());
        let mut shards =
            existing.map(|(source, _)| source.shard).chain(self.runners.iter().copied());
        shards.find(|shard| self.runners.contains(shard))
    }
}

/// How one command is run.
#[derive(Debug)]
pub(super) enum StepPlan {
    /// It has this reply.
    Replied(Vec<u8>),
    /// As commands that each stay in one shard.
    Split(Vec<(Shard, ShardCommand)>, MergeRule),
    Gathered(GatheredStep),
}

impl StepPlan {
    /// `None` if the command cannot have keys of several shards.
    pub(super) fn of(command: &ShardCommand, shard_of: ShardLookup<'_>) -> Option<StepPlan> {
        let (spec, args) = (command.spec, &command.args);
        let located = |at: usize| Some((at, shard_of(&args[at])?));
        let keys: Vec<_> =
            command.key_positions().into_iter().map(located).collect::<Option<_>>()?;
        let first = keys.first().map_or(ANY_SHARD, |(_, shard)| *shard);
        let split = |pieces: Vec<ShardCommand>, rule| {
            StepPlan::Split(keys.iter().map(|(_, shard)| *shard).zip(pieces).collect(), rule)
        };
        match spec.run {
            ExecKind::PerKey { stride, .. } if !(args.len() - 1).is_multiple_of(stride) => {
                let mut reply = Reply::default();
                error::write_arity_error(spec, &mut reply);
                Some(StepPlan::Replied(reply.bytes.to_vec()))
            }
            _ if keys.iter().all(|(_, shard)| *shard == first) => {
                Some(StepPlan::Split(vec![(first, command.clone())], MergeRule::Only))
            }
            ExecKind::PerKey { stride, merge, .. } => {
                let piece = |keyed| ShardCommand::new(spec, args[..1].iter().chain(keyed));
                let rule = if merge == ReplyMerge::Array {
                    MergeRule::Concat
                } else {
                    MergeRule::Merge(merge)
                };
                Some(split(args[1..].chunks(stride).map(piece).collect(), rule))
            }
            ExecKind::Slot(_) if spec.name == "json.mget" => {
                let [name, named @ .., path] = &args[..] else { return None };
                let piece = |key| ShardCommand::new(spec, [name, key, path]);
                Some(split(named.iter().map(piece).collect(), MergeRule::Concat))
            }
            ExecKind::Slot(_) if spec.is_xread() => {
                Some(split(command.stream_reads()?, MergeRule::Streams))
            }
            ExecKind::Slot(_)
                if !spec.is_stream_read() && !has_key_patterns(spec, &command.args()) =>
            {
                GatheredStep::of(command, &keys).map(StepPlan::Gathered)
            }
            _ => None,
        }
    }

    fn commands(&self) -> Vec<&ShardCommand> {
        match self {
            StepPlan::Replied(_) => Vec::new(),
            StepPlan::Split(pieces, _) => pieces.iter().map(|(_, piece)| piece).collect(),
            StepPlan::Gathered(step) => vec![&step.command],
        }
    }
}

/// The reply of a command that was split into pieces with these replies.
pub(super) fn merge_replies(rule: MergeRule, protocol: Protocol, replies: &[Vec<u8>]) -> Vec<u8> {
    let parts = replies.iter().map(|reply| (FwdStatus::Ok, &reply[..]));
    ScatterGather::merge_parts(rule, protocol, false, parts).1.into_vec()
}

/// One group's keys in a transaction.
#[derive(Debug, Default)]
pub(super) struct GroupKeys {
    /// All of them, each once.
    pub(super) all: Vec<Vec<u8>>,
    pub(super) watched: Vec<(Vec<u8>, Digest)>,
}

/// A transaction over several groups.
#[derive(Debug)]
pub(super) struct TxnPlan {
    /// The encoded transaction.
    pub(super) request: ShardCommand,
    pub(super) steps: Vec<StepPlan>,
    /// The steps of each stage.
    pub(super) stages: Vec<Range<usize>>,
    /// In lock order. The last one is the home.
    pub(super) groups: Vec<(Shard, GroupKeys)>,
    pub(super) is_read_only: bool,
    pub(super) may_grow: bool,
}

/// Where the reply of a part's command belongs: a step and its piece. `None` if another group's
/// counts.
type ReplyPlace = Option<(usize, usize)>;

/// What the pieces of each step have returned so far.
pub(super) struct StepReplies {
    replies: Vec<Vec<Vec<u8>>>,
    /// By step: each key whose `keymiss` is not yet published, after the number of its piece.
    misses: BTreeMap<usize, Vec<(usize, Vec<u8>)>>,
}

impl StepReplies {
    pub(super) fn set(&mut self, places: &[ReplyPlace], part: PartReply) {
        for (place, reply) in places.iter().zip(part.replies) {
            if let Some((step, piece)) = *place {
                self.replies[step][piece] = reply;
            }
        }
        for (command, key) in part.misses {
            if let Some(&Some((step, piece))) = places.get(command) {
                self.misses.entry(step).or_default().push((piece, key));
            }
        }
    }

    /// Sets the reply of a step that needed only its copies, and the keys that it has missed.
    pub(super) fn set_gathered(&mut self, step: usize, reply: Vec<u8>, absent: Vec<Vec<u8>>) {
        self.replies[step][0] = reply;
        self.misses.entry(step).or_default().extend(absent.into_iter().map(|key| (0, key)));
    }

    /// Takes the misses in order, without those behind a piece at which their command has failed.
    pub(super) fn take_misses(&mut self) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        for (step, mut misses) in std::mem::take(&mut self.misses) {
            let failed = self.replies[step].iter().position(|reply| reply.starts_with(b"-"));
            misses.retain(|(piece, _)| failed.is_none_or(|failed| *piece <= failed));
            misses.shared_sort_by_key(|(piece, _)| *piece);
            keys.extend(misses.into_iter().map(|(_, key)| key));
        }
        keys
    }
}

impl TxnPlan {
    /// `None` if the request is malformed, or one of its commands cannot run across groups.
    pub(super) fn of(request: ShardCommand, shard_of: ShardLookup<'_>) -> Option<TxnPlan> {
        let (args, mut keys_of) = (request.args(), BTreeMap::<Shard, GroupKeys>::new());
        let TxnRequest { watched, steps } = TxnRequest::decode(&args)?;
        let (mut order, mut named) = (Vec::new(), BTreeSet::new());
        for key in
            request.key_positions().into_iter().map(|at| args[at]).filter(|key| named.insert(*key))
        {
            let shard = shard_of(key)?;
            order.extend((!keys_of.contains_key(&shard)).then_some(shard));
            keys_of.entry(shard).or_default().all.push(key.to_vec());
        }
        for (key, digest) in watched {
            keys_of.get_mut(&shard_of(key)?)?.watched.push((key.to_vec(), digest));
        }
        if TxnRule::LockOrder.holds() {
            order.sort_unstable();
        }
        let groups = order.into_iter().filter_map(|shard| keys_of.remove_entry(&shard)).collect();
        let plan = |step| match step {
            TxnStep::Replied(reply) => Some(StepPlan::Replied(reply.to_vec())),
            TxnStep::Command(args) => {
                StepPlan::of(&ShardCommand::new(lookup_internal(args).ok()?, args), shard_of)
            }
        };
        let steps: Vec<StepPlan> = steps.into_iter().map(plan).collect::<Option<_>>()?;
        let is_start = |&at: &usize| {
            at == 0
                || matches!(steps.get(at), None | Some(StepPlan::Gathered(_)))
                || steps[at - 1].commands().iter().any(|it| it.spec.is_xread())
        };
        let bounds: Vec<usize> = (0..=steps.len().max(1)).filter(is_start).collect();
        let stages = bounds.windows(2).map(|pair| pair[0]..pair[1].min(steps.len())).collect();
        let commands: Vec<_> = steps.iter().flat_map(StepPlan::commands).collect();
        let is_read = |ShardCommand { spec, .. }: &&ShardCommand| {
            matches!(spec.run, ExecKind::Slot(_) | ExecKind::PerKey { .. })
                && !spec.flags.has(Flag::Write)
        };
        let (is_read_only, may_grow) =
            (commands.iter().all(is_read), commands.iter().any(|it| it.may_grow()));
        Some(TxnPlan { request, steps, stages, groups, is_read_only, may_grow })
    }

    /// The group that stores the decision.
    pub(super) fn home(&self) -> Shard {
        self.groups.last().map_or(0, |(shard, _)| *shard)
    }

    /// The first step of a stage, if it needs copies.
    pub(super) fn gathered_in(&self, stage: usize) -> Option<(usize, &GatheredStep)> {
        let first = self.stages.get(stage)?.start;
        if let StepPlan::Gathered(step) = self.steps.get(first)? {
            Some((first, step))
        } else {
            None
        }
    }

    /// The commands that a group runs of these steps. A step that needs copies runs only with them.
    pub(super) fn commands_of(
        &self,
        shard: Shard,
        steps: Range<usize>,
        copies: Option<&EncodedCopies>,
    ) -> (Vec<&ShardCommand>, Vec<ReplyPlace>) {
        let (mut all, is_home) = (Vec::new(), shard == self.home());
        for at in steps {
            match (&self.steps[at], copies) {
                (StepPlan::Split(pieces, _), _) => {
                    let is_own = |of: Shard| of == shard || of == ANY_SHARD && is_home;
                    let own = pieces.iter().enumerate().filter(|(_, (of, _))| is_own(*of));
                    all.extend(own.map(|(nth, (_, piece))| (piece, Some((at, nth)))));
                }
                (StepPlan::Gathered(step), Some(copies)) if step.runners.contains(&shard) => {
                    all.push((
                        &step.command,
                        (step.replier(copies) == Some(shard)).then_some((at, 0)),
                    ));
                }
                _ => {}
            }
        }
        all.into_iter().unzip()
    }

    /// What a shard checks before it locks, if the request has a script, or may log stored values again.
    pub(super) fn space_check(&self, shard: Shard, claimed: u32) -> Option<SpaceCheck<'_>> {
        let (mut commands, mut has_copies) = (Vec::new(), false);
        for step in &self.steps {
            match step {
                StepPlan::Split(pieces, _) => {
                    commands.extend(pieces.iter().filter(|it| it.0 == shard).map(|it| &it.1))
                }
                StepPlan::Gathered(step) if step.sources.iter().any(|it| it.shard == shard) => {
                    has_copies = true;
                    commands.push(&step.command);
                }
                _ => {}
            }
        }
        let is_unbounded =
            |spec: &Spec| spec.rewrites_values() || matches!(spec.run, ExecKind::Atomic(_));
        (claimed > 0 || commands.iter().any(|it| is_unbounded(it.spec))).then(|| {
            let commands = commands.into_iter().map(ShardCommand::args).collect();
            SpaceCheck { claimed, has_copies, commands }
        })
    }

    pub(super) fn no_replies(&self) -> StepReplies {
        let replies = self.steps.iter().map(|step| vec![Vec::new(); step.commands().len()]);
        StepReplies { replies: replies.collect(), misses: BTreeMap::new() }
    }

    /// The client's reply; `None` if a reply of a group is missing.
    pub(super) fn reply(&self, replies: &StepReplies, protocol: Protocol) -> Option<Vec<u8>> {
        let mut out = Reply::new(protocol);
        if matches!(self.request.spec.run, ExecKind::Atomic(AtomicCommand::Exec)) {
            out.array(self.steps.len());
        }
        for (step, replies) in self.steps.iter().zip(&replies.replies) {
            out.bytes.extend_from_slice(&match step {
                _ if replies.iter().any(Vec::is_empty) => return None,
                StepPlan::Replied(reply) => reply.clone(),
                StepPlan::Split(_, rule) => merge_replies(*rule, protocol, replies),
                StepPlan::Gathered(_) => replies.concat(),
            });
        }
        Some(out.bytes.to_vec())
    }
}
