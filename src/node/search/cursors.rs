//! The open cursors of FT.AGGREGATE on this node. An id names its node, so any node can pass a read on.
//!
//! ```text
//!  id   1 │ node u16 │ random u32        below 2⁵³, which JavaScript's numbers hold
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;
use kvorum_search::aggregate::cursor::AggregateCursor;

/// Redis allows as many for one index.
const PER_INDEX_MAX: usize = 128;

/// What a client wants of a cursor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CursorAction {
    /// The next rows; as many as before if no number is given.
    Read(Option<usize>),
    /// To close it.
    Delete,
}

impl CursorAction {
    /// Redis's error for a cursor that is not open.
    pub(super) fn not_found(self) -> String {
        if self == CursorAction::Delete { "Cursor does not exist" } else { "Cursor not found" }
            .into()
    }
}

struct OpenCursor {
    index: Vec<u8>,
    rows: AggregateCursor,
    used_at: Instant,
}

/// By id.
#[derive(Default)]
pub(super) struct Cursors(Mutex<BTreeMap<u64, OpenCursor>>);

pub(super) fn new_cursor_id(node: NodeId) -> u64 {
    1 << 48 | u64::from(node.0) << 32 | u64::from(fastrand::u32(..))
}

pub(super) fn node_of_cursor(id: u64) -> NodeId {
    NodeId((id >> 32) as u16)
}

impl Cursors {
    pub(super) fn count(&self, index: &[u8]) -> usize {
        self.0.lock().values().filter(|open| open.index == index).count()
    }

    /// The rows of all cursors may take `size_max` bytes. Errors are reply lines.
    pub(super) fn insert(
        &self,
        id: u64,
        index: &[u8],
        rows: AggregateCursor,
        size_max: usize,
    ) -> Result<(), String> {
        let mut all = self.0.lock();
        let size = rows.memory() + all.values().map(|open| open.rows.memory()).sum::<usize>();
        if all.values().filter(|open| open.index == index).count() >= PER_INDEX_MAX {
            return Err("Too many cursors allocated for index".into());
        } else if size > size_max || all.contains_key(&id) {
            return Err("TRYAGAIN the open cursors leave no room for this one".into());
        }
        all.insert(id, OpenCursor { index: index.to_vec(), rows, used_at: Instant::now() });
        Ok(())
    }

    /// The cursor must be of `index`, for which the client's rights were checked.
    pub(super) fn apply(
        &self,
        (index, id): (&[u8], u64),
        action: CursorAction,
        out: &mut Reply,
    ) -> Result<(), String> {
        let found = self.0.lock().extract_if(id..=id, |_, open| open.index == index).next();
        let (_, mut open) = found.ok_or_else(|| action.not_found())?;
        match action {
            CursorAction::Delete => out.ok(),
            CursorAction::Read(count) => {
                open.rows.read(count, out);
                if !open.rows.is_done() {
                    self.0.lock().insert(id, OpenCursor { used_at: Instant::now(), ..open });
                }
            }
        }
        Ok(())
    }

    /// Closes those that have been idle for too long, or whose index is gone.
    pub(super) fn expire(&self, has_index: &dyn Fn(&[u8]) -> bool) {
        self.0.lock().retain(|_, open| {
            open.used_at.elapsed() < Duration::from_millis(open.rows.max_idle_ms())
                && has_index(&open.index)
        });
    }
}
