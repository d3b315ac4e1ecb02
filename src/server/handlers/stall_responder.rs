//! Answers probes and status requests while the disk has stalled.
//!
//! The runtime's threads call write(2) themselves, so all of them may be stuck. New connections
//! then begin on a standby thread, and move to the runtime with their first request that needs it.
//!
//! Invariant: the standby thread never waits for the disk, or for a lock whose holder may.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;

use crate::Server;
use crate::client_registry::CloseRequest;
use crate::origin::ConnectionOrigin;
use crate::session::{self, Session, SessionPrelude};
use kvorum_command::spec::handler::Info;
use kvorum_command::table::resolve;
use kvorum_net::stream::Stream;
use kvorum_resp::reply::Reply;
use kvorum_resp::scanner::RequestScanner;
use kvorum_runtime::task::{spawn, spawn_blocking, yield_to_queue};
use kvorum_runtime::time::timeout;

use super::key_visibility::limited_reader;
use super::{info, kv_diagnose, kv_status};

/// Commands that touch only their connection.
const CONNECTION_COMMANDS: [&str; 7] =
    ["ping", "auth", "hello", "select", "client|setinfo", "client|setname", "command|docs"];

/// Commands that report on the node.
const REPORT_COMMANDS: [&str; 4] = ["info", "kv.diagnose", "kv.status", "kv.ready"];

/// A longer request is left to the runtime, which enforces the limits on input.
const INPUT_SIZE_MAX: usize = 64 << 10;

/// A report that takes longer is assumed to wait for the disk.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs `report`, which takes locks, on another thread. `None` if it is stuck.
pub async fn try_report<T: Send + 'static>(
    server: &Arc<Server>,
    report: impl FnOnce(&Server) -> T + Send + 'static,
) -> Option<T> {
    let server = server.clone();
    let attempt = async {
        let permit = server.report_threads.clone().acquire_owned().await.ok()?;
        let (report, _permit) = spawn_blocking(move || (report(&server), permit)).await.ok()?;
        Some(report)
    };
    timeout(REPORT_TIMEOUT, attempt).await.ok().flatten()
}

/// Closes the clients' connections whenever the node steps down, as its death would. Those of
/// monitoring tools stay.
pub(crate) async fn disconnect_loop(server: Arc<Server>) {
    let disk = &server.node.cluster.disk;
    loop {
        disk.wait_for(|status| status.has_stepped_down()).await;
        for client in server.clients.all() {
            let is_plain = matches!(&*client.flags(), "N" | "U");
            let last = client.attributes.lock().command;
            let is_monitoring = last == "NULL" || REPORT_COMMANDS.contains(&last);
            if !(is_plain && is_monitoring) {
                client.request_close(CloseRequest::Kill);
            }
        }
        disk.wait_for(|status| !status.has_stepped_down()).await;
    }
}

/// Runs a new connection on the current thread, until it must move to the runtime.
pub(crate) async fn run_session(server: Arc<Server>, stream: Stream, origin: ConnectionOrigin) {
    let runtime = server.runtime.clone();
    let (request_move, move_requested) = oneshot::channel();
    let prelude: SessionPrelude = Box::new(|server, session, mut stream| {
        Box::pin(async move {
            let input = answer_requests(server, session, &mut stream).await?;
            let _ = request_move.send(());
            // The next poll is on the runtime.
            yield_to_queue().await;
            Ok((stream.move_to_current_runtime()?, input))
        })
    });
    let mut running = Box::pin(session::run(server, stream, origin, Some(prelude)));
    tokio::select! {
        biased;
        Ok(()) = move_requested => drop(runtime.enter(|| spawn(running))),
        () = &mut running => {}
    }
}

/// Returns the unprocessed input once the connection needs the runtime, or the stall has ended.
async fn answer_requests(
    server: &Arc<Server>,
    session: &mut Session,
    stream: &mut Stream,
) -> io::Result<BytesMut> {
    let (mut scanner, mut input) = (RequestScanner::new(), BytesMut::new());
    loop {
        match scanner.scan(&input, &session.limits()) {
            Ok(Some(size)) => {
                let args = scanner.arguments().slices(&input).into_vec();
                let Some(reply) = answer(server, session, &args).await else { return Ok(input) };
                stream.writer.write_all(&reply.bytes).await?;
                input.advance(size);
            }
            Ok(None) if input.len() <= INPUT_SIZE_MAX => tokio::select! {
                biased;
                () = server.node.cluster.disk.wait_for(|it| !it.verdict.is_stalled) => return Ok(input),
                count = stream.reader.read_buf(&mut input) => if count? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                },
            },
            Ok(None) | Err(_) => return Ok(input),
        }
    }
}

/// The reply to a request, unless it needs the runtime.
async fn answer(server: &Arc<Server>, session: &mut Session, args: &[&[u8]]) -> Option<Reply> {
    if args.is_empty() || session.client.close_request().is_some() || !session.refresh_user(server)
    {
        return None;
    }
    let (spec, mut out) = (resolve(args).ok()?, Reply::new(session.protocol));
    match session.admit(server, spec, args) {
        Err(rejection) => session.reject(server, rejection, (spec, args), &mut out),
        Ok(()) if REPORT_COMMANDS.contains(&spec.name) => {
            out = report(server, session, spec.name, args).await;
        }
        Ok(()) if CONNECTION_COMMANDS.contains(&spec.name) => {
            session.run(server, spec, args, None, session.quorum_override, &mut out);
        }
        Ok(()) => return None,
    }
    Some(out)
}

/// Runs one of [`REPORT_COMMANDS`]. If it is stuck, the reply says only that the disk has stalled.
async fn report(
    server: &Arc<Server>,
    session: &mut Session,
    name: &'static str,
    args: &[&[u8]],
) -> Reply {
    let (client, is_authenticated) = (session.client.clone(), session.is_authenticated());
    let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
    let (reader, mut out) = (limited_reader(session), Reply::new(session.protocol));
    let full = try_report(server, move |server| {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        match name {
            "info" => info::run(server, &client, Info::Info, &args, &mut out),
            "kv.diagnose" => kv_diagnose::run_alone(server, reader.as_deref(), &mut out),
            "kv.status" => kv_status::run(server, &mut out),
            _ => kv_status::ready(server, is_authenticated, &mut out),
        }
        out
    });
    full.await.unwrap_or_else(|| {
        let mut out = Reply::new(session.protocol);
        match name {
            _ if !is_authenticated => out.error("NOTREADY authenticate to see the reason"),
            "info" => out.verbatim(&info::report_of_stall(server)),
            _ => out.error("NOTREADY this node waits for its disk, which has stalled"),
        }
        out
    })
}
