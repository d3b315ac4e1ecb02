//! Scans and resolves the next requests of a pipeline before the first of them runs, so that their
//! memory can be prefetched together.

use smallvec::SmallVec;

use kvorum_base::id::{Slot, VnodeId};
use kvorum_command::spec::Spec;
use kvorum_command::spec::docs::CommandGroup;
use kvorum_command::spec::flags::Flag;
use kvorum_command::table::error::LookupError;
use kvorum_command::table::resolve;
use kvorum_command::zset::score::parse_score;
use kvorum_node::request::router::Router;
use kvorum_resp::scanner::{ProtocolError, RequestLimits, RequestScanner};
use kvorum_ring::database::Database;
use kvorum_ring::slot::slot_of;

/// Requests that are scanned before the first of them is run.
pub(super) const LOOK_AHEAD: usize = 16;

/// A request whose command has been looked up.
#[derive(Clone, Copy)]
pub(crate) struct ScannedRequest<'a> {
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) spec: Result<&'static Spec, LookupError>,
    /// The slot of the first argument, if that is a key.
    pub(crate) slot: Option<Slot>,
    /// Its bytes, from the end of the previous request.
    pub(crate) length: usize,
}

/// The next requests of a batch.
#[derive(Default)]
pub(super) struct LookAhead<'b> {
    /// The arguments of all of them.
    args: SmallVec<&'b [u8], { 8 * LOOK_AHEAD }>,
    /// Each request without its arguments, and their number.
    requests: SmallVec<(ScannedRequest<'b>, usize), LOOK_AHEAD>,
    /// The command that follows them, if it is known.
    following: Option<&'static Spec>,
    /// Bytes of blank lines after the last request.
    pub(super) blank: usize,
}

/// How the scan of the next requests ended.
pub(super) enum ScanEnd {
    /// The look-ahead has stopped, but more input may follow.
    More,
    /// The rest is an incomplete request.
    Partial,
    Error(ProtocolError),
}

/// Compares two command names or keys. Most are too short to be worth a call to `memcmp`.
#[inline]
fn is_same(one: &[u8], other: &[u8]) -> bool {
    match one.len() {
        length if length != other.len() => false,
        0..4 => one.iter().zip(other).all(|(one, other)| one == other),
        4..=8 => {
            one.first_chunk::<4>() == other.first_chunk()
                && one.last_chunk::<4>() == other.last_chunk()
        }
        _ => one == other,
    }
}

impl<'b> LookAhead<'b> {
    /// Scans up to `count_max` requests.
    #[inline(never)] // Keeps its hot caller short.
    pub(super) fn scan(
        &mut self,
        mut input: &'b [u8],
        scanner: &'b mut RequestScanner,
        limits: &RequestLimits,
        count_max: usize,
    ) -> ScanEnd {
        while self.requests.len() < count_max {
            let (request, rest) = match scanner.scan(input, limits) {
                Ok(Some(length)) => input.split_at(length),
                Ok(None) => return ScanEnd::Partial,
                Err(error) => return ScanEnd::Error(error),
            };
            let (start, ranges) = (self.args.len(), scanner.arguments().ranges());
            if scanner.arguments().is_empty() {
                // A blank line or an empty array gets no reply.
                self.blank += request.len();
            } else if request[0] == b'*' {
                self.args.extend(ranges.map(|range| &request[range]));
                self.resolve(start, request.len());
            } else {
                // Inline arguments live in the scanner, which cannot advance while they are used.
                let words = scanner.arguments().source(request);
                self.args.extend(ranges.map(|range| &words[range]));
                self.following =
                    self.resolve(start, request.len()).filter(|_| rest.starts_with(request));
                break;
            }
            input = rest;
        }
        ScanEnd::More
    }

    /// Adds the request whose arguments begin at `start`.
    #[inline]
    fn resolve(&mut self, start: usize, length: usize) -> Option<&'static Spec> {
        let (earlier, args) = self.args.split_at(start);
        let spec = match self.requests.last() {
            // A subcommand's full name is longer than the first argument.
            Some(&(ScannedRequest { spec: Ok(last), .. }, count))
                if count == args.len()
                    && last.name.len() == args[0].len()
                    && is_same(earlier[start - count], args[0]) =>
            {
                Ok(last)
            }
            _ => resolve(args),
        };
        let length = length + std::mem::take(&mut self.blank);
        self.requests.push((ScannedRequest { args: &[], spec, slot: None, length }, args.len()));
        spec.ok()
    }

    /// The requests, each with the following command.
    #[inline]
    pub(super) fn requests(
        &self,
    ) -> impl Iterator<Item = (ScannedRequest<'_>, Option<&'static Spec>)> {
        let (mut args, mut left) = (&self.args[..], &self.requests[..]);
        std::iter::from_fn(move || {
            let (request, count) = left.split_off_first()?;
            let next = left.first().map_or(self.following, |(next, _)| next.spec.ok());
            Some((ScannedRequest { args: args.split_off(..*count)?, ..*request }, next))
        })
    }

    /// Computes the requests' slots, and prefetches the memory of their first keys.
    #[inline(never)] // Keeps its hot caller short.
    pub(super) fn prefetch(&mut self, router: &Router, database: Database) {
        let (mut targets, mut found) = ([(VnodeId(0), 0); LOOK_AHEAD], 0);
        let (args, mut at, mut writes) = (&self.args[..], 0, false);
        let mut last: Option<(&[u8], Slot)> = None;
        for (request, count) in &mut self.requests {
            at += *count;
            // The first key may be optional, as in SUNSUBSCRIBE.
            let Some(spec) = request.spec.ok().filter(|spec| spec.keys.first == 1 && *count > 1)
            else {
                continue;
            };
            let key = args[at - *count + 1];
            if last.is_none_or(|(last, _)| last.last() != key.last() || !is_same(last, key)) {
                // A key and its stored name have the same slot.
                let slot = slot_of(key);
                targets[found] = match database {
                    Database::FIRST => router.locator.prefetch_target(key, slot),
                    _ => router.locator.prefetch_target(&database.stored(key), slot),
                };
                (last, found) = (Some((key, slot)), found + 1);
            }
            request.slot = last.map(|(_, slot)| slot);
            writes |= spec.flags.has(Flag::Write);
        }
        router.locator.prefetch_targets(&targets[..found], writes);
        if let (Some((key, _)), 1, 2..) = (last, found, self.requests.len()) {
            self.prefetch_elements(router, &database.stored(key));
        }
    }

    /// Prefetches the elements that requests for one key probably name.
    #[inline(never)] // Common requests skip it.
    fn prefetch_elements(&self, router: &Router, key: &[u8]) {
        let element_of = |(request, _)| {
            let ScannedRequest { spec, args, .. } = request;
            match (spec.ok()?.docs.group, args) {
                (CommandGroup::SortedSet, &[_, _, score, name]) => {
                    Some((parse_score(score).ok()?, name))
                }
                (
                    CommandGroup::Hash | CommandGroup::Set | CommandGroup::SortedSet,
                    &[_, _, name, ..],
                ) => Some((0.0, name)),
                _ => None,
            }
        };
        let elements: SmallVec<_, LOOK_AHEAD> = self.requests().map_while(element_of).collect();
        if elements.len() > 1 {
            router.locator.prefetch_elements(key, &elements);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_differ_by_any_byte_or_by_their_length() {
        for length in 0..20 {
            let name = vec![b'a'; length];
            assert!(is_same(&name, &name.clone()));
            assert!(!is_same(&name, &vec![b'a'; length + 1]));
            for at in 0..length {
                let mut other = name.clone();
                other[at] = b'b';
                assert!(!is_same(&name, &other), "{at} of {length}");
            }
        }
    }
}
