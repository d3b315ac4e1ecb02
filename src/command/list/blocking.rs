//! Blocking list commands: BLPOP, BRPOP, BLMOVE, BRPOPLPUSH and BLMPOP.
//!
//! Each handler makes one non-blocking attempt and replies null if there is no element. The node
//! then blocks the request ([`crate::args::blocking`]) and runs it again when one of its
//! keys changes.

use crate::args::blocking::parse_timeout;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};

use super::{ListEnd, LmpopArgs, move_element, pop_with_key};

fn pop<'a>(call: &mut CommandContext<'a, '_>, end: ListEnd) -> Result<(), CommandError<'a>> {
    let (last, keys) = call.args[1..].split_last().expect("arity");
    parse_timeout(last, call.now)?;
    for &key in keys {
        if pop_with_key(call, key, end)? {
            return Ok(());
        }
    }
    call.reply.null_array();
    Ok(())
}

/// `BLPOP key [key …] timeout`.
pub(crate) fn blpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop(call, ListEnd::Left));
}

/// `BRPOP key [key …] timeout`.
pub(crate) fn brpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop(call, ListEnd::Right));
}

/// `BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout`.
pub(crate) fn blmove(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (from, to) = (ListEnd::parse(call.args[3])?, ListEnd::parse(call.args[4])?);
        parse_timeout(call.args[5], call.now)?;
        if !move_element(call, from, to)? {
            call.reply.null();
        }
        Ok(())
    });
}

/// `BRPOPLPUSH source destination timeout`.
pub(crate) fn brpoplpush(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        parse_timeout(call.args[3], call.now)?;
        if !move_element(call, ListEnd::Right, ListEnd::Left)? {
            call.reply.null();
        }
        Ok(())
    });
}

/// `BLMPOP timeout numkeys key [key …] LEFT|RIGHT [COUNT count]`.
pub(crate) fn blmpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let lmpop_args = LmpopArgs::parse(&call.args[2..])?;
        parse_timeout(call.args[1], call.now)?;
        if !lmpop_args.pop_many(call)? {
            call.reply.null_array();
        }
        Ok(())
    });
}
