//! The `KV.*` commands that a session runs itself: R and W overrides (KV.QUORUM), a key's placement
//! (KV.EXPLAIN), and the comparison of context tokens (KV.COMPARE).

use kvorum_command::kv::siblings::compare;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::{Kv, SessionCommand};
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::resolve;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_node::request::explain::{KeyExplanation, LocalKeyState};
use kvorum_resp::reply::Reply;
use kvorum_resp::value::{self, RespValue};

use super::{kv_backup, kv_diagnose, kv_report, kv_ring, kv_status};
use crate::Server;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Kv,
    spec: &'static Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Kv::Backup(step) => kv_backup::run(server, session, step, args),
        Kv::Diagnose => kv_diagnose::run(server, session),
        Kv::Status => kv_status::run(server, out),
        Kv::Ready => match args[1..] {
            [] => kv_status::ready(server, session.is_authenticated(), out),
            [word] if is_keyword(word, "coordinator") => {
                kv_status::ready_to_coordinate(server, session.is_authenticated(), out)
            }
            _ => out.error(CommandError::Syntax.line()),
        },
        Kv::Report(report) => kv_report::run(server, session, report, args),
        Kv::Ring => kv_ring::run(server, out),
        Kv::Explain => explain(server, session, spec, args, out),
        Kv::Compare => compare(*server.node.engine.store().token_signer(), args, out),
        Kv::Quorum => quorum(server, session, args, out),
    }
}

/// Parses the leading R and W overrides of KV.QUORUM. The rest is a command, or empty.
fn parse_overrides<'a, 'b>(
    args: &'b [&'a [u8]],
) -> Result<(QuorumOverride, &'b [&'a [u8]]), CommandError<'a>> {
    let mut overrides = QuorumOverride::default();
    let mut rest = args;
    loop {
        rest = match rest {
            [word, count, rest @ ..] if is_keyword(word, "r") => {
                overrides.r = Some(replicas(count)?);
                rest
            }
            [word, count, rest @ ..] if is_keyword(word, "w") => {
                overrides.w = Some(replicas(count)?);
                rest
            }
            [word] if is_keyword(word, "r") || is_keyword(word, "w") => {
                return Err(CommandError::Syntax);
            }
            _ => return Ok((overrides, rest)),
        };
    }
}

/// The command that a KV.QUORUM with these arguments runs, if there is one.
pub(crate) fn wrapped_command<'a, 'b>(
    args: &'b [&'a [u8]],
) -> Option<(&'static Spec, &'b [&'a [u8]])> {
    let (_, command) =
        parse_overrides(&args[1..]).ok().filter(|(_, command)| !command.is_empty())?;
    Some((resolve(command).ok()?, command))
}

/// Parses a replica count. It is clamped to a byte; 0 and 255 are invalid for every contract.
fn replicas<'a>(count: &[u8]) -> Result<u8, CommandError<'a>> {
    Ok(parse_i64(count)?.clamp(0, i64::from(u8::MAX)) as u8)
}

/// KV.QUORUM, KV.QUORUM DEFAULT, KV.QUORUM [R r] [W w] and KV.QUORUM [R r] [W w] command …
fn quorum(server: &Server, session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    match args {
        [_] => return write_quorum(server, session.quorum_override, out),
        [_, word] if is_keyword(word, "default") => {
            session.quorum_override = QuorumOverride::default();
            return out.ok();
        }
        _ => {}
    }
    let (overrides, command) = match parse_overrides(&args[1..]) {
        Ok(read) => read,
        Err(fault) => return out.error(fault.line()),
    };
    if names_linear_key(server, command) {
        return out.error("ERR KV.QUORUM does not apply to keys of level linear, nothing was done");
    }
    let merged = overrides.or(session.quorum_override);
    if let Err(error) = server.node.cluster.check_quorum_override(merged) {
        return out.error(error.to_string());
    }
    if command.is_empty() {
        session.quorum_override = merged;
        return out.ok();
    }
    match resolve(command) {
        // Nesting would be pointless, and would recurse as deep as the request is long.
        Ok(Spec { run: ExecKind::Session(SessionCommand::Kv(Kv::Quorum)), .. }) => {
            out.error("ERR KV.QUORUM cannot be nested");
        }
        Ok(spec) => match session.admit(server, spec, command) {
            Ok(()) => {
                // A script or function builds its request from the session.
                let before = std::mem::replace(&mut session.quorum_override, merged);
                session.run(server, spec, command, None, merged, out);
                // RESET has cleared it otherwise.
                if session.quorum_override == merged {
                    session.quorum_override = before;
                }
            }
            Err(rejection) => session.reject(server, rejection, (spec, command), out),
        },
        Err(error) => error.write(command, out),
    }
}

/// Whether a command, as the client has sent it, names a key of level `linear`.
fn names_linear_key(server: &Server, command: &[&[u8]]) -> bool {
    if command.is_empty() || !server.node.executor.groups.is_any() {
        return false;
    }
    let topology = server.node.cluster.topology();
    let is_linear = |at: usize| topology.is_linear(topology.keyspaces().ring_of(command[at]));
    let positions = resolve(command).ok().and_then(|spec| spec.key_positions(command).ok());
    positions.is_some_and(|positions| positions.into_iter().any(is_linear))
}

fn write_quorum(server: &Server, overrides: QuorumOverride, out: &mut Reply) {
    let quorum = server.node.cluster.quorum();
    out.map(6);
    for (name, count) in [("n", quorum.n), ("r", quorum.r), ("w", quorum.w)] {
        out.bulk(name.as_bytes());
        out.integer(i64::from(count));
    }
    out.bulk(b"level");
    out.bulk(server.node.default_level().name().as_bytes());
    for (name, count) in [("asked-r", overrides.r), ("asked-w", overrides.w)] {
        out.bulk(name.as_bytes());
        match count {
            Some(count) => out.integer(i64::from(count)),
            None => out.null(),
        }
    }
}

/// KV.EXPLAIN key. The last field lists the replicas whose copy equals the local one, and waits for
/// their replies. If this node does not replicate the key's vnode, there is nothing to compare. Nor
/// are the replicas of a `linear` key compared: they apply one log.
fn explain(
    server: &Server,
    session: &mut Session,
    spec: &'static Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let explanation = server.node.executor.explain(args[1]);
    let mark = out.bytes.len();
    out.map(8);
    let mut fields = placement_fields(&explanation);
    fields.push(("asked", RespValue::bulk(server.node.cluster.id().to_string())));
    let Some(held) = &explanation.local else {
        fields.extend([("held", RespValue::Null), ("confirmed", RespValue::Null)]);
        return write_fields(fields, out);
    };
    fields.push(("held", entry_fields(held)));
    if explanation.is_linear {
        fields.push(("confirmed", RespValue::Null));
        return write_fields(fields, out);
    }
    write_fields(fields, out);
    out.bulk(b"confirmed");
    let request = session.request(spec, args, None);
    let (batch, replies) = (&mut session.batch, &session.replies);
    let submitted =
        server.node.executor.probe_replicas(batch, &request, held, &out.bytes[mark..], replies);
    out.bytes.truncate(mark);
    session.track_pending(submitted, ExpectedReply::Read);
}

fn write_fields(rows: Vec<(&'static str, RespValue)>, out: &mut Reply) {
    for (name, value) in rows {
        out.bulk(name.as_bytes());
        value::encode(&value, out);
    }
}

fn text_or_null(text: Option<String>) -> RespValue {
    text.map_or(RespValue::Null, RespValue::bulk)
}

fn placement_fields(explanation: &KeyExplanation) -> Vec<(&'static str, RespValue)> {
    let KeyExplanation { slot, vnode, keyspace, replicas, coordinator, .. } = explanation;
    let replicas = replicas.iter().map(|(node, reach)| {
        RespValue::Map(vec![
            (RespValue::bulk("node"), RespValue::bulk(node.to_string())),
            (RespValue::bulk("state"), RespValue::bulk(reach.name())),
        ])
    });
    vec![
        ("slot", RespValue::Integer(i64::from(*slot))),
        ("vnode", RespValue::Integer(i64::from(vnode.0))),
        ("keyspace", RespValue::bulk(keyspace.clone())),
        ("replicas", RespValue::array(replicas)),
        ("coordinator", text_or_null(coordinator.map(|node| node.to_string()))),
    ]
}

fn entry_fields(held: &LocalKeyState) -> RespValue {
    let dot = held.dot.clone();
    let rows = [
        ("dot", text_or_null(dot)),
        ("context", RespValue::bulk(held.context.clone())),
        ("siblings", RespValue::Integer(held.siblings as i64)),
        ("tier", RespValue::bulk(held.tier)),
    ];
    RespValue::Map(rows.map(|(name, value)| (RespValue::bulk(name), value)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<'a>(words: &[&'a [u8]]) -> Result<(Option<u8>, Option<u8>, usize), CommandError<'a>> {
        parse_overrides(words).map(|(overrides, rest)| (overrides.r, overrides.w, rest.len()))
    }

    #[test]
    fn overrides_precede_the_command() {
        assert_eq!(read(&[b"R", b"2", b"w", b"1"]), Ok((Some(2), Some(1), 0)));
        assert_eq!(read(&[b"w", b"3", b"GET", b"r"]), Ok((None, Some(3), 2)));
        assert_eq!(read(&[b"GET", b"w", b"1"]), Ok((None, None, 3)));
        assert_eq!(read(&[b"r", b"-5", b"r", b"999"]), Ok((Some(255), None, 0)));
        assert_eq!(read(&[b"r"]), Err(CommandError::Syntax));
        assert_eq!(read(&[b"r", b"GET", b"k"]), Err(CommandError::NotInteger));
    }
}
