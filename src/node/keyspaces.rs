//! `KV.KEYSPACE`, and what follows where another contract has come to count.
//!
//! ```text
//!  made or dropped ─► decided ─► all go by it ─► nothing is under way by the one before ─► all copies are compared
//!                                               the earlier contract is over: the promise holds ◄────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::anti_entropy::debts::Debts;
use crate::command::kv::keyspace::{Unread, contract};
use crate::command::row::number::is;
use crate::coordinator::contract::Quorum;
use crate::meta::bound::Bound;
use crate::meta::word::Ask;
use crate::resp::reply::Reply;
use crate::ring::contract::{Contract, Level};
use crate::ring::layout::Layout;
use crate::ring::side::{Ring, SideRing};

use super::Node;
use super::changes::with_code;
use super::task::batch::ReplyTo;
use super::task::{DONE, Outcome, Request, refuse};

/// A keyspace as this node goes by it.
#[derive(Clone, Debug)]
pub struct Shown {
    /// What its keys begin with; empty: the default one.
    pub prefix: Vec<u8>,
    /// What counts for them now.
    pub quorum: Quorum,
    /// Who coordinates them.
    pub layout: Layout,
    /// How far it is: `holds`, `settling` while an earlier contract counts, too, `ending`, or `shifting` while its keys
    /// are to get another N or layout.
    pub state: &'static str,
}

impl Shown {
    /// The level that it keeps.
    pub const fn level(&self) -> Level {
        if self.quorum.strict() { Level::Quorum } else { Level::Eventual }
    }
}

impl Node {
    /// Has copies compared where another contract has come to count, and tells how far that is.
    pub(super) fn look_at_contracts(self: &Arc<Node>) -> Bound {
        if let Some(since) = self.cluster.must_compare() {
            self.mend.tell_debts(Debts::on_bound);
            self.cluster.note_comparing(since);
        }
        let lacks = |peer| self.mend.hints_for(self.cluster.routes.node(peer)).0 > 0;
        self.cluster.bound(self.cluster.others().any(lacks), self.look_at_shift())
    }

    /// All keyspaces, the default one first.
    pub fn keyspaces(&self) -> Vec<Shown> {
        let state = if self.cluster.contracts().len() > 1 { "settling" } else { "holds" };
        let topology = self.cluster.topology();
        let keyspaces = topology.keyspaces();
        let mut states = BTreeMap::from([(&[][..], state)]);
        for one in keyspaces.all() {
            let state = match one.contract {
                None => "ending",
                Some(_) if !one.before.is_empty() => "settling",
                Some(_) => "holds",
            };
            states.insert(&one.prefix, state);
        }
        if let Some(shift) = topology.shift().filter(|shift| shift.is_under_way()) {
            states.insert(&shift.prefix, "shifting");
        }
        let shown = |(prefix, state): (&[u8], _)| Shown {
            prefix: prefix.to_vec(),
            quorum: self.cluster.quorum_of(prefix),
            layout: self.layout_of(keyspaces.ring_of(prefix)),
            state,
        };
        states.into_iter().map(shown).collect()
    }

    fn layout_of(&self, ring: Ring) -> Layout {
        ring.map_or_else(|| self.cluster.layout(), SideRing::layout)
    }

    /// Runs KV.KEYSPACE.
    pub(super) fn execute_keyspace(
        self: &Arc<Node>,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let ask = match request.args {
            [_, what] if is(what, "list") => {
                self.list_keyspaces(out);
                return DONE;
            }
            [_, what, prefix] if is(what, "drop") => Ask::Drop(prefix.to_vec()),
            [_, _, prefix, options @ ..] => {
                let Some(view) = self.topology_view() else {
                    return refuse(out, "TRYAGAIN the node is just starting, nothing was done");
                };
                match self.ask_to_create(prefix, options, view.document.contract) {
                    Ok(ask) => ask,
                    Err(why) => return refuse(out, format!("ERR {why}")),
                }
            }
            _ => return refuse(out, "ERR syntax error"),
        };
        let (node, reply_to, protocol) = (self.clone(), reply_to(), request.protocol);
        let prefix = request.args[2].to_vec();
        tokio::spawn(async move {
            let mut reply = Reply::new(protocol);
            match node.change_keyspace(&prefix, ask).await {
                Ok(()) => reply.ok(),
                Err(why) => reply.error(with_code(&why)),
            }
            node.settle_late(reply_to, &reply);
        });
        Outcome::Pending
    }

    /// What is asked of the group for a new keyspace. `default`: the contract of the default one.
    fn ask_to_create(
        &self,
        prefix: &[u8],
        options: &[&[u8]],
        default: Contract,
    ) -> Result<Ask, Unread> {
        let topology = self.cluster.topology();
        let around =
            topology.keyspaces().all().iter().filter(|one| prefix.starts_with(&one.prefix));
        let around = around.rev().find_map(|one| one.contract).unwrap_or(default);
        let (contract, layout) = contract(options, around)?;
        let ring = topology.keyspaces().ring_of(prefix);
        let stays = contract.n() == around.n()
            && match layout {
                None => true,
                // The main ring is together only until the cluster grows.
                Some(Layout::Together) if ring.is_none() => false,
                Some(layout) => layout == self.layout_of(ring),
            };
        Ok(Ask::Create(prefix.to_vec(), contract, (!stays).then(|| layout.unwrap_or_default())))
    }

    /// Has a keyspace made or dropped. Who is answered may count on it at this node.
    async fn change_keyspace(&self, prefix: &[u8], ask: Ask) -> Result<(), String> {
        let contract = match ask {
            Ask::Create(_, contract, _) => Some(contract),
            _ => None,
        };
        let epoch = self.ask_group(ask).await?;
        let topology = self.topology_since(epoch).await;
        let topology =
            topology.ok_or("UNCERTAIN it is decided, and this node does not go by it yet")?;
        let is_shift = topology.shift().is_some_and(|shift| shift.since >= epoch.0);
        if is_shift { self.await_shift(prefix, contract).await } else { Ok(()) }
    }

    fn list_keyspaces(&self, out: &mut Reply) {
        let all = self.keyspaces();
        out.array(all.len());
        for one in all {
            out.map(7);
            out.bulk(b"prefix");
            out.bulk(&one.prefix);
            out.bulk(b"level");
            out.bulk(one.level().name().as_bytes());
            let Quorum { n, r, w, .. } = one.quorum;
            for (name, count) in [("n", n), ("r", r), ("w", w)] {
                out.bulk(name.as_bytes());
                out.integer(i64::from(count));
            }
            out.bulk(b"state");
            out.bulk(one.state.as_bytes());
            out.bulk(b"layout");
            out.bulk(one.layout.name().as_bytes());
        }
    }
}
