//! MONITOR: streams the commands of this node's clients.

use crate::command::row::does::SessionCommand;
use crate::command::row::flags::Flag;
use crate::command::row::spec::{ExecKind, Spec};
use crate::node::task::shown::monitor_line;
use crate::resp::reply::Reply;

use super::Server;
use super::scripting::ScriptCall;
use super::session::Session;

/// The error for a monitoring client that accesses keys.
pub(super) const MONITOR_ONLY_ERROR: &str = "ERR Replica can't interact with the keyspace";

impl Session {
    /// Sends a command to all monitors.
    pub(super) fn feed_monitors(&self, server: &Server, args: &[&[u8]]) {
        server.node.pubsub.feed_monitors(monitor_line(self.database, self.client.address, args));
    }

    /// Runs MONITOR. As in Redis, a client that is already monitoring gets no reply.
    pub(super) fn start_monitor(&mut self, server: &Server, out: &mut Reply) {
        if !self.is_monitor {
            self.is_monitor = true;
            self.enable_pushes();
            server.node.pubsub.monitor(&self.replies);
            self.client.attributes.lock().is_monitor = true;
            out.ok();
        }
    }

    /// Stops monitoring.
    pub(super) fn stop_monitor(&mut self, server: &Server) {
        if std::mem::take(&mut self.is_monitor) {
            server.node.pubsub.stop_monitoring(&self.replies);
            self.client.attributes.lock().is_monitor = false;
        }
    }
}

/// Whether a monitoring client may send this command.
pub(super) fn is_allowed_for_monitor(spec: &Spec) -> bool {
    ![Flag::Write, Flag::Readonly, Flag::MayReplicate].iter().any(|&flag| spec.flags.has(flag))
}

/// When a command is sent to the monitors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MonitorTiming {
    /// Before it runs, so that the commands it calls appear after it.
    Before,
    /// Once it has run.
    After,
    Never,
}

impl MonitorTiming {
    pub(super) fn of(spec: &Spec) -> MonitorTiming {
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
