//! What a request across groups sends to each of them, and the answers.
//!
//! ```text
//!  id      node u16 │ run u64 │ nonce u64
//!  header  op u8 │ id │ home u16 │ fence v │ stage v │ last u8 │ decision s │ finished id …
//!  reply   status u8 │ fence v │ misses v │ { command v · key s } … │ reply s …
//!
//!  v = varint, s = length and bytes
//! ```

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// Names one attempt at a request. A repeated attempt has a new name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TxnId {
    /// The client's node, which drives it.
    pub node: NodeId,
    /// That node's process.
    pub run: u64,
    /// A random number.
    pub nonce: u64,
}

impl Default for TxnId {
    fn default() -> TxnId {
        TxnId { node: NodeId(0), run: 0, nonce: 0 }
    }
}

impl TxnId {
    pub(super) fn encode(self, out: &mut impl WireWrite) {
        out.put_u16(self.node.0);
        out.put_u64(self.run);
        out.put_u64(self.nonce);
    }

    pub(super) fn decode(at: &mut Cursor<'_>) -> Result<TxnId, WireError> {
        Ok(TxnId { node: NodeId(at.u16()?), run: at.u64()?, nonce: at.u64()? })
    }
}

/// What a group is asked to do. The order is that of the codes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PartOp {
    /// Run the commands, without any lock.
    #[default]
    Plain,
    /// The same, and add the keys' WATCH digests to the replies.
    Read,
    /// Lock the keys, unless a watched one has changed.
    Lock,
    /// At the home: a `Lock` and the `Decide` of the only stage in one.
    LockAndDecide,
    /// Run commands that read locked keys.
    Peek,
    /// At the home: store the decision of a stage, and run its part.
    Decide,
    /// Run the part of a stage that is decided.
    Run,
    /// Remove the lock of a request that can no longer be decided.
    Release,
    /// At the home: reply with the decision, or make sure that there will be none.
    Resolve,
    /// At the home: only delete the decisions that are finished.
    Forget,
}

impl PartOp {
    const ALL: [PartOp; 10] = {
        use PartOp::{
            Decide, Forget, Lock, LockAndDecide, Peek, Plain, Read, Release, Resolve, Run,
        };
        [Plain, Read, Lock, LockAndDecide, Peek, Decide, Run, Release, Resolve, Forget]
    };

    /// Whether it waits for locked slots. The others act for the holder of a lock.
    pub const fn waits(self) -> bool {
        matches!(self, PartOp::Plain | PartOp::Read | PartOp::Lock | PartOp::LockAndDecide)
    }
}

/// What precedes the commands of a part. Each op uses some of the fields.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartHeader {
    /// What to do.
    pub op: PartOp,
    /// The request.
    pub id: TxnId,
    /// The first vnode of its home, which is the last of its groups.
    pub home: VnodeId,
    /// The home's fence, as the client's node knew it before the first lock.
    pub fence: u64,
    /// The number of the stage, from 0.
    pub stage: u64,
    /// Whether the lock ends with this stage.
    pub is_last: bool,
    /// All that is needed to finish the request without its node.
    pub decision: Vec<u8>,
    /// Other requests with this home, which every group has committed.
    pub finished: Vec<TxnId>,
}

impl PartHeader {
    /// A header that names no request.
    pub fn new(op: PartOp) -> PartHeader {
        let (id, fence, stage, is_last, decision, finished) = Default::default();
        PartHeader { op, id, home: VnodeId(0), fence, stage, is_last, decision, finished }
    }

    /// The encoded header.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.op as u8];
        self.id.encode(&mut out);
        out.put_u16(self.home.0);
        out.put_varint(self.fence);
        out.put_varint(self.stage);
        out.put_u8(self.is_last.into());
        out.put_bytes(&self.decision);
        self.finished.iter().for_each(|id| id.encode(&mut out));
        out
    }

    /// Decodes a header from all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<PartHeader, WireError> {
        let at = &mut Cursor::new(bytes);
        let op = PartOp::ALL.get(usize::from(at.u8()?)).ok_or(WireError::Malformed("op"))?;
        let (id, home, fence, stage) = (TxnId::decode(at)?, at.u16()?, at.varint()?, at.varint()?);
        let (is_last, decision, mut finished) = (at.u8()? != 0, at.bytes()?.to_vec(), Vec::new());
        while !at.is_empty() {
            finished.push(TxnId::decode(at)?);
        }
        Ok(PartHeader {
            op: *op,
            id,
            home: VnodeId(home),
            fence,
            stage,
            is_last,
            decision,
            finished,
        })
    }
}

/// How a group has dealt with a part. The order is that of the codes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartStatus {
    /// It has done it. For `Resolve`, the only reply is the decision.
    Done,
    /// A watched key has changed.
    WatchFailed,
    /// The lock or the decision that it needs is gone, or is of another stage; or the fence is
    /// higher.
    Refused,
}

/// A group's answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartReply {
    /// Whether it has done the part.
    pub status: PartStatus,
    /// The group's fence.
    pub fence: u64,
    /// The reply of each command, in RESP.
    pub replies: Vec<Vec<u8>>,
    /// The `keymiss` events that are left to the client's node: a command's number, and a key.
    pub misses: Vec<(usize, Vec<u8>)>,
}

impl PartReply {
    /// An answer without any replies.
    pub const fn new(status: PartStatus) -> PartReply {
        PartReply { status, fence: 0, replies: Vec::new(), misses: Vec::new() }
    }

    /// The encoded answer.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.status as u8];
        out.put_varint(self.fence);
        out.put_varint(self.misses.len() as u64);
        for (command, key) in &self.misses {
            out.put_varint(*command as u64);
            out.put_bytes(key);
        }
        self.replies.iter().for_each(|reply| out.put_bytes(reply));
        out
    }

    /// Decodes an answer from all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<PartReply, WireError> {
        let at = &mut Cursor::new(bytes);
        let all = [PartStatus::Done, PartStatus::WatchFailed, PartStatus::Refused];
        let status = *all.get(usize::from(at.u8()?)).ok_or(WireError::Malformed("status"))?;
        let (fence, mut replies, mut misses) = (at.varint()?, Vec::new(), Vec::new());
        for _ in 0..at.varint()? {
            misses.push((at.varint()? as usize, at.bytes()?.to_vec()));
        }
        while !at.is_empty() {
            replies.push(at.bytes()?.to_vec());
        }
        Ok(PartReply { status, fence, replies, misses })
    }
}
