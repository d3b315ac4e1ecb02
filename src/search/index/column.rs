//! A sparse array by id, whose memory returns as its values go.

const PAGE_LEN: usize = 64;

#[derive(Debug)]
struct Page<T> {
    slots: [Option<T>; PAGE_LEN],
    len: usize,
}

/// Values by id, in pages. An empty page is freed.
#[derive(Debug)]
pub(super) struct Column<T> {
    pages: Vec<Option<Box<Page<T>>>>,
    allocated_pages: usize,
}

/// The page of an id, and its slot there.
fn locate(id: u32) -> (usize, usize) {
    (id as usize / PAGE_LEN, id as usize % PAGE_LEN)
}

impl<T> Default for Column<T> {
    fn default() -> Column<T> {
        Column { pages: Vec::new(), allocated_pages: 0 }
    }
}

impl<T> Column<T> {
    #[inline]
    pub(super) fn get(&self, id: u32) -> Option<&T> {
        let (page, slot) = locate(id);
        self.pages.get(page)?.as_ref()?.slots[slot].as_ref()
    }

    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        let (page, slot) = locate(id);
        self.pages.get_mut(page)?.as_mut()?.slots[slot].as_mut()
    }

    pub(super) fn insert(&mut self, id: u32, value: T) {
        let (page, slot) = locate(id);
        if self.pages.len() <= page {
            self.pages.resize_with(page + 1, || None);
        }
        let page = self.pages[page].get_or_insert_with(|| {
            self.allocated_pages += 1;
            Box::new(Page { slots: [const { None }; PAGE_LEN], len: 0 })
        });
        page.len += usize::from(page.slots[slot].replace(value).is_none());
    }

    pub(super) fn remove(&mut self, id: u32) -> Option<T> {
        let (position, slot) = locate(id);
        let page = self.pages.get_mut(position)?.as_mut()?;
        let value = page.slots[slot].take()?;
        page.len -= 1;
        if page.len == 0 {
            self.pages[position] = None;
            self.allocated_pages -= 1;
            while self.pages.pop_if(|page| page.is_none()).is_some() {}
            if self.pages.len() <= self.pages.capacity() / 4 {
                self.pages.shrink_to_fit();
            }
        }
        Some(value)
    }

    /// Heap bytes, without those that the values own.
    pub(super) fn memory(&self) -> usize {
        self.pages.capacity() * size_of::<usize>() + self.allocated_pages * size_of::<Page<T>>()
    }
}

impl<T> std::ops::Index<u32> for Column<T> {
    type Output = T;

    #[inline]
    fn index(&self, id: u32) -> &T {
        self.get(id).expect("the id is in use")
    }
}

/// The bytes that an allocation of `size` takes, by estimate.
pub(super) fn allocated(size: usize) -> usize {
    size.next_multiple_of(16)
}
