//! The simulated data: two lists and a lock with a TTL. A list is represented by a hash chain of
//! its elements, and replies show whole values, so a client can observe every effect.

use smallvec::SmallVec;

use kvorum_base::rng::SplitMix64;
use kvorum_base::time::UnixMs;

/// The keys 0 and 1 are lists.
pub(super) const LOCK: usize = 2;
const LOCK_TTL_MS: u64 = 70;

/// A lock's value is `holder │ expiry:48`.
const HOLDER_SHIFT: u32 = 48;

/// A request's index in the history, plus one.
pub(super) type RequestId = u64;

/// The lists that a command has found, or the lock's holder. 0 stands for none.
pub(super) type Reply = [u64; 2];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CommandKind {
    /// Appends to one list, or to both in a transaction, and publishes an event.
    Push,
    Read,
    /// A blocking pop of a whole list, which times out at once.
    Pop,
    /// SET NX PX.
    Lock,
    GetLock,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Command {
    pub(super) id: RequestId,
    pub(super) kind: CommandKind,
    /// The lists that it names.
    pub(super) keys: &'static [usize],
}

impl Command {
    pub(super) fn can_write(&self) -> bool {
        !matches!(self.kind, CommandKind::Read | CommandKind::GetLock)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Frame {
    /// Replaces a key's value; 0 deletes it.
    Set(usize, u64),
    /// Appends to a list. It has no effect if compaction has removed the list's beginning.
    Append(usize, RequestId),
}

impl Frame {
    pub(super) const SIZE: usize = 10;

    pub(super) fn encode(self) -> [u8; Frame::SIZE] {
        let (Frame::Set(key, value) | Frame::Append(key, value)) = self;
        let mut bytes = [key as u8; Frame::SIZE];
        bytes[0] = u8::from(matches!(self, Frame::Append(..)));
        bytes[2..].copy_from_slice(&value.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Frame {
        let value = u64::from_le_bytes(bytes[2..].try_into().expect("a whole frame"));
        (if bytes[0] == 0 { Frame::Set } else { Frame::Append })(bytes[1].into(), value)
    }
}

/// The list `key` after `element` has been appended.
pub(super) fn pushed(key: usize, list: u64, element: RequestId) -> u64 {
    SplitMix64::new(list ^ (element << 1 | key as u64)).next_u64() | 1
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Store(pub(super) [u64; 3]);

impl Store {
    pub(super) fn apply(&mut self, frame: Frame) {
        match frame {
            Frame::Set(key, value) => self.0[key] = value,
            Frame::Append(key, _) if self.0[key] == 0 => {}
            Frame::Append(key, element) => self.0[key] = pushed(key, self.0[key], element),
        }
    }

    pub(super) fn lists(&self, keys: &[usize]) -> Reply {
        [0, 1].map(|key| if keys.contains(&key) { self.0[key] } else { 0 })
    }

    /// The last holder of the lock, even if it has expired.
    pub(super) fn holder(&self) -> RequestId {
        self.0[LOCK] >> HOLDER_SHIFT
    }

    /// A command's reply and its frames, which are not applied yet.
    pub(super) fn execute(&self, command: Command, time: UnixMs) -> (Reply, SmallVec<Frame, 2>) {
        let Command { id, kind, keys } = command;
        let is_held = time.0 < self.0[LOCK] % (1 << HOLDER_SHIFT);
        let push = |&key: &usize| match self.0[key] {
            0 => Frame::Set(key, pushed(key, 0, id)),
            _ => Frame::Append(key, id),
        };
        match kind {
            CommandKind::Push => (self.lists(keys), keys.iter().map(push).collect()),
            CommandKind::Pop if self.0[keys[0]] != 0 => {
                (self.lists(keys), SmallVec::inline([Frame::Set(keys[0], 0)]))
            }
            CommandKind::Pop | CommandKind::Read => (self.lists(keys), SmallVec::new()),
            CommandKind::Lock | CommandKind::GetLock if is_held => {
                ([self.holder(), 0], SmallVec::new())
            }
            CommandKind::Lock => (
                [0, 0],
                SmallVec::inline([Frame::Set(LOCK, id << HOLDER_SHIFT | (time.0 + LOCK_TTL_MS))]),
            ),
            CommandKind::GetLock => ([0, 0], SmallVec::new()),
        }
    }
}
