//! A chunk: some consecutive runs of a chunk list, and the unit of [paging](crate::paging).
//!
//! Invariant: a chunk that has a page equals it. Its runs are then only a cache, which the page
//! store counts.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::paging::{LoadQuota, Page, PageStore};
use kvorum_base::relocation::RelocationStep;
use kvorum_base::unlikely;
use kvorum_base::wire::{Cursor, WireError};

use super::chunk_list::ElementRun;

/// Approximate bytes of memory that a chunk with a page takes in addition to a resident one.
pub(super) const PAGE_OVERHEAD: usize = 112;

/// A run that can be paged out.
pub(super) trait PagedRun: ElementRun + Clone {
    /// Its heap bytes.
    fn memory(&self) -> usize;

    /// Relocates them.
    fn relocate(&mut self, step: &mut RelocationStep<'_>);

    /// Appends its bytes.
    fn write(&self, out: &mut Vec<u8>);

    /// Restores it, with the same [memory](Self::memory).
    fn read(cursor: &mut Cursor<'_>) -> Result<Self, WireError>;
}

/// What stays in memory of a chunk that is paged out.
#[derive(Debug)]
struct ChunkPage<R> {
    page: Page,
    runs: u32,
    /// The memory of the runs when they are loaded.
    memory: u32,
    /// A run that sorts like the first, if it is short and runs are searched by more than their key.
    head: Option<Box<R>>,
}

/// Consecutive runs, in memory or in a page.
#[derive(Debug)]
pub(super) struct Chunk<R> {
    runs: OnceLock<Vec<R>>,
    page: Option<Arc<ChunkPage<R>>>,
    /// Whether it was used since the CLOCK hand last passed.
    is_visited: AtomicBool,
    /// The cached result of [`Chunk::minimum`], or 0.
    minimum: AtomicU64,
}

/// The memory of runs, including their place in a vector that is three quarters full.
pub(super) fn memory_of<R: PagedRun>(runs: &[R]) -> usize {
    runs.iter().map(R::memory).sum::<usize>() + size_of_val(runs) * 4 / 3
}

impl<R: PagedRun> ChunkPage<R> {
    fn read(&self) -> Vec<R> {
        let bytes = self.page.read();
        let mut cursor = Cursor::new(&bytes);
        (0..self.runs).map(|_| R::read(&mut cursor).expect("a page has what was written")).collect()
    }
}

impl<R> Chunk<R> {
    /// A resident chunk.
    pub(super) fn new(runs: Vec<R>) -> Chunk<R> {
        Chunk {
            runs: OnceLock::from(runs),
            page: None,
            is_visited: AtomicBool::new(false),
            minimum: AtomicU64::new(0),
        }
    }

    fn of_page(page: Arc<ChunkPage<R>>) -> Chunk<R> {
        Chunk {
            runs: OnceLock::new(),
            page: Some(page),
            is_visited: AtomicBool::new(false),
            minimum: AtomicU64::new(0),
        }
    }

    /// The runs, if they are in memory.
    pub(super) fn loaded(&self) -> Option<&[R]> {
        self.runs.get().map(Vec::as_slice)
    }

    /// The memory that the runs take when loaded, if the chunk has a page.
    #[inline]
    pub(super) fn page_memory(&self) -> Option<usize> {
        self.page.as_ref().map(|page| page.memory as usize)
    }

    /// The memory that the page store counts for the chunk: its page, and its cached runs.
    pub(super) fn memory_in_store(&self) -> usize {
        let Some(ChunkPage { page, memory, .. }) = self.page.as_deref() else { return 0 };
        page.memory() + self.loaded().map_or(0, |_| *memory as usize)
    }

    /// Its page store, if the chunk is not in memory and the [`LoadQuota`] is spent.
    pub(super) fn exhausted_store(&self) -> Option<&Arc<dyn PageStore>> {
        let store = &self.page.as_ref().filter(|_| self.runs.get().is_none())?.page.store;
        store.load_quota().is_some_and(LoadQuota::is_spent).then_some(store)
    }

    /// The number of runs.
    #[inline]
    pub(super) fn len(&self) -> usize {
        match (self.runs.get(), &self.page) {
            (Some(runs), _) => runs.len(),
            (None, page) => page.as_ref().map_or(0, |page| page.runs as usize),
        }
    }

    /// Clears the visited flag, and returns it.
    pub(super) fn take_visited(&self) -> bool {
        self.is_visited.swap(false, Ordering::Relaxed)
    }

    /// The same chunk without its cached runs; `None` if it is resident.
    pub(super) fn uncached(&self) -> Option<Chunk<R>> {
        self.page.clone().map(Chunk::of_page)
    }

    /// Adds the cached runs to the page store's count, or subtracts them.
    fn count_cached(&self, is_added: bool) {
        let Some(ChunkPage { page, memory, .. }) = self.page.as_deref() else { return };
        match is_added {
            true => page.store.cached_bytes().fetch_add(*memory as usize, Ordering::Relaxed),
            false => page.store.cached_bytes().fetch_sub(*memory as usize, Ordering::Relaxed),
        };
    }
}

impl<R: PagedRun> Chunk<R> {
    /// Writes runs to a page. `None` if there is no space.
    pub(super) fn write(
        runs: &[R],
        head: Option<R>,
        store: &Arc<dyn PageStore>,
    ) -> Option<Chunk<R>> {
        let memory = memory_of(runs);
        let mut bytes = Vec::with_capacity(memory);
        runs.iter().for_each(|run| run.write(&mut bytes));
        Some(Chunk::of_page(Arc::new(ChunkPage {
            page: Page::write(store, &bytes)?,
            runs: runs.len() as u32,
            memory: u32::try_from(memory).ok()?,
            head: head.map(Box::new),
        })))
    }

    /// The runs, loaded if necessary.
    #[inline]
    pub(super) fn runs(&self) -> &[R] {
        if !self.is_visited.load(Ordering::Relaxed) {
            self.is_visited.store(true, Ordering::Relaxed);
        }
        self.loaded().unwrap_or_else(|| self.load())
    }

    #[cold]
    fn load(&self) -> &[R] {
        self.runs.get_or_init(|| {
            let page = self.page.as_ref().expect("a chunk has runs or a page");
            let runs = page.read();
            self.count_cached(true);
            page.page.store.load_quota().inspect(|quota| quota.spend(page.memory as usize));
            runs
        })
    }

    /// The runs, for a scan: they are not cached, and this does not count as a use.
    pub(super) fn peek(&self) -> Cow<'_, [R]> {
        match (self.loaded(), &self.page) {
            (None, Some(page)) => Cow::Owned(page.read()),
            (loaded, _) => Cow::Borrowed(loaded.unwrap_or_default()),
        }
    }

    /// The least measure of any element, cached until the chunk changes. All calls must pass the
    /// same function.
    pub(super) fn minimum(&self, minimum_of: impl Fn(&R) -> Option<u64>) -> u64 {
        let mut minimum = self.minimum.load(Ordering::Relaxed);
        if minimum == 0 {
            minimum = self.peek().iter().filter_map(minimum_of).min().unwrap_or(0);
            self.minimum.store(minimum, Ordering::Relaxed);
        }
        minimum
    }

    /// A run that sorts like the first.
    pub(super) fn head(&self) -> &R {
        let head = self.page.as_ref().and_then(|page| page.head.as_deref());
        head.unwrap_or_else(|| &self.loaded().unwrap_or_else(|| self.load())[0])
    }

    /// Relocates the chunk and its runs, unless a snapshot shares it.
    pub(super) fn relocate(chunk: &mut Arc<Chunk<R>>, step: &mut RelocationStep<'_>) {
        step.relocate_arc(chunk, || Chunk::new(Vec::new()));
        if let Some(runs) = Arc::get_mut(chunk).and_then(|chunk| chunk.runs.get_mut()) {
            step.relocate_vec(runs);
            runs.iter_mut().for_each(|run| run.relocate(step));
        }
    }

    /// The runs, for changing them. The chunk becomes resident.
    #[inline]
    pub(super) fn runs_mut(&mut self) -> &mut Vec<R> {
        if unlikely!(self.page.is_some()) {
            self.load();
            self.count_cached(false);
            self.page = None;
        }
        *self.is_visited.get_mut() = true;
        *self.minimum.get_mut() = 0;
        self.runs.get_mut().expect("a resident chunk has runs")
    }
}

impl<R: PagedRun> Clone for Chunk<R> {
    fn clone(&self) -> Chunk<R> {
        self.uncached().unwrap_or_else(|| Chunk::new(self.peek().into_owned()))
    }
}

impl<R> Drop for Chunk<R> {
    fn drop(&mut self) {
        if self.runs.get().is_some() {
            self.count_cached(false);
        }
    }
}
