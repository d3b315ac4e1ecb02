//! Pub/sub commands: SUBSCRIBE and its variants, PUBLISH and PUBSUB.
//!
//! Messages reach a subscriber at any time, through [`kvorum_node::common::reply_queue`].

use std::collections::BTreeSet;

use bytes::Bytes;

use kvorum_base::limits::CHANNEL_SIZE_MAX;
use kvorum_command::spec::handler::Pubsub;
use kvorum_node::common::publish_batch::ChannelKind;
use kvorum_resp::reply::Reply;

use super::sentinel_events::is_event_topic;
use crate::Server;
use crate::origin::ListenerRole;
use crate::session::Session;

/// Maximum subscriptions of a connection to the Sentinel port, which no other limit covers.
const SENTINEL_SUBSCRIPTIONS_MAX: usize = 64;

const LONG_NAME: &str = "ERR the name of a channel is longer than 64 KiB, nothing was done";

/// Runs one of this module's commands.
pub(crate) fn run(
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
    fn subscribe(&mut self, server: &Server, kind: ChannelKind, names: &[&[u8]], out: &mut Reply) {
        let known = self.subscriptions.names(kind);
        let is_new = |name: &&&[u8]| !known.contains(**name);
        let mut new: BTreeSet<Bytes> =
            names.iter().filter(is_new).map(|name| Bytes::copy_from_slice(name)).collect();
        self.enable_pushes();
        if self.role == ListenerRole::Sentinel {
            if self.subscriptions.count(kind) + new.len() > SENTINEL_SUBSCRIPTIONS_MAX {
                return out.error("ERR too many subscriptions on the Sentinel port");
            }
        } else if !new.is_empty() {
            match server.node.pubsub.subscribe(&self.replies, kind, &new) {
                Ok(change) => self.subscriptions.unconfirmed_change = Some(change),
                Err(why) => return out.error(why),
            }
        }
        for name in new.iter().filter(|name| is_event_topic(self.role, kind, name)) {
            self.client.attributes.lock().sentinel_topics.push((kind, name.clone()));
            server.sentinel_subscribed.notify_one();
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
            self.subscriptions.unconfirmed_change = self.remove_subscriptions(server, kind, &left);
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

    fn publish(&mut self, server: &Server, kind: ChannelKind, args: &[&[u8]], out: &mut Reply) {
        if args[1].len() > CHANNEL_SIZE_MAX {
            return out.error(LONG_NAME);
        }
        let message = (kind, args[1], args[2]);
        let delivery = server.node.pubsub.publish(&mut self.batch, Some(&self.replies), message);
        self.publishes_remotely |= delivery.has_remote;
        out.integer(delivery.count as i64);
    }
}
