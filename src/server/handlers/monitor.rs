//! MONITOR: streams the commands of this node's clients.

use crate::command::spec::flags::Flag;
use crate::command::spec::handler::SessionCommand;
use crate::command::spec::{ExecKind, Spec};
use crate::resp::reply::Reply;

use super::scripting::ScriptCall;
use crate::server::Server;
use crate::server::session::Session;

impl Session {
    /// Runs MONITOR. As in Redis, a client that is already monitoring gets no reply.
    pub(in crate::server) fn start_monitor(&mut self, server: &Server, out: &mut Reply) {
        if !self.is_monitor {
            self.is_monitor = true;
            self.enable_pushes();
            server.node.pubsub.monitor(&self.replies);
            self.client.attributes.lock().is_monitor = true;
            out.ok();
        }
    }
}

/// When a command is sent to the monitors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) enum MonitorTiming {
    /// Before it runs, so that the commands it calls appear after it.
    Before,
    /// Once it has run.
    After,
    Never,
}

impl MonitorTiming {
    pub(in crate::server) fn of(spec: &Spec) -> MonitorTiming {
        match spec.run {
            ExecKind::Session(own @ (SessionCommand::Script(_) | SessionCommand::Function(_)))
                if ScriptCall::of(own).is_some() =>
            {
                MonitorTiming::Before
            }
            _ if spec.flags.has(Flag::Admin) || spec.flags.has(Flag::SkipMonitor) => {
                MonitorTiming::Never
            }
            // EXEC is sent separately, after the commands that it runs.
            _ if spec.name == "exec" => MonitorTiming::Never,
            _ => MonitorTiming::After,
        }
    }
}
