//! EVAL, EVALSHA and their kin, and SCRIPT.
//!
//! A script is a unit ([`crate::command::unit`]): its text goes to the coordinator of its keys.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::command::row::does::{Function, Own, Script};
use crate::command::row::number::is;
use crate::command::row::spec::Spec;
use crate::command::unit::rows;
use crate::node::request::long::Kind;
use crate::resp::reply::Reply;
use crate::script::source::Digest;
use crate::value::number::plain_integer;

use super::Server;
use super::functions;
use super::session::Session;

const UNKNOWN: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// What FCALL says of a count of keys that is no number.
const BAD_COUNT: &str = "ERR Bad number of keys provided";

/// Digits of a script's SHA-1.
const DIGEST_LEN: usize = 40;

/// How a script or a function is called.
#[derive(Clone, Copy, Debug)]
pub(super) struct Called {
    by: By,
    reads: bool,
}

#[derive(Clone, Copy, Debug)]
enum By {
    Text,
    Digest,
    Function,
}

impl Called {
    /// The way of a command; none if it calls no script.
    pub(super) fn of(what: Own) -> Option<Called> {
        let (by, reads) = match what {
            Own::Script(Script::Eval) => (By::Text, false),
            Own::Script(Script::EvalRo) => (By::Text, true),
            Own::Script(Script::EvalSha) => (By::Digest, false),
            Own::Script(Script::EvalShaRo) => (By::Digest, true),
            Own::Function(Function::Call) => (By::Function, false),
            Own::Function(Function::CallRo) => (By::Function, true),
            _ => return None,
        };
        Some(Called { by, reads })
    }

    /// What runs the script. The keys among `args` have the names that they are stored under. `holds`: the
    /// unit that it is part of changes the libraries first.
    ///
    /// # Errors
    /// The error reply's text.
    pub(super) fn prepare(
        self,
        server: &Server,
        session: &Session,
        args: &[&[u8]],
        holds: bool,
    ) -> Result<Prepared, Vec<u8>> {
        let requests = &server.node.requests;
        let databases = [session.database.to_string(), session.databases(server).to_string()];
        let mut words = SmallVec::new();
        let count = match self.by {
            By::Function if holds => {
                words.extend([Bytes::new(), Bytes::new(), Bytes::copy_from_slice(args[1])]);
                count(args, BAD_COUNT)?
            }
            By::Function => {
                let library = functions::find(server, args[1])?;
                words.extend([library.digest.text().into(), library.text.clone()]);
                words.push(Bytes::copy_from_slice(args[1]));
                count(args, BAD_COUNT)?
            }
            By::Digest if args[1].len() != DIGEST_LEN => return Err(UNKNOWN.into()),
            By::Digest | By::Text => {
                let count = count(args, "ERR value is not an integer or out of range")?;
                let script = match self.by {
                    By::Text => requests.scripts.learn(args[1])?,
                    _ => Digest::parse(args[1])
                        .and_then(|digest| requests.scripts.known(&digest))
                        .ok_or(UNKNOWN)?,
                };
                words.extend([script.digest.text().into(), script.text]);
                count
            }
        };
        words.extend(databases.map(Bytes::from));
        let spec = match (self.by, self.reads) {
            (By::Function, false) => &rows::FCALL,
            (By::Function, true) => &rows::FCALL_RO,
            (_, false) => &rows::EVAL,
            (_, true) => &rows::EVAL_RO,
        };
        Ok(Prepared { spec, words, count })
    }
}

/// How many keys a script is given. `no_number` is what is said of something else.
fn count(args: &[&[u8]], no_number: &str) -> Result<usize, String> {
    match usize::try_from(plain_integer(args[2]).ok_or(no_number)?) {
        Err(_) => Err("ERR Number of keys can't be negative".to_owned()),
        Ok(count) if count > args.len() - 3 => {
            Err("ERR Number of keys can't be greater than number of args".to_owned())
        }
        Ok(count) => Ok(count),
    }
}

/// A script that is to run.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) spec: &'static Spec,
    /// What stands between its keys and its arguments.
    words: SmallVec<[Bytes; 5]>,
    /// How many keys it is given.
    count: usize,
}

impl Prepared {
    /// The arguments of its unit. `args` are those of the client's request.
    pub(super) fn args<'a>(&'a self, args: &[&'a [u8]]) -> SmallVec<[&'a [u8]; 8]> {
        let (keys, argv) = args[3..].split_at(self.count);
        let mut request: SmallVec<[&[u8]; 8]> = SmallVec::new();
        request.extend([self.spec.name.as_bytes(), args[2]]);
        request.extend_from_slice(keys);
        request.extend(self.words.iter().map(|word| &word[..]));
        request.extend_from_slice(argv);
        request
    }
}

/// Whether SCRIPT FLUSH has no other options than there are.
pub(super) fn is_flush(args: &[&[u8]]) -> bool {
    args.len() <= 3 && args[2..].iter().all(|how| is(how, "sync") || is(how, "async"))
}

/// Runs a script or a function.
pub(super) fn call(
    server: &Server,
    session: &mut Session,
    called: Called,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match called.prepare(server, session, args, false) {
        Ok(script) => {
            session.run(server, script.spec, &script.args(args), None, session.asked, out);
        }
        Err(why) => out.error(why),
    }
}

/// Runs one of this file's commands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Script,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let scripts = &server.node.requests.scripts;
    if let Some(called) = Called::of(Own::Script(what)) {
        return call(server, session, called, args, out);
    }
    match what {
        Script::Load => match scripts.learn(args[2]) {
            Ok(script) => match server.node.requests.check_script(&script) {
                Ok(()) => out.bulk(script.digest.text().as_bytes()),
                Err(why) => out.error(why),
            },
            Err(why) => out.error(why),
        },
        Script::Exists => {
            out.array(args.len() - 2);
            for digest in &args[2..] {
                let known = Digest::parse(digest).and_then(|digest| scripts.known(&digest));
                out.integer(i64::from(known.is_some()));
            }
        }
        Script::Flush => {
            if !is_flush(args) {
                return out.error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
            }
            session.have_forgotten(server, out);
        }
        Script::Kill => session.kill(server, Kind::Script, out),
        Script::Eval | Script::EvalRo | Script::EvalSha | Script::EvalShaRo => {}
    }
}
