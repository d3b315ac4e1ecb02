//! The thread that turns a source's instants into blocks.
//!
//! The scan goes at the pace of the backup's client. The old values of changed keys do not: they are
//! encoded at once, so that the store can free their memory and their segments, and wait in the
//! [backlog](super::backlog). So the thread has the priority of the writers, or a busy machine would
//! let them overrun it.

use std::io;
use std::sync::Arc;

use kvorum_ring::key_placement::KeyPlacement;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::thread;
use kvorum_storage::store::point_in_time::{PointInTime, RetainedBytes};
use kvorum_transfer::backup::records::{KeyBlock, KeyEncoder};
use kvorum_value::record::Record;

use super::backlog::BlockBacklog;

type BlockSink = Box<dyn FnMut(KeyBlock) -> io::Result<()> + Send>;

struct InstantEncoder {
    /// The instants that have keys left. The last one is being scanned.
    parts: Vec<PointInTime>,
    keys: KeyEncoder<BlockSink>,
    /// For a round, where the keys are. It says which of them are deleted.
    placement: Option<Arc<KeyPlacement>>,
    backlog: Arc<Mutex<BlockBacklog>>,
}

/// Starts to encode `parts`. That ends when the backlog has lost its receiver.
pub(super) fn spawn_encoder(
    parts: Vec<PointInTime>,
    placement: Option<Arc<KeyPlacement>>,
    backlog: BlockBacklog,
) -> io::Result<()> {
    let encode = move || {
        let backlog = Arc::new(Mutex::new(backlog));
        let encoded = InstantEncoder::new(parts, placement, backlog.clone()).run();
        backlog.lock().finish(encoded);
    };
    thread::spawn("kvorum-backup", encode).map(drop)
}

impl InstantEncoder {
    fn new(
        parts: Vec<PointInTime>,
        placement: Option<Arc<KeyPlacement>>,
        backlog: Arc<Mutex<BlockBacklog>>,
    ) -> InstantEncoder {
        let retained: Vec<RetainedBytes> = parts.iter().map(PointInTime::retained).collect();
        let shared = backlog.clone();
        let emit = move |block| {
            let mut backlog = shared.lock();
            // A large value need not go to the backlog while waiting costs the node nothing.
            while !retained.iter().any(RetainedBytes::is_any) && !backlog.wait_for_client()? {}
            backlog.push(block)
        };
        InstantEncoder { parts, keys: KeyEncoder::new(Box::new(emit)), placement, backlog }
    }

    fn run(mut self) -> io::Result<()> {
        let InstantEncoder { parts, keys, placement, backlog } = &mut self;
        let mut write = |key: &[u8], record: Record<'_>, now| match placement {
            // Under a former name, the key may be gone and yet exist.
            Some(placement) if placement.serves(key) => keys.write_change(key, record, now),
            _ => keys.write(key, record, now),
        };
        while !parts.is_empty() {
            for part in parts.iter_mut() {
                let now = part.now;
                part.read_copies(|key, record| write(key, record, now))?;
            }
            let is_awaited = backlog.lock().wait_for_client()?;
            if let Some(part) = parts.last_mut().filter(|_| is_awaited) {
                let now = part.now;
                if !part.read(|key, record| write(key, record, now))? {
                    parts.pop();
                }
            }
            // On a busy machine, a client then waits for one step instead of a whole time slice.
            if !parts.iter().any(|part| part.retained().is_piling_up()) {
                thread::yield_now();
            }
        }
        keys.flush()
    }
}
