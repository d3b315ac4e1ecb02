//! Requests for keys of another database than the first, or of a side ring: by the names they are stored under.
//!
//! ```text
//!  in database 1, with 3:k for the key k of database 3
//!   GET k             GET 1:k
//!   COPY a b DB 3     COPY 1:a 3:b DB 3
//!   MOVE k 3          MOVE 1:k 3 TO 3:k
//! ```
//!
//! What such a request is asked of sees keys as all others. Who answers a key takes its
//! [`name_of`](crate::ring::database::name_of).

use smallvec::SmallVec;

use crate::base::limits::KEY_SIZE_MAX;
use crate::command::row::fault::Fault;
use crate::command::row::number::{int, is};
use crate::command::row::spec::Spec;
use crate::ring::database::{Database, Stored, side_vnode};
use crate::ring::homes::Homes;

use super::sort::starts_of_patterns;

/// How many databases Redis has unless it is told otherwise.
const DATABASES: i32 = 16;

/// The arguments of a request that are not what its client has sent.
#[derive(Debug, Default)]
pub struct Renamed(SmallVec<[(usize, Stored); 1]>);

impl Renamed {
    /// What a request for keys of `database` is run with, on a node that has so many.
    ///
    /// # Errors
    /// It names a database that is not there, a key that is too long, or by a pattern keys of another ring.
    pub fn of<'a>(
        spec: &Spec,
        args: &[&'a [u8]],
        database: Database,
        databases: u16,
        homes: &Homes,
    ) -> Result<Renamed, Fault<'a>> {
        let mut renamed = Renamed::default();
        let Ok(places) = spec.keys_of(args) else { return Ok(renamed) };
        let target = target(spec, args, databases)?;
        let is_near = |start| homes.are_all_in(start, homes.ring_of(args[1]));
        if !homes.is_plain() && !starts_of_patterns(spec, args).all(is_near) {
            return Err(Fault::Rings);
        }
        for place in places {
            let database = target.filter(|_| place == 2).unwrap_or(database);
            if !is_plain(database, args[place], homes) {
                renamed.0.push((place, stored(database, args[place], homes)?));
            }
        }
        if let (Some(target), "move") = (target, spec.name) {
            if target == database {
                return Err(Fault::SameKey);
            }
            renamed.0.push((3, Stored::from_slice(b"TO")));
            renamed.0.push((4, stored(target, args[1], homes)?));
        }
        Ok(renamed)
    }

    /// Whether it is run as the client has sent it.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The arguments, with these in the place of a client's or behind them.
    pub fn put<'a>(&'a self, args: &[&'a [u8]]) -> SmallVec<[&'a [u8]; 8]> {
        let mut all: SmallVec<[&'a [u8]; 8]> = SmallVec::from_slice(args);
        for (place, arg) in &self.0 {
            match all.get_mut(*place) {
                Some(there) => *there = arg,
                None => all.push(&arg[..]),
            }
        }
        all
    }
}

/// Whether a key is stored under its own name, and nothing stands against that.
#[inline]
pub fn is_plain(database: Database, name: &[u8], homes: &Homes) -> bool {
    database.keeps(name) && name.len() <= KEY_SIZE_MAX && homes.keeps(name)
}

fn stored<'a>(database: Database, name: &[u8], homes: &Homes) -> Result<Stored, Fault<'a>> {
    let stored = homes.stored(database, name);
    let head = stored.len() - name.len();
    if stored.len() > KEY_SIZE_MAX { Err(Fault::LongKey(KEY_SIZE_MAX - head)) } else { Ok(stored) }
}

/// The database that a request names.
fn target<'a>(
    spec: &Spec,
    args: &[&'a [u8]],
    databases: u16,
) -> Result<Option<Database>, Fault<'a>> {
    match spec.name {
        "move" => index(args[2], databases).map(Some),
        // What else is wrong with it is told where it is run.
        "copy" => match copy_options(&args[3..], |word| index(word, databases)) {
            Ok((_, target)) => Ok(target),
            Err(Fault::Syntax) => Ok(None),
            Err(fault) => Err(fault),
        },
        _ => Ok(None),
    }
}

/// The database that a client names, of so many.
///
/// # Errors
/// It is no number, or there is none of that number.
pub fn index<'a>(word: &[u8], databases: u16) -> Result<Database, Fault<'a>> {
    let index = u8::try_from(int(word)?).map_err(|_| Fault::Database)?;
    if u16::from(index) < databases { Ok(Database(index)) } else { Err(Fault::Database) }
}

/// The options of COPY: whether it may overwrite, and into which database it goes.
fn copy_options<'a>(
    words: &[&'a [u8]],
    index: impl Fn(&[u8]) -> Result<Database, Fault<'a>>,
) -> Result<(bool, Option<Database>), Fault<'a>> {
    let (mut replace, mut target) = (false, None);
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if is(word, "REPLACE") {
            replace = true;
        } else if is(word, "DB") {
            target = Some(index(words.next().ok_or(Fault::Syntax)?)?);
        } else {
            return Err(Fault::Syntax);
        }
    }
    Ok((replace, target))
}

/// Whether a COPY to this stored key may overwrite it.
///
/// # Errors
/// Its options do not read. Or they name another database than that of the key: an earlier release has
/// passed it on.
pub fn copy_replaces<'a>(to: &[u8], words: &[&'a [u8]]) -> Result<bool, Fault<'a>> {
    let database = Database::of(to);
    let (replace, target) = copy_options(words, |word| match int(word)? {
        number if number == i32::from(database.0) => Ok(database),
        number @ 0..DATABASES => Ok(Database(number as u8)),
        _ => Err(Fault::Database),
    })?;
    if target.is_some_and(|target| target != database) {
        return Err(Fault::OtherDatabase);
    }
    Ok(replace)
}

/// The stored key called `name` in the database of the stored key `beside`; in a side ring, in its vnode.
pub fn beside(beside: &[u8], name: &[u8]) -> Stored {
    Database::of(beside).stored_in(side_vnode(beside), name)
}

#[cfg(test)]
mod tests {
    use crate::command::table::resolve;
    use crate::ring::database::name_of;

    use super::*;

    fn renamed(database: u8, request: &str) -> Result<String, String> {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let spec = resolve(&args).expect("a command");
        let renamed = Renamed::of(spec, &args, Database(database), 16, &Homes::default())
            .map_err(|fault| String::from_utf8(fault.line()).expect("UTF-8"))?;
        let put = renamed.put(&args);
        let places: Vec<usize> = spec.keys_of(&put).into_iter().flatten().collect();
        let words = put.iter().enumerate().map(|(at, arg)| match places.contains(&at) {
            true => format!("{}:{}", Database::of(arg), String::from_utf8_lossy(name_of(arg))),
            false => String::from_utf8_lossy(arg).into_owned(),
        });
        Ok(words.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn keys_are_renamed_and_nothing_else() {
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
            assert_eq!(renamed(database, request).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_database_that_is_not_there_is_refused() {
        for (request, expected) in [
            ("MOVE a 1", "ERR source and destination objects are the same"),
            ("MOVE a 16", "ERR DB index is out of range"),
            ("MOVE a x", "ERR value is not an integer or out of range"),
            ("COPY a b DB -1", "ERR DB index is out of range"),
            ("COPY a b DB 99 FOO", "ERR DB index is out of range"),
        ] {
            assert_eq!(renamed(1, request).expect_err(request), expected);
        }
    }
}
