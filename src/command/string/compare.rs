//! Compare-and-set and compare-and-delete of strings: the IFEQ, IFNE, IFDEQ and IFDNE conditions,
//! and DIGEST, DELEX and DELIFEQ.
//!
//! A condition sees the value that GET returns. A digest lets a client compare a long value without
//! sending it: it is the value's XXH3-64 in hexadecimal, so clients can also compute it themselves.

use xxhash_rust::xxh3::xxh3_64;

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::DEL;
use crate::spec::parse::is_keyword;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::{KeyView, ValueKind};

const DIGEST_LEN: usize = 16;

const INVALID_DIGEST: &str = "ERR must be exactly 16 hexadecimal characters";
const INVALID_CONDITION: &str = "ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE";
const NOT_A_STRING: &str = "ERR Key should be of string type if conditions are specified";

/// How a condition compares a key's string with its operand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct StringComparison {
    by_digest: bool,
    wants_equal: bool,
}

impl StringComparison {
    const IFEQ: StringComparison = StringComparison { by_digest: false, wants_equal: true };

    /// The comparison that an option of SET or DELEX names.
    pub(crate) fn from_option(word: &[u8]) -> Option<StringComparison> {
        let (by_digest, wants_equal) = match word {
            _ if is_keyword(word, "IFEQ") => (false, true),
            _ if is_keyword(word, "IFNE") => (false, false),
            _ if is_keyword(word, "IFDEQ") => (true, true),
            _ if is_keyword(word, "IFDNE") => (true, false),
            _ => return None,
        };
        Some(StringComparison { by_digest, wants_equal })
    }

    /// Whether the key meets the condition. A missing key equals nothing. As in Redis, a digest is
    /// validated only if the key exists, and only by its length.
    pub(super) fn is_met<'a>(
        self,
        view: Option<&KeyView<'_>>,
        operand: &[u8],
    ) -> Result<bool, CommandError<'a>> {
        let is_equal = match view.map(KeyView::string).transpose()? {
            None => false,
            Some(string) if !self.by_digest => *string == *operand,
            Some(string) if operand.len() == DIGEST_LEN => is_keyword(operand, &digest_of(&string)),
            Some(_) => return Err(CommandError::Custom(INVALID_DIGEST)),
        };
        Ok(is_equal == self.wants_equal)
    }
}

fn digest_of(string: &[u8]) -> String {
    format!("{:0DIGEST_LEN$x}", xxh3_64(string))
}

/// `DIGEST key`.
pub fn digest(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        match call.views.view(call.args[1]) {
            Some(view) => call.reply.bulk(digest_of(&view.string()?).as_bytes()),
            None => call.reply.null(),
        }
        Ok(())
    });
}

/// Deletes the command's key if `should_delete`, and replies with the number of deleted keys.
fn delete_if(call: &mut CommandContext<'_, '_>, should_delete: bool) {
    if should_delete {
        call.mutations.push((call.args[1], Mutation::Delete, DEL));
    }
    call.reply.integer(i64::from(should_delete));
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`. Without a condition it
/// deletes a key of any type.
pub(crate) fn delex(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let should_delete = match call.args[2..] {
            [] => call.views.view(key).is_some(),
            [word, operand] => match call.read(key) {
                None => false,
                Some(view) if view.kind == ValueKind::String => StringComparison::from_option(word)
                    .ok_or(CommandError::Custom(INVALID_CONDITION))?
                    .is_met(Some(&view), operand)?,
                Some(_) => return Err(CommandError::Custom(NOT_A_STRING)),
            },
            _ => return Err(CommandError::Arity("delex")),
        };
        delete_if(call, should_delete);
        Ok(())
    });
}

/// `DELIFEQ key value`.
pub(crate) fn delifeq(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let is_equal = StringComparison::IFEQ.is_met(view.as_ref(), call.args[2])?;
        delete_if(call, is_equal);
        Ok(())
    });
}
