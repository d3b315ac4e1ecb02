//! `kvorum health`: liveness and readiness probes as an exit code, for containers and service
//! managers where no other client is installed.
//!
//! ```text
//!  connect ──▶ PING ─────▶ "+PONG" or "-NOAUTH …": alive              0
//!     │          ├───────▶ "-LOADING …": replaying its log            0, with --ready 1
//!     │          └───────▶ refused, closed, timeout, anything else    1
//!     └ --ready ▶ KV.READY ▶ "+READY"                                 0
//!                     └───▶ "-NOTREADY …": with the reason            1
//! ```
//!
//! `--coordinator` is `--ready` with `KV.READY COORDINATOR`.
//!
//! PING is sent without a password, and `-NOAUTH` proves liveness too, as does a rejection for
//! `maxclients`. A node that is replaying its log is healthy: restarting it would start the replay
//! again, forever.
//!
//! Invariant: one timeout covers the whole probe, except the lookup of the host's name.

use std::io::{self, ErrorKind};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use kvorum_resp::value::RespValue;
use kvorum_runtime::host::{print_error, print_line};
use kvorum_runtime::time::Instant;

use kvorum_net::blocking::Timeout;

use super::client::{Client, explain_error, explain_timeout, node_address, node_args};

/// Timeout for the whole probe, from connecting to the reply.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const AFTER_HELP: &str = "A node that is still loading its log counts as healthy, because it must not be restarted; \
     it answers clients with -LOADING. With --ready the exit code is 0 only if the node can serve \
     reads and writes of its keys now, even if other nodes are down; otherwise it is 1, and the \
     reason is printed. Printing the reason needs the client password, which is read from \
     KVORUM_CLI_PASSWORD.";

/// The command-line definition of `kvorum health`.
pub(crate) fn health_command() -> Command {
    let ready = Arg::new("ready").long("ready").action(ArgAction::SetTrue);
    let coordinator = Arg::new("coordinator").long("coordinator").action(ArgAction::SetTrue);
    Command::new("health")
        .about("Check that a node is alive: exit code 0 if it answers, 1 if not")
        .after_help(AFTER_HELP)
        .args(node_args("The node's host"))
        .arg(ready.help("Check readiness: whether clients should be sent to the node"))
        .arg(coordinator.help(
            "Check that the node is ready and coordinates or leads, so that its clients save a hop",
        ))
}

/// Probes the node once.
pub(crate) fn run_health(flags: &ArgMatches) -> ExitCode {
    let (host, port) = node_address(flags);
    let wants_coordinator = flags.get_flag("coordinator");
    let wants_ready = wants_coordinator || flags.get_flag("ready");
    let request: &[&str] =
        if wants_coordinator { &["KV.READY", "COORDINATOR"] } else { &["KV.READY"] };
    let state = match probe((host, port), PROBE_TIMEOUT, wants_ready.then_some(request)) {
        Ok(reply) => HealthState::of(&reply).ok_or_else(|| match &reply {
            RespValue::Error(text) => {
                format!("rejects the probe: {}", explain_error(text).replace(char::is_control, "?"))
            }
            _ => format!("sent an unexpected reply: {reply:?}"),
        }),
        Err(why) => Err(format!("does not answer: {}", explain_timeout(why, PROBE_TIMEOUT))),
    };
    let message = match state {
        Ok(HealthState::Loading) if wants_ready => Err("is still loading its log".to_owned()),
        Ok(HealthState::Loading) => Ok("is loading its log"),
        Ok(HealthState::Full) if wants_ready => Err("has reached maxclients".to_owned()),
        Ok(HealthState::Full) => Ok("answers, but has reached maxclients"),
        Ok(HealthState::Alive) if wants_ready => {
            Err("does not say whether it is ready; give the password in KVORUM_CLI_PASSWORD"
                .to_owned())
        }
        Ok(HealthState::Alive) => Ok("answers"),
        Ok(HealthState::Ready) if wants_coordinator => Ok("is ready, and coordinates"),
        Ok(HealthState::Ready) => Ok("is ready"),
        Ok(HealthState::NotReady(why)) => Err(format!("is not ready: {why}")),
        Err(why) => Err(why),
    };
    match message {
        Ok(message) => {
            // A closed standard output does not make the node unhealthy.
            let _ = print_line(format_args!("{host}:{port} {message}"));
            ExitCode::SUCCESS
        }
        Err(why) => {
            print_error(format_args!("kvorum: {host}:{port} {why}"));
            ExitCode::FAILURE
        }
    }
}

/// The state of a healthy node.
#[derive(Clone, PartialEq, Eq, Debug)]
enum HealthState {
    /// It responds to clients.
    Alive,
    /// It responds, but only to reject further clients. A restart would not cure those that leak
    /// connections.
    Full,
    /// It serves reads and writes.
    Ready,
    /// It is not ready, for this reason.
    NotReady(String),
    /// It is replaying its log.
    Loading,
}

impl HealthState {
    /// Interprets the reply to PING or KV.READY. `None` if the node is unhealthy or is not a Kvorum
    /// node.
    fn of(reply: &RespValue) -> Option<HealthState> {
        match reply {
            RespValue::Simple(text) if text == "PONG" => Some(HealthState::Alive),
            RespValue::Simple(text) if text == "READY" => Some(HealthState::Ready),
            RespValue::Error(text) if text.starts_with(b"NOAUTH ") => Some(HealthState::Alive),
            RespValue::Error(text) if text.starts_with(b"ERR max number of clients") => {
                Some(HealthState::Full)
            }
            RespValue::Error(text) if text.starts_with(b"NOTREADY ") => {
                Some(HealthState::NotReady(String::from_utf8_lossy(&text[9..]).into_owned()))
            }
            // It has not joined a cluster yet.
            RespValue::Error(text) if text.starts_with(b"CLUSTERDOWN ") => {
                Some(HealthState::NotReady(String::from_utf8_lossy(&text[12..]).into_owned()))
            }
            RespValue::Error(text) if text.starts_with(b"LOADING ") => Some(HealthState::Loading),
            _ => None,
        }
    }
}

/// Returns the reply to PING, or to the request for `readiness` if there is one.
fn probe(
    (host, port): (&str, u16),
    timeout: Duration,
    readiness: Option<&[&str]>,
) -> io::Result<RespValue> {
    let open = |within| Client::open(host, port, Timeout::Until(Instant::after(within)));
    let Some(request) = readiness else {
        return match open(timeout / 2).and_then(|mut client| client.round_trip(&["PING"])) {
            // CLIENT PAUSE holds up everything but KV.READY, any reply to which proves liveness.
            Err(why) if matches!(why.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                open(timeout / 2)?
                    .round_trip(&["KV.READY"])
                    .map(|_| RespValue::Simple("PONG".into()))
            }
            reply => reply,
        };
    };
    let mut client = open(timeout)?;
    // A failed AUTH only costs the reason.
    match client.authenticate()? {
        Some(reply) if HealthState::of(&reply) == Some(HealthState::Full) => Ok(reply),
        _ => client.round_trip(request),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::io::Read;
    use std::io::Write;
    use std::net::TcpListener;
    use std::thread;

    /// Probes a mock node that sends these pieces and then nothing more.
    fn probe_mock(pieces: &'static [&'static [u8]], closes: bool) -> io::Result<RespValue> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let node = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 14];
            stream.read_exact(&mut request).unwrap();
            assert_eq!(request, *b"*1\r\n$4\r\nPING\r\n");
            for piece in pieces {
                // The client may have disconnected already.
                let _ = stream.write_all(piece);
            }
            (!closes).then_some(stream)
        });
        let learned = probe(("127.0.0.1", port), Duration::from_millis(500), None);
        node.join().unwrap();
        learned
    }

    #[test]
    fn known_replies_map_to_health_states() {
        let state = |pieces: &'static [&'static [u8]]| {
            HealthState::of(&probe_mock(pieces, false).expect("an answer"))
        };
        assert_eq!(state(&[b"+PONG\r\n"]), Some(HealthState::Alive));
        assert_eq!(state(&[b"+PO", b"NG\r", b"\n"]), Some(HealthState::Alive));
        assert_eq!(state(&[b"-NOAUTH Authentication required.\r\n"]), Some(HealthState::Alive));
        assert_eq!(state(&[b"+READY\r\n"]), Some(HealthState::Ready));
        assert_eq!(
            state(&[b"-NOTREADY it waits\r\n"]),
            Some(HealthState::NotReady("it waits".to_owned()))
        );
        const DOWN: &[u8] = b"-CLUSTERDOWN it waits\r\n";
        assert_eq!(state(&[DOWN]), Some(HealthState::NotReady("it waits".to_owned())));
        const LOADING: &[u8] = b"-LOADING Redis is loading the dataset in memory\r\n";
        assert_eq!(state(&[LOADING]), Some(HealthState::Loading));
    }

    #[test]
    fn full_node_is_alive_and_other_replies_are_unhealthy() {
        let full = probe_mock(&[b"-ERR max number of clients reached\r\n"], true).unwrap();
        assert_eq!(HealthState::of(&full), Some(HealthState::Full));
        assert_eq!(HealthState::of(&probe_mock(&[b"-ERR other\r\n"], true).unwrap()), None);
        assert!(probe_mock(&[&[b'x'; 4096]], false).is_err(), "no reply at all");
        assert!(probe_mock(&[b"+", &[b'x'; 4096]], false).is_err(), "a line without end");
        assert_eq!(probe_mock(&[b"+PONG"], true).unwrap_err().kind(), ErrorKind::UnexpectedEof);
        assert!(probe_mock(&[b"+PONG"], false).is_err(), "a node that stops in mid-line");
        let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
        assert!(probe(("127.0.0.1", port), Duration::from_millis(500), None).is_err());
    }

    #[test]
    fn command_definition_is_valid() {
        health_command().debug_assert();
    }
}
