//! Sentinel's events, such as `+switch-master`, for the subscribers on this node.
//!
//! They bypass the cluster's pub/sub: each node reports its own view, the addresses in a message
//! depend on the client, and a client of the Sentinel port must never see published messages.

use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_command::args::glob;
use kvorum_node::common::publish_batch::ChannelKind;
use kvorum_resp::reply::Reply;
use kvorum_ring::member::Address;
use kvorum_runtime::time::sleep;

use super::sentinel::SentinelView;
use crate::Server;
use crate::client_registry::ClientInfo;
use crate::identity::member_roles::MemberRoles;
use crate::origin::ListenerRole;

/// Interval at which the members' state is compared with the last.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Unread bytes of pushes at which a subscriber is disconnected.
const BACKLOG_SIZE_MAX: usize = 32 << 20;

/// The channels of all [`SentinelEvent`]s.
const CHANNELS: [&str; 5] = ["+switch-master", "+sdown", "-sdown", "+slave", "+sentinel"];

/// A change in this node's view of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SentinelEvent {
    Switched { from: NodeId, to: NodeId },
    MasterDown(NodeId),
    ReplicaDown(NodeId),
    ReplicaUp(NodeId),
    NewReplica(NodeId),
    NewSentinel(NodeId),
}

/// Whether a subscription receives any event. On the other ports a pattern such as `*` does not,
/// because its subscriber expects only the application's messages.
pub(super) fn is_event_topic(role: ListenerRole, kind: ChannelKind, name: &[u8]) -> bool {
    let is_catch_all = kind == ChannelKind::Pattern && name.starts_with(b"*");
    (role == ListenerRole::Sentinel || !is_catch_all)
        && CHANNELS.iter().any(|channel| matches_channel(kind, name, channel))
}

fn matches_channel(kind: ChannelKind, name: &[u8], channel: &str) -> bool {
    match kind {
        ChannelKind::Channel => name == channel.as_bytes(),
        ChannelKind::Pattern => glob::matches(name, channel.as_bytes()),
        ChannelKind::Shard => false,
    }
}

/// Sends events to their subscribers, from the first subscription on.
pub(crate) async fn publish_loop(server: Arc<Server>) {
    server.sentinel_subscribed.notified().await;
    let mut before = MemberRoles::read(&server);
    // A removed master is no longer in the topology when its successor is announced.
    let mut topology = server.node.cluster.topology();
    loop {
        sleep(POLL_INTERVAL).await;
        let mut now = MemberRoles::read(&server);
        // A time without a master ends with a switch from the last one.
        now.master = now.master.or(before.master);
        let events = changes(&before, &now);
        if !events.is_empty() {
            let old_master = before.master.and_then(|node| topology.member(node));
            let old_master =
                old_master.map(|old| Address { host: old.host.clone(), port: old.client_port });
            for client in server.clients.all() {
                notify(&server, &client, (&now, old_master.as_ref()), &events);
            }
        }
        if now.master.is_some_and(|node| server.node.cluster.topology().member(node).is_some()) {
            topology = server.node.cluster.topology();
        }
        before = now;
    }
}

/// The events between two views, in the order in which Sentinel publishes them.
fn changes(before: &MemberRoles, now: &MemberRoles) -> Vec<SentinelEvent> {
    use SentinelEvent::{MasterDown, NewReplica, NewSentinel, ReplicaDown, ReplicaUp, Switched};
    let mut events = Vec::new();
    for &(node, is_up) in &now.members {
        let was_up = before.members.iter().find(|(other, _)| *other == node).map(|(_, up)| *up);
        match (was_up, is_up) {
            (None, _) => events.extend([NewReplica(node), NewSentinel(node)]),
            (Some(true), false) if before.master == Some(node) => events.push(MasterDown(node)),
            (Some(true), false) => events.push(ReplicaDown(node)),
            (Some(false), true) => events.push(ReplicaUp(node)),
            _ => {}
        }
    }
    if let Some(to) = now.master.filter(|_| now.master != before.master) {
        let from = before.master.unwrap_or(to);
        events.push(Switched { from, to });
        events.extend((from != to).then_some(NewReplica(from)));
    }
    events
}

fn notify(
    server: &Server,
    client: &ClientInfo,
    (roles, old_master): (&MemberRoles, Option<&Address>),
    events: &[SentinelEvent],
) {
    if client.attributes.lock().sentinel_topics.is_empty() {
        return;
    }
    let view = SentinelView::new(server, client, roles);
    // Held until the push is queued, so that none follows the confirmation of an UNSUBSCRIBE.
    let attributes = client.attributes.lock();
    let mut out = Reply::new(client.replies.protocol());
    for (channel, message) in events.iter().filter_map(|event| render(*event, &view, old_master)) {
        let topics = attributes.sentinel_topics.iter();
        for (kind, name) in topics.filter(|(kind, name)| matches_channel(*kind, name, channel)) {
            let head: &[&[u8]] =
                if *kind == ChannelKind::Pattern { &[b"pmessage", name] } else { &[b"message"] };
            out.push(head.len() + 2);
            head.iter()
                .chain(&[channel.as_bytes(), message.as_bytes()])
                .for_each(|part| out.bulk(part));
        }
    }
    if !out.bytes.is_empty() {
        client.replies.push_and_wake(&out.bytes.freeze(), BACKLOG_SIZE_MAX);
    }
}

/// An event's channel and message. `None` if the client cannot see its subject.
fn render(
    event: SentinelEvent,
    view: &SentinelView,
    old_master: Option<&Address>,
) -> Option<(&'static str, String)> {
    let words = |address: &Address| format!("{} {}", address.host, address.port);
    let (name, master) = (&view.name, words(&view.shown_master().address));
    let replica = |node| {
        let address = &view.member(node)?.replica;
        Some(format!("slave {address} {} @ {name} {master}", words(address)))
    };
    Some(match event {
        SentinelEvent::Switched { from, to } => {
            let from = view.member(from).map(|member| &member.address).or(old_master)?;
            (
                "+switch-master",
                format!("{name} {} {}", words(from), words(&view.member(to)?.address)),
            )
        }
        SentinelEvent::MasterDown(node) => {
            ("+sdown", format!("master {name} {}", words(&view.member(node)?.address)))
        }
        SentinelEvent::ReplicaDown(node) => ("+sdown", replica(node)?),
        SentinelEvent::ReplicaUp(node) => ("-sdown", replica(node)?),
        SentinelEvent::NewReplica(node) => ("+slave", replica(node)?),
        SentinelEvent::NewSentinel(node) => {
            let member = view.member(node)?;
            let address = words(member.sentinel.as_ref()?);
            ("+sentinel", format!("sentinel {} {address} @ {name} {master}", member.id))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::SentinelEvent::*;
    use super::*;

    fn roles(up: &[bool], master: u16) -> MemberRoles {
        let members = (1..).map(NodeId).zip(up.iter().copied()).collect();
        MemberRoles { members, master: Some(NodeId(master)) }
    }

    #[test]
    fn each_change_of_the_view_has_its_events() {
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let healthy = roles(&[true, true], 1);
        for (now, expected) in [
            (healthy.clone(), vec![]),
            (roles(&[true, false], 1), vec![ReplicaDown(two)]),
            (roles(&[true, true, false], 1), vec![NewReplica(three), NewSentinel(three)]),
            (
                roles(&[false, true], 2),
                vec![MasterDown(one), Switched { from: one, to: two }, NewReplica(one)],
            ),
        ] {
            assert_eq!(changes(&healthy, &now), expected);
        }
        assert_eq!(changes(&roles(&[true, false], 1), &healthy), [ReplicaUp(two)]);
    }

    #[test]
    fn catch_all_pattern_gets_events_only_on_the_sentinel_port() {
        use ChannelKind::{Channel, Pattern};
        for (kind, name, on_client_port, on_sentinel_port) in [
            (Channel, "+switch-master", true, true),
            (Pattern, "[-+]sdown", true, true),
            (Pattern, "*", false, true),
            (Channel, "news", false, false),
        ] {
            let found = [ListenerRole::Client, ListenerRole::Sentinel]
                .map(|role| is_event_topic(role, kind, name.as_bytes()));
            assert_eq!(found, [on_client_port, on_sentinel_port], "{name}");
        }
    }
}
