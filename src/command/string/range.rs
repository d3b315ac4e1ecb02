//! Substring commands: APPEND, STRLEN, GETRANGE and SETRANGE.

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::spec::parse::{grown_len, parse_i64};
use kvorum_base::events::EventClass;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::open_string::OpenString;
use kvorum_value::string_patch::StringEdit;
use kvorum_value::view::KeyView;

const APPEND: KeyEvents = &[KeyEvent::new(EventClass::String, "append")];
const SETRANGE: KeyEvents = &[KeyEvent::new(EventClass::String, "setrange")];

/// The string's length without decompressing it; 0 if the key does not exist.
fn string_len<'a>(view: Option<&KeyView<'_>>) -> Result<usize, CommandError<'a>> {
    Ok(view.map_or(Ok(0), KeyView::string_len)?)
}

/// `APPEND key value`.
pub fn append(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, suffix) = (call.args[1], call.args[2]);
        let view = call.views.view(key);
        let old_len = string_len(view.as_ref())?;
        let len = grown_len(old_len, suffix.len())?;
        let change = match view {
            None => Mutation::Put { value: suffix.into(), expire: Expire::Clear },
            _ => Mutation::edit_string(view.as_ref(), StringEdit::at(len, old_len, suffix.into()))?,
        };
        call.mutations.push((key, change, APPEND));
        call.reply.integer(len as i64);
        Ok(())
    });
}

/// `STRLEN key`.
pub(crate) fn strlen(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        call.reply.integer(string_len(view.as_ref())? as i64);
        Ok(())
    });
}

/// The bytes from `start` to `end` inclusive, with negative indices counted from the end. Two Redis
/// quirks are kept: an index before the string is clamped to its first byte, but a reversed range
/// of two negative indices is always empty.
fn slice(string: &[u8], start: i64, end: i64) -> &[u8] {
    let len = string.len() as i64;
    if len == 0 || (start < 0 && end < 0 && start > end) {
        return &[];
    }
    let resolve = |index: i64| if index < 0 { index.saturating_add(len).max(0) } else { index };
    let (start, end) = (resolve(start), resolve(end).min(len - 1));
    if start > end { &[] } else { &string[start as usize..=end as usize] }
}

/// `GETRANGE key start end`, and `SUBSTR`, its old name.
pub(crate) fn getrange(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (start, end) = (parse_i64(call.args[2])?, parse_i64(call.args[3])?);
        let view = call.views.view(call.args[1]);
        let string = OpenString::of(call.views, call.args[1], view.as_ref())?;
        call.reply.bulk(slice(&string, start, end));
        Ok(())
    });
}

/// `SETRANGE key offset value`: a gap is zero-filled. An empty value neither changes nor creates
/// the key.
pub(crate) fn setrange(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, piece) = (call.args[1], call.args[3]);
        let offset = usize::try_from(parse_i64(call.args[2])?)
            .map_err(|_| CommandError::OffsetOutOfRange)?;
        let view = call.views.view(key);
        if piece.is_empty() {
            call.reply.integer(string_len(view.as_ref())? as i64);
            return Ok(());
        }
        let old_len = string_len(view.as_ref())?;
        grown_len(offset, piece.len())?;
        let edit = StringEdit::at(old_len, offset, piece.into());
        call.reply.integer(edit.len as i64);
        call.mutations.push((key, Mutation::edit_string(view.as_ref(), edit)?, SETRANGE));
        Ok(())
    });
}
