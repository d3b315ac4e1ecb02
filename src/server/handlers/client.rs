//! The CLIENT command: connection attributes, and listing, pausing, unblocking and killing clients.

use std::time::Duration;

use crate::command::spec::Spec;
use crate::command::spec::error::CommandError;
use crate::command::spec::handler;
use crate::command::spec::parse::is_keyword;
use crate::command::table::error::subcommand_syntax_error;
use crate::coordinator::blocked_queue::UnblockReason;
use crate::resp::reply::Reply;
use crate::value::number::parse_strict_integer;

use super::{ErrorLine, parse_timeout, syntax_error, tracking};
use crate::server::Server;
use crate::server::client_pause::PauseMode;
use crate::server::client_registry::{ClientInfo, CloseRequest};
use crate::server::session::{ReplyMode, Session};

/// Longer than any real pause, and small enough not to overflow the clock.
const PAUSE_MAX: Duration = Duration::from_secs(1 << 32);

/// The error for an invalid client name.
pub(in crate::server) const INVALID_NAME: &str =
    "ERR Client names cannot contain spaces, newlines or special characters.";

/// Runs one of CLIENT's subcommands.
pub(in crate::server) fn run(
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
        handler::Client::Pause => pause(server, args, out),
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
pub(in crate::server) fn is_valid_name(text: &[u8]) -> bool {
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

fn pause(server: &Server, args: &[&[u8]], out: &mut Reply) -> Result<(), ErrorLine> {
    let mode = match args[3..] {
        [] => PauseMode::All,
        [word] if is_keyword(word, "all") => PauseMode::All,
        [word] if is_keyword(word, "write") => PauseMode::Writes,
        [_] => return Err(b"ERR CLIENT PAUSE mode must be WRITE or ALL".to_vec()),
        _ => return Err(subcommand_syntax_error(args, "CLIENT")),
    };
    server.pauses.begin(mode, parse_timeout(args[2])?.min(PAUSE_MAX));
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

/// Parses a client type into whether it selects subscribers. `None` for the replication types,
/// which match no client here.
fn parse_client_type(kind: &[u8]) -> Result<Option<bool>, ErrorLine> {
    match kind.to_ascii_lowercase().as_slice() {
        b"normal" => Ok(Some(false)),
        b"pubsub" => Ok(Some(true)),
        b"master" | b"slave" | b"replica" => Ok(None),
        _ => Err([b"ERR Unknown client type '", kind, b"'"].concat()),
    }
}

fn list(
    server: &Server,
    session: &Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let mut clients = server.clients.all();
    match &args[2..] {
        [] => {}
        [word, kind] if is_keyword(word, "type") => {
            let is_subscriber = parse_client_type(kind)?;
            clients.retain(|client| Some(client.is_subscriber()) == is_subscriber);
        }
        [word, ids @ ..] if is_keyword(word, "id") && !ids.is_empty() => {
            let ids = ids
                .iter()
                .map(|id| parse_strict_integer(id).ok_or_else(|| b"ERR Invalid client ID".to_vec()))
                .collect::<Result<Vec<i64>, ErrorLine>>()?;
            let position = |id: u64| ids.iter().position(|&asked| asked as u64 == id);
            clients.retain(|client| position(client.id).is_some());
            clients.sort_by_key(|client| position(client.id));
        }
        _ => return Err(syntax_error()),
    }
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

/// The filters of CLIENT KILL.
#[derive(Default)]
struct KillFilter<'a> {
    id: Option<u64>,
    address: Option<&'a [u8]>,
    local: Option<&'a [u8]>,
    /// The TYPE filter, as parsed by [`parse_client_type`].
    kind: Option<Option<bool>>,
    includes_self: bool,
}

impl<'a> KillFilter<'a> {
    fn parse(filters: &[&'a [u8]]) -> Result<KillFilter<'a>, ErrorLine> {
        let mut kill_filter = KillFilter::default();
        for filter in filters.chunks(2) {
            let [word, value] = *filter else { return Err(syntax_error()) };
            match word.to_ascii_lowercase().as_slice() {
                b"id" => match parse_strict_integer(value) {
                    Some(id @ 1..) => kill_filter.id = Some(id as u64),
                    _ => return Err(b"ERR client-id should be greater than 0".to_vec()),
                },
                b"type" => kill_filter.kind = Some(parse_client_type(value)?),
                b"addr" => kill_filter.address = Some(value),
                b"laddr" => kill_filter.local = Some(value),
                b"user" if value == b"default" => {}
                b"user" => return Err([b"ERR No such user '", value, b"'"].concat()),
                b"skipme" if is_keyword(value, "yes") => kill_filter.includes_self = false,
                b"skipme" if is_keyword(value, "no") => kill_filter.includes_self = true,
                _ => return Err(syntax_error()),
            }
        }
        Ok(kill_filter)
    }

    fn matches(&self, client: &ClientInfo) -> bool {
        let is_at = |address: std::net::SocketAddr, asked: Option<&[u8]>| {
            asked.is_none_or(|asked| address.to_string().as_bytes() == asked)
        };
        self.kind.is_none_or(|is_subscriber| Some(client.is_subscriber()) == is_subscriber)
            && self.id.is_none_or(|id| client.id == id)
            && is_at(client.address, self.address)
            && is_at(client.local, self.local)
    }
}

fn kill(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    // The old form takes one address, which may be the caller's own.
    let old = args.len() == 3;
    let kill_filter = if old {
        KillFilter { address: Some(args[2]), includes_self: true, ..KillFilter::default() }
    } else {
        KillFilter::parse(&args[2..])?
    };
    let mut killed = 0;
    for client in server.clients.all().iter().filter(|client| kill_filter.matches(client)) {
        if client.id != session.client.id {
            client.request_close(CloseRequest::Kill);
        } else if kill_filter.includes_self {
            session.closing = true;
        } else {
            continue;
        }
        killed += 1;
    }
    match (old, killed) {
        (true, 0) => return Err(b"ERR No such client".to_vec()),
        (true, _) => out.ok(),
        (false, _) => out.integer(killed),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::base::time::UnixMs;
    use crate::server::client_registry::ClientRegistry;

    fn parse<'a>(filters: &[&'a str]) -> Result<KillFilter<'a>, String> {
        let filters: Vec<&[u8]> = filters.iter().map(|word| word.as_bytes()).collect();
        KillFilter::parse(&filters).map_err(|text| String::from_utf8(text).expect("UTF-8"))
    }

    #[test]
    fn filters_are_joined_by_and() {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let client = ClientRegistry::default().register(address(5000), address(6379), 3, UnixMs(0));
        for (filters, expected) in [
            (&["ID", "1"][..], true),
            (&["id", "2"], false),
            (&["addr", "127.0.0.1:5000", "laddr", "127.0.0.1:6379", "user", "default"], true),
            (&["addr", "127.0.0.1:5000", "id", "2"], false),
            (&["type", "normal", "skipme", "no"], true),
            (&["type", "pubsub"], false),
        ] {
            assert_eq!(
                parse(filters).map(|kill_filter| kill_filter.matches(&client)),
                Ok(expected)
            );
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        for (filters, expected) in [
            (&["id", "0"][..], "ERR client-id should be greater than 0"),
            (&["id", "x"], "ERR client-id should be greater than 0"),
            (&["type", "foo"], "ERR Unknown client type 'foo'"),
            (&["user", "bob"], "ERR No such user 'bob'"),
            (&["skipme", "maybe"], "ERR syntax error"),
            (&["a", "b"], "ERR syntax error"),
            (&["id", "1", "addr"], "ERR syntax error"),
        ] {
            assert_eq!(parse(filters).err().as_deref(), Some(expected), "{filters:?}");
        }
    }

    #[test]
    fn names_do_not_break_the_list() {
        assert!(is_valid_name(b"") && is_valid_name(b"worker-1"));
        for name in [&b"a b"[..], b"a\nb", b"\x7f", "ä".as_bytes()] {
            assert!(!is_valid_name(name));
        }
    }
}
