//! What a connection has subscribed to: channels, patterns and MONITOR.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use kvorum_base::unlikely;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{Connection, Pubsub, SessionCommand};
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_node::common::command_trace::monitor_line;
use kvorum_node::common::publish_batch::ChannelKind;
use kvorum_resp::reply::Protocol;

use super::Session;
use crate::Server;
use crate::origin::{Endpoint, ListenerRole};

/// The error for a monitoring client that accesses keys.
pub(crate) const MONITOR_ONLY_ERROR: &str = "ERR Replica can't interact with the keyspace";

/// A connection's subscriptions.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    shards: BTreeSet<Bytes>,
    /// The last subscription change that other nodes may not have applied yet.
    pub(crate) unconfirmed_change: Option<u64>,
}

impl Subscriptions {
    /// The subscribed names of one kind.
    pub(crate) fn names(&mut self, kind: ChannelKind) -> &mut BTreeSet<Bytes> {
        match kind {
            ChannelKind::Channel => &mut self.channels,
            ChannelKind::Pattern => &mut self.patterns,
            ChannelKind::Shard => &mut self.shards,
        }
    }

    /// Whether there is any subscription.
    pub(crate) fn is_any(&self) -> bool {
        !(self.channels.is_empty() && self.patterns.is_empty() && self.shards.is_empty())
    }

    /// The count reported to the client. Shard channels are counted separately.
    pub(crate) fn count(&self, kind: ChannelKind) -> usize {
        match kind {
            ChannelKind::Channel | ChannelKind::Pattern => {
                self.channels.len() + self.patterns.len()
            }
            ChannelKind::Shard => self.shards.len(),
        }
    }
}

impl Session {
    /// Whether the client is in RESP2 subscriber mode, where it could not tell other replies from
    /// messages.
    pub(crate) fn is_subscriber_mode(&self) -> bool {
        unlikely!(self.accepts_pushes)
            && self.protocol == Protocol::Resp2
            && self.subscriptions.is_any()
    }

    /// Lets the connection receive pushes from now on.
    pub(crate) fn enable_pushes(&mut self) {
        self.accepts_pushes = true;
    }

    /// Removes all subscriptions, without confirmations.
    pub(crate) fn unsubscribe_all(&mut self, server: &Server) {
        for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard] {
            let names = std::mem::take(self.subscriptions.names(kind));
            if !names.is_empty() {
                self.remove_subscriptions(server, kind, &names);
            }
        }
        self.update_subscription_counts();
    }

    /// Ends the delivery of messages for `names`. Returns the change number for the peers, if any.
    pub(crate) fn remove_subscriptions(
        &self,
        server: &Server,
        kind: ChannelKind,
        names: &BTreeSet<Bytes>,
    ) -> Option<u64> {
        let is_kept =
            |(other, name): &(ChannelKind, Bytes)| *other != kind || !names.contains(name);
        self.client.attributes.lock().sentinel_topics.retain(is_kept);
        (self.role != ListenerRole::Sentinel)
            .then(|| server.node.pubsub.unsubscribe(&self.replies, kind, names))
    }

    /// Publishes the subscription counts for CLIENT LIST.
    pub(crate) fn update_subscription_counts(&self) {
        let Subscriptions { channels, patterns, shards, .. } = &self.subscriptions;
        let counts = [channels.len(), patterns.len(), shards.len()];
        for (counter, count) in self.client.subscriptions.iter().zip(counts) {
            counter.store(count as u32, Ordering::Relaxed);
        }
        self.replies.set_subscriber(self.subscriptions.is_any());
    }

    /// Sends a command to all monitors.
    pub(crate) fn feed_monitors(&self, server: &Server, args: &[&[u8]]) {
        server.node.pubsub.feed_monitors(self.monitor_line(args));
    }

    /// The line that monitors get for a command of this client.
    pub(crate) fn monitor_line(&self, args: &[&[u8]]) -> Vec<u8> {
        match &self.client.address {
            Endpoint::Tcp(address) => monitor_line(self.database, address, args),
            Endpoint::Unix(path) => monitor_line(self.database, format_args!("unix:{path}"), args),
        }
    }

    /// Stops monitoring.
    pub(crate) fn stop_monitor(&mut self, server: &Server) {
        if std::mem::take(&mut self.is_monitor) {
            server.node.pubsub.stop_monitoring(&self.replies);
            self.client.attributes.lock().is_monitor = false;
        }
    }
}

/// Whether a request publishes.
pub(crate) fn is_publish(args: &[&[u8]]) -> bool {
    is_keyword(args[0], "publish") || is_keyword(args[0], "spublish")
}

/// Whether the command's reply is a push, which is sent even if replies are suppressed.
pub(crate) fn has_push_reply(spec: &Spec) -> bool {
    use Pubsub::{PSubscribe, PUnsubscribe, SSubscribe, SUnsubscribe, Subscribe, Unsubscribe};
    let ExecKind::Session(SessionCommand::Pubsub(what)) = spec.run else { return false };
    matches!(what, Subscribe | PSubscribe | SSubscribe | Unsubscribe | PUnsubscribe | SUnsubscribe)
}

/// Whether the command is allowed in subscriber mode.
pub(crate) fn is_allowed_for_subscriber(spec: &Spec) -> bool {
    match spec.run {
        ExecKind::Session(SessionCommand::Pubsub(_)) => has_push_reply(spec),
        ExecKind::Session(SessionCommand::Connection(what)) => {
            matches!(what, Connection::Ping | Connection::Quit | Connection::Reset)
        }
        _ => false,
    }
}

/// Whether a monitoring client may send this command.
pub(crate) fn is_allowed_for_monitor(spec: &Spec) -> bool {
    ![Flag::Write, Flag::Readonly, Flag::MayReplicate].iter().any(|&flag| spec.flags.has(flag))
}
