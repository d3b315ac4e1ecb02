//! Kvorum's own commands that a session runs: how many replicas a connection or one command asks,
//! where a key stands and why, and how two context tokens stand to each other.

use crate::command::kv::siblings::compare;
use crate::command::row::does::{Kv, Own};
use crate::command::row::fault::Fault;
use crate::command::row::number::{integer, is};
use crate::command::row::spec::{Run, Spec};
use crate::command::table::resolve;
use crate::coordinator::contract::{Override, Quorum};
use crate::node::request::explain::{Explanation, Held};
use crate::resp::nested::{self, Nested};
use crate::resp::reply::Reply;
use crate::ring::contract::Level;

use super::Server;
use super::info::reach_name;
use super::session::Session;
use super::status;
use super::window::Expected;

/// Runs one of this file's commands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Kv,
    spec: &'static Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Kv::Status => status::run(server, out),
        Kv::Ready => status::ready(server, session.is_admitted(), out),
        Kv::Explain => explain(server, session, spec, args, out),
        Kv::Compare => compare(*server.node.engine.store().seal(), args, out),
        Kv::Quorum => quorum(server, session, args, out),
    }
}

/// What KV.QUORUM's arguments begin with: wishes. What follows them is a command, or nothing.
fn wishes<'a, 'b>(args: &'b [&'a [u8]]) -> Result<(Override, &'b [&'a [u8]]), Fault<'a>> {
    let mut asked = Override::default();
    let mut rest = args;
    loop {
        rest = match rest {
            [word, count, rest @ ..] if is(word, "r") => {
                asked.r = Some(replicas(count)?);
                rest
            }
            [word, count, rest @ ..] if is(word, "w") => {
                asked.w = Some(replicas(count)?);
                rest
            }
            [word] if is(word, "r") || is(word, "w") => return Err(Fault::Syntax),
            _ => return Ok((asked, rest)),
        };
    }
}

/// The command that a KV.QUORUM with these arguments runs, if there is one.
pub(super) fn wrapped_command<'a, 'b>(
    args: &'b [&'a [u8]],
) -> Option<(&'static Spec, &'b [&'a [u8]])> {
    let (_, command) = wishes(&args[1..]).ok().filter(|(_, command)| !command.is_empty())?;
    Some((resolve(command).ok()?, command))
}

/// A number of replicas. What no byte holds is out of every contract's range, as 0 and 255 are.
fn replicas<'a>(count: &[u8]) -> Result<u8, Fault<'a>> {
    Ok(integer(count)?.clamp(0, i64::from(u8::MAX)) as u8)
}

/// KV.QUORUM, KV.QUORUM DEFAULT, KV.QUORUM [R r] [W w] and KV.QUORUM [R r] [W w] command …
fn quorum(server: &Server, session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    match args {
        [_] => return tell_quorum(server, session.asked, out),
        [_, word] if is(word, "default") => {
            session.asked = Override::default();
            return out.ok();
        }
        _ => {}
    }
    let (asked, command) = match wishes(&args[1..]) {
        Ok(read) => read,
        Err(fault) => return out.error(fault.line()),
    };
    let merged = asked.or(session.asked);
    if let Err(refusal) = server.node.cluster.check_wish(merged) {
        return out.error(refusal.to_string());
    }
    if command.is_empty() {
        session.asked = merged;
        return out.ok();
    }
    match resolve(command) {
        // Within itself it would mean nothing, and go as deep as the request is long.
        Ok(Spec { run: Run::Session(Own::Kv(Kv::Quorum)), .. }) => {
            out.error("ERR KV.QUORUM cannot stand before itself");
        }
        Ok(spec) => session.run(server, spec, command, None, merged, out),
        Err(refusal) => refusal.write(command, out),
    }
}

/// The level that a contract keeps.
pub(super) const fn level_of(quorum: Quorum) -> Level {
    if quorum.strict() { Level::Quorum } else { Level::Eventual }
}

fn tell_quorum(server: &Server, asked: Override, out: &mut Reply) {
    let quorum = server.node.cluster.quorum();
    out.map(6);
    for (name, count) in [("n", quorum.n), ("r", quorum.r), ("w", quorum.w)] {
        out.bulk(name.as_bytes());
        out.integer(i64::from(count));
    }
    out.bulk(b"level");
    out.bulk(level_of(quorum).name().as_bytes());
    for (name, count) in [("asked-r", asked.r), ("asked-w", asked.w)] {
        out.bulk(name.as_bytes());
        match count {
            Some(count) => out.integer(i64::from(count)),
            None => out.null(),
        }
    }
}

/// KV.EXPLAIN key. The last field names the replicas that hold the same as this one, and waits for
/// their word; where this node holds nothing of the key's vnode there is nothing to compare.
fn explain(
    server: &Server,
    session: &mut Session,
    spec: &'static Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let explanation = server.node.requests.explain(args[1]);
    let mark = out.bytes.len();
    out.map(8);
    let mut told = place(&explanation);
    told.push(("asked", Nested::bulk(server.node.cluster.id().to_string())));
    let Some(held) = &explanation.held else {
        told.extend([("held", Nested::Null), ("confirmed", Nested::Null)]);
        return write_rows(told, out);
    };
    told.push(("held", what_is_held(held)));
    write_rows(told, out);
    out.bulk(b"confirmed");
    let request = session.request(spec, args, None);
    let (batch, replies) = (&mut session.batch, &session.replies);
    let submitted =
        server.node.requests.confirm(batch, &request, held, &out.bytes[mark..], replies);
    out.bytes.truncate(mark);
    session.submitted(submitted, Expected::Read);
}

fn write_rows(rows: Vec<(&'static str, Nested)>, out: &mut Reply) {
    for (name, value) in rows {
        out.bulk(name.as_bytes());
        nested::encode(&value, out);
    }
}

fn text_or_null(text: Option<String>) -> Nested {
    text.map_or(Nested::Null, Nested::bulk)
}

fn place(explanation: &Explanation) -> Vec<(&'static str, Nested)> {
    let Explanation { slot, vnode, keyspace, replicas, coordinator, held: _ } = explanation;
    let replicas = replicas.iter().map(|(node, reach)| {
        Nested::Map(vec![
            (Nested::bulk("node"), Nested::bulk(node.to_string())),
            (Nested::bulk("state"), Nested::bulk(reach_name(*reach))),
        ])
    });
    vec![
        ("slot", Nested::Integer(i64::from(*slot))),
        ("vnode", Nested::Integer(i64::from(vnode.0))),
        ("keyspace", Nested::bulk(keyspace.clone())),
        ("replicas", Nested::array(replicas)),
        ("coordinator", text_or_null(coordinator.map(|node| node.to_string()))),
    ]
}

fn what_is_held(held: &Held) -> Nested {
    let dot = held.dot.map(|dot| format!("{}@{:?}", dot.hlc.0, dot.actor));
    let rows = [
        ("dot", text_or_null(dot)),
        ("context", Nested::bulk(held.context.clone())),
        ("siblings", Nested::Integer(held.siblings as i64)),
        ("tier", Nested::bulk(held.tier)),
    ];
    Nested::Map(rows.map(|(name, value)| (Nested::bulk(name), value)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<'a>(words: &[&'a [u8]]) -> Result<(Option<u8>, Option<u8>, usize), Fault<'a>> {
        wishes(words).map(|(asked, rest)| (asked.r, asked.w, rest.len()))
    }

    #[test]
    fn wishes_stand_before_the_command() {
        assert_eq!(read(&[b"R", b"2", b"w", b"1"]), Ok((Some(2), Some(1), 0)));
        assert_eq!(read(&[b"w", b"3", b"GET", b"r"]), Ok((None, Some(3), 2)));
        assert_eq!(read(&[b"GET", b"w", b"1"]), Ok((None, None, 3)));
        assert_eq!(read(&[b"r", b"-5", b"r", b"999"]), Ok((Some(255), None, 0)));
        assert_eq!(read(&[b"r"]), Err(Fault::Syntax));
        assert_eq!(read(&[b"r", b"GET", b"k"]), Err(Fault::NotInteger));
    }
}
