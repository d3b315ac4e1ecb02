//! Fast path for a single edit of an existing collection, the most common collection write.
//!
//! HSET of one field, SADD of one member, a push or a pop changes one element of a collection that
//! has no concurrent versions. Such a write need not search for expired data or other types, nor
//! build a fragment: it is encoded directly as a [compact delta](super::compact_delta).

use smallvec::SmallVec;

use crate::base::time::{Dot, UnixMs};
use crate::causality::context::CountedDot;

use super::apply::Delta;
use super::collection::cell::for_each_cell_dot;
use super::collection::leaf::CellUpdate;
use super::compact_delta::CompactDelta;
use super::compressed::pack;
use super::entry::Entry;
use super::fragment_builder::FragmentDots;
use super::mutation::{Edit, EditBatch};
use super::stream::name::with_dot;
use super::view::ValueKind;

impl Entry {
    /// Applies `edits` on a replica if it is one simple edit of an existing collection without
    /// concurrent types or metadata. Otherwise returns `None` and changes nothing: use
    /// [`Entry::apply`].
    pub fn edit_single(&mut self, edits: &EditBatch<'_>, dot: Dot, now: UnixMs) -> Option<Delta> {
        let edit = edits.single().filter(|_| self.has_room_for(edits))?;
        let kind = edits.kind;
        let (&meta, _) = self.only_visible_collection(now).filter(|(meta, _)| meta.kind == kind)?;
        let collection = &mut self.collections[0];
        let mut replaced = SmallVec::<[Dot; 2]>::new();
        let mut scratch = Vec::new();
        // The element's new value; `None` if it is removed.
        let (name, value) = match edit {
            Edit::Set { name, value, expire_at } => {
                let (value, expire_at) = (pack(value, &mut scratch), *expire_at);
                let name = match kind {
                    ValueKind::Stream => with_dot(name, dot),
                    _ => SmallVec::from_slice(name),
                };
                collection.update(&name, |current| {
                    current
                        .into_iter()
                        .for_each(|current| for_each_cell_dot(current, |dot| replaced.push(dot)));
                    CellUpdate::Single { dot, value, expire_at }
                });
                (name, Some((value, expire_at)))
            }
            // Removing the last visible element deletes the key, which takes the general path.
            Edit::Remove { name } if collection.len() > 1 && !collection.has_expired(now) => {
                collection.update(name, |current| {
                    current
                        .into_iter()
                        .for_each(|current| for_each_cell_dot(current, |dot| replaced.push(dot)));
                    CellUpdate::Remove
                });
                (SmallVec::from_slice(name), None)
            }
            Edit::PushLeft(value) | Edit::PushRight(value) => {
                let first = matches!(edit, Edit::PushLeft(_));
                let name = collection.name_for_push(first, dot).ok()?;
                let value = pack(value, &mut scratch);
                collection.push(first, &name, &CellUpdate::Single { dot, value, expire_at: None });
                (name, Some((value, None)))
            }
            Edit::RemoveRange { index, count: 1 }
                if kind == ValueKind::List
                    && collection.len() > 1
                    && (*index == 0 || *index == collection.len() - 1) =>
            {
                let name = collection.pop(*index == 0, |dot| replaced.push(dot));
                (name, None)
            }
            _ => return None,
        };
        assert!(dot.hlc > self.context.hlc_max(), "a new dot is above every dot seen on the key");
        let (n, prev) = self.context.record_next_write(dot);
        replaced.sort_unstable();
        replaced.dedup();
        if replaced.contains(&meta.dot) {
            // A fragment must carry all live data of the dots it references, here the metadata.
            let dots = FragmentDots { first: dot, last: dot, n, referenced: replaced.to_vec() };
            let fragment = self.look_up_fragment(kind, &dots, Some(prev), vec![name], Vec::new());
            return Some(Delta::Fragment(fragment));
        }
        let replaced: SmallVec<[CountedDot; 2]> =
            replaced.iter().map(|&dot| CountedDot { dot, n: self.context.n_at(dot) }).collect();
        Some(Delta::Compact(CompactDelta { dot, n, prev, replaced, kind, name, value }.to_bytes()))
    }
}
