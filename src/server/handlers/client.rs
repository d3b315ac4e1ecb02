//! The CLIENT command: connection attributes, and listing, pausing, unblocking and killing clients.

use std::sync::Arc;
use std::time::Duration;

use kvorum_base::shared_sort::SharedSort;
use kvorum_command::spec::Spec;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::error::subcommand_syntax_error;
use kvorum_command::spec::handler;
use kvorum_command::spec::parse::is_keyword;
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_node::common::clock;
use kvorum_resp::reply::Reply;
use kvorum_resp::value::RespValue;
use kvorum_value::number::parse_strict_integer;

use super::client_filter::{ClientFilter, FilterUse};
use super::remote_clients::names_unreachable_client;
use super::{ErrorLine, parse_timeout, syntax_error, tracking};
use crate::Server;
use crate::client_pause::PauseMode;
use crate::client_registry::{ClientInfo, CloseRequest};
use crate::session::{ReplyMode, Session};

/// Longer than any real pause, and small enough not to overflow the clock.
const PAUSE_MAX: Duration = Duration::from_secs(1 << 32);

/// The error if a peer has not confirmed its part of a request.
const UNANSWERED: &str =
    "UNCERTAIN a node has not answered; its clients may or may not be affected";

/// The error for an invalid client name.
pub(crate) const INVALID_NAME: &str =
    "ERR Client names cannot contain spaces, newlines or special characters.";

/// Runs one of CLIENT's subcommands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: handler::Client,
    spec: &Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    session.set_last_command(spec.name);
    let mut remote = session.remote_part.take();
    if matches!(what, handler::Client::Kill | handler::Client::Unblock)
        && names_unreachable_client(server, what, args)
    {
        remote.push(RespValue::Error(UNANSWERED.into()));
    }
    let remote = &remote[..];
    let done = match what {
        handler::Client::Id => {
            out.integer(session.client.id as i64);
            Ok(())
        }
        handler::Client::GetName => {
            match session.client.attributes.lock().name.as_str() {
                "" => out.null(),
                name => out.bulk(name.as_bytes()),
            }
            Ok(())
        }
        handler::Client::Info => {
            out.verbatim(&(session.client.line(session.batch.now(), args) + "\n"));
            Ok(())
        }
        handler::Client::Capa => {
            // As in Valkey, unknown capabilities are ignored, and not even RESET withdraws one.
            let follows_redirects = args[2..].iter().any(|word| is_keyword(word, "redirect"));
            session.client.attributes.lock().follows_redirects |= follows_redirects;
            out.ok();
            Ok(())
        }
        handler::Client::SetName => set_name(session, args, out),
        handler::Client::SetInfo => set_library(session, args, out),
        handler::Client::List => list(server, Some(session.client.id), args, remote, out),
        handler::Client::Kill => kill(server, session, args, remote, out),
        handler::Client::Reply => reply(session, args, out),
        handler::Client::Unblock => unblock(server, args)
            .and_then(|own| remote_count(remote).map(|others| out.integer(own + others))),
        handler::Client::Caching => tracking::client_caching(session, args, out),
        handler::Client::GetRedir => {
            tracking::client_getredir(session, out);
            Ok(())
        }
        handler::Client::Tracking => tracking::client_tracking(server, session, args, remote, out),
        handler::Client::TrackingInfo => {
            tracking::client_trackinginfo(session, out);
            Ok(())
        }
        handler::Client::Pause => pause(server, args).and_then(|()| {
            session.pause_mode = server.pauses.mode();
            remote_count(remote).map(|_| out.ok())
        }),
        handler::Client::Unpause => {
            server.pauses.end();
            remote_count(remote).map(|_| out.ok())
        }
        handler::Client::NoEvict => {
            switch(args, out, |on| session.client.attributes.lock().no_evict = on)
        }
        handler::Client::NoTouch => switch(args, out, |on| {
            session.touches = !on;
            session.client.attributes.lock().no_touch = on;
        }),
    };
    if let Err(error) = done {
        out.error(error);
    }
}

/// Whether a text would not break the lines and fields of CLIENT LIST.
pub(crate) fn is_valid_name(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn set_name(session: &Session, args: &[&[u8]], out: &mut Reply) -> Result<(), ErrorLine> {
    if !is_valid_name(args[2]) {
        return Err(INVALID_NAME.into());
    }
    session.client.attributes.lock().name = text(args[2]);
    out.ok();
    Ok(())
}

fn set_library(session: &Session, args: &[&[u8]], out: &mut Reply) -> Result<(), ErrorLine> {
    let (attribute, value) = (args[2], args[3]);
    let mut attributes = session.client.attributes.lock();
    let field = match attribute {
        word if is_keyword(word, "lib-name") => &mut attributes.library,
        word if is_keyword(word, "lib-ver") => &mut attributes.library_version,
        _ => return Err([b"ERR Unrecognized option '", attribute, b"'"].concat()),
    };
    if !is_valid_name(value) {
        let why = b" cannot contain spaces, newlines or special characters.";
        return Err([b"ERR ", attribute, why].concat());
    }
    *field = text(value);
    out.ok();
    Ok(())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn switch(args: &[&[u8]], out: &mut Reply, set: impl FnOnce(bool)) -> Result<(), ErrorLine> {
    match args[2] {
        word if is_keyword(word, "on") => set(true),
        word if is_keyword(word, "off") => set(false),
        _ => return Err(syntax_error()),
    }
    out.ok();
    Ok(())
}

fn pause(server: &Server, args: &[&[u8]]) -> Result<(), ErrorLine> {
    let mode = match args[3..] {
        [] => PauseMode::All,
        [word] if is_keyword(word, "all") => PauseMode::All,
        [word] if is_keyword(word, "write") => PauseMode::Writes,
        [_] => return Err(b"ERR CLIENT PAUSE mode must be WRITE or ALL".to_vec()),
        _ => return Err(subcommand_syntax_error(args, "CLIENT")),
    };
    server.pauses.begin(mode, parse_timeout(args[2])?.min(PAUSE_MAX));
    Ok(())
}

/// Runs CLIENT REPLY. Suppressed replies are dropped, not deferred: see [`Session::dispatch`].
fn reply(session: &mut Session, args: &[&[u8]], out: &mut Reply) -> Result<(), ErrorLine> {
    match args[2] {
        word if is_keyword(word, "on") => {
            session.reply_mode = ReplyMode::On;
            out.ok();
        }
        word if is_keyword(word, "off") => session.reply_mode = ReplyMode::Off,
        word if is_keyword(word, "skip") => {
            if session.reply_mode != ReplyMode::Off {
                session.reply_mode = ReplyMode::SkipNext;
            }
        }
        _ => return Err(syntax_error()),
    }
    Ok(())
}

/// Parses the filters of CLIENT LIST or CLIENT KILL.
pub(super) fn parse_filter<'a>(
    server: &Server,
    usage: FilterUse,
    args: &[&'a [u8]],
) -> Result<ClientFilter<'a>, ErrorLine> {
    match (usage, args) {
        (FilterUse::Kill, [_, _, address]) => Ok(ClientFilter::of_address(address)),
        _ => {
            let (databases, users) = (server.settings().databases, server.node.access.table());
            ClientFilter::parse(&args[2..], usage, databases, &users)
        }
    }
}

/// This node's clients that pass a filter, oldest first. `caller` is the id of the asking client.
fn select(server: &Server, caller: Option<u64>, filter: &ClientFilter<'_>) -> Vec<Arc<ClientInfo>> {
    let (mut clients, now) = (server.clients.all(), clock::now());
    clients.retain(|client| {
        !(filter.skips_caller && Some(client.id) == caller) && filter.matches(client, now)
    });
    clients
}

/// Runs a peer's request on this node's clients. One that changes them replies with their number.
pub(super) fn run_on_local_clients(
    server: &Server,
    what: handler::Client,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let count = match what {
        handler::Client::List => return list(server, None, args, &[], out),
        handler::Client::Kill => {
            let clients = select(server, None, &parse_filter(server, FilterUse::Kill, args)?);
            clients.iter().for_each(|client| client.request_close(CloseRequest::Kill));
            clients.len() as i64
        }
        handler::Client::Unblock => unblock(server, args)?,
        handler::Client::Pause => pause(server, args).map(|()| 0)?,
        handler::Client::Unpause => {
            server.pauses.end();
            0
        }
        _ => return Err(syntax_error()),
    };
    out.integer(count);
    Ok(())
}

/// The number of clients that the peers have changed.
fn remote_count(remote: &[RespValue]) -> Result<i64, ErrorLine> {
    let count = |reply: &RespValue| match reply {
        RespValue::Integer(count) => Ok(*count),
        RespValue::Error(_) => Err(UNANSWERED.into()),
        _ => Ok(0),
    };
    remote.iter().map(count).sum()
}

/// Lists this node's clients, and those in the peers' replies. A silent peer's are left out.
fn list(
    server: &Server,
    caller: Option<u64>,
    args: &[&[u8]],
    remote: &[RespValue],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let (filter, now) = (parse_filter(server, FilterUse::List, args)?, clock::now());
    let describe = |client: &Arc<ClientInfo>| {
        (client.id, client.line(now, if Some(client.id) == caller { args } else { &[] }))
    };
    let mut lines = Vec::from_iter(select(server, caller, &filter).iter().map(describe));
    for reply in remote {
        let RespValue::Bulk(listed) = reply else { continue };
        let id_of = |line: &str| line.strip_prefix("id=")?.split(' ').next()?.parse().ok();
        lines.extend(text(listed).lines().filter_map(|line| Some((id_of(line)?, line.to_owned()))));
    }
    let position = |id: u64| filter.ids()?.iter().position(|&other| other as u64 == id);
    lines.shared_sort_by_key(|&(id, _)| (position(id), id));
    out.verbatim(&lines.into_iter().map(|(_, line)| line + "\n").collect::<String>());
    Ok(())
}

/// Ends another client's blocking command with a timeout or an error. Returns 1 if it had one.
fn unblock(server: &Server, args: &[&[u8]]) -> Result<i64, ErrorLine> {
    let ending = match args[3..] {
        [] => UnblockReason::Timeout,
        [word] if is_keyword(word, "timeout") => UnblockReason::Timeout,
        [word] if is_keyword(word, "error") => UnblockReason::Error,
        [_] => return Err(b"ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".to_vec()),
        _ => {
            let why = "ERR unknown subcommand or wrong number of arguments for '";
            return Err([why.as_bytes(), args[1], b"'. Try CLIENT HELP."].concat());
        }
    };
    let id = parse_strict_integer(args[2]).ok_or_else(|| CommandError::NotInteger.line())?;
    let client = u64::try_from(id).ok().and_then(|id| server.clients.find(id));
    let unblocked =
        client.is_some_and(|client| server.node.executor.unblock(&client.replies, ending));
    Ok(unblocked.into())
}

fn kill(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    remote: &[RespValue],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let filter = parse_filter(server, FilterUse::Kill, args)?;
    let clients = select(server, Some(session.client.id), &filter);
    for client in &clients {
        match client.id == session.client.id {
            true => session.closing = true,
            false => client.request_close(CloseRequest::Kill),
        }
    }
    let is_old_form = args.len() == 3;
    match (is_old_form, clients.len() as i64 + remote_count(remote)?) {
        (true, 0) => return Err(b"ERR No such client".to_vec()),
        (true, _) => out.ok(),
        (false, killed) => out.integer(killed),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_do_not_break_the_list() {
        assert!(is_valid_name(b"") && is_valid_name(b"worker-1"));
        for name in [&b"a b"[..], b"a\nb", b"\x7f", "ä".as_bytes()] {
            assert!(!is_valid_name(name));
        }
    }
}
