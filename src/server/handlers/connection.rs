//! Connection commands: PING, ECHO, SELECT, SWAPDB, WAIT, QUIT and RESET, and dispatch to HELLO and
//! AUTH.

use kvorum_command::key::database::parse_db_index;
use kvorum_command::spec::Spec;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::handler::Connection;
use kvorum_command::spec::parse::parse_i64;
use kvorum_command::table::error;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::database::Database;

use super::{auth, parse_timeout, persistence};
use crate::Server;
use crate::origin::ListenerRole;
use crate::session::{ReplyMode, Session};

const NO_SWAP: &str = "ERR SWAPDB is not supported: no two nodes could exchange databases at the same \
     moment, nothing was done";

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Connection,
    spec: &Spec,
    args: &[&[u8]],
    out: &mut Reply,
) {
    let done = match what {
        Connection::Ping => ping(session.is_subscriber_mode(), spec, args, out),
        Connection::Echo => {
            out.bulk(args[1]);
            Ok(())
        }
        Connection::Quit => {
            session.closing = true;
            // Invalidations that are redirected here from now on must be reported as lost.
            session.replies.close();
            out.ok();
            Ok(())
        }
        Connection::Reset => {
            session.unsubscribe_all(server);
            session.stop_monitor(server);
            session.stop_tracking(server);
            session.replies.take_pushes(&mut out.bytes);
            session.log_in_implicitly(server, None);
            // An export must not go on without its user.
            session.closing |= session.login.has_export;
            reset(session, out);
            Ok(())
        }
        Connection::Select => select(session, args, out),
        Connection::SwapDb => {
            out.error(NO_SWAP);
            Ok(())
        }
        Connection::Wait => wait(server, session, args, out),
        Connection::WaitAof => persistence::waitaof(server, session, args, out),
        Connection::Hello => {
            auth::hello(server, session, args, out);
            Ok(())
        }
        Connection::Auth => {
            auth::auth(server, session, args, out);
            Ok(())
        }
    };
    if let Err(error) = done {
        out.error(error.line());
    }
}

/// In RESP2 subscriber mode the reply is an array, because a client could mistake a plain reply for
/// part of a message.
fn ping<'a>(
    is_subscriber_mode: bool,
    spec: &Spec,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), CommandError<'a>> {
    match args {
        [_] | [_, _] if is_subscriber_mode => {
            out.array(2);
            out.bulk(b"pong");
            out.bulk(args.get(1).copied().unwrap_or_default());
        }
        [_] => out.simple("PONG"),
        [_, message] => out.bulk(message),
        _ => error::write_arity_error(spec, out),
    }
    Ok(())
}

/// Resets the connection to its initial state, except for its id and library information.
fn reset(session: &mut Session, out: &mut Reply) {
    session.protocol = Protocol::Resp2;
    session.replies.set_protocol(Protocol::Resp2);
    session.quorum_override = QuorumOverride::default();
    session.readonly = session.role == ListenerRole::Replica;
    session.touches = true;
    session.select(Database::FIRST);
    session.reply_mode = ReplyMode::On;
    session.end_multi();
    (session.writes, session.wrote_linear) = Default::default();
    let mut attributes = session.client.attributes.lock();
    attributes.name.clear();
    attributes.protocol = 2;
    attributes.readonly = session.readonly;
    attributes.no_evict = false;
    attributes.no_touch = false;
    out.simple("RESET");
}

fn select<'a>(
    session: &mut Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), CommandError<'a>> {
    let database = parse_db_index(args[1], session.settings.databases)?;
    session.select(database);
    out.ok();
    Ok(())
}

/// Runs WAIT. Every acknowledged write of this connection is on at least the smallest W that any
/// was sent with, so on W−1 replicas besides its coordinator; any other write got an error before
/// this reply. It blocks only to count the replicas of other regions, which no W includes.
fn wait<'a>(
    server: &Server,
    session: &mut Session,
    args: &[&'a [u8]],
    out: &mut Reply,
) -> Result<(), CommandError<'a>> {
    let wanted = usize::try_from(parse_i64(args[1])?).unwrap_or(0);
    let cluster = &server.node.cluster;
    let guaranteed =
        usize::from(session.writes.min_w.unwrap_or(cluster.quorum().w)).saturating_sub(1);
    match parse_timeout(args[2]) {
        Err(why) => out.error(why),
        Ok(_)
            if wanted > guaranteed
                && cluster.has_remote_replicas()
                && !session.may_have_written_linear(server) =>
        {
            persistence::wait_for_regions(server, session, wanted, guaranteed, args[2])
        }
        Ok(_) => out.integer(guaranteed as i64),
    }
    Ok(())
}
