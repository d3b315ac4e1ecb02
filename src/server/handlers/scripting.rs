//! EVAL, EVALSHA, their read-only variants, and SCRIPT.
//!
//! A script runs as a transaction ([`kvorum_command::txn`]): its source is sent to the coordinator
//! of its keys.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use kvorum_command::spec::Spec;
use kvorum_command::spec::handler::{Script, ScriptRef, SessionCommand};
use kvorum_command::txn::{ScriptScope, specs};
use kvorum_node::request::txn::TxnBody;
use kvorum_node::request::txn::busy_script::ScriptKind;
use kvorum_node::request::txn::script::ScriptArgs;
use kvorum_resp::reply::Reply;
use kvorum_script::flags::ScriptFlag;
use kvorum_script::library::FunctionLibrary;
use kvorum_script::source::{ScriptSha, ScriptSource};
use kvorum_value::number::parse_strict_integer;

use crate::Server;
use crate::session::Session;
use crate::session::script_fetch::is_valid_flush;

const UNKNOWN: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// FCALL's error for a key count that is not a number.
const BAD_COUNT: &str = "ERR Bad number of keys provided";

/// Digits of a script's SHA-1.
const DIGEST_LEN: usize = 40;

/// How a script or a function is called.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScriptCall {
    source: ScriptRef,
    is_read_only: bool,
}

impl ScriptCall {
    /// How a command calls a script; `None` if it does not.
    pub(crate) fn of(what: SessionCommand) -> Option<ScriptCall> {
        let (source, is_read_only) = what.script_call()?;
        Some(ScriptCall { source, is_read_only })
    }

    /// Whether the script with this text, digest or function name may write. One that this node
    /// does not know may.
    pub(crate) fn may_write(self, server: &Server, script: &[u8]) -> bool {
        let flags = match self.source {
            _ if self.is_read_only => return false,
            ScriptRef::Text => {
                ScriptSource::new(Bytes::copy_from_slice(script)).ok().map(|script| script.flags)
            }
            ScriptRef::Digest => ScriptSha::parse(script)
                .and_then(|digest| server.node.executor.local.scripting.scripts.get(&digest))
                .map(|script| script.flags),
            ScriptRef::Function => find_library(server, script)
                .ok()
                .and_then(|library| Some(library.function(script)?.flags)),
        };
        !flags.is_some_and(|flags| flags.has(ScriptFlag::NoWrites))
    }

    /// Resolves the script and prepares its request. The keys in `args` have their stored names.
    /// `changes_libraries` means that the enclosing transaction changes the libraries first.
    ///
    /// # Errors
    /// The error reply.
    pub(crate) fn prepare(
        self,
        server: &Server,
        session: &Session,
        args: &[&[u8]],
        changes_libraries: bool,
    ) -> Result<ResolvedScript, Vec<u8>> {
        let code = match self.source {
            ScriptRef::Function if changes_libraries => {
                (None, Bytes::new(), count(args, BAD_COUNT)?)
            }
            ScriptRef::Function => {
                let library = find_library(server, args[1])?;
                (Some(library.digest), library.text.clone(), count(args, BAD_COUNT)?)
            }
            ScriptRef::Digest | ScriptRef::Text => {
                let (script, key_count) = self.find_script(server, args)?;
                (Some(script.digest), script.text, key_count)
            }
        };
        self.encode(session, code)
    }

    /// The script of an EVAL or EVALSHA, and the number of its keys.
    #[inline]
    fn find_script(self, server: &Server, args: &[&[u8]]) -> Result<(ScriptSource, usize), String> {
        let scripts = &server.node.executor.local.scripting.scripts;
        let is_digest = matches!(self.source, ScriptRef::Digest);
        if is_digest && args[1].len() != DIGEST_LEN {
            return Err(UNKNOWN.into());
        }
        let key_count = count(args, "ERR value is not an integer or out of range")?;
        let script = match is_digest {
            true => ScriptSha::parse(args[1]).and_then(|sha| scripts.get(&sha)).ok_or(UNKNOWN)?,
            false => scripts.load(args[1])?,
        };
        Ok((script, key_count))
    }

    /// The spec of its transaction.
    fn txn_spec(self) -> &'static Spec {
        match (self.source, self.is_read_only) {
            (ScriptRef::Function, false) => &specs::FCALL,
            (ScriptRef::Function, true) => &specs::FCALL_RO,
            (_, false) => &specs::EVAL,
            (_, true) => &specs::EVAL_RO,
        }
    }

    fn encode(
        self,
        session: &Session,
        (digest, text, key_count): (Option<ScriptSha>, Bytes, usize),
    ) -> Result<ResolvedScript, Vec<u8>> {
        let user = session.login.restricted_user().map(|user| &user.name[..]);
        let (database, databases) = (session.database, session.settings.databases);
        Ok(ResolvedScript {
            spec: self.txn_spec(),
            digest: digest.map(|digest| digest.digits()),
            text,
            is_function: matches!(self.source, ScriptRef::Function),
            scope: ScriptScope { database, databases, user }.encode(),
            key_count,
        })
    }
}

/// Parses a script's key count. `no_number` is the error for a non-integer.
fn count(args: &[&[u8]], no_number: &str) -> Result<usize, String> {
    match usize::try_from(parse_strict_integer(args[2]).ok_or(no_number)?) {
        Err(_) => Err("ERR Number of keys can't be negative".to_owned()),
        Ok(count) if count > args.len() - 3 => {
            Err("ERR Number of keys can't be greater than number of args".to_owned())
        }
        Ok(count) => Ok(count),
    }
}

/// A resolved script, ready to be sent.
#[derive(Debug)]
pub(crate) struct ResolvedScript {
    pub(crate) spec: &'static Spec,
    /// `None` for a function of the libraries that the transaction has locked.
    digest: Option<[u8; DIGEST_LEN]>,
    text: Bytes,
    is_function: bool,
    scope: [SmallVec<u8, 16>; 2],
    /// The number of its keys.
    key_count: usize,
}

impl ResolvedScript {
    /// The arguments of the internal request, built from the client's `args`.
    pub(crate) fn args<'a>(&'a self, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let (keys, argv) = args[3..].split_at(self.key_count);
        let head = [self.spec.name.as_bytes(), args[2]];
        let source = [self.digest.as_slice().as_flattened(), &self.text, args[1]];
        let source = &source[..2 + usize::from(self.is_function)];
        [&head, keys, source, &[&self.scope[0], &self.scope[1]], argv].concat()
    }
}

/// Runs a script or a function.
pub(crate) fn call(
    server: &Server,
    session: &mut Session,
    script_call: ScriptCall,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let is_plain = session.login.restricted_user().is_none() && session.tracking.is_none();
    let prepared = if matches!(script_call.source, ScriptRef::Function) || !is_plain {
        // ACL LOG describes the client while its script runs.
        session.publish_last_command();
        script_call.prepare(server, session, args, false)
    } else {
        let (source, key_count) = match script_call.find_script(server, args) {
            Ok(found) => found,
            Err(why) => return out.error(why),
        };
        let (keys, args) = args[3..].split_at(key_count);
        let scope = ScriptScope {
            database: session.database,
            databases: session.settings.databases,
            user: None,
        };
        let body = TxnBody::Script {
            source: &source,
            parts: ScriptArgs { keys, args, scope, function: None },
        };
        let spec = script_call.txn_spec();
        if keys.first().is_some_and(|key| session.run_txn_here(server, (spec, key), &body, out)) {
            return;
        }
        script_call.encode(session, (Some(source.digest), source.text, key_count))
    };
    match prepared {
        Ok(script) => {
            session.run(
                server,
                script.spec,
                &script.args(args),
                None,
                session.quorum_override,
                out,
            );
        }
        Err(why) => out.error(why),
    }
}

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Script,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let scripts = &server.node.executor.local.scripting.scripts;
    if let Some(script_call) = ScriptCall::of(SessionCommand::Script(what)) {
        return call(server, session, script_call, args, out);
    }
    match what {
        Script::Load => match compile(server, args[2]) {
            Ok(script) => {
                scripts.pin(&script);
                out.bulk(script.digest.text().as_bytes());
            }
            Err(why) => out.error(why),
        },
        Script::Exists => {
            out.array(args.len() - 2);
            for digest in &args[2..] {
                let known = ScriptSha::parse(digest).and_then(|digest| scripts.get(&digest));
                out.integer(i64::from(known.is_some()));
            }
        }
        Script::Show => match ScriptSha::parse(args[2]).and_then(|digest| scripts.get(&digest)) {
            Some(script) => out.bulk(&script.text),
            None => out.error("NOSCRIPT No matching script."),
        },
        Script::Flush => {
            if !is_valid_flush(args) {
                return out.error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
            }
            session.flush_scripts(server, out);
        }
        Script::Kill => session.kill(server, ScriptKind::Script, out),
        Script::Eval | Script::EvalRo | Script::EvalSha | Script::EvalShaRo => {}
    }
}

/// Checks the script of SCRIPT LOAD. `Err` is the text of the error reply.
fn compile(server: &Server, text: &[u8]) -> Result<ScriptSource, String> {
    let script = ScriptSource::new(Bytes::copy_from_slice(text))?;
    server.node.executor.local.scripting.check_script(&script).map(|()| script)
}

/// Finds the library of a function.
///
/// # Errors
/// The error reply, if the function does not exist or the libraries cannot be read.
fn find_library(server: &Server, function: &[u8]) -> Result<Arc<FunctionLibrary>, Vec<u8>> {
    let (libraries, error) = server.node.executor.local.scripting.libraries();
    let found = libraries.with_function(function).cloned();
    found.ok_or_else(|| error.unwrap_or_else(|| b"ERR Function not found".to_vec()))
}
