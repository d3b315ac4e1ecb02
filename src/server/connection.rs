//! What a connection answers about itself: PING, ECHO, SELECT, SWAPDB, WAIT, QUIT, RESET, and the ways
//! to HELLO and AUTH.

use std::sync::atomic::Ordering;

use crate::command::key::database::index;
use crate::command::row::does::Connection;
use crate::command::row::fault::Fault;
use crate::command::row::number::integer;
use crate::command::row::spec::Spec;
use crate::command::table::refusal;
use crate::coordinator::contract::Override;
use crate::node::request::everywhere::ONE_DATABASE;
use crate::resp::reply::{Protocol, Reply};
use crate::ring::database::Database;
use crate::value::number::plain_integer;

use super::Server;
use super::greeting;
use super::saving;
use super::session::{Session, Talk};

const NO_SWAP: &str = "ERR SWAPDB is not supported: no two nodes could exchange databases at the same \
     moment, nothing was done";

/// Runs one of this file's commands.
pub(super) fn run(
    server: &Server,
    session: &mut Session,
    what: Connection,
    spec: &Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let done = match what {
        Connection::Ping => ping(session.only_listens(), spec, args, out),
        Connection::Echo => {
            out.bulk(args[1]);
            Ok(())
        }
        Connection::Quit => {
            session.closing = true;
            out.ok();
            Ok(())
        }
        Connection::Reset => {
            session.stop_listening(server);
            session.stop_watching(server);
            session.stop_caching(server);
            session.replies.take_pushes(&mut out.bytes);
            reset(session, out);
            Ok(())
        }
        Connection::Select => select(server, session, args, out),
        Connection::SwapDb => {
            out.error(NO_SWAP);
            Ok(())
        }
        Connection::Wait => wait(server, session, args, out),
        Connection::WaitAof => saving::wait(server, session, args, out),
        Connection::Hello => {
            greeting::hello(server, session, args, out);
            Ok(())
        }
        Connection::Auth => {
            greeting::auth(session, args, out);
            Ok(())
        }
    };
    if let Err(fault) = done {
        out.error(fault.line());
    }
}

/// In RESP2 a client that `only_listens` could take a plain reply for a part of a message.
fn ping<'a>(
    only_listens: bool,
    spec: &Spec,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), Fault<'a>> {
    match args {
        [_] | [_, _] if only_listens => {
            out.array(2);
            out.bulk(b"pong");
            out.bulk(args.get(1).copied().unwrap_or_default());
        }
        [_] => out.simple("PONG"),
        [_, message] => out.bulk(message),
        _ => refusal::arity(spec, out),
    }
    Ok(())
}

/// Makes the connection as it was when new; its number and what it said of its library stay.
fn reset(session: &mut Session, out: &mut Reply) {
    session.authenticated = session.settings.requirepass.is_none();
    session.protocol = Protocol::Resp2;
    session.replies.speak(Protocol::Resp2);
    session.asked = Override::default();
    session.readonly = false;
    session.touches = true;
    choose(session, Database::FIRST);
    session.talk = Talk::On;
    session.unit.clear();
    session.client.queued.store(-1, Ordering::Relaxed);
    (session.least_w, session.wrote_aside) = (None, false);
    let mut words = session.client.words.lock();
    words.name.clear();
    words.protocol = 2;
    words.readonly = false;
    words.no_evict = false;
    words.no_touch = false;
    out.simple("RESET");
}

fn select<'a>(
    server: &Server,
    session: &mut Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), Fault<'a>> {
    let database = index(args[1], session.settings.databases)?;
    if database != Database::FIRST && !server.node.links.all_know_databases() {
        out.error(ONE_DATABASE);
        return Ok(());
    }
    choose(session, database);
    out.ok();
    Ok(())
}

fn choose(session: &mut Session, database: Database) {
    session.database = database;
    session.client.words.lock().database = database;
}

/// Answers at once: every write of this connection that was acknowledged is held by the least W that any of
/// them was sent with, so by one less beside its coordinator; and one that was not has been answered with an
/// error before this reply. Waiting longer could only tell of copies that nobody promised.
fn wait<'a>(
    server: &Server,
    session: &Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), Fault<'a>> {
    integer(args[1])?;
    match plain_integer(args[2]) {
        None => out.error("ERR timeout is not an integer or out of range"),
        Some(..0) => out.error("ERR timeout is negative"),
        Some(_) => {
            let quorum = server.node.cluster.quorum();
            let least = session.least_w.unwrap_or(quorum.w);
            out.integer(i64::from(least) - 1);
        }
    }
    Ok(())
}
