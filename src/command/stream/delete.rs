//! XDEL, XDELEX, XACK and XACKDEL.

use std::collections::BTreeSet;

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::event::{KeyEvents, NO_EVENTS};
use crate::spec::parse::is_keyword;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::stream::delivery::GroupProgress;
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::record::StreamHeader;
use kvorum_value::stream::{StreamEntry, StreamView};

use super::args::{ReferencePolicy, parse_ids};
use super::{StreamKey, StreamResult, commit, event, run, to_integer};

const XDEL: KeyEvents = &[event("xdel")];

/// The replies of XDELEX and XACKDEL for one id.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// The groups of a stream, which may still need its entries.
pub(super) struct GroupReferences<'v> {
    stream: StreamView<'v>,
    groups: Vec<GroupProgress>,
}

impl<'v> GroupReferences<'v> {
    pub(super) fn of(stream: StreamView<'v>) -> GroupReferences<'v> {
        GroupReferences { stream, groups: stream.groups() }
    }

    /// The groups, except the one that is `acknowledging`, in which an id is pending.
    fn pending_in(
        &self,
        id: StreamId,
        acknowledging: Option<&[u8]>,
    ) -> impl Iterator<Item = &[u8]> {
        let others = self.groups.iter().map(GroupProgress::name);
        let others = others.filter(move |group| Some(*group) != acknowledging);
        others.filter(move |group| self.stream.pending(group, id).is_some())
    }

    /// Removes an entry as far as `policy` allows, and returns whether it did.
    pub(super) fn try_remove(
        &self,
        entry: &StreamEntry<'_>,
        policy: ReferencePolicy,
        acknowledging: Option<&[u8]>,
        edits: &mut StreamEdits<'_>,
    ) -> bool {
        let mut pending_in = self.pending_in(entry.id, acknowledging);
        match policy {
            ReferencePolicy::Keep => {}
            ReferencePolicy::Delete => {
                pending_in.for_each(|group| edits.remove_pending(group, entry.id));
            }
            ReferencePolicy::Acked => {
                let is_delivered = self.groups.iter().all(|group| group.has_passed(entry));
                if !is_delivered || pending_in.next().is_some() {
                    return false;
                }
            }
        }
        edits.remove_entry(entry);
        true
    }

    /// The greatest id that `policy` may allow to remove.
    pub(super) fn removable_up_to(&self, policy: ReferencePolicy) -> StreamId {
        let passed = self.groups.iter().map(GroupProgress::last_delivered_id).min();
        passed.filter(|_| policy == ReferencePolicy::Acked).unwrap_or(StreamId::MAX)
    }
}

/// Deletes entries by id.
struct Deletion<'v> {
    references: GroupReferences<'v>,
    policy: ReferencePolicy,
    edits: StreamEdits<'v>,
    header: StreamHeader,
    /// The ids that earlier arguments have deleted.
    deleted: BTreeSet<StreamId>,
}

impl<'v> Deletion<'v> {
    fn new(stream: StreamView<'v>, policy: ReferencePolicy) -> Deletion<'v> {
        let references = match policy {
            ReferencePolicy::Keep => GroupReferences { stream, groups: Vec::new() },
            _ => GroupReferences::of(stream),
        };
        let (edits, header) = (StreamEdits::new(stream), stream.header());
        Deletion { references, policy, edits, header, deleted: BTreeSet::new() }
    }

    /// Deletes the entries with an id, and returns the reply for it. Concurrent writers may have
    /// chosen the same id, and a group that is `acknowledging` one entry still needs the others.
    fn delete(&mut self, id: StreamId, acknowledging: Option<&GroupProgress>) -> i64 {
        if self.deleted.contains(&id) {
            return NOT_FOUND;
        }
        let Deletion { references, policy, edits, header, deleted } = self;
        let is_needed = |entry: &StreamEntry<'_>| {
            acknowledging.is_some_and(|group| !group.has_passed(entry))
                && references.stream.for_each_with_id(id, |_| ()) > 1
        };
        let (acknowledging, mut removed) = (acknowledging.map(GroupProgress::name), 0);
        let found = references.stream.for_each_with_id(id, |entry| {
            removed += usize::from(
                !is_needed(&entry) && references.try_remove(&entry, *policy, acknowledging, edits),
            );
        });
        if removed > 0 {
            header.removed = header.removed.saturating_add(removed as u64);
            header.max_deleted_id = header.max_deleted_id.max(id);
            deleted.insert(id);
        }
        if found > 0 {
            return if removed == found { DELETED } else { STILL_REFERENCED };
        }
        // The entry may be gone, and still be pending.
        let mut pending_in = references.pending_in(id, acknowledging);
        match policy {
            ReferencePolicy::Delete => pending_in.for_each(|group| edits.remove_pending(group, id)),
            ReferencePolicy::Acked => {
                let is_ahead = references.groups.iter().any(|one| one.last_delivered_id() < id);
                if is_ahead || pending_in.next().is_some() {
                    return STILL_REFERENCED;
                }
            }
            ReferencePolicy::Keep => {}
        }
        NOT_FOUND
    }

    fn commit(mut self, call: &mut CommandContext<'_, '_>) {
        let has_deleted = !self.deleted.is_empty();
        if has_deleted {
            self.edits.set_header(&self.header);
        }
        commit(call, call.args[1], self.edits, if has_deleted { XDEL } else { NO_EVENTS });
    }
}

/// `XDEL key id [id …]`.
pub(crate) fn xdel(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let key = StreamKey::open(call.views, call.args[1])?;
        let mut deletion = Deletion::new(key.stream(), ReferencePolicy::Keep);
        if key.exists() {
            parse_ids(&call.args[2..])?.into_iter().for_each(|id| _ = deletion.delete(id, None));
        }
        call.reply.integer(to_integer(deletion.deleted.len()));
        deletion.commit(call);
        Ok(())
    });
}

/// Parses `[KEEPREF|DELREF|ACKED] IDS numids id [id …]`, in any order.
fn parse_policy_and_ids<'w, 'a>(
    mut words: &'w [&'a [u8]],
) -> StreamResult<(ReferencePolicy, &'w [&'a [u8]])> {
    let (mut policy, mut ids) = (None, None);
    loop {
        words = match words {
            [] => {
                return Ok((policy.unwrap_or_default(), ids.ok_or("ERR IDS option is required")?));
            }
            [word, count, rest @ ..] if is_keyword(word, "IDS") => {
                let count = parse_strict_integer(count).filter(|count| *count > 0);
                let count = count.ok_or("ERR Number of IDs must be a positive integer")?;
                let (given, rest) = rest
                    .split_at_checked(count as usize)
                    .ok_or("ERR The `numids` parameter must match the number of arguments")?;
                ids = Some(given);
                rest
            }
            [word, rest @ ..] if policy.is_none() => {
                policy = Some(ReferencePolicy::parse(word).ok_or(CommandError::Syntax)?);
                rest
            }
            _ => return Err(CommandError::Syntax.into()),
        };
    }
}

fn reply_not_found(call: &mut CommandContext<'_, '_>, count: usize) {
    call.reply.array(count);
    (0..count).for_each(|_| call.reply.integer(NOT_FOUND));
}

/// `XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id [id …]`.
pub(crate) fn xdelex(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let key = StreamKey::open(call.views, call.args[1])?;
        let (policy, ids) = parse_policy_and_ids(&call.args[2..])?;
        if !key.exists() {
            reply_not_found(call, ids.len());
            return Ok(());
        }
        let (ids, mut deletion) = (parse_ids(ids)?, Deletion::new(key.stream(), policy));
        call.reply.array(ids.len());
        ids.into_iter().for_each(|id| call.reply.integer(deletion.delete(id, None)));
        deletion.commit(call);
        Ok(())
    });
}

/// `XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id [id …]`.
pub(crate) fn xackdel(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (key, group) = (StreamKey::read(call, call.args[1])?, call.args[2]);
        let (stream, (policy, ids)) = (key.stream(), parse_policy_and_ids(&call.args[3..])?);
        let Some(progress) = stream.group(group) else {
            reply_not_found(call, ids.len());
            return Ok(());
        };
        let (ids, mut deletion) = (parse_ids(ids)?, Deletion::new(stream, policy));
        let mut acknowledged = BTreeSet::new();
        call.reply.array(ids.len());
        for id in ids {
            let mut outcome = NOT_FOUND;
            if stream.pending(group, id).is_some() && acknowledged.insert(id) {
                deletion.edits.remove_pending(group, id);
                outcome = deletion.delete(id, Some(&progress)).max(DELETED);
            }
            call.reply.integer(outcome);
        }
        deletion.commit(call);
        Ok(())
    });
}

/// `XACK key group id [id …]`.
pub(crate) fn xack(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (key, group) = (StreamKey::read(call, call.args[1])?, call.args[2]);
        let (stream, mut ids) = (key.stream(), Vec::new());
        if stream.has_group(group) {
            ids = parse_ids(&call.args[3..])?;
        }
        ids.sort_unstable();
        ids.dedup();
        ids.retain(|id| stream.pending(group, *id).is_some());
        let mut edits = StreamEdits::new(stream);
        ids.iter().for_each(|id| edits.remove_pending(group, *id));
        call.reply.integer(to_integer(ids.len()));
        commit(call, call.args[1], edits, NO_EVENTS);
        Ok(())
    });
}
