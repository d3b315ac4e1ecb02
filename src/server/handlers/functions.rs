//! FCALL, FCALL_RO and FUNCTION.
//!
//! Commands that change the libraries go to the coordinator of the key that stores them. Queries
//! are answered locally, after the libraries have been read. A function call is sent like a script,
//! with its library's source.

use smallvec::SmallVec;

use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{Function, SessionCommand};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::txn::specs;
use kvorum_node::common::function_cache::LIBRARIES_KEY;
use kvorum_node::request::txn::busy_script::ScriptKind;
use kvorum_node::request::txn::function_library::{query, stats};
use kvorum_resp::reply::Reply;

use super::scripting::{ScriptCall, call};
use crate::Server;
use crate::session::Session;
use crate::session::script_fetch::{LibraryFreshness, reads_libraries};

/// The transaction that runs a FUNCTION subcommand, or `None` if this node answers it.
/// `changes_libraries` means that it follows a command that changes the libraries.
pub(crate) fn as_txn<'a>(
    spec: &Spec,
    args: &[&'a [u8]],
    changes_libraries: bool,
) -> Option<(&'static Spec, SmallVec<&'a [u8], 8>)> {
    let is_own = matches!(spec.run, ExecKind::Session(SessionCommand::Function(_)));
    if !is_own || !(spec.flags.has(Flag::Write) || changes_libraries && reads_libraries(spec)) {
        return None;
    }
    let grows = spec.flags.has(Flag::Denyoom);
    let txn_spec = if grows { &specs::FUNCTION_GROWS } else { &specs::FUNCTION };
    let mut request: SmallVec<&[u8], 8> = SmallVec::new();
    request.extend([txn_spec.name.as_bytes(), b"1", &LIBRARIES_KEY]);
    request.extend_from_slice_copy(args);
    Some((txn_spec, request))
}

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Function,
    spec: &'static Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    if let Some(script_call) = ScriptCall::of(SessionCommand::Function(what)) {
        return call(server, session, script_call, args, out);
    }
    let requests = &server.node.executor;
    match what {
        Function::Kill => session.kill(server, ScriptKind::Function, out),
        Function::Stats => {
            let running = session.running_function(server);
            stats(&requests.local.scripting.libraries().0, running.as_ref(), out);
        }
        Function::Dump | Function::List => match requests.local.scripting.libraries() {
            (_, Some(error)) => out.error(error),
            (libraries, None) => query(what, &libraries, args, out),
        },
        _ => {
            if let Some((txn_spec, args)) = as_txn(spec, args, false) {
                let mut quorum = session.quorum_override;
                if spec.flags.has(Flag::Write) {
                    session.script_fetch.libraries = LibraryFreshness::Changed;
                    quorum = requests.local.scripting.library_write_override(quorum);
                }
                session.run(server, txn_spec, &args, None, quorum, out);
            }
        }
    }
}
