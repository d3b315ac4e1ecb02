//! Units: several commands that run as one step, nothing of another client in between.
//!
//! A unit travels as one request, so it is routed, forwarded, parked and waited for like any command.
//! No client can send it, for no row of the table is called so:
//!
//! ```text
//!  kv.exec  number key …   watched digest …   count arg …   count arg …   0 reply …
//!           all its keys,  so many first ones  its commands, one behind the other; what the session has
//!           each once      are watched         answered itself comes as its reply
//!  kv.one   number key …   0   count arg …    one command, whose keys lie in several slots
//!  kv.watch number key …                      answers what they hold now, as digests
//!  kv.eval  number key …   digest text database databases   arg …
//!                                             a Lua script; in a kv.exec, too
//!  kv.fcall number key …  digest text name database databases   arg …
//!                                             a function of a library; without a text one of those that
//!                                             the unit holds
//!  kv.function 1 key      arg …               FUNCTION, on the libraries that the key holds
//! ```

pub mod functions;
pub mod rows;
pub mod scripts;

use std::collections::BTreeSet;

use smallvec::SmallVec;

use crate::base::hash::Digest;
use crate::value::number::plain_integer;

use super::row::spec::Spec;

/// What a unit is made of.
#[derive(Debug)]
pub struct Unit<'a> {
    /// What the first keys held when they were watched.
    pub watched: SmallVec<[(&'a [u8], Digest); 2]>,
    /// Its commands, in order.
    pub steps: Vec<Step<'a>>,
}

/// One command of a unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step<'a> {
    /// Its name and arguments.
    Run(&'a [&'a [u8]]),
    /// Its reply.
    Replied(&'a [u8]),
}

/// The arguments of a unit's request.
#[derive(Debug)]
pub struct Draft {
    /// Behind the keys.
    rest: Vec<Vec<u8>>,
    keys: Vec<Vec<u8>>,
}

fn number(number: usize) -> Vec<u8> {
    number.to_string().into_bytes()
}

impl Draft {
    /// A unit that runs only if these keys, each given once, hold what they held.
    pub fn new(watched: &[(Vec<u8>, Digest)]) -> Draft {
        let digests = watched.iter().map(|(_, digest)| digest.0.to_le_bytes().to_vec());
        Draft {
            rest: std::iter::once(number(watched.len())).chain(digests).collect(),
            keys: watched.iter().map(|(key, _)| key.clone()).collect(),
        }
    }

    /// Adds a command, whose row accepts it.
    pub fn run(&mut self, spec: &Spec, args: Vec<Vec<u8>>) {
        let borrowed: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        for place in spec.keys_of(&borrowed).into_iter().flatten() {
            self.keys.push(args[place].clone());
        }
        self.rest.push(number(args.len()));
        self.rest.extend(args);
    }

    /// Adds the reply of a command that was run already.
    pub fn replied(&mut self, reply: &[u8]) {
        self.rest.extend([number(0), reply.to_vec()]);
    }

    /// The request's arguments, its name `name` included.
    pub fn finish(mut self, name: &str) -> Vec<Vec<u8>> {
        let mut seen = BTreeSet::new();
        self.keys.retain(|key| seen.insert(key.clone()));
        let mut args = vec![name.as_bytes().to_vec(), number(self.keys.len())];
        args.append(&mut self.keys);
        args.append(&mut self.rest);
        args
    }
}

impl<'a> Unit<'a> {
    /// Reads the arguments of a request; `None` if they are none of a unit.
    pub fn read(args: &'a [&'a [u8]]) -> Option<Unit<'a>> {
        let count = |arg: &[u8]| usize::try_from(plain_integer(arg)?).ok();
        let (keys, rest) = args.get(2..)?.split_at_checked(count(args[1])?)?;
        let (watched, rest) = rest.split_first()?;
        let (digests, mut rest) = rest.split_at_checked(count(watched)?)?;
        let digest = |bytes: &&[u8]| Some(Digest(u128::from_le_bytes((*bytes).try_into().ok()?)));
        let digests: Option<SmallVec<[Digest; 2]>> = digests.iter().map(digest).collect();
        let watched = keys.iter().copied().zip(digests?).collect();
        let mut steps = Vec::new();
        while let Some((length, behind)) = rest.split_first() {
            let length = count(length)?;
            let (step, behind) = behind.split_at_checked(length.max(1))?;
            steps.push(if length == 0 { Step::Replied(step[0]) } else { Step::Run(step) });
            rest = behind;
        }
        Some(Unit { watched, steps })
    }
}

#[cfg(test)]
mod tests {
    use crate::command::table::resolve;

    use super::*;

    #[test]
    fn a_unit_is_read_as_it_was_written() {
        let mut draft = Draft::new(&[(b"w".to_vec(), Digest(7)), (b"a".to_vec(), Digest(8))]);
        for line in ["set a 1", "mget b a c"] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let spec = resolve(&args).unwrap();
            draft.run(spec, args.iter().map(|arg| arg.to_vec()).collect());
        }
        draft.replied(b"+PONG\r\n");
        let args = draft.finish("kv.exec");
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let places: Vec<usize> = rows::EXEC.keys_of(&args).unwrap().into_iter().collect();
        let keys: Vec<&[u8]> = places.into_iter().map(|place| args[place]).collect();
        assert_eq!(keys, [&b"w"[..], b"a", b"b", b"c"]);
        let unit = Unit::read(&args).unwrap();
        assert_eq!(unit.watched[..], [(&b"w"[..], Digest(7)), (b"a", Digest(8))]);
        let set: [&[u8]; 3] = [b"set", b"a", b"1"];
        assert_eq!(unit.steps[0], Step::Run(&set));
        assert_eq!(unit.steps[2], Step::Replied(b"+PONG\r\n"));
        assert!(Unit::read(&args[..args.len() - 1]).is_none());
    }
}
