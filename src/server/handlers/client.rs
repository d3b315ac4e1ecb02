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
use kvorum_resp::reply::Reply;
use kvorum_value::number::parse_strict_integer;

use super::client_filter::{ClientFilter, FilterUse};
use super::{ErrorLine, parse_timeout, syntax_error, tracking};
use crate::Server;
use crate::client_pause::PauseMode;
use crate::client_registry::{ClientInfo, CloseRequest};
use crate::session::{ReplyMode, Session};

/// Longer than any real pause, and small enough not to overflow the clock.
const PAUSE_MAX: Duration = Duration::from_secs(1 << 32);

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
        handler::Client::List => list(server, session, args, out),
        handler::Client::Kill => kill(server, session, args, out),
        handler::Client::Reply => reply(session, args, out),
        handler::Client::Unblock => unblock(server, args, out),
        handler::Client::Caching => tracking::client_caching(session, args, out),
        handler::Client::GetRedir => {
            tracking::client_getredir(session, out);
            Ok(())
        }
        handler::Client::Tracking => tracking::client_tracking(server, session, args, out),
        handler::Client::TrackingInfo => {
            tracking::client_trackinginfo(session, out);
            Ok(())
        }
        handler::Client::Pause => pause(server, session, args, out),
        handler::Client::Unpause => {
            server.pauses.end();
            out.ok();
            Ok(())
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

fn pause(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let mode = match args[3..] {
        [] => PauseMode::All,
        [word] if is_keyword(word, "all") => PauseMode::All,
        [word] if is_keyword(word, "write") => PauseMode::Writes,
        [_] => return Err(b"ERR CLIENT PAUSE mode must be WRITE or ALL".to_vec()),
        _ => return Err(subcommand_syntax_error(args, "CLIENT")),
    };
    server.pauses.begin(mode, parse_timeout(args[2])?.min(PAUSE_MAX));
    session.pause_mode = server.pauses.mode();
    out.ok();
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

/// The clients that pass a filter, oldest first.
fn select(server: &Server, session: &Session, filter: &ClientFilter<'_>) -> Vec<Arc<ClientInfo>> {
    let mut clients = server.clients.all();
    clients.retain(|client| {
        !(filter.skips_caller && client.id == session.client.id)
            && filter.matches(client, session.batch.now())
    });
    clients
}

fn list(
    server: &Server,
    session: &Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let filter = ClientFilter::parse(
        &args[2..],
        FilterUse::List,
        session.settings.databases,
        &server.node.access.table(),
    )?;
    let mut clients = select(server, session, &filter);
    clients.shared_sort_by_key(|client| filter.position_of(client));
    let mut text = String::new();
    for client in clients {
        let current_args = if client.id == session.client.id { args } else { &[] };
        text += &client.line(session.batch.now(), current_args);
        text.push('\n');
    }
    out.verbatim(&text);
    Ok(())
}

/// Runs CLIENT UNBLOCK: ends another client's blocking command with a timeout or an error.
fn unblock(server: &Server, args: &[&[u8]], out: &mut Reply) -> Result<(), ErrorLine> {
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
    out.integer(i64::from(unblocked));
    Ok(())
}

fn kill(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let is_old_form = args.len() == 3;
    let filter = match is_old_form {
        true => ClientFilter::of_address(args[2]),
        false => ClientFilter::parse(
            &args[2..],
            FilterUse::Kill,
            session.settings.databases,
            &server.node.access.table(),
        )?,
    };
    let clients = select(server, session, &filter);
    for client in &clients {
        match client.id == session.client.id {
            true => session.closing = true,
            false => client.request_close(CloseRequest::Kill),
        }
    }
    match (is_old_form, clients.len() as i64) {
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
