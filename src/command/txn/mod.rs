//! Transactions: several commands that run atomically, with no other client's command in between.
//!
//! A transaction is encoded as one internal request, so it is routed, forwarded, parked and awaited
//! like any command. Clients cannot send these requests, because they are not in the command table:
//!
//! ```text
//!  kv.exec      numkeys key …  watched digest …  count arg …  count arg …  0 reply …
//!                   All keys, each once. The first `watched` of them are watched and have
//!                   a digest. The commands follow in order; one that the session has
//!                   already run is sent as its reply.
//!  kv.one       numkeys key …  0  count arg …
//!                   One command whose keys are in several slots.
//!  kv.part      numkeys key …  watched digest …  0 header  0 copies  count arg …
//!                   One shard's share of a request across shards.
//!  kv.watch     numkeys key …
//!                   Replies with the current digests of the keys.
//!  kv.eval      numkeys key …  digest text database scope  arg …
//!                   A Lua script. May also appear inside a kv.exec. The scope is the number
//!                   of databases and, for a restricted user, a space and its name.
//!  kv.fcall     numkeys key …  digest text name database scope  arg …
//!                   A library function. Without a text, it is one from the libraries
//!                   that the transaction has locked.
//!  kv.function  1 key  arg …
//!                   FUNCTION, on the libraries stored at the key.
//! ```

pub mod copy;
pub mod functions;
pub mod scripts;
pub mod specs;
pub mod wake_up;

use std::borrow::Cow;

use smallvec::SmallVec;

use kvorum_base::hash::Digest;
use kvorum_ring::database::Database;
use kvorum_value::number::parse_strict_integer;

use super::args::collection::SeenNames;
use super::spec::Spec;
use super::spec::flags::Flag;

/// A decoded transaction request.
#[derive(Debug)]
pub struct TxnRequest<'a> {
    /// The watched keys, with their digests at the time of WATCH.
    pub watched: SmallVec<(&'a [u8], Digest), 2>,
    /// Its commands, in order.
    pub steps: SmallVec<TxnStep<'a>, 4>,
}

/// One command of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnStep<'a> {
    /// A command to run: its name and arguments.
    Command(&'a [&'a [u8]]),
    /// The reply of a command that the session has already run.
    Replied(&'a [u8]),
}

/// What a script takes over from its client's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScriptScope<'a> {
    /// The selected database.
    pub database: Database,
    /// The number of databases.
    pub databases: u16,
    /// The user's name, unless it is unrestricted.
    pub user: Option<&'a [u8]>,
}

impl<'a> ScriptScope<'a> {
    /// Its two arguments in a script's request.
    pub fn encode(&self) -> [SmallVec<u8, 16>; 2] {
        let digits = |number: u16| SmallVec::from(itoa::Buffer::new().format(number).as_bytes());
        let [database, mut scope] = [self.database.0.into(), self.databases].map(digits);
        if let Some(user) = self.user {
            scope.push(b' ');
            scope.extend_from_slice_copy(user);
        }
        [database, scope]
    }

    /// Reads those two arguments.
    pub fn decode(database: &[u8], scope: &'a [u8]) -> ScriptScope<'a> {
        let mut parts = scope.splitn(2, |byte| *byte == b' ');
        let databases = parts.next().and_then(parse_strict_integer);
        ScriptScope {
            database: Database(parse_strict_integer(database).unwrap_or_default() as u8),
            databases: databases.and_then(|count| count.try_into().ok()).unwrap_or(1),
            user: parts.next(),
        }
    }
}

/// The arguments of a transaction request.
pub type TxnArgs<'a> = Vec<Cow<'a, [u8]>>;

/// Encodes a transaction request.
#[derive(Debug)]
pub struct TxnBuilder<'a> {
    keys: TxnArgs<'a>,
    /// The arguments after the keys.
    rest: TxnArgs<'a>,
}

/// Enough for the arguments of most transactions.
const ARGS_INITIAL: usize = 32;

fn encode_number(number: usize) -> Cow<'static, [u8]> {
    match b"0123456789".get(number..=number) {
        Some(digit) => digit.into(),
        None => itoa::Buffer::new().format(number).as_bytes().to_vec().into(),
    }
}

impl<'a> TxnBuilder<'a> {
    /// Starts a transaction that runs only if these keys, each given once, still have these
    /// digests.
    pub fn new(watched: &'a [(Vec<u8>, Digest)]) -> TxnBuilder<'a> {
        let digests = watched.iter().map(|(_, digest)| digest.0.to_le_bytes().to_vec().into());
        let mut rest = Vec::with_capacity(ARGS_INITIAL);
        rest.push(encode_number(watched.len()));
        rest.extend(digests);
        TxnBuilder { keys: watched.iter().map(|(key, _)| key.into()).collect(), rest }
    }

    /// Encodes one command as a transaction, without copying its arguments.
    pub fn single(spec: &Spec, args: &[&'a [u8]]) -> (&'static Spec, TxnArgs<'a>) {
        let txn_spec = if spec.flags.has(Flag::Denyoom) { &specs::ONE_GROWS } else { &specs::ONE };
        let mut builder = TxnBuilder::new(&[]);
        builder.push_command(spec, args);
        (txn_spec, builder.encode(txn_spec.name))
    }

    /// Appends a command whose arity has been checked.
    pub fn push_command(&mut self, spec: &Spec, args: &[&'a [u8]]) {
        self.push_with(spec, args, Cow::Borrowed);
    }

    /// The same for arguments that do not live as long as the request.
    pub fn push_copy(&mut self, spec: &Spec, args: &[&[u8]]) {
        self.push_with(spec, args, |arg| Cow::Owned(arg.to_vec()));
    }

    fn push_with<'s>(
        &mut self,
        spec: &Spec,
        args: &[&'s [u8]],
        keep: impl Fn(&'s [u8]) -> Cow<'a, [u8]>,
    ) {
        if let Ok(positions) = spec.key_positions(args) {
            self.keys.extend(positions.map(|position| keep(args[position])));
        }
        self.rest.push(encode_number(args.len()));
        self.rest.extend(args.iter().copied().map(keep));
    }

    /// Adds a key to those that the request locks.
    pub fn declare(&mut self, key: &'a [u8]) {
        self.keys.push(key.into());
    }

    /// Appends a command without declaring its keys.
    pub fn push_undeclared(&mut self, args: &'a [Vec<u8>]) {
        self.rest.push(encode_number(args.len()));
        self.rest.extend(args.iter().map(Cow::from));
    }

    /// Appends the reply of a command that has already run.
    pub fn push_reply(&mut self, reply: &[u8]) {
        self.rest.extend([encode_number(0), reply.to_vec().into()]);
    }

    /// Returns the request's arguments, starting with `name`, with each key listed once.
    pub fn finish(mut self, name: &'a str) -> TxnArgs<'a> {
        let mut seen = SeenNames::default();
        let is_first: SmallVec<bool, 16> = self.keys.iter().map(|key| seen.insert(key)).collect();
        drop(seen);
        let mut is_first = is_first.into_iter();
        self.keys.retain(|_| is_first.next() == Some(true));
        self.encode(name)
    }

    fn encode(self, name: &'a str) -> TxnArgs<'a> {
        let head = [name.as_bytes().into(), encode_number(self.keys.len())];
        let mut args = self.rest;
        args.splice(..0, head.into_iter().chain(self.keys));
        args
    }
}

impl<'a> TxnRequest<'a> {
    /// Decodes a request. `None` if it is not a well-formed transaction.
    pub fn decode(args: &'a [&'a [u8]]) -> Option<TxnRequest<'a>> {
        let count = |arg: &[u8]| usize::try_from(parse_strict_integer(arg)?).ok();
        let (keys, rest) = args.get(2..)?.split_at_checked(count(args[1])?)?;
        let (watched, rest) = rest.split_first()?;
        let (digests, mut rest) = rest.split_at_checked(count(watched)?)?;
        let digest = |bytes: &&[u8]| Some(Digest(u128::from_le_bytes((*bytes).try_into().ok()?)));
        let digests: Option<SmallVec<Digest, 2>> = digests.iter().map(digest).collect();
        let watched = keys.iter().copied().zip(digests?).collect();
        let mut steps = SmallVec::new();
        while let Some((length, tail)) = rest.split_first() {
            let length = count(length)?;
            let (step, tail) = tail.split_at_checked(length.max(1))?;
            steps.push(if length == 0 {
                TxnStep::Replied(step[0])
            } else {
                TxnStep::Command(step)
            });
            rest = tail;
        }
        Some(TxnRequest { watched, steps })
    }
}

#[cfg(test)]
mod tests {
    use crate::table::resolve;

    use super::*;

    #[test]
    fn txn_request_round_trips() {
        let watched = [(b"w".to_vec(), Digest(7)), (b"a".to_vec(), Digest(8))];
        let mut builder = TxnBuilder::new(&watched);
        for line in ["set a 1", "mget b a c"] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let spec = resolve(&args).unwrap();
            builder.push_copy(spec, &args);
        }
        builder.push_reply(b"+PONG\r\n");
        let args = builder.finish("kv.exec");
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        let positions: Vec<usize> = specs::EXEC.key_positions(&args).unwrap().into_iter().collect();
        let keys: Vec<&[u8]> = positions.into_iter().map(|position| args[position]).collect();
        assert_eq!(keys, [&b"w"[..], b"a", b"b", b"c"]);
        let txn = TxnRequest::decode(&args).unwrap();
        assert_eq!(txn.watched[..], [(&b"w"[..], Digest(7)), (b"a", Digest(8))]);
        let set: [&[u8]; 3] = [b"set", b"a", b"1"];
        assert_eq!(txn.steps[0], TxnStep::Command(&set));
        assert_eq!(txn.steps[2], TxnStep::Replied(b"+PONG\r\n"));
        assert!(TxnRequest::decode(&args[..args.len() - 1]).is_none());
    }

    #[test]
    fn single_command_matches_golden_arguments() {
        for (line, encoded) in [
            ("del a b a", "kv.one 3 a b a 0 4 del a b a"),
            ("mset a 1 b 2", "kv.one_grows 2 a b 0 5 mset a 1 b 2"),
        ] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let (spec, args) = TxnBuilder::single(resolve(&args).unwrap(), &args);
            assert_eq!(args.join(&b' '), encoded.as_bytes());
            assert_eq!(args[0], spec.name.as_bytes());
        }
    }
}
