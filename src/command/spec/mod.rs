//! The command spec, and the context that a command handler receives.

pub(crate) mod common_args;
pub mod docs;
pub mod error;
pub mod event;
pub mod fast_path;
pub mod flags;
pub mod handler;
pub mod keyspec;
pub mod parse;
pub mod stream_layout;

use smallvec::SmallVec;

use kvorum_base::time::UnixMs;
use kvorum_resp::reply::Reply;
use kvorum_ring::slot::slot_of;
use kvorum_value::view::{KeyReader, KeyView};

use docs::{Arg, CommandDocs, CommandGroup};
use event::{KeyEvents, KeyMutation, MISS};
use fast_path::{FastPath, IncrementParser};
use flags::{AclCategories, AclCategory, CommandFlags, Flag};
use handler::{AdminCommand, AtomicCommand, FanOutCommand, SessionCommand};
use keyspec::{KeyExtent, KeyPositions, KeyRange, KeySpec, NoKeysError};
use stream_layout::StreamReadLayout;

/// The context of one invocation of a keyed command. The handler reads key views, writes exactly
/// one reply and lists its mutations. It modifies no data itself.
pub struct CommandContext<'a, 'r> {
    /// The request; `args[0]` is the command's name, and the arity has been checked.
    pub args: &'a [&'a [u8]],
    /// The time of the call, against which expiry is checked.
    pub now: UnixMs,
    /// A random number for this call.
    pub random: u64,
    /// Whether a script has called the command. The path for [one key](Spec::has_one_key) does
    /// not set it.
    pub is_in_script: bool,
    /// Read access to the keys.
    pub views: &'r dyn KeyReader,
    /// The reply buffer.
    pub reply: &'r mut Reply,
    /// The requested mutations, each with its key and keyspace events. Empty if the reply is an
    /// error.
    pub mutations: &'r mut SmallVec<KeyMutation<'a>, 1>,
    /// Keyspace events of keys that are not modified. They are published first.
    pub events: &'r mut Vec<(&'a [u8], KeyEvents)>,
}

impl<'a, 'r> CommandContext<'a, 'r> {
    /// Reads a key on behalf of a write command, emitting the `keymiss` event if it does not exist.
    pub fn read(&mut self, key: &'a [u8]) -> Option<KeyView<'r>> {
        let view = self.views.view(key);
        if view.is_none() {
            self.events.push((key, MISS));
        }
        view
    }
}

/// The handler function of a keyed command.
pub type CommandFn = for<'a, 'r> fn(&mut CommandContext<'a, 'r>);

/// How the per-key replies of a multi-slot command are merged into one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyMerge {
    /// An array of the parts' replies, in the order of the keys (MGET).
    Array,
    /// The sum of the parts' integers (DEL, EXISTS, UNLINK, TOUCH).
    Sum,
    /// `+OK` if every part replied so (MSET).
    Ok,
}

/// Where and how a command is executed.
#[derive(Clone, Copy, Debug)]
pub enum ExecKind {
    /// By the session that received it (PING, HELLO, CLIENT, COMMAND, INFO, CONFIG, CLUSTER, …).
    Session(SessionCommand),
    /// On every vnode of the cluster, by scatter-gather (DBSIZE, KEYS, SCAN, FLUSHALL, RANDOMKEY).
    FanOut(FanOutCommand),
    /// As a cluster administration command (topology, keyspaces, repair).
    Admin(AdminCommand),
    /// By the peer that receives it; clients cannot send it.
    Peer(handler::PeerQuery),
    /// In one piece on the keys' coordinator. All keys must be in one slot, else `-CROSSSLOT`.
    Slot(CommandFn),
    /// Atomically on the coordinator of all its keys, with all of them locked.
    Atomic(AtomicCommand),
    /// As one part per key: atomically if one node coordinates all keys, else each on its own
    /// coordinator. A part is `[name, key]`, or `[name, key, value]` with `stride` 2. An argument
    /// count that is not a multiple of the stride is an arity error.
    PerKey {
        /// Arguments per part: 1 or 2.
        stride: usize,
        /// How replies are merged.
        merge: ReplyMerge,
        /// Runs one part.
        part: CommandFn,
    },
}

/// A command spec: the static description of a command. Specs are constants; [`common_args`] has
/// their shared parts.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The name in lower case; a subcommand's is `container|subcommand`.
    pub name: &'static str,
    /// Number of arguments, including the name and any subcommand. A negative value is a minimum.
    pub arity: i32,
    /// Command flags.
    pub flags: CommandFlags,
    /// ACL categories.
    pub categories: AclCategories,
    /// Key positions: all `key_specs` combined.
    pub keys: KeyRange,
    /// Key positions and access flags.
    pub key_specs: &'static [KeySpec],
    /// Whether its only key is its first argument.
    pub is_key_first: bool,
    /// Hints for cluster clients and proxies.
    pub tips: &'static [&'static str],
    /// How it is executed. A container with subcommands is never run, unless it is also a command
    /// by itself.
    pub run: ExecKind,
    /// For a `Blind` command, whether a given request depends on the key's current state after all,
    /// as conditional writes do.
    pub reads_old_value: fn(&[&[u8]]) -> bool,
    /// Its fast path.
    pub fast_path: FastPath,
    /// Its documentation.
    pub docs: CommandDocs,
    /// The specs of its subcommands.
    pub subcommands: &'static [Spec],
}

impl Spec {
    /// A spec without flags, keys or documentation.
    pub const fn new(name: &'static str, arity: i32, run: ExecKind) -> Spec {
        Spec {
            name,
            arity,
            flags: CommandFlags::of(&[]),
            categories: AclCategories::implied(CommandFlags::of(&[])),
            keys: KeyRange::of(&[]),
            key_specs: &[],
            is_key_first: false,
            tips: &[],
            run,
            reads_old_value: |_| false,
            fast_path: FastPath::None,
            docs: CommandDocs {
                summary: "",
                since: "",
                group: CommandGroup::Generic,
                complexity: "",
                deprecated: None,
                args: &[],
            },
            subcommands: &[],
        }
    }

    /// Sets the flags, and the ACL categories in addition to those that the flags imply.
    #[must_use]
    pub const fn flags(mut self, flags: &[Flag], categories: &[AclCategory]) -> Spec {
        self.flags = CommandFlags::of(flags);
        self.categories = AclCategories::of_command(self.flags, AclCategories::of(categories));
        self
    }

    /// Exempts from `Blind` the requests for which the predicate is true.
    #[must_use]
    pub(crate) const fn blind_unless(mut self, reads_old_value: fn(&[&[u8]]) -> bool) -> Spec {
        self.reads_old_value = reads_old_value;
        self
    }

    /// Sets the [string read](FastPath::Get) fast path.
    #[must_use]
    pub(crate) const fn fast_get(mut self) -> Spec {
        self.fast_path = FastPath::Get;
        self
    }

    /// Sets the [increment](FastPath::Increment) fast path.
    #[must_use]
    pub(crate) const fn fast_increment(mut self, parse_increment: IncrementParser) -> Spec {
        self.fast_path = FastPath::Increment(parse_increment);
        self
    }

    /// Sets the [string write](FastPath::Put) fast path.
    #[must_use]
    pub(crate) const fn fast_put(mut self) -> Spec {
        self.fast_path = FastPath::Put;
        self
    }

    /// Sets the key specs.
    #[must_use]
    pub const fn keys(mut self, key_specs: &'static [KeySpec]) -> Spec {
        self.key_specs = key_specs;
        self.keys = KeyRange::of(key_specs);
        self.is_key_first = key_specs.len() == 1
            && matches!(self.keys, KeyRange { first: 1, last: 1, numkeys_index: 0, .. });
        self
    }

    /// Sets the hints for cluster clients and proxies.
    #[must_use]
    pub(crate) const fn tips(mut self, tips: &'static [&'static str]) -> Spec {
        self.tips = tips;
        self
    }

    /// Sets the documentation: group, first version, complexity and summary.
    #[must_use]
    pub const fn docs(
        mut self,
        group: CommandGroup,
        since: &'static str,
        complexity: &'static str,
        summary: &'static str,
    ) -> Spec {
        self.docs.group = group;
        self.docs.since = since;
        self.docs.complexity = complexity;
        self.docs.summary = summary;
        self
    }

    /// Sets the version that introduced the command.
    #[must_use]
    pub const fn since(mut self, since: &'static str) -> Spec {
        self.docs.since = since;
        self
    }

    /// Sets the documentation group.
    #[must_use]
    pub const fn group(mut self, group: CommandGroup) -> Spec {
        self.docs.group = group;
        self
    }

    /// Sets the documented arguments.
    #[must_use]
    pub const fn args(mut self, args: &'static [Arg]) -> Spec {
        self.docs.args = args;
        self
    }

    /// Marks the command as deprecated since a version, and names its replacement.
    #[must_use]
    pub const fn deprecated(mut self, since: &'static str, replacement: &'static str) -> Spec {
        self.docs.deprecated = Some((since, replacement));
        self
    }

    /// Sets the subcommands.
    #[must_use]
    pub const fn subcommands(mut self, specs: &'static [Spec]) -> Spec {
        self.subcommands = specs;
        self
    }

    /// The name without its container's: `get` of `config|get`.
    pub(crate) fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, short)| short)
    }

    /// Whether `count` arguments, including the name, satisfy the arity.
    pub const fn accepts_arg_count(&self, count: usize) -> bool {
        if self.arity < 0 {
            count >= self.arity.unsigned_abs() as usize
        } else {
            count == self.arity as usize
        }
    }

    /// Whether a request's only key is its first argument, and one call of its handler completes
    /// it: it neither blocks, nor builds a collection, nor reserves memory.
    #[inline]
    pub fn has_one_key(&self, args: &[&[u8]]) -> bool {
        const EXCLUDED: [Flag; 5] = [
            Flag::Blocking,
            Flag::BuildsCollection,
            Flag::Movablekeys,
            Flag::Pubsub,
            Flag::ReservesMemory,
        ];
        match self.run {
            ExecKind::Slot(_) => {
                self.is_key_first && !EXCLUDED.into_iter().any(|flag| self.flags.has(flag))
            }
            ExecKind::PerKey { stride, merge, .. } => {
                args.len() == 1 + stride && merge != ReplyMerge::Array
            }
            _ => false,
        }
    }

    /// Whether it builds a whole collection or document, which for a large one is done off-lock.
    #[inline]
    pub fn builds_value(&self) -> bool {
        self.flags.has(Flag::BuildsCollection) || self.flags.has(Flag::EditsDocument)
    }

    /// Whether it may log stored values again, so that its arguments do not bound its records.
    #[inline]
    pub fn rewrites_values(&self) -> bool {
        self.builds_value() || self.flags.has(Flag::LogsStoredData)
    }

    /// Whether this is a well-formed MGET, MSET, DEL, UNLINK, EXISTS or TOUCH of several keys.
    #[inline]
    pub fn is_multi_key(&self, args: &[&[u8]]) -> bool {
        matches!(self.run, ExecKind::PerKey { stride, .. }
            if args.len() > 1 + stride && (args.len() - 1).is_multiple_of(stride))
    }

    /// Whether this is an MSET, DEL or UNLINK of several distinct keys in one slot. Such a request
    /// is atomic in the layout `spread` too.
    pub fn is_single_slot_write(&self, args: &[&[u8]]) -> bool {
        let ExecKind::PerKey { stride, .. } = self.run else { return false };
        let mut others = args.iter().skip(1 + stride).step_by(stride);
        self.flags.has(Flag::Write) && others.clone().any(|key| *key != args[1]) && {
            let slot = slot_of(args[1]);
            others.all(|key| slot_of(key) == slot)
        }
    }

    /// The key positions in a request that this spec
    /// [`accepts_arg_count`](Self::accepts_arg_count).
    pub fn key_positions(&self, args: &[&[u8]]) -> Result<KeyPositions, NoKeysError> {
        if self.flags.has(Flag::Pubsub) {
            // Shard channels have key specs, but are not keys.
            return Err(NoKeysError::TakesNoKeys);
        }
        if self.is_stream_read() {
            return self.key_specs[0].positions(args);
        }
        let positions = self.keys.positions(args)?;
        Ok(match self.key_specs {
            [_, .., last] if last.is_after_keyword() => positions.with_keyword_key(last, args),
            [only] if matches!(only.extent, KeyExtent::CountedPairs) => only.positions(args)?,
            _ => positions,
        })
    }

    /// Whether this is XREAD or XREADGROUP.
    pub const fn is_stream_read(&self) -> bool {
        matches!(self.key_specs, [KeySpec { extent: KeyExtent::Streams, .. }])
    }

    /// Whether this is XREAD, which unlike XREADGROUP takes keys of several shards.
    pub fn is_xread(&self) -> bool {
        self.name == "xread"
    }

    /// Whether this request waits if it finds nothing.
    #[inline]
    pub fn can_block(&self, args: &[&[u8]]) -> bool {
        let has_timeout = || StreamReadLayout::of(args).is_some_and(|at| at.timeout.is_some());
        self.flags.has(Flag::Blocking) && (!self.is_stream_read() || has_timeout())
    }

    /// Whether a request may name a database other than the selected one.
    pub fn can_name_database(&self) -> bool {
        self.flags.has(Flag::BuildsCollection) && matches!(self.name, "move" | "copy")
    }

    /// Whether the command counts as an access, if CLIENT NO-TOUCH does not decide that.
    pub fn touch_override(&self) -> Option<bool> {
        if self.flags.has(Flag::NoTouch) {
            Some(false)
        } else {
            (self.name == "touch").then_some(true)
        }
    }

    /// Whether the command may read keys that no argument names.
    pub fn has_derived_keys(&self) -> bool {
        self.key_specs.iter().any(KeySpec::is_derived)
    }

    /// Whether it is FLUSHALL or FLUSHDB.
    pub fn is_flush(&self) -> bool {
        matches!(self.run, ExecKind::FanOut(FanOutCommand::Flush | FanOutCommand::FlushDb))
    }

    /// Whether this request is a blind write, independent of the key's current state, so that a
    /// fallback replica without a copy of the key may run it.
    pub fn is_blind(&self, args: &[&[u8]]) -> bool {
        self.flags.has(Flag::Blind) && !(self.reads_old_value)(args)
    }
}
