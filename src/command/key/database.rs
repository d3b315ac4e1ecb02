//! Rewrites the keys of a request to their stored names, for databases other than 0 and for
//! keyspace rings.
//!
//! ```text
//!  in database 1, writing 3:k for the key k of database 3
//!   GET k             GET 1:k
//!   COPY a b DB 3     COPY 1:a 3:b DB 3
//!   MOVE k 3          MOVE 1:k 3 TO 3:k
//! ```
//!
//! Handlers treat rewritten keys like any other key. A handler that puts a key into its reply
//! converts it back with [`name_of`](kvorum_ring::database::name_of).

use smallvec::SmallVec;

use crate::spec::Spec;
use crate::spec::error::CommandError;
use crate::spec::parse::{is_keyword, parse_i32};
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_ring::database::{Database, StoredKey};
use kvorum_ring::key_placement::KeyPlacement;

use super::sort::pattern_prefixes;

/// Redis's default number of databases.
const DATABASES: i32 = 16;

/// The arguments of a request that differ from what the client sent.
#[derive(Debug, Default)]
pub struct KeyRewrite(SmallVec<(usize, StoredKey), 1>);

impl KeyRewrite {
    /// Computes the rewrite for a request in `database`, on a node with `databases` databases.
    ///
    /// # Errors
    /// The request names a database that does not exist, a key that is too long, or a pattern that
    /// can match keys of another ring.
    pub fn for_request<'a>(
        spec: &Spec,
        args: &[&'a [u8]],
        database: Database,
        databases: u16,
        placement: &KeyPlacement,
    ) -> Result<KeyRewrite, CommandError<'a>> {
        let mut rewrite = KeyRewrite::default();
        let Ok(positions) = spec.key_positions(args) else { return Ok(rewrite) };
        let target = target_database(spec, args, databases)?;
        let is_same_ring = |start| placement.are_all_in(start, placement.ring_of(args[1]));
        if !placement.is_main_ring_only() && !pattern_prefixes(spec, args).all(is_same_ring) {
            return Err(CommandError::CrossRing);
        }
        for position in positions {
            let database = target.filter(|_| position == 2).unwrap_or(database);
            if !is_stored_verbatim(database, args[position], placement) {
                rewrite.0.push((position, stored_key(database, args[position], placement)?));
            }
        }
        if let (Some(target), "move") = (target, spec.name) {
            if target == database {
                return Err(CommandError::SameKey);
            }
            rewrite.0.push((3, StoredKey::from(b"TO")));
            rewrite.0.push((4, stored_key(target, args[1], placement)?));
        }
        Ok(rewrite)
    }

    /// Whether the request runs as the client sent it.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the client's arguments with the rewritten ones substituted or appended.
    pub fn apply<'a>(&'a self, args: &[&'a [u8]]) -> SmallVec<&'a [u8], 8> {
        let mut all: SmallVec<&'a [u8], 8> = SmallVec::from(args);
        for (position, arg) in &self.0 {
            match all.get_mut(*position) {
                Some(existing) => *existing = arg,
                None => all.push(&arg[..]),
            }
        }
        all
    }
}

/// Whether a key is within the size limit and is stored under its own name.
#[inline]
pub fn is_stored_verbatim(database: Database, name: &[u8], placement: &KeyPlacement) -> bool {
    database.is_stored_verbatim(name)
        && name.len() <= KEY_SIZE_MAX
        && placement.is_open_in_main_ring(name)
}

fn stored_key<'a>(
    database: Database,
    name: &[u8],
    placement: &KeyPlacement,
) -> Result<StoredKey, CommandError<'a>> {
    let stored = placement.stored(database, name);
    let prefix_len = stored.len() - name.len();
    if stored.len() > KEY_SIZE_MAX {
        Err(CommandError::KeyTooLong(KEY_SIZE_MAX - prefix_len))
    } else {
        Ok(stored)
    }
}

/// The target database of MOVE or COPY, if the request names one.
fn target_database<'a>(
    spec: &Spec,
    args: &[&'a [u8]],
    databases: u16,
) -> Result<Option<Database>, CommandError<'a>> {
    match spec.name {
        "move" => parse_db_index(args[2], databases).map(Some),
        // Syntax errors are reported when the command runs.
        "copy" => match parse_copy_options(&args[3..], |word| parse_db_index(word, databases)) {
            Ok((_, target)) => Ok(target),
            Err(CommandError::Syntax) => Ok(None),
            Err(error) => Err(error),
        },
        _ => Ok(None),
    }
}

/// Parses a database index, which must be below `databases`.
///
/// # Errors
/// The argument is not an integer or is out of range.
pub fn parse_db_index<'a>(word: &[u8], databases: u16) -> Result<Database, CommandError<'a>> {
    let index = u8::try_from(parse_i32(word)?).map_err(|_| CommandError::InvalidDatabase)?;
    if u16::from(index) < databases {
        Ok(Database(index))
    } else {
        Err(CommandError::InvalidDatabase)
    }
}

/// Parses the options of COPY: REPLACE and the target database.
fn parse_copy_options<'a>(
    words: &[&'a [u8]],
    index: impl Fn(&[u8]) -> Result<Database, CommandError<'a>>,
) -> Result<(bool, Option<Database>), CommandError<'a>> {
    let (mut replace, mut target) = (false, None);
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if is_keyword(word, "REPLACE") {
            replace = true;
        } else if is_keyword(word, "DB") {
            target = Some(index(words.next().ok_or(CommandError::Syntax)?)?);
        } else {
            return Err(CommandError::Syntax);
        }
    }
    Ok((replace, target))
}

/// Whether a COPY to the stored key `to` may overwrite it.
///
/// # Errors
/// The options are invalid, or they name a database other than the key's, which happens when a node
/// of an earlier release forwarded the request.
pub(crate) fn copy_replaces<'a>(to: &[u8], words: &[&'a [u8]]) -> Result<bool, CommandError<'a>> {
    let database = Database::of(to);
    let (replace, target) = parse_copy_options(words, |word| match parse_i32(word)? {
        number if number == i32::from(database.0) => Ok(database),
        number @ 0..DATABASES => Ok(Database(number as u8)),
        _ => Err(CommandError::InvalidDatabase),
    })?;
    if target.is_some_and(|target| target != database) {
        return Err(CommandError::OtherDatabase);
    }
    Ok(replace)
}

#[cfg(test)]
mod tests {
    use crate::table::resolve;
    use kvorum_ring::database::name_of;

    use super::*;

    fn rewritten(database: u8, request: &str) -> Result<String, String> {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let spec = resolve(&args).expect("a command");
        let rewrite =
            KeyRewrite::for_request(spec, &args, Database(database), 16, &KeyPlacement::default())
                .map_err(|error| String::from_utf8(error.line()).expect("UTF-8"))?;
        let applied = rewrite.apply(&args);
        let positions: Vec<usize> = spec.key_positions(&applied).into_iter().flatten().collect();
        let words = applied.iter().enumerate().map(|(at, arg)| match positions.contains(&at) {
            true => format!("{}:{}", Database::of(arg), String::from_utf8_lossy(name_of(arg))),
            false => String::from_utf8_lossy(arg).into_owned(),
        });
        Ok(words.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn only_key_arguments_are_rewritten() {
        for (database, request, expected) in [
            (0, "GET k", "GET 0:k"),
            (3, "GET k", "GET 3:k"),
            (3, "MSET a 1 b 2", "MSET 3:a 1 3:b 2"),
            (3, "PING a", "PING a"),
            (3, "SORT a BY b STORE c", "SORT 3:a BY b STORE 3:c"),
            (3, "BLMPOP 1 2 a b LEFT", "BLMPOP 1 2 3:a 3:b LEFT"),
            (3, "SINTERCARD 9 a", "SINTERCARD 9 a"),
            (1, "COPY a b", "COPY 1:a 1:b"),
            (1, "COPY a b DB 4 DB 3", "COPY 1:a 3:b DB 4 DB 3"),
            (0, "COPY a b DB 0 FOO", "COPY 0:a 0:b DB 0 FOO"),
            (1, "MOVE a 0", "MOVE 1:a 0 TO 0:a"),
        ] {
            assert_eq!(rewritten(database, request).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn invalid_database_is_rejected() {
        for (request, expected) in [
            ("MOVE a 1", "ERR source and destination objects are the same"),
            ("MOVE a 16", "ERR DB index is out of range"),
            ("MOVE a x", "ERR value is not an integer or out of range"),
            ("COPY a b DB -1", "ERR DB index is out of range"),
            ("COPY a b DB 99 FOO", "ERR DB index is out of range"),
        ] {
            assert_eq!(rewritten(1, request).expect_err(request), expected);
        }
    }
}
