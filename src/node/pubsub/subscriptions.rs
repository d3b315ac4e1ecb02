//! The subscription table: the local subscribers of each channel and pattern, and subscriber counts
//! on other nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::common::publish_batch::{ChannelKind, Subscribers, Topic};
use crate::common::reply_queue::ReplyQueue;
use kvorum_base::id::MemberIndex;
use kvorum_base::limits::SUBSCRIPTIONS_SIZE_MAX;
use kvorum_command::args::glob;
use kvorum_coordinator::member_set::MemberSet;
use kvorum_runtime::lock::RwLock;

/// Approximate memory overhead of one subscribed name.
const NAME_COST: usize = 160;

/// Maps channels, shard channels and patterns to their subscribers.
#[derive(Debug, Default)]
pub(super) struct SubscriptionTable {
    channels: HashMap<Bytes, Arc<Topic>>,
    shards: HashMap<Bytes, Arc<Topic>>,
    patterns: BTreeMap<Bytes, Arc<Topic>>,
    /// Memory used by local subscriptions.
    size: usize,
    /// Number of names with local subscribers, by kind.
    local_counts: [usize; 3],
    /// Memory used by the names that each peer has announced.
    peer_sizes: HashMap<MemberIndex, usize>,
}

/// The recipients of a message.
#[derive(Debug, Default)]
pub(super) struct Recipients {
    /// Total in the whole cluster. A client subscribed to both the channel and a pattern counts
    /// twice.
    pub(super) count: usize,
    /// The channel, if it has local subscribers.
    pub(super) channel: Option<Arc<Topic>>,
    /// Matching patterns with local subscribers.
    pub(super) patterns: SmallVec<Arc<Topic>, 1>,
    /// Peers with subscribers.
    peers: MemberSet,
}

impl Recipients {
    pub(super) fn has_local(&self) -> bool {
        self.channel.is_some() || !self.patterns.is_empty()
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = MemberIndex> + use<> {
        self.peers.iter()
    }

    /// Adds the subscribers of `topic`, and returns whether any is local.
    fn add(&mut self, topic: &Topic) -> bool {
        let subscribers = topic.subscribers.read();
        self.count += subscribers.local.len();
        for &(peer, count) in &subscribers.remote {
            self.count += count as usize;
            self.peers.insert(peer);
        }
        !subscribers.local.is_empty()
    }
}

impl SubscriptionTable {
    fn topic(&self, kind: ChannelKind, name: &[u8]) -> Option<&Arc<Topic>> {
        match kind {
            ChannelKind::Channel => self.channels.get(name),
            ChannelKind::Shard => self.shards.get(name),
            ChannelKind::Pattern => self.patterns.get(name),
        }
    }

    /// Updates the subscribers of a name, creating or removing its entry as needed.
    fn update<T>(
        &mut self,
        kind: ChannelKind,
        name: &Bytes,
        act: impl FnOnce(&mut Subscribers) -> T,
    ) -> T {
        let topic = self.topic(kind, name).cloned().unwrap_or_else(|| {
            let new = Arc::new(Topic { name: name.clone(), subscribers: RwLock::default() });
            match kind {
                ChannelKind::Channel => self.channels.insert(name.clone(), new.clone()),
                ChannelKind::Shard => self.shards.insert(name.clone(), new.clone()),
                ChannelKind::Pattern => self.patterns.insert(name.clone(), new.clone()),
            };
            new
        });
        let mut subscribers = topic.subscribers.write();
        let done = act(&mut subscribers);
        if subscribers.local.is_empty() && subscribers.remote.is_empty() {
            match kind {
                ChannelKind::Channel => self.channels.remove(name),
                ChannelKind::Shard => self.shards.remove(name),
                ChannelKind::Pattern => self.patterns.remove(name),
            };
        }
        done
    }

    /// Whether local subscriptions to `names` fit within the size limit.
    pub(super) fn has_capacity(&self, names: &BTreeSet<Bytes>) -> bool {
        self.size + names.iter().map(cost).sum::<usize>() <= SUBSCRIPTIONS_SIZE_MAX
    }

    /// Subscribes a connection and returns the number of local subscribers.
    pub(super) fn subscribe(
        &mut self,
        client: &Arc<ReplyQueue>,
        kind: ChannelKind,
        name: &Bytes,
    ) -> u32 {
        let (joined, count) = self.update(kind, name, |subscribers| {
            let index = position_of(&subscribers.local, client);
            if let Err(index) = index {
                subscribers.local.insert(index, client.clone());
            }
            (index.is_err(), subscribers.local.len() as u32)
        });
        if joined {
            self.size += cost(name);
            self.local_counts[usize::from(kind.code())] += usize::from(count == 1);
        }
        count
    }

    /// Unsubscribes a connection and returns the number of remaining local subscribers.
    pub(super) fn unsubscribe(
        &mut self,
        client: &Arc<ReplyQueue>,
        kind: ChannelKind,
        name: &Bytes,
    ) -> u32 {
        let (left, count) = self.update(kind, name, |subscribers| {
            let index = position_of(&subscribers.local, client);
            if let Ok(index) = index {
                subscribers.local.remove(index);
            }
            (index.is_ok(), subscribers.local.len() as u32)
        });
        if left {
            self.size -= cost(name);
            self.local_counts[usize::from(kind.code())] -= usize::from(count == 0);
        }
        count
    }

    /// Records a peer's subscriber count. Returns `false` if the peer exceeds the per-node size
    /// limit.
    pub(super) fn set_peer_count(
        &mut self,
        peer: MemberIndex,
        kind: ChannelKind,
        name: &Bytes,
        count: u32,
    ) -> bool {
        let peer_size = self.peer_sizes.get(&peer).copied().unwrap_or_default();
        if count > 0 && peer_size > SUBSCRIPTIONS_SIZE_MAX {
            return false;
        }
        let was_present = self.update(kind, name, |subscribers| {
            let before = subscribers.remote.len();
            subscribers.remote.retain(|(other, _)| *other != peer);
            let was_present = subscribers.remote.len() < before;
            if count > 0 {
                subscribers.remote.push((peer, count));
            }
            was_present
        });
        let peer_size = self.peer_sizes.entry(peer).or_default();
        *peer_size -= if was_present { cost(name) } else { 0 };
        *peer_size += if count > 0 { cost(name) } else { 0 };
        true
    }

    /// Removes all subscribers of an unreachable `peer`.
    pub(super) fn remove_peer(&mut self, peer: MemberIndex) {
        let stays = |topic: &Arc<Topic>| {
            let mut subscribers = topic.subscribers.write();
            subscribers.remote.retain(|(other, _)| *other != peer);
            !(subscribers.local.is_empty() && subscribers.remote.is_empty())
        };
        self.channels.retain(|_, topic| stays(topic));
        self.shards.retain(|_, topic| stays(topic));
        self.patterns.retain(|_, topic| stays(topic));
        self.peer_sizes.remove(&peer);
    }

    /// Finds the recipients of a message published to `channel`.
    pub(super) fn find(&self, kind: ChannelKind, channel: &[u8]) -> Recipients {
        let mut recipients = Recipients::default();
        let to = self.topic(kind, channel);
        recipients.channel = to.filter(|topic| recipients.add(topic)).cloned();
        if kind == ChannelKind::Channel {
            for topic in self.patterns.values() {
                if glob::matches(&topic.name, channel) && recipients.add(topic) {
                    recipients.patterns.push(topic.clone());
                }
            }
        }
        recipients
    }

    /// All names of this kind with a subscriber anywhere in the cluster.
    pub(super) fn names(&self, kind: ChannelKind) -> Box<dyn Iterator<Item = &Bytes> + '_> {
        match kind {
            ChannelKind::Channel => Box::new(self.channels.keys()),
            ChannelKind::Shard => Box::new(self.shards.keys()),
            ChannelKind::Pattern => Box::new(self.patterns.keys()),
        }
    }

    /// The numbers of local and remote subscribers of `name`.
    pub(super) fn count(&self, kind: ChannelKind, name: &[u8]) -> (usize, usize) {
        let Some(topic) = self.topic(kind, name) else { return (0, 0) };
        let subscribers = topic.subscribers.read();
        (subscribers.local.len(), subscribers.remote.iter().map(|(_, count)| *count as usize).sum())
    }

    /// The number of names of this kind with local subscribers.
    pub(super) const fn local_name_count(&self, kind: ChannelKind) -> usize {
        self.local_counts[kind.code() as usize]
    }

    /// All names with local subscribers, and their counts.
    pub(super) fn local_counts(&self) -> impl Iterator<Item = (ChannelKind, &Bytes, usize)> {
        let all = [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard].into_iter();
        let named = all.flat_map(|kind| self.names(kind).map(move |name| (kind, name)));
        let counted = named.map(|(kind, name)| (kind, name, self.count(kind, name).0));
        counted.filter(|(_, _, count)| *count > 0)
    }
}

fn cost(name: &Bytes) -> usize {
    name.len() + NAME_COST
}

fn position_of(here: &[Arc<ReplyQueue>], client: &Arc<ReplyQueue>) -> Result<usize, usize> {
    here.binary_search_by_key(&Arc::as_ptr(client), Arc::as_ptr)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEWS: Bytes = Bytes::from_static(b"news");

    fn counts(table: &SubscriptionTable, channel: &[u8]) -> (usize, Vec<MemberIndex>) {
        let recipients = table.find(ChannelKind::Channel, channel);
        (recipients.count, recipients.peers().collect())
    }

    #[test]
    fn subscriber_counts_once_per_channel_and_matching_pattern() {
        let (mut table, client, other) =
            (SubscriptionTable::default(), Arc::default(), Arc::default());
        assert_eq!(table.subscribe(&client, ChannelKind::Channel, &NEWS), 1);
        assert_eq!(table.subscribe(&client, ChannelKind::Channel, &NEWS), 1);
        assert_eq!(table.subscribe(&other, ChannelKind::Channel, &NEWS), 2);
        table.subscribe(&client, ChannelKind::Pattern, &Bytes::from_static(b"n*"));
        table.subscribe(&client, ChannelKind::Pattern, &Bytes::from_static(b"x*"));
        table.subscribe(&client, ChannelKind::Shard, &NEWS);
        assert_eq!(counts(&table, b"news"), (3, vec![]));
        assert_eq!(table.find(ChannelKind::Shard, b"news").count, 1);
        assert_eq!(
            (table.local_name_count(ChannelKind::Pattern), table.local_counts().count()),
            (2, 4)
        );
        for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard] {
            for name in table.names(kind).cloned().collect::<Vec<_>>() {
                table.unsubscribe(&client, kind, &name);
                table.unsubscribe(&client, kind, &name);
                table.unsubscribe(&other, kind, &name);
            }
            assert_eq!((table.names(kind).count(), table.local_name_count(kind)), (0, 0));
        }
        assert_eq!(table.size, 0);
    }

    #[test]
    fn remote_subscribers_count_until_peer_is_removed() {
        let mut table = SubscriptionTable::default();
        assert!(
            table.set_peer_count(1, ChannelKind::Channel, &NEWS, 5)
                && table.set_peer_count(2, ChannelKind::Channel, &NEWS, 1)
        );
        assert!(table.set_peer_count(1, ChannelKind::Pattern, &Bytes::from_static(b"*"), u32::MAX));
        assert_eq!(counts(&table, b"news"), (6 + u32::MAX as usize, vec![1, 2]));
        assert!(table.set_peer_count(1, ChannelKind::Channel, &NEWS, 2));
        assert_eq!(table.count(ChannelKind::Channel, b"news"), (0, 3));
        assert_eq!(table.local_counts().count(), 0);
        table.remove_peer(1);
        assert_eq!(counts(&table, b"news"), (1, vec![2]));
        assert!(table.set_peer_count(2, ChannelKind::Channel, &NEWS, 0));
        assert_eq!((counts(&table, b"news"), table.peer_sizes[&2]), ((0, vec![]), 0));
    }

    #[test]
    fn peer_subscriptions_are_size_limited() {
        let mut table = SubscriptionTable::default();
        table.peer_sizes.insert(1, SUBSCRIPTIONS_SIZE_MAX);
        assert!(table.set_peer_count(1, ChannelKind::Channel, &NEWS, 1));
        assert!(!table.set_peer_count(1, ChannelKind::Pattern, &NEWS, 1));
        assert!(
            table.set_peer_count(1, ChannelKind::Channel, &NEWS, 0),
            "removals are always accepted"
        );
        assert!(table.set_peer_count(1, ChannelKind::Pattern, &NEWS, 1));
        assert!(
            table.set_peer_count(2, ChannelKind::Channel, &NEWS, 1),
            "other peers are not affected"
        );
    }
}
