//! The keys of a request, with how it accesses each: for COMMAND GETKEYSANDFLAGS and for ACL.

use crate::spec::Spec;
use crate::spec::flags::{Access, AccessFlags};
use crate::spec::keyspec::{KeySpec, NoKeysError};
use crate::spec::parse::is_keyword;
use crate::string::compare::StringComparison;

/// Calls `visit` with the position and the accesses of each key. The arity must be right.
///
/// # Errors
/// The keys cannot be found. Some may have been visited.
#[inline]
pub fn for_each_key(
    spec: &Spec,
    args: &[&[u8]],
    mut visit: impl FnMut(usize, AccessFlags),
) -> Result<(), NoKeysError> {
    for key_spec in spec.key_specs {
        let accesses = accesses_of(key_spec, args);
        key_spec.positions(args)?.for_each(|position| visit(position, accesses));
    }
    Ok(())
}

/// How a request accesses the keys of `key_spec`. For some commands this depends on the arguments:
/// SET returns the old value with GET, SET and DELEX read it for a comparison, and BITFIELD may be
/// read-only.
fn accesses_of(key_spec: &KeySpec, args: &[&[u8]]) -> AccessFlags {
    if !key_spec.accesses.has(Access::VariableFlags) {
        return key_spec.accesses;
    }
    if is_keyword(args[0], "bitfield") {
        let access = if is_read_only_bitfield(args) { Access::Ro } else { Access::Rw };
        let update = if is_read_only_bitfield(args) { Access::Exposed } else { Access::Update };
        AccessFlags::of(&[access, Access::Exposed, update])
    } else if is_keyword(args[0], "delex") {
        AccessFlags::of(&[if args.len() > 2 { Access::Rw } else { Access::Rm }, Access::Delete])
    } else if args.iter().skip(3).any(|arg| is_keyword(arg, "get")) {
        AccessFlags::of(&[Access::Rw, Access::Exposed, Access::Update])
    } else if args.iter().skip(3).any(|arg| StringComparison::from_option(arg).is_some()) {
        AccessFlags::of(&[Access::Rw, Access::Update])
    } else {
        AccessFlags::of(&[Access::Ow, Access::Update])
    }
}

/// Whether a BITFIELD has only GET operations.
fn is_read_only_bitfield(args: &[&[u8]]) -> bool {
    let mut words = &args[2..];
    while let [word, rest @ ..] = words {
        words = match rest {
            [_, _, rest @ ..] if is_keyword(word, "get") => rest,
            [_, rest @ ..] if is_keyword(word, "overflow") => rest,
            _ => return false,
        };
    }
    true
}
