//! Caches the replies to CLUSTER SLOTS, SHARDS and NODES, which many clients request at once after
//! a change. With a hundred members a reply has hundreds of kilobytes, and rendering it takes far
//! longer than copying it.
//!
//! Invariant: a cached reply is used only while all its inputs are unchanged.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;

use kvorum_base::id::NodeId;
use kvorum_command::spec::handler::Cluster;
use kvorum_node::cluster::advertised_address::{ClientAddresses, MemberPorts};
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::topology::Epoch;
use kvorum_runtime::lock::Mutex;

/// Maximum number of cached replies: each command in each protocol, for a few local addresses.
const ENTRIES_MAX: usize = 24;

/// The inputs of a reply. Read them before rendering, so that a concurrent change invalidates the
/// result.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SlotMapVersion {
    /// The routing table's version.
    pub(super) routes: u64,
    pub(super) topology: Epoch,
    pub(super) client_addresses: Arc<ClientAddresses>,
    pub(super) ports: Arc<MemberPorts>,
}

/// The cache key. It includes the local address, because clients are given addresses that they can
/// reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SlotMapKey {
    pub(super) command: Cluster,
    pub(super) protocol: Protocol,
    pub(super) local_ip: IpAddr,
    pub(super) is_tls: bool,
    /// The member that is shown as the only master in place of the coordinators.
    pub(super) master: Option<NodeId>,
}

/// The replies rendered since the last change.
#[derive(Debug, Default)]
pub(super) struct SlotMapCache(Mutex<(SlotMapVersion, Vec<(SlotMapKey, Bytes)>)>);

impl SlotMapCache {
    /// Writes the reply for `key`, rendering it with `render` unless it is cached for `version`.
    /// Concurrent callers wait for that.
    pub(super) fn write_reply(
        &self,
        version: SlotMapVersion,
        key: SlotMapKey,
        out: &mut Reply,
        render: impl FnOnce(&mut Reply),
    ) {
        let mut cache = self.0.lock();
        let (of, replies) = &mut *cache;
        if *of != version {
            *of = version;
            replies.clear();
        }
        if let Some((_, reply)) = replies.iter().find(|(asked, _)| *asked == key) {
            let reply = reply.clone();
            drop(cache);
            return out.bytes.extend_from_slice(&reply);
        }
        let mark = out.bytes.len();
        render(out);
        if replies.len() == ENTRIES_MAX {
            replies.clear();
        }
        replies.push((key, Bytes::copy_from_slice(&out.bytes[mark..])));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn reply_is_rendered_once_per_version() {
        let (cache, times) = (SlotMapCache::default(), Cell::new(0));
        let key = |by: u8| SlotMapKey {
            command: Cluster::Slots,
            protocol: Protocol::Resp2,
            local_ip: Ipv4Addr::new(10, 0, 0, by).into(),
            is_tls: false,
            master: None,
        };
        let ask = |version: &SlotMapVersion, key: SlotMapKey| {
            let mut out = Reply::default();
            out.ok();
            cache.write_reply(version.clone(), key, &mut out, |out| {
                times.set(times.get() + 1);
                out.integer(times.get());
            });
            String::from_utf8(out.bytes.to_vec()).unwrap().replace("\r\n", " ")
        };
        let first = SlotMapVersion::default();
        assert_eq!([ask(&first, key(1)), ask(&first, key(1))], ["+OK :1 "; 2]);
        assert_eq!(ask(&first, key(2)), "+OK :2 ");
        let next = SlotMapVersion { routes: 1, ..first.clone() };
        assert_eq!([ask(&next, key(1)), ask(&next, key(1))], ["+OK :3 "; 2]);
        assert_eq!(ask(&first, key(1)), "+OK :4 ", "an earlier one is none any more");
        for by in 0..=u8::MAX {
            ask(&first, key(by));
        }
        assert!(cache.0.lock().1.len() <= ENTRIES_MAX);
    }
}
