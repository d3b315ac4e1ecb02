//! `KV.CLUSTER` and `KV.JOIN`: what people ask of the topology, and how a node that joins is let in.
//!
//! ```text
//!  KV.CLUSTER PLAN ADD n4=host:6379     what would move             nothing is done
//!  KV.CLUSTER COMMIT ADD n4=host:6379   the same begins             answered as soon as that is decided
//!  KV.CLUSTER ABORT                     all goes back
//!  KV.CLUSTER ABANDON n2 [FOREVER]      a majority is lost: the others go on ([`super::abandon`])
//!  KV.CLUSTER STATUS                    how far it is
//!  KV.CLUSTER INIT                      refused: only a node that waits for a cluster can begin one
//!  KV.JOIN 4=host:6379 [proof]          the epoch to prove oneself for, then the topology
//!  KV.JOIN 4=host:6379 proof KNOWN      the same for a member that has not found the others: nothing is done
//! ```
//!
//! A node that joins has no password of clients; it proves that it knows the cluster's secret, for the epoch at hand,
//! so that a proof which somebody has overheard is worth nothing once it was used. Without a secret it proves the
//! password instead ([`crate::peer::keyring`]).

use std::sync::Arc;
use std::time::Duration;

use crate::base::id::NodeId;
use crate::command::row::does::Mending;
use crate::command::row::number::{integer, is};
use crate::command::row::spec::Run;
use crate::config::members::{member_of, zone};
use crate::meta::wish::{Refused, Wish};
use crate::meta::word::{Answer, Ask};
use crate::peer::message::FwdStatus;
use crate::resp::reply::{Protocol, Reply};
use crate::ring::layout::Layout;
use crate::ring::member::Member;
use crate::ring::topology::{Epoch, Topology};

use super::Node;
use super::meta::{LEFT, View};
use super::progress::{planned_layout, told};
use super::task::batch::ReplyTo;
use super::task::replies::ReplyBytes;
use super::task::{DONE, Outcome, Request, refuse};

/// How long a node that joins waits until the one that it asked has the topology.
const ADOPTED_MAX: Duration = Duration::from_secs(10);

/// A member of which others have heard so lately runs.
const HEARD_MS: u64 = 3_000;

const USAGE: &str = "ERR say ADD n4=HOST:PORT, REMOVE n2, REPLACE n2 n4=HOST:PORT, WEIGHT n2 3, ZONE n2 a or LAYOUT SPREAD, several if wanted";

/// A member's name: `n2` or `2`.
pub(super) fn node_of(word: &[u8]) -> Result<NodeId, String> {
    let text = String::from_utf8_lossy(word);
    let number = text.strip_prefix(['n', 'N']).unwrap_or(&text);
    number.parse().map(NodeId).map_err(|_| format!("ERR {text:?} is no node, such as n2"))
}

fn wishes(mut words: &[&[u8]]) -> Result<Vec<Wish>, String> {
    let member =
        |word: &[u8]| member_of(&String::from_utf8_lossy(word)).map_err(|why| format!("ERR {why}"));
    let mut wishes = Vec::new();
    while !words.is_empty() {
        let (wish, rest) = match words {
            [word, new, rest @ ..] if is(word, "add") => (Wish::Add(member(new)?), rest),
            [word, node, rest @ ..] if is(word, "remove") => (Wish::Remove(node_of(node)?), rest),
            [word, node, new, rest @ ..] if is(word, "replace") => {
                (Wish::Replace(node_of(node)?, member(new)?), rest)
            }
            [word, node, weight, rest @ ..] if is(word, "weight") => {
                let weight = integer(weight).ok().and_then(|weight| u32::try_from(weight).ok());
                let weight = weight.filter(|weight| *weight <= 1_000);
                let weight = weight.ok_or("ERR a weight is a number from 0 to 1000")?;
                (Wish::Weight(node_of(node)?, weight), rest)
            }
            [word, node, name, rest @ ..] if is(word, "zone") => {
                let zone = zone(&String::from_utf8_lossy(name));
                (Wish::Zone(node_of(node)?, zone.map_err(|why| format!("ERR {why}"))?), rest)
            }
            [word, name, rest @ ..] if is(word, "layout") => {
                let layout = Layout::named(&String::from_utf8_lossy(name));
                (Wish::Layout(layout.ok_or("ERR a layout is together or spread")?), rest)
            }
            _ => return Err(USAGE.to_owned()),
        };
        wishes.push(wish);
        words = rest;
    }
    if wishes.is_empty() { Err(USAGE.to_owned()) } else { Ok(wishes) }
}

pub(super) fn say(lines: &[String], out: &mut Reply) {
    out.array(lines.len());
    lines.iter().for_each(|line| out.bulk(line.as_bytes()));
}

/// What proves that who wants to join by this `member` knows the secret.
pub fn proof(secret: &[u8], epoch: u64, member: &str) -> String {
    let key = blake3::derive_key("kvorum 2026-12 a node joins", secret);
    let mut hasher = blake3::Hasher::new_keyed(&key);
    hasher.update(&epoch.to_le_bytes());
    hasher.update(member.as_bytes());
    hasher.finalize().to_hex().to_string()
}

/// A refusal of the group as clients are told it.
pub(super) fn with_code(why: &str) -> String {
    let has_code = ["TRYAGAIN ", "UNCERTAIN "].iter().any(|code| why.starts_with(code));
    if has_code { why.to_owned() } else { format!("ERR {why}") }
}

impl Node {
    /// Runs KV.CLUSTER.
    pub(super) fn execute_changes(
        self: &Arc<Node>,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let Some(view) = self.topology_view() else {
            return refuse(out, "TRYAGAIN the node is just starting, nothing was done");
        };
        if let Run::Mend(Mending::Join) = request.spec.run {
            return match request.args {
                [_, _] => {
                    out.integer(view.document.epoch().0 as i64);
                    DONE
                }
                [_, member, shown] => match self.proved(&view, member, shown) {
                    Ok(member) => self.let_in(&view, member, request.protocol, reply_to()),
                    Err(why) => refuse(out, why),
                },
                [_, member, shown, word] if is(word, "known") => {
                    match self.proved(&view, member, shown) {
                        Ok(member) => self.tell_whereabouts(&member, out),
                        Err(why) => refuse(out, why),
                    }
                }
                _ => refuse(out, "ERR say the member and its proof"),
            };
        }
        let ask = match &request.args[1..] {
            [word] if is(word, "status") => {
                say(&self.status_lines(&view), out);
                return DONE;
            }
            [word, words @ ..] if is(word, "plan") => {
                let facts = self.cluster.layout_facts();
                let change = wishes(words).and_then(|wishes| {
                    facts.plan(&view.document, &wishes).map_err(|why| with_code(&why.to_string()))
                });
                match change {
                    Ok(change) => {
                        let mut lines = told(&change, &self.vnode_sizes());
                        lines.extend(planned_layout(&facts, &change, &view.document.topology));
                        say(&lines, out);
                    }
                    Err(why) => return refuse(out, why),
                }
                return DONE;
            }
            [word] if is(word, "init") => {
                let (me, topology) = (self.cluster.id(), &view.document.topology);
                let (cluster, count) = (topology.cluster(), topology.members().len());
                return refuse(
                    out,
                    format!(
                        "ERR {me} is of the cluster {cluster} already, which has {count} members. Nothing was done"
                    ),
                );
            }
            [word] if is(word, "abort") => Ask::Abort,
            [word, words @ ..] if is(word, "abandon") => {
                return self.execute_abandon(&view, request, words, out, reply_to);
            }
            [word, words @ ..] if is(word, "commit") => match wishes(words) {
                Ok(wishes) => Ask::Commit(wishes),
                Err(why) => return refuse(out, why),
            },
            _ => return refuse(out, "ERR say INIT, PLAN, COMMIT, ABORT, ABANDON or STATUS"),
        };
        let node = self.clone();
        let decided = async move { node.request_change(ask).await };
        self.answer_decided(request.protocol, reply_to(), decided)
    }

    /// Sends a change to the leader, unless it must record the layout during a rolling upgrade: a
    /// leader of an earlier release would spread the cluster, or fail to read the request.
    async fn request_change(&self, ask: Ask) -> Answer {
        let facts = self.cluster.layout_facts();
        if let Ask::Commit(wishes) = &ask
            && !facts.outdated.is_empty()
            && let Some(view) = self.topology_view()
            && let Err(why @ Refused::Outdated(_)) = facts.plan(&view.document, wishes)
        {
            return Err(why.to_string());
        }
        self.ask_group(ask).await
    }

    /// Answers with the epoch of the topology that is `decided`, as soon as it is.
    pub(super) fn answer_decided(
        self: &Arc<Node>,
        protocol: Protocol,
        reply_to: ReplyTo,
        decided: impl Future<Output = Answer> + Send + 'static,
    ) -> Outcome {
        let node = self.clone();
        tokio::spawn(async move {
            let mut reply = Reply::new(protocol);
            match decided.await {
                Ok(epoch) => reply.integer(epoch.0 as i64),
                Err(why) => reply.error(with_code(&why)),
            }
            node.settle_late(reply_to, &reply);
        });
        Outcome::Pending
    }

    pub(super) fn settle_late(&self, reply_to: ReplyTo, reply: &Reply) {
        let mut batch = self.requests.batch();
        self.requests.begin(&mut batch);
        batch.settle(reply_to, FwdStatus::Ok, ReplyBytes::from_slice(&reply.bytes));
        self.requests.conclude_later(batch);
    }

    /// The member that proves that it knows the secret.
    fn proved(&self, view: &View, member: &[u8], shown: &[u8]) -> Result<Member, String> {
        let text = String::from_utf8_lossy(member).into_owned();
        let epoch = view.document.epoch().0;
        let knows = |secret: &[u8]| {
            let right = blake3::hash(proof(secret, epoch, &text).as_bytes());
            // Hashes are compared in constant time.
            right == blake3::hash(shown)
        };
        let member = member_of(&text);
        let node = member.as_ref().ok().map(|member| member.node);
        let mut accepted = self.cluster.keyring.accepted().into_iter();
        if !accepted.any(|(only, secret)| (only.is_none() || only == node) && knows(&secret.0)) {
            return Err(
                "WRONGPASS the secret is another one, or the topology has just changed (without a \
                 secret, nodes must have the same password)"
                    .to_owned(),
            );
        }
        member.map_err(|why| format!("ERR {why}"))
    }

    /// A member has not found the others. It is answered where they are, as far as this node knows.
    fn tell_whereabouts(&self, member: &Member, out: &mut Reply) -> Outcome {
        let topology = self.cluster.topology();
        if topology.member(member.node).is_none() {
            return refuse(out, format!("ERR {} is no member", member.node));
        }
        let mut bytes = Vec::new();
        topology.encode(&mut bytes);
        out.bulk(&bytes);
        DONE
    }

    /// Whether somebody has just heard of a process that runs as this member.
    pub(super) fn is_there(&self, node: NodeId) -> bool {
        let is_linked =
            self.cluster.routes.index(node).is_some_and(|peer| self.links.is_linked(peer));
        node == self.cluster.id()
            || is_linked
            || self.cluster.heard_elsewhere(node).is_some_and(|ms| ms < HEARD_MS)
    }

    /// A node wants to join. It is answered the topology by which it is a member.
    fn let_in(
        self: &Arc<Node>,
        view: &View,
        member: Member,
        protocol: Protocol,
        reply_to: ReplyTo,
    ) -> Outcome {
        let (node, epoch) = (self.clone(), view.document.epoch());
        let known = view.document.topology.member(member.node);
        // Where others find it now.
        let known =
            known.map(|known| self.cluster.topology().member(member.node).unwrap_or(known).clone());
        tokio::spawn(async move {
            let mut reply = Reply::new(protocol);
            let since = match known {
                _ if node.cluster.agreement.has_left() => Err(LEFT.to_owned()),
                // It has asked before and missed the answer, or was added by hand, perhaps with a weight.
                Some(known) if known.whereabouts() == member.whereabouts() => Ok(epoch),
                Some(known) if node.is_there(known.node) => Err(format!(
                    "TRYAGAIN {} runs at {}: a new node needs a number that nobody had",
                    known.node,
                    known.whereabouts().for_clients()
                )),
                // It comes back with another address, and without its folder.
                Some(_) => Ok(epoch),
                None => node.request_change(Ask::Commit(vec![Wish::Add(member.clone())])).await,
            };
            match since {
                Ok(since) => match node.topology_since(since).await {
                    Some(topology) => {
                        let mut bytes = Vec::new();
                        topology.encode(&mut bytes);
                        reply.bulk(&bytes);
                    }
                    None => reply.error("TRYAGAIN the topology is on its way"),
                },
                Err(why) => reply.error(with_code(&why)),
            }
            node.settle_late(reply_to, &reply);
        });
        Outcome::Pending
    }

    /// This node's topology, once it is of `epoch` or later.
    pub(super) async fn topology_since(&self, epoch: Epoch) -> Option<Arc<Topology>> {
        let deadline = tokio::time::Instant::now() + ADOPTED_MAX;
        while tokio::time::Instant::now() < deadline {
            let topology = self.cluster.topology();
            if topology.epoch() >= epoch {
                return Some(topology);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<Wish>, String> {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        wishes(&words)
    }

    #[test]
    fn wishes_are_read() {
        let new = Member { peer_port: 17_001, ..Member::new(NodeId(4), "10.0.0.4", 7_001) };
        let all =
            read("add n4=10.0.0.4:7001 REMOVE 2 replace n3 4=10.0.0.4:7001 weight n1 5 zone n1 b");
        let expected = [
            Wish::Add(new.clone()),
            Wish::Remove(NodeId(2)),
            Wish::Replace(NodeId(3), new),
            Wish::Weight(NodeId(1), 5),
            Wish::Zone(NodeId(1), "b".to_owned()),
        ];
        assert_eq!(all.unwrap(), expected);
        for text in [
            "",
            "add",
            "add 4",
            "remove x",
            "weight n1",
            "weight n1 -1",
            "weight n1 1001",
            "zone n1 /",
            "layout",
            "layout alone",
        ] {
            assert!(read(text).unwrap_err().starts_with("ERR "), "{text}");
        }
    }
}
