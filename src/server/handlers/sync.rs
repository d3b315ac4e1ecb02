//! REPLCONF and SYNC, as far as `redis-cli --rdb` needs them: an [export](kvorum_transfer::export)
//! of the whole cluster, sent while it is made.
//!
//! ```text
//!  REPLCONF capa eof │ REPLCONF rdb-only 1 │ SYNC  ──▶  $EOF:mark │ RDB │ mark
//! ```
//!
//! No commands follow the file. A real replica, which would wait for them and go stale, does not
//! ask for `rdb-only`, and is rejected.

use std::collections::VecDeque;
use std::io::{self, BufWriter, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};

use crate::Server;
use crate::client_registry::CloseRequest;
use crate::session::{Session, SyncOptions};
use kvorum_command::key::database::KeyRewrite;
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::table::resolve;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_node::Node;
use kvorum_node::common::reply_queue::ReplyQueue;
use kvorum_node::common::{Request, Submitted};
use kvorum_rdb::Dialect;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;
use kvorum_ring::database::Database;
use kvorum_ring::layout::Layout;
use kvorum_runtime::task::RuntimeHandle;
use kvorum_runtime::thread;
use kvorum_runtime::warn;
use kvorum_transfer::connection::Requester;
use kvorum_transfer::export::export;
use kvorum_transfer::report::{ProgressDisplay, TransferReport};

const NO_REPLICAS: &str =
    "ERR Kvorum cannot have Redis replicas; SYNC serves only `redis-cli --rdb`";

const CHUNK_SIZE: usize = 64 << 10;

/// With more bytes waiting for the client, the export pauses.
const QUEUED_SIZE_MAX: usize = 1 << 20;
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) fn replconf(session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    let mut options = session.sync_options;
    for pair in args[1..].chunks(2) {
        match *pair {
            [name, value] if is_keyword(name, "capa") => {
                options.reads_end_mark |= is_keyword(value, "eof");
            }
            [name, value] if is_keyword(name, "rdb-only") => options.is_file_only = value == b"1",
            [name, _] => {
                return out
                    .error(format!("ERR Unrecognized REPLCONF option: {}", name.escape_ascii()));
            }
            _ => return out.error(CommandError::Syntax.line()),
        }
    }
    session.sync_options = options;
    out.ok();
}

pub(super) fn sync(server: &Server, session: &mut Session, out: &mut Reply) {
    let SyncOptions { is_file_only, reads_end_mark } = session.sync_options;
    if !is_file_only || !reads_end_mark {
        return out.error(NO_REPLICAS);
    }
    if session.settings.scan_own_slots && server.node.cluster.layout() == Layout::Spread {
        return out.error("ERR with scan-own-slots, use `kvorum export` instead");
    }
    let libraries = match server.node.executor.local.scripting.libraries() {
        (_, Some(error)) => return out.error(error),
        (libraries, None) => libraries.dump(),
    };
    let node = LocalRequester::new(server.node.clone(), session.settings.databases, libraries);
    let client = session.client.clone();
    let spawned = thread::spawn("kvorum-export", move || {
        let export = || node.runtime.clone().enter(|| send_export(node, &client.replies));
        // After a panic, too, the client must not wait for the rest.
        let sent = catch_unwind(AssertUnwindSafe(export));
        if let Err(error) = sent.unwrap_or_else(|_| Err(io::Error::other("it has panicked"))) {
            warn!(client = client.id, %error, "export for SYNC failed; closing the connection");
            client.request_close(CloseRequest::Kill);
        }
    });
    match spawned {
        // One export for each connection, or their bytes would mix.
        Ok(_) => session.sync_options.is_file_only = false,
        Err(why) => return out.error(format!("ERR cannot start the export: {why}")),
    }
    session.login.has_export = true;
    session.enable_pushes();
}

fn send_export(node: LocalRequester, replies: &ReplyQueue) -> io::Result<()> {
    let mark = format!("{:032x}{:08x}", fastrand::u128(..), fastrand::u32(..));
    let mut out = BufWriter::with_capacity(CHUNK_SIZE, PushWriter(replies));
    write!(out, "$EOF:{mark}\r\n")?;
    let mut report = TransferReport::new(Box::new(NoProgress), false);
    export(&mut [node], Dialect::Redis, &mut out, &mut report)?;
    out.write_all(mark.as_bytes())?;
    out.flush()
}

struct NoProgress;

impl ProgressDisplay for NoProgress {
    fn interval(&self) -> Duration {
        Duration::MAX
    }

    fn status(&mut self, _: &str) {}

    fn notice(&mut self, _: &str) {}
}

/// Sends bytes to a client as fast as it reads them.
struct PushWriter<'q>(&'q ReplyQueue);

impl Write for PushWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        while !self.0.is_closed() {
            if self.0.queued_push_size() < QUEUED_SIZE_MAX {
                let chunk = &bytes[..bytes.len().min(CHUNK_SIZE)];
                self.0.push_and_wake(&Bytes::copy_from_slice(chunk), usize::MAX);
                return Ok(chunk.len());
            }
            thread::sleep(QUEUE_POLL_INTERVAL);
        }
        Err(io::Error::other("the client has gone"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs the export's requests on this node, without a socket.
struct LocalRequester {
    node: Arc<Node>,
    runtime: RuntimeHandle,
    databases: u16,
    database: Database,
    /// The payload of FUNCTION DUMP.
    libraries: Vec<u8>,
    unsent: Vec<Vec<Vec<u8>>>,
    answered: VecDeque<RespValue>,
}

impl LocalRequester {
    fn new(node: Arc<Node>, databases: u16, libraries: Vec<u8>) -> LocalRequester {
        let (runtime, database) = (RuntimeHandle::current(), Database::FIRST);
        let (unsent, answered) = (Vec::new(), VecDeque::new());
        LocalRequester { node, runtime, databases, database, libraries, unsent, answered }
    }

    /// Runs all unsent requests as one batch.
    fn run_unsent(&mut self) -> io::Result<()> {
        let (node, queue) = (self.node.clone(), Arc::<ReplyQueue>::default());
        let (mut batch, mut out) =
            (node.executor.batch_for_session(&queue), Reply::new(Protocol::Resp2));
        node.executor.begin(&mut batch);
        for args in std::mem::take(&mut self.unsent) {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let submitted = self.run(&args, &mut out, |request, out| {
                node.submit(&mut batch, request, out, &queue).into()
            });
            if submitted == Submitted::Replied {
                queue.push(&out.bytes.split());
            }
        }
        self.runtime.block_on(async {
            node.executor.commit_batch(&mut batch).await.map_err(io::Error::other)?;
            while queue.drain(&mut out.bytes) > 0 {
                queue.ready().await;
            }
            io::Result::Ok(())
        })?;
        while let Some((reply, size)) =
            decode(&out.bytes, Protocol::Resp2).map_err(io::Error::other)?
        {
            self.answered.push_back(reply);
            out.bytes.advance(size);
        }
        Ok(())
    }

    /// Answers what a session would answer, and submits the rest.
    fn run(
        &mut self,
        args: &[&[u8]],
        out: &mut Reply,
        submit: impl FnOnce(&Request<'_>, &mut Reply) -> Submitted,
    ) -> Submitted {
        let spec = resolve(args).expect("an export sends valid commands");
        let (database, placement) = (self.database, self.node.cluster.key_placement());
        match spec.name {
            "function|dump" => out.bulk(&self.libraries),
            // Only a warning would name them, and none is shown.
            "ft._list" => out.array(0),
            "select" => match str::from_utf8(args[1]).ok().and_then(|it| it.parse::<u8>().ok()) {
                Some(number) if u16::from(number) < self.databases => {
                    self.database = Database(number);
                    out.ok();
                }
                _ => out.error("ERR DB index is out of range"),
            },
            _ => match KeyRewrite::for_request(spec, args, database, self.databases, placement) {
                Ok(renamed) => {
                    let request = Request {
                        spec,
                        args: &renamed.apply(args),
                        slot: None,
                        database,
                        protocol: Protocol::Resp2,
                        quorum_override: QuorumOverride::default(),
                        readonly: false,
                        touches: false,
                        session_tag: None,
                    };
                    return submit(&request, out);
                }
                Err(error) => out.error(error.line()),
            },
        }
        Submitted::Replied
    }
}

impl Requester for LocalRequester {
    fn send(&mut self, args: &[&[u8]]) {
        self.unsent.push(args.iter().map(|arg| arg.to_vec()).collect());
    }

    fn receive(&mut self) -> io::Result<RespValue> {
        if self.answered.is_empty() {
            self.run_unsent()?;
        }
        self.answered.pop_front().ok_or_else(|| io::Error::other("a reply is missing"))
    }
}
