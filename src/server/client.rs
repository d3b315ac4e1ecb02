//! CLIENT: what a connection says of itself, and what it may see of and do to the others.

use std::time::Duration;

use crate::command::row::does;
use crate::command::row::fault::Fault;
use crate::command::row::number::is;
use crate::command::row::spec::Spec;
use crate::command::table::refusal::unknown;
use crate::coordinator::waiting::Ending;
use crate::resp::reply::Reply;
use crate::value::number::plain_integer;

use super::Server;
use super::caching;
use super::clients::{Client, Told};
use super::pauses::Held;
use super::session::{Session, Talk};

/// Longer than anybody waits, and not more than a clock can show.
const PAUSE_MAX: Duration = Duration::from_secs(1 << 32);

/// Why a name was not taken. Nothing was changed.
pub(super) const NAME_REFUSED: &str =
    "ERR Client names cannot contain spaces, newlines or special characters.";

/// Why a CLIENT command was refused: the error's line. Nothing was done.
pub(super) type Refused = Vec<u8>;

/// Runs one of CLIENT's subcommands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: does::Client,
    spec: &Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    session.show(spec.name);
    let done = match what {
        does::Client::Id => {
            out.integer(session.client.id as i64);
            Ok(())
        }
        does::Client::GetName => {
            match session.client.words.lock().name.as_str() {
                "" => out.null(),
                name => out.bulk(name.as_bytes()),
            }
            Ok(())
        }
        does::Client::Info => {
            out.verbatim(&(session.client.line(session.batch.now(), args) + "\n"));
            Ok(())
        }
        does::Client::SetName => set_name(session, args, out),
        does::Client::SetInfo => set_library(session, args, out),
        does::Client::List => list(server, session, args, out),
        does::Client::Kill => kill(server, session, args, out),
        does::Client::Reply => reply(session, args, out),
        does::Client::Unblock => unblock(server, args, out),
        does::Client::Caching => caching::choose(session, args, out),
        does::Client::GetRedir => {
            caching::redirect(session, out);
            Ok(())
        }
        does::Client::Tracking => caching::track(server, session, args, out),
        does::Client::TrackingInfo => {
            caching::info(session, out);
            Ok(())
        }
        does::Client::Pause => pause(server, args, out),
        does::Client::Unpause => {
            server.pauses.end();
            out.ok();
            Ok(())
        }
        does::Client::NoEvict => switch(args, out, |on| session.client.words.lock().no_evict = on),
        does::Client::NoTouch => switch(args, out, |on| {
            session.touches = !on;
            session.client.words.lock().no_touch = on;
        }),
    };
    if let Err(refused) = done {
        out.error(refused);
    }
}

pub(super) fn syntax() -> Refused {
    Fault::Syntax.line()
}

/// Whether a text would not break the lines and fields of CLIENT LIST.
pub(super) fn is_plain(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn set_name(session: &Session, args: &[&[u8]], out: &mut Reply) -> Result<(), Refused> {
    if !is_plain(args[2]) {
        return Err(NAME_REFUSED.into());
    }
    session.client.words.lock().name = text(args[2]);
    out.ok();
    Ok(())
}

fn set_library(session: &Session, args: &[&[u8]], out: &mut Reply) -> Result<(), Refused> {
    let (attribute, value) = (args[2], args[3]);
    let mut words = session.client.words.lock();
    let place = match attribute {
        word if is(word, "lib-name") => &mut words.library,
        word if is(word, "lib-ver") => &mut words.library_version,
        _ => return Err([b"ERR Unrecognized option '", attribute, b"'"].concat()),
    };
    if !is_plain(value) {
        let why = b" cannot contain spaces, newlines or special characters.";
        return Err([b"ERR ", attribute, why].concat());
    }
    *place = text(value);
    out.ok();
    Ok(())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn switch(args: &[&[u8]], out: &mut Reply, set: impl FnOnce(bool)) -> Result<(), Refused> {
    match args[2] {
        word if is(word, "on") => set(true),
        word if is(word, "off") => set(false),
        _ => return Err(syntax()),
    }
    out.ok();
    Ok(())
}

fn pause(server: &Server, args: &[&[u8]], out: &mut Reply) -> Result<(), Refused> {
    let held = match args[3..] {
        [] => Held::All,
        [word] if is(word, "all") => Held::All,
        [word] if is(word, "write") => Held::Writes,
        [_] => return Err(b"ERR CLIENT PAUSE mode must be WRITE or ALL".to_vec()),
        _ => return Err(unknown(args, "CLIENT")),
    };
    let time = match plain_integer(args[2]) {
        None => return Err(b"ERR timeout is not an integer or out of range".to_vec()),
        Some(..0) => return Err(b"ERR timeout is negative".to_vec()),
        Some(time) => Duration::from_millis(time as u64),
    };
    server.pauses.begin(held, time.min(PAUSE_MAX));
    out.ok();
    Ok(())
}

/// What is not said now is not said later either: see [`Session::dispatch`].
fn reply(session: &mut Session, args: &[&[u8]], out: &mut Reply) -> Result<(), Refused> {
    match args[2] {
        word if is(word, "on") => {
            session.talk = Talk::On;
            out.ok();
        }
        word if is(word, "off") => session.talk = Talk::Off,
        word if is(word, "skip") => {
            if session.talk != Talk::Off {
                session.talk = Talk::SkipNext;
            }
        }
        _ => return Err(syntax()),
    }
    Ok(())
}

/// What a type of clients asks: whether they listen to channels. Nobody replicates at this door, so there
/// may be none.
fn listens(kind: &[u8]) -> Result<Option<bool>, Refused> {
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
) -> Result<(), Refused> {
    let mut clients = server.clients.all();
    match &args[2..] {
        [] => {}
        [word, kind] if is(word, "type") => {
            let listens = listens(kind)?;
            clients.retain(|client| Some(client.listens()) == listens);
        }
        [word, ids @ ..] if is(word, "id") && !ids.is_empty() => {
            let ids = ids
                .iter()
                .map(|id| plain_integer(id).ok_or_else(|| b"ERR Invalid client ID".to_vec()))
                .collect::<Result<Vec<i64>, Refused>>()?;
            let position = |id: u64| ids.iter().position(|&asked| asked as u64 == id);
            clients.retain(|client| position(client.id).is_some());
            clients.sort_by_key(|client| position(client.id));
        }
        _ => return Err(syntax()),
    }
    let mut text = String::new();
    for client in clients {
        let asks = if client.id == session.client.id { args } else { &[] };
        text += &client.line(session.batch.now(), asks);
        text.push('\n');
    }
    out.verbatim(&text);
    Ok(())
}

/// Ends what another client waits for, as if its time were over or in an error.
fn unblock(server: &Server, args: &[&[u8]], out: &mut Reply) -> Result<(), Refused> {
    let ending = match args[3..] {
        [] => Ending::Timeout,
        [word] if is(word, "timeout") => Ending::Timeout,
        [word] if is(word, "error") => Ending::Error,
        [_] => return Err(b"ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".to_vec()),
        _ => {
            let why = "ERR unknown subcommand or wrong number of arguments for '";
            return Err([why.as_bytes(), args[1], b"'. Try CLIENT HELP."].concat());
        }
    };
    let id = plain_integer(args[2]).ok_or_else(|| Fault::NotInteger.line())?;
    let client = u64::try_from(id).ok().and_then(|id| server.clients.find(id));
    let unblocked =
        client.is_some_and(|client| server.node.requests.unblock(&client.replies, ending));
    out.integer(i64::from(unblocked));
    Ok(())
}

/// Whom CLIENT KILL is after.
#[derive(Default)]
struct Wanted<'a> {
    id: Option<u64>,
    address: Option<&'a [u8]>,
    local: Option<&'a [u8]>,
    /// One of its [`listens`].
    kind: Option<Option<bool>>,
    with_me: bool,
}

impl<'a> Wanted<'a> {
    fn parse(filters: &[&'a [u8]]) -> Result<Wanted<'a>, Refused> {
        let mut wanted = Wanted::default();
        for filter in filters.chunks(2) {
            let [word, value] = *filter else { return Err(syntax()) };
            match word.to_ascii_lowercase().as_slice() {
                b"id" => match plain_integer(value) {
                    Some(id @ 1..) => wanted.id = Some(id as u64),
                    _ => return Err(b"ERR client-id should be greater than 0".to_vec()),
                },
                b"type" => wanted.kind = Some(listens(value)?),
                b"addr" => wanted.address = Some(value),
                b"laddr" => wanted.local = Some(value),
                b"user" if value == b"default" => {}
                b"user" => return Err([b"ERR No such user '", value, b"'"].concat()),
                b"skipme" if is(value, "yes") => wanted.with_me = false,
                b"skipme" if is(value, "no") => wanted.with_me = true,
                _ => return Err(syntax()),
            }
        }
        Ok(wanted)
    }

    fn is(&self, client: &Client) -> bool {
        let stands_at = |address: std::net::SocketAddr, asked: Option<&[u8]>| {
            asked.is_none_or(|asked| address.to_string().as_bytes() == asked)
        };
        self.kind.is_none_or(|listens| Some(client.listens()) == listens)
            && self.id.is_none_or(|id| client.id == id)
            && stands_at(client.address, self.address)
            && stands_at(client.local, self.local)
    }
}

fn kill(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), Refused> {
    // The old form names one address, and may name one's own.
    let old = args.len() == 3;
    let wanted = if old {
        Wanted { address: Some(args[2]), with_me: true, ..Wanted::default() }
    } else {
        Wanted::parse(&args[2..])?
    };
    let mut killed = 0;
    for client in server.clients.all().iter().filter(|client| wanted.is(client)) {
        if client.id != session.client.id {
            client.tell(Told::Close);
        } else if wanted.with_me {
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
    use crate::server::clients::Clients;

    fn parse<'a>(filters: &[&'a str]) -> Result<Wanted<'a>, String> {
        let filters: Vec<&[u8]> = filters.iter().map(|word| word.as_bytes()).collect();
        Wanted::parse(&filters).map_err(|text| String::from_utf8(text).expect("UTF-8"))
    }

    #[test]
    fn filters_are_joined_by_and() {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let client = Clients::default().enter(address(5000), address(6379), 3, UnixMs(0));
        for (filters, expected) in [
            (&["ID", "1"][..], true),
            (&["id", "2"], false),
            (&["addr", "127.0.0.1:5000", "laddr", "127.0.0.1:6379", "user", "default"], true),
            (&["addr", "127.0.0.1:5000", "id", "2"], false),
            (&["type", "normal", "skipme", "no"], true),
            (&["type", "pubsub"], false),
        ] {
            assert_eq!(parse(filters).map(|wanted| wanted.is(&client)), Ok(expected));
        }
    }

    #[test]
    fn filters_that_are_none() {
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
        assert!(is_plain(b"") && is_plain(b"worker-1"));
        for name in [&b"a b"[..], b"a\nb", b"\x7f", "ä".as_bytes()] {
            assert!(!is_plain(name));
        }
    }
}
