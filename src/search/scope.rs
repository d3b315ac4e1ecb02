//! What a query gets from the node that runs it.

use kvorum_base::id::VnodeId;

use crate::document::StoredDocument;
use crate::error::SearchError;

/// The bytes that the results of a query may take on a node with plenty of memory.
pub const RESULTS_SIZE_MAX: usize = 512 << 20;

/// The fields of a hash that a query reads. The others are not copied, however large they are.
#[derive(Clone, Copy, Debug)]
pub enum HashFields<'a> {
    /// All of them.
    All,
    /// Those of the schema, and these.
    SchemaAnd(&'a [&'a [u8]]),
}

/// The part of an index that a query covers, and its way to the store, the clock and the threads.
pub trait QueryScope: Sync {
    /// The vnodes that it answers for, in ascending order. The index may hold others too.
    fn vnodes(&self) -> &[VnodeId];

    /// The current state of a key, if it is a hash or a JSON document.
    ///
    /// # Errors
    /// It cannot be read, which ends the query.
    fn load(
        &self,
        vnode: VnodeId,
        key: &[u8],
        fields: HashFields<'_>,
    ) -> Result<Option<StoredDocument>, SearchError>;

    /// Call this after each millisecond of work or so.
    ///
    /// # Errors
    /// The query's time is over.
    fn check_deadline(&self) -> Result<(), SearchError>;

    /// The bytes that its results may take.
    fn memory_max(&self) -> usize {
        RESULTS_SIZE_MAX
    }

    /// How many threads a long scan may use.
    fn threads(&self) -> usize;

    /// Runs `part` once for each number below `count`, on a thread each, and waits for all.
    fn run_parallel(&self, count: usize, part: &(dyn Fn(usize) + Sync));
}
