//! The internal requests by which a blocking command waits for keys of several shards. They take
//! nothing away, so one that is answered in vain loses no element.
//!
//! ```text
//!  kv.await_list key     blocks until the key is a list; likewise kv.await_zset
//!  kv.pin key id         what the id `$` or `+` of an XREAD means now
//! ```

use crate::spec::CommandContext;
use crate::stream::read::pinned_id;
use kvorum_value::view::ValueKind;

fn await_kind(call: &mut CommandContext<'_, '_>, kind: ValueKind) {
    match call.views.peek(call.args[1]).filter(|view| view.kind == kind) {
        Some(_) => call.reply.ok(),
        None => call.reply.null_array(),
    }
}

/// The handler of `kv.await_list`.
pub(crate) fn await_list(call: &mut CommandContext<'_, '_>) {
    await_kind(call, ValueKind::List);
}

/// The handler of `kv.await_zset`.
pub(crate) fn await_zset(call: &mut CommandContext<'_, '_>) {
    await_kind(call, ValueKind::Zset);
}

/// The handler of `kv.pin`.
pub fn pin(call: &mut CommandContext<'_, '_>) {
    let text = call.args.get(2).copied().unwrap_or_default();
    let id = pinned_id(call.views, call.args[1], text).unwrap_or_default();
    call.reply.bulk(id.to_string().as_bytes());
}
