//! A new node asks a running cluster to let it in, and is told the topology by which it is a member.
//!
//! ```text
//!  KV.JOIN 4=host:6379        ──► the epoch to prove oneself for
//!  KV.JOIN 4=host:6379 proof  ──► the topology: it goes into the empty folder, and the node starts as any other
//! ```
//!
//! A member that comes back where it does not find the others asks in the same way where they are:
//!
//! ```text
//!  KV.JOIN 4=host:6379 proof KNOWN  ──► the topology, with the addresses by which the others know each other now
//! ```
//!
//! Where nobody is of a cluster yet, it waits, and may be told to begin one ([`super::waiting`]).
//!
//! One that had left is new again if `--rejoin` says so. It has given away all that it held.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kvorum::base::wire::Cursor;
use kvorum::config::members::{address_text, member_text};
use kvorum::config::settings::Settings;
use kvorum::meta::kept::Kept;
use kvorum::node::Node;
use kvorum::node::changes::proof;
use kvorum::peer::options::Secret;
use kvorum::resp::nested::Nested;
use kvorum::ring::member::Member;
use kvorum::ring::topology::Topology;
use kvorum::storage::life::{self, left};

use super::asked::Asked;
use super::waiting::Waiting;

/// How long to wait where nobody answers, or something is just changing.
const AGAIN: Duration = Duration::from_secs(1);

/// How long at most between two looks for members that were not found.
const LOOK_AGAIN_MAX: Duration = Duration::from_secs(30);

/// This node as it asks to be let in.
pub(super) fn own_member(settings: &Settings) -> Member {
    let own = settings.own_member().clone();
    Member { zone: settings.zone.clone().unwrap_or(own.zone), ..own }
}

/// Joins the cluster that `--join` names, if this node's folder is new. Blocks until it is let in, or told to begin
/// one.
///
/// # Errors
/// It is not let in, or its folder cannot be written.
pub(crate) fn join(settings: &Settings, secrets: &[Secret], waiting: &Waiting) -> io::Result<()> {
    let Some(hosts) = &settings.join else { return Ok(()) };
    let folder = &settings.data_dir;
    if settings.rejoin && has_left(settings)? {
        tracing::warn!("this node had left its cluster: it deletes what it held, and joins again");
        left::empty(folder)?;
    }
    if life::read(folder)?.is_some() || life::has_topology(folder)? {
        return Ok(());
    }
    let own = own_member(settings);
    waiting.begin();
    let (mut hosts, mut said) = (hosts.split(',').cycle(), String::new());
    let (host, topology) = loop {
        let host = hosts.next().expect("there is one at least");
        match ask_to_join(host, secrets, &own) {
            Ok(topology) => break (host, topology),
            Err(why) if is_final(&why) => return Err(why),
            Err(why) => {
                let why = format!("{host} does not let this node in yet: {why}");
                if why != said {
                    tracing::warn!("{why}");
                    said = why;
                }
            }
        }
        if waiting.pause(AGAIN) {
            return Ok(());
        }
    };
    if topology.cluster() != settings.cluster || topology.main_vnodes() != settings.vnodes {
        let (name, vnodes) = (topology.cluster(), topology.main_vnodes());
        let why = format!(
            "that cluster has --cluster {name} and --vnodes {vnodes}: start this node with them"
        );
        return Err(io::Error::other(why));
    }
    life::join(folder, &topology)?;
    tracing::info!("this node is let in by {host}, and takes its share");
    Ok(())
}

/// Whether the last that this node has heard of its cluster is that it is no member any more.
fn has_left(settings: &Settings) -> io::Result<bool> {
    if left::is_noted(&settings.data_dir)? {
        return Ok(true);
    }
    let Some(group) = left::group(&settings.data_dir)? else { return Ok(false) };
    let kept = Kept::decode(&group).map_err(io::Error::other)?;
    Ok(kept.document().is_some_and(|last| last.topology.member(settings.node).is_none()))
}

/// A connection to one of the nodes that `--join` names.
pub(super) fn asked_at(host: &str) -> io::Result<Asked> {
    let (host, port) = host.rsplit_once(':').expect("checked at the start");
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Asked::connect(host, port.parse().map_err(io::Error::other)?)
}

fn ask_to_join(host: &str, secrets: &[Secret], own: &Member) -> io::Result<Topology> {
    let mut asked = asked_at(host)?;
    let is_hidden = own.host.parse::<IpAddr>().is_ok_and(|own| own.is_loopback());
    if is_hidden && !asked.is_on_this_machine() {
        let why = format!("ERR the others cannot reach {}: say --announce-host", own.host);
        return Err(io::Error::other(why));
    }
    ask(&mut asked, secrets, own, None)
}

/// `word`: whether this node is known to be a member.
fn ask(
    asked: &mut Asked,
    secrets: &[Secret],
    own: &Member,
    word: Option<&str>,
) -> io::Result<Topology> {
    let (last, others) = secrets.split_last().expect("a secret, if an empty one");
    for secret in others {
        match ask_by(asked, secret, own, word) {
            Err(why) if why.to_string().starts_with("WRONGPASS ") => {}
            answer => return answer,
        }
    }
    ask_by(asked, last, own, word)
}

fn ask_by(
    asked: &mut Asked,
    secret: &Secret,
    own: &Member,
    word: Option<&str>,
) -> io::Result<Topology> {
    let own = member_text(own);
    let Nested::Integer(epoch) = asked.ask(&["KV.JOIN", &own])? else {
        return Err(io::Error::other("ERR an unexpected answer"));
    };
    let shown = proof(&secret.0, epoch as u64, &own);
    let words: Vec<&str> = ["KV.JOIN", &own, &shown].into_iter().chain(word).collect();
    match asked.ask(&words)? {
        Nested::Bulk(bytes) => Topology::decode(&mut Cursor::new(&bytes))
            .map_err(|why| io::Error::other(format!("ERR {why}"))),
        _ => Err(io::Error::other("ERR an unexpected answer")),
    }
}

/// Looks for members that this node has not found, as long as there are any: it and they may all have other addresses
/// than they knew. `--join` is told new ones, and at old ones others may have heard more.
pub(crate) fn look_for_moved(settings: &Settings, node: &Arc<Node>) {
    let keyring = node.cluster.keyring.clone();
    let (settings, node) = (settings.clone(), Arc::downgrade(node));
    // A thread, because it waits for connections: the process ends with it.
    thread::spawn(move || {
        let mut rest = AGAIN;
        loop {
            thread::sleep(rest);
            rest = (2 * rest).min(LOOK_AGAIN_MAX);
            let Some(others) = node.upgrade().map(|node| node.whom_to_ask()) else { return };
            let others = match others {
                Some(others) if others.is_empty() => return,
                Some(others) => others,
                // It still reads its log.
                None => continue,
            };
            let told = settings.join.iter().flat_map(|hosts| hosts.split(',').map(str::to_owned));
            for host in told.chain(others.iter().map(address_text)) {
                let found = look_at(&settings, &keyring.to_prove(None), &host);
                if let (Ok(found), Some(node)) = (found, node.upgrade()) {
                    node.hear_whereabouts(&found);
                }
            }
        }
    });
}

fn look_at(settings: &Settings, secrets: &[Secret], host: &str) -> io::Result<Topology> {
    ask(&mut asked_at(host)?, secrets, settings.own_member(), Some("KNOWN"))
}

/// Whether it would be the same the next time. A request whose outcome is unknown, as when the
/// metadata leader was partitioned, is repeated: a node that is a member already is let in again.
fn is_final(why: &io::Error) -> bool {
    let why = why.to_string();
    why.starts_with("ERR ") && !why.starts_with("ERR no answer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_with_an_unknown_outcome_is_repeated() {
        let is_final = |reply: &str| is_final(&io::Error::other(reply));
        assert!(!is_final("ERR no answer: look whether it was done"));
        assert!(is_final("ERR an unexpected answer"));
    }
}
