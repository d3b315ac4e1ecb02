//! Sends a long reply to a peer in slices. The peer asks for each, so replication and forwarded
//! requests get their turns on the link between them.
//!
//! ```text
//!  slice  id of the reply v, or 0 in its last slice │ bytes
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_base::wire::WireWrite;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

const SLICE_SIZE: usize = 512 << 10;

/// A reply is dropped if its peer has asked for no slice for so long.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The replies that peers have not fetched to their ends, each with the time of its last slice.
#[derive(Default)]
pub(super) struct LongReplies(Mutex<BTreeMap<u64, (Vec<u8>, Instant)>>);

fn encode_slice(id: u64, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_varint(id);
    out.put(bytes);
    out
}

impl LongReplies {
    /// Returns the first slice of `reply`, and keeps the rest.
    pub(super) fn begin(&self, reply: Vec<u8>) -> Vec<u8> {
        if reply.len() <= SLICE_SIZE {
            return encode_slice(0, &reply);
        }
        // Random, so that it names no other reply after a restart.
        let id = fastrand::u64(1..);
        let first = encode_slice(id, &reply[..SLICE_SIZE]);
        self.0.lock().insert(id, (reply, Instant::now()));
        first
    }

    /// The slice at `offset`, unless the reply has been dropped.
    pub(super) fn slice(&self, id: u64, offset: usize) -> Option<Vec<u8>> {
        let mut all = self.0.lock();
        let (reply, last_asked) = all.get_mut(&id)?;
        *last_asked = Instant::now();
        let rest = reply.get(offset..)?;
        if rest.len() > SLICE_SIZE {
            return Some(encode_slice(id, &rest[..SLICE_SIZE]));
        }
        all.remove(&id).map(|(reply, _)| encode_slice(0, &reply[offset..]))
    }

    pub(super) fn expire(&self) {
        self.0.lock().retain(|_, (_, last_asked)| last_asked.elapsed() < IDLE_MAX);
    }
}
