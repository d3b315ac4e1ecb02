//! MONITOR: streams the commands of this node's clients.

use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::SessionCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_resp::reply::Reply;

use super::scripting::ScriptCall;
use crate::Server;
use crate::session::Session;

impl Session {
    /// Runs MONITOR. As in Redis, a client that is already monitoring gets no reply.
    pub(crate) fn start_monitor(&mut self, server: &Server, out: &mut Reply) {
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
pub(crate) enum MonitorTiming {
    /// Before it runs, so that the commands it calls appear after it.
    Before,
    /// Once it has run.
    After,
    Never,
}

impl MonitorTiming {
    pub(crate) fn of(spec: &Spec) -> MonitorTiming {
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
