//! Pub/sub commands: SUBSCRIBE and its variants, PUBLISH and PUBSUB.
//!
//! Messages reach a subscriber at any time, through [`crate::node::common::reply_queue`].

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::base::limits::CHANNEL_SIZE_MAX;
use crate::command::spec::handler::{Connection, Pubsub, SessionCommand};
use crate::command::spec::parse::is_keyword;
use crate::command::spec::{ExecKind, Spec};
use crate::node::common::publish_batch::ChannelKind;
use crate::resp::reply::{Protocol, Reply};

use crate::server::Server;
use crate::server::session::Session;

const LONG_NAME: &str = "ERR the name of a channel is longer than 64 KiB, nothing was done";

/// A connection's subscriptions.
#[derive(Debug, Default)]
pub(in crate::server) struct Subscriptions {
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    shards: BTreeSet<Bytes>,
    /// The last subscription change that other nodes may not have applied yet.
    pub(in crate::server) unconfirmed_change: Option<u64>,
}

impl Subscriptions {
    fn names(&mut self, kind: ChannelKind) -> &mut BTreeSet<Bytes> {
        match kind {
            ChannelKind::Channel => &mut self.channels,
            ChannelKind::Pattern => &mut self.patterns,
            ChannelKind::Shard => &mut self.shards,
        }
    }

    /// Whether there is any subscription.
    pub(in crate::server) fn is_any(&self) -> bool {
        !(self.channels.is_empty() && self.patterns.is_empty() && self.shards.is_empty())
    }

    /// The count reported to the client. Shard channels are counted separately.
    fn count(&self, kind: ChannelKind) -> usize {
        match kind {
            ChannelKind::Channel | ChannelKind::Pattern => {
                self.channels.len() + self.patterns.len()
            }
            ChannelKind::Shard => self.shards.len(),
        }
    }
}

/// Runs one of this module's commands.
pub(in crate::server) fn run(
    server: &Server,
    session: &mut Session,
    what: Pubsub,
    args: &[&[u8]],
    out: &mut Reply,
) {
    if args[1..].iter().any(|name| name.len() > CHANNEL_SIZE_MAX)
        && !matches!(what, Pubsub::Publish | Pubsub::SPublish)
    {
        return out.error(LONG_NAME);
    }
    match what {
        Pubsub::Subscribe => session.subscribe(server, ChannelKind::Channel, &args[1..], out),
        Pubsub::PSubscribe => session.subscribe(server, ChannelKind::Pattern, &args[1..], out),
        Pubsub::SSubscribe => session.subscribe(server, ChannelKind::Shard, &args[1..], out),
        Pubsub::Unsubscribe => session.unsubscribe(server, ChannelKind::Channel, &args[1..], out),
        Pubsub::PUnsubscribe => session.unsubscribe(server, ChannelKind::Pattern, &args[1..], out),
        Pubsub::SUnsubscribe => session.unsubscribe(server, ChannelKind::Shard, &args[1..], out),
        Pubsub::Publish => session.publish(server, ChannelKind::Channel, args, out),
        Pubsub::SPublish => session.publish(server, ChannelKind::Shard, args, out),
        _ => server.node.pubsub.introspect(what, args, out),
    }
}

/// The names of the subscribe and unsubscribe confirmations.
const fn confirmation_names(kind: ChannelKind) -> [&'static [u8]; 2] {
    match kind {
        ChannelKind::Channel => [b"subscribe", b"unsubscribe"],
        ChannelKind::Pattern => [b"psubscribe", b"punsubscribe"],
        ChannelKind::Shard => [b"ssubscribe", b"sunsubscribe"],
    }
}

impl Session {
    /// Whether the client is in RESP2 subscriber mode, where it could not tell other replies from
    /// messages.
    pub(in crate::server) fn is_subscriber_mode(&self) -> bool {
        self.accepts_pushes && self.protocol == Protocol::Resp2 && self.subscriptions.is_any()
    }

    fn subscribe(&mut self, server: &Server, kind: ChannelKind, names: &[&[u8]], out: &mut Reply) {
        let known = self.subscriptions.names(kind);
        let is_new = |name: &&&[u8]| !known.contains(**name);
        let mut new: BTreeSet<Bytes> =
            names.iter().filter(is_new).map(|name| Bytes::copy_from_slice(name)).collect();
        self.enable_pushes();
        if !new.is_empty() {
            match server.node.pubsub.subscribe(&self.replies, kind, &new) {
                Ok(change) => self.subscriptions.unconfirmed_change = Some(change),
                Err(why) => return out.error(why),
            }
        }
        for &name in names {
            self.subscriptions.names(kind).extend(new.take(name));
            self.write_confirmation(kind, 0, Some(name), out);
        }
        self.update_subscription_counts();
    }

    fn unsubscribe(
        &mut self,
        server: &Server,
        kind: ChannelKind,
        names: &[&[u8]],
        out: &mut Reply,
    ) {
        let known = self.subscriptions.names(kind);
        let left: BTreeSet<Bytes> = match names {
            [] => known.clone(),
            _ => names.iter().filter_map(|name| known.get(*name).cloned()).collect(),
        };
        if !left.is_empty() {
            self.subscriptions.unconfirmed_change =
                Some(server.node.pubsub.unsubscribe(&self.replies, kind, &left));
            // Deliver earlier messages before the confirmation.
            self.replies.take_pushes(&mut out.bytes);
        }
        let named: Vec<&[u8]> = match names {
            [] => left.iter().map(|name| &name[..]).collect(),
            _ => names.to_vec(),
        };
        for name in &named {
            self.subscriptions.names(kind).remove(*name);
            self.write_confirmation(kind, 1, Some(name), out);
        }
        if named.is_empty() {
            self.write_confirmation(kind, 1, None, out);
        }
        self.update_subscription_counts();
    }

    /// Writes a confirmation: `which` is 0 for subscribe and 1 for unsubscribe.
    fn write_confirmation(
        &self,
        kind: ChannelKind,
        which: usize,
        name: Option<&[u8]>,
        out: &mut Reply,
    ) {
        out.push(3);
        out.bulk(confirmation_names(kind)[which]);
        match name {
            Some(name) => out.bulk(name),
            None => out.null(),
        }
        out.integer(self.subscriptions.count(kind) as i64);
    }

    /// Lets the connection receive pushes from now on.
    pub(in crate::server) fn enable_pushes(&mut self) {
        self.accepts_pushes = true;
        self.replies.set_protocol(self.protocol);
    }

    /// Removes all subscriptions, without confirmations.
    pub(in crate::server) fn unsubscribe_all(&mut self, server: &Server) {
        for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard] {
            let names = std::mem::take(self.subscriptions.names(kind));
            if !names.is_empty() {
                server.node.pubsub.unsubscribe(&self.replies, kind, &names);
            }
        }
        self.update_subscription_counts();
    }

    /// Publishes the subscription counts for CLIENT LIST.
    fn update_subscription_counts(&self) {
        let Subscriptions { channels, patterns, shards, .. } = &self.subscriptions;
        let counts = [channels.len(), patterns.len(), shards.len()];
        for (counter, count) in self.client.subscriptions.iter().zip(counts) {
            counter.store(count as u32, Ordering::Relaxed);
        }
    }

    fn publish(&mut self, server: &Server, kind: ChannelKind, args: &[&[u8]], out: &mut Reply) {
        if args[1].len() > CHANNEL_SIZE_MAX {
            return out.error(LONG_NAME);
        }
        let delivery = server.node.pubsub.publish(&mut self.batch, kind, args[1], args[2]);
        self.publishes_remotely |= delivery.has_remote;
        out.integer(delivery.count as i64);
    }
}

/// Whether a request publishes.
pub(in crate::server) fn is_publish(args: &[&[u8]]) -> bool {
    is_keyword(args[0], "publish") || is_keyword(args[0], "spublish")
}

/// Whether the command's reply is a push, which is sent even if replies are suppressed.
pub(in crate::server) fn has_push_reply(spec: &Spec) -> bool {
    use Pubsub::{PSubscribe, PUnsubscribe, SSubscribe, SUnsubscribe, Subscribe, Unsubscribe};
    let ExecKind::Session(SessionCommand::Pubsub(what)) = spec.run else { return false };
    matches!(what, Subscribe | PSubscribe | SSubscribe | Unsubscribe | PUnsubscribe | SUnsubscribe)
}

/// Whether the command is allowed in subscriber mode.
pub(in crate::server) fn is_allowed_for_subscriber(spec: &Spec) -> bool {
    match spec.run {
        ExecKind::Session(SessionCommand::Pubsub(_)) => has_push_reply(spec),
        ExecKind::Session(SessionCommand::Connection(what)) => {
            matches!(what, Connection::Ping | Connection::Quit | Connection::Reset)
        }
        _ => false,
    }
}
