//! CLUSTER COUNTKEYSINSLOT and GETKEYSINSLOT: the keys of one slot, here or at its master.
//!
//! Between nodes the request is `kv.slotkeys slot database [count]`.

use std::str::FromStr;
use std::sync::Arc;

use crate::common::Request;
use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::ReplyQueue;
use kvorum_base::id::Slot;
use kvorum_base::limits::SLOTS;
use kvorum_base::time::UnixMs;
use kvorum_command::txn::specs;
use kvorum_peer::message::forward::ForwardMode;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_ring::slot::slot_of;

use super::locator::KeyLocator;
use super::router::Router;

/// A request for the keys of one slot.
#[derive(Clone, Copy, Debug)]
pub struct SlotKeysQuery {
    /// The hash slot.
    pub slot: Slot,
    /// The database of the keys.
    pub database: Database,
    /// How many keys to list; `None` asks for their number.
    pub count: Option<usize>,
}

impl SlotKeysQuery {
    fn parse(args: &[&[u8]]) -> Option<SlotKeysQuery> {
        fn number<T: FromStr>(text: &[u8]) -> Option<T> {
            str::from_utf8(text).ok()?.parse().ok()
        }
        let [_, slot, database, count @ ..] = args else { return None };
        Some(SlotKeysQuery {
            slot: Slot(number(slot).filter(|&slot| slot < SLOTS)?),
            database: Database(number(database)?),
            count: match count.first() {
                Some(count) => Some(number(count)?),
                None => None,
            },
        })
    }
}

impl Router {
    /// Passes `query` to the slot's master if this node has no copy of the slot. Returns whether it
    /// did; the reply then comes through `replies`.
    pub fn forward_slot_keys(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        query: SlotKeysQuery,
        replies: &Arc<ReplyQueue>,
    ) -> bool {
        let (routes, vnode) = (&self.cluster.routes, self.cluster.topology().vnode_of(query.slot));
        let master = self.locator.remote_master(query.slot).and_then(|node| routes.index(node));
        let Some(master) = master.filter(|_| !routes.has_full_copy(vnode, routes.me())) else {
            return false;
        };
        let numbers = [query.slot.0.into(), query.database.0.into()].into_iter().chain(query.count);
        let numbers = Vec::from_iter(numbers.map(|number: usize| number.to_string()));
        let mut args = vec![specs::SLOT_KEYS.name.as_bytes()];
        args.extend(numbers.iter().map(String::as_bytes));
        let request = Request { spec: &specs::SLOT_KEYS, args: &args, ..*request };
        let reply_to = ReplyTo::Session { position: replies.reserve(), replies: replies.clone() };
        self.forwarder.forward(batch, &request, None, master, ForwardMode::WHOLE, reply_to);
        true
    }
}

impl KeyLocator {
    /// Answers `query` from this node's replicas.
    pub fn write_slot_keys(&self, query: SlotKeysQuery, now: UnixMs, out: &mut Reply) {
        let (topology, SlotKeysQuery { slot, database, count }) = (self.cluster.topology(), query);
        let (mut total, mut listed) = (0, Vec::new());
        let ring_vnodes = topology.keyspace_rings().iter().map(|ring| ring.vnode_at(slot));
        for vnode in ring_vnodes.chain([topology.vnode_of(slot)]) {
            self.engine_of(vnode).store().read(vnode, self.read_time_of(vnode, now), |keys| {
                keys.scan(0..1 << 16, |key, _| {
                    if let Some(name) = database.name(key).filter(|_| slot_of(key) == slot) {
                        total += 1;
                        listed.extend((listed.len() < count.unwrap_or(0)).then(|| name.to_vec()));
                    }
                });
            });
        }
        if count.is_none() {
            return out.integer(total);
        }
        out.array(listed.len());
        listed.iter().for_each(|key| out.bulk(key));
    }

    /// The receiving end of [`Router::forward_slot_keys`].
    pub(super) fn answer_slot_keys(&self, args: &[&[u8]], now: UnixMs, out: &mut Reply) {
        match SlotKeysQuery::parse(args) {
            Some(query) => self.write_slot_keys(query, now, out),
            None => out.error("ERR a peer sent a malformed request for the keys of a slot"),
        }
    }
}
