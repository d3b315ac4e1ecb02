//! Which of a connection's requests a CLIENT PAUSE holds up.

use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{Kv, SessionCommand, Transaction};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::resolve;

use super::kv;
use super::scripting::ScriptCall;
use crate::Server;
use crate::client_pause::PauseMode;
use crate::session::Session;

impl Session {
    /// Whether a pause in this mode holds up a request.
    #[cold]
    pub(crate) fn is_paused(&self, server: &Server, mode: PauseMode, args: &[&[u8]]) -> bool {
        match mode {
            // A probe must be able to tell a paused node from a hung one.
            PauseMode::All => !resolve(args).is_ok_and(|spec| spec.name == "kv.ready"),
            PauseMode::Writes => resolve(args).is_ok_and(|spec| self.may_write(server, spec, args)),
        }
    }

    /// Whether a command, or any command that it runs, may write or publish.
    fn may_write(&self, server: &Server, spec: &Spec, args: &[&[u8]]) -> bool {
        match spec.run {
            _ if spec.flags.has(Flag::Write) || spec.flags.has(Flag::MayReplicate) => true,
            ExecKind::Session(SessionCommand::Transaction(Transaction::Exec)) => {
                self.multi.commands().any(|one| self.may_write(server, one.spec, &one.args()))
            }
            // It cannot be nested, which bounds the recursion.
            ExecKind::Session(SessionCommand::Kv(Kv::Quorum)) => kv::wrapped_command(args)
                .is_some_and(|(inner, args)| {
                    inner.name != spec.name && self.may_write(server, inner, args)
                }),
            ExecKind::Session(own) => {
                ScriptCall::of(own).is_some_and(|call| call.may_write(server, args[1]))
            }
            _ => false,
        }
    }
}
