//! PUBSUB introspection: active channels and patterns, and subscriber counts.

use bytes::Bytes;

use crate::common::publish_batch::ChannelKind;
use kvorum_command::args::glob;
use kvorum_command::spec::error::subcommand_syntax_error;
use kvorum_command::spec::handler::Pubsub;
use kvorum_resp::reply::Reply;
use kvorum_ring::layout::Layout;

use super::PubSub;

impl PubSub {
    /// Runs a PUBSUB subcommand.
    pub fn introspect(&self, subcommand: Pubsub, args: &[&[u8]], out: &mut Reply) {
        match subcommand {
            Pubsub::Channels | Pubsub::ShardChannels if args.len() > 3 => {
                out.error(subcommand_syntax_error(args, "PUBSUB"));
            }
            Pubsub::Channels => self.list(ChannelKind::Channel, args.get(2), out),
            Pubsub::ShardChannels => self.list(ChannelKind::Shard, args.get(2), out),
            Pubsub::NumSub => self.count_each(ChannelKind::Channel, &args[2..], out),
            Pubsub::ShardNumSub => self.count_each(ChannelKind::Shard, &args[2..], out),
            Pubsub::NumPat => {
                out.integer(self.subscriptions.read().names(ChannelKind::Pattern).count() as i64)
            }
            Pubsub::Publish
            | Pubsub::SPublish
            | Pubsub::Subscribe
            | Pubsub::PSubscribe
            | Pubsub::SSubscribe
            | Pubsub::Unsubscribe
            | Pubsub::PUnsubscribe
            | Pubsub::SUnsubscribe => out.error("ERR this command cannot run here"),
        }
    }

    fn list(&self, kind: ChannelKind, pattern: Option<&&[u8]>, out: &mut Reply) {
        let is_match = |name: &&Bytes| pattern.is_none_or(|pattern| glob::matches(pattern, name));
        let names: Vec<Bytes> =
            self.subscriptions.read().names(kind).filter(is_match).cloned().collect();
        out.array(names.len());
        names.iter().for_each(|name| out.bulk(name));
    }

    /// Standalone clients query one node, cluster clients sum over all nodes. The layout decides
    /// which count to report.
    fn count_each(&self, kind: ChannelKind, names: &[&[u8]], out: &mut Reply) {
        let subscriptions = self.subscriptions.read();
        out.array(2 * names.len());
        for name in names {
            let (local, remote) = subscriptions.count(kind, name);
            let count = match self.cluster.layout() {
                Layout::Together => local + remote,
                Layout::Spread => local,
            };
            out.bulk(name);
            out.integer(count as i64);
        }
    }

    /// The number of names of this kind with local subscribers.
    pub fn local_name_count(&self, kind: ChannelKind) -> usize {
        self.subscriptions.read().local_name_count(kind)
    }
}
