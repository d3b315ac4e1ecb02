//! Stream commands. [`kvorum_value::stream`] has the data model and the merge rules.

pub mod add;
mod args;
pub mod claim;
pub mod delete;
pub(crate) mod entry_reply;
pub mod group;
pub mod info;
mod lag;
pub mod pending;
pub mod range;
pub mod read;
pub mod specs;
mod trim;

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::event::{KeyEvent, KeyEvents, NO_EVENTS};
use kvorum_base::branch_hint::cold_path;
use kvorum_base::events::EventClass;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::stream::StreamView;
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::view::{KeyReader, KeyView, ValueKind, ViewValue, WrongType};

/// The error line of a stream command, which has then replied and changed nothing. Many quote a key
/// or a group.
#[derive(Debug)]
struct StreamError(Cow<'static, [u8]>);

type StreamResult<T = ()> = Result<T, StreamError>;

impl StreamError {
    fn of_pieces(pieces: &[&[u8]]) -> StreamError {
        StreamError(pieces.concat().into())
    }
}

impl From<&'static str> for StreamError {
    fn from(line: &'static str) -> StreamError {
        StreamError(line.as_bytes().into())
    }
}

impl From<CommandError<'_>> for StreamError {
    fn from(error: CommandError<'_>) -> StreamError {
        StreamError(error.line().into())
    }
}

impl From<WrongType> for StreamError {
    fn from(_: WrongType) -> StreamError {
        CommandError::WrongType.into()
    }
}

/// Runs the body of a command and writes the error reply if it fails.
fn run<'a, 'r>(
    call: &mut CommandContext<'a, 'r>,
    body: impl FnOnce(&mut CommandContext<'a, 'r>) -> StreamResult,
) {
    let mark = call.reply.bytes.len();
    if let Err(StreamError(line)) = body(call) {
        cold_path();
        assert!(call.reply.bytes.len() == mark && call.mutations.is_empty(), "a partial effect");
        call.reply.error(line);
    }
}

/// A key that is a stream or absent.
struct StreamKey<'r>(Option<CollectionView<'r>>);

impl<'r> StreamKey<'r> {
    fn open(views: &'r dyn KeyReader, key: &[u8]) -> Result<StreamKey<'r>, WrongType> {
        StreamKey::of(views.view(key))
    }

    /// The same for a write command that, as in Redis, reports a missing key as `keymiss`.
    fn read<'a>(call: &mut CommandContext<'a, 'r>, key: &'a [u8]) -> Result<Self, WrongType> {
        StreamKey::of(call.read(key))
    }

    fn of(view: Option<KeyView<'r>>) -> Result<StreamKey<'r>, WrongType> {
        Ok(StreamKey(match view {
            Some(KeyView {
                kind: ValueKind::Stream, value: ViewValue::Collection(all), ..
            }) => Some(all),
            Some(other) => {
                cold_path();
                Some(other.collection(ValueKind::Stream)?.into_owned())
            }
            None => None,
        }))
    }

    const fn exists(&self) -> bool {
        self.0.is_some()
    }

    fn stream(&self) -> StreamView<'_> {
        self.0.as_ref().map(StreamView::of).unwrap_or_default()
    }
}

const fn event(name: &'static str) -> KeyEvent {
    KeyEvent::new(EventClass::Stream, name)
}

const CREATE_CONSUMER: KeyEvents = &[event("xgroup-createconsumer")];

/// Requests the edits of a key, if there are any.
fn commit<'a>(
    call: &mut CommandContext<'a, '_>,
    key: &'a [u8],
    mut edits: StreamEdits<'_>,
    events: KeyEvents,
) {
    if edits.is_empty() {
        return;
    }
    edits.register_author(call.views.actor(), || call.views.version_vector(key));
    let [first, last] = edits.into_mutations();
    let first_events = if last.is_some() { NO_EVENTS } else { events };
    if let Some(mutation) = first {
        call.mutations.push((key, mutation, first_events));
    }
    if let Some(mutation) = last {
        call.mutations.push((key, mutation, events));
    }
}

/// A count as an integer reply.
fn to_integer(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}
