//! The thread that stays attached to one primary, and spools its snapshot and stream as fast as
//! they arrive. A slow cluster therefore never fills the primary's output buffer.

use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Write};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use socket2::Socket;

use kvorum_net::blocking::Timeout;

use super::about;
use super::connection::SILENCE_MAX;
use super::psync::{SyncAnswer, acknowledge, await_snapshot, copy_snapshot, request_sync};
use super::source::{LiveServer, SlotRanges};
use super::spool::{SegmentWriter, SpoolDir};
use super::target::diverged;
use kvorum_net::resp_connection::{RespConnection, closed};

const ACK_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// The kind of the error for a source that does not allow PSYNC. No socket or file returns it here.
pub(super) const PSYNC_FORBIDDEN: ErrorKind = ErrorKind::ArgumentListTooLong;

/// What a receiver reports.
pub(super) enum ReceiverEvent {
    /// A shard's snapshot is on disk. It stands for this offset of the stream with this id.
    Snapshot {
        shard: usize,
        id: String,
        offset: u64,
    },
    /// A shard's stream goes on under a new id.
    NewId {
        shard: usize,
        id: String,
    },
    Notice(String),
    /// The receiver has ended.
    Failed(io::Error),
}

/// What a receiver shares with the thread that applies its stream.
#[derive(Default)]
pub(super) struct ReceiverStatus {
    /// The bytes of the snapshot that have arrived.
    pub(super) snapshot_size: AtomicU64,
    /// The offset up to which the stream is spooled.
    pub(super) received: AtomicU64,
    pub(super) is_attached: AtomicBool,
    is_stopped: AtomicBool,
    socket: Mutex<Option<Socket>>,
}

impl ReceiverStatus {
    /// Makes the receiver end soon.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        if let Some(socket) = self.socket.lock().take() {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }
}

pub(super) struct StreamReceiver<'a> {
    pub(super) source: &'a LiveServer,
    pub(super) spool: &'a SpoolDir,
    pub(super) shard: usize,
    pub(super) slots: SlotRanges,
    /// The id of the stream and its spool, once the snapshot is here.
    pub(super) stream: Option<(String, SegmentWriter<'a>)>,
    pub(super) status: &'a ReceiverStatus,
    pub(super) events: Sender<ReceiverEvent>,
    /// The thread to wake when something has arrived.
    pub(super) consumer: Thread,
}

/// Why a link ended.
enum LinkError {
    /// Another connection may do better.
    Lost(io::Error),
    Final(ReceiverEvent),
}

impl From<io::Error> for LinkError {
    fn from(why: io::Error) -> LinkError {
        match why.kind() {
            ErrorKind::PermissionDenied => LinkError::Final(ReceiverEvent::Failed(why)),
            _ => LinkError::Lost(why),
        }
    }
}

/// A snapshot's file. It remembers its own failure, to tell that from a failure of the link.
struct SnapshotFile<'a> {
    file: File,
    size: &'a AtomicU64,
    has_failed: bool,
}

impl Write for SnapshotFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes).inspect_err(|_| self.has_failed = true)?;
        self.size.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.sync_all()
    }
}

fn disk_error(spool: &SpoolDir, why: io::Error) -> LinkError {
    LinkError::Final(ReceiverEvent::Failed(about(spool.path().display(), why)))
}

impl StreamReceiver<'_> {
    /// Receives until it is stopped or has failed.
    pub(super) fn run(mut self) {
        let mut is_announced = false;
        while !self.status.is_stopped() {
            let outcome = self.attach();
            is_announced &= !self.status.is_attached.swap(false, Ordering::Relaxed);
            match outcome {
                Err(LinkError::Final(event)) => return self.report(event),
                Err(LinkError::Lost(why)) if !is_announced => {
                    self.report(ReceiverEvent::Notice(format!(
                        "lost the source ({why}); retrying"
                    )));
                    is_announced = true;
                }
                _ => {}
            }
            if !self.status.is_stopped() {
                thread::sleep(RECONNECT_DELAY);
            }
        }
    }

    fn report(&self, event: ReceiverEvent) {
        let _ = self.events.send(event);
        self.consumer.unpark();
    }

    fn attach(&mut self) -> Result<(), LinkError> {
        let mut connection = self.source.connect_to_primary(&self.slots)?;
        *self.status.socket.lock() = Some(connection.stream().clone_socket()?);
        if self.status.is_stopped() {
            return Ok(());
        }
        let from = self.stream.as_ref().map(|(id, writer)| (id.as_str(), writer.end()));
        match (request_sync(&mut connection, from)?, &mut self.stream) {
            (SyncAnswer::Forbidden(why), _) => {
                return Err(LinkError::Final(ReceiverEvent::Failed(io::Error::new(
                    PSYNC_FORBIDDEN,
                    why,
                ))));
            }
            (SyncAnswer::Full { id, offset }, None) => {
                self.save_snapshot(&mut connection, id, offset)?
            }
            (SyncAnswer::Full { .. }, Some(_)) => {
                let why = diverged("the source cannot continue its replication stream");
                return Err(LinkError::Final(ReceiverEvent::Failed(why)));
            }
            (SyncAnswer::Continue { id: Some(id) }, Some((known, _))) if id != *known => {
                known.clone_from(&id);
                self.report(ReceiverEvent::NewId { shard: self.shard, id });
            }
            (SyncAnswer::Continue { .. }, _) => {}
        }
        self.status.is_attached.store(true, Ordering::Relaxed);
        self.spool_stream(&mut connection)
    }

    fn save_snapshot(
        &mut self,
        connection: &mut RespConnection,
        id: String,
        offset: u64,
    ) -> Result<(), LinkError> {
        let (spool, size) = (self.spool, &self.status.snapshot_size);
        let end = await_snapshot(connection)?;
        let file = File::create(spool.snapshot_path(self.shard));
        let file = file.map_err(|why| disk_error(spool, why))?;
        size.store(0, Ordering::Relaxed);
        let mut snapshot = SnapshotFile { file, size, has_failed: false };
        match copy_snapshot(connection, &end, &mut snapshot) {
            Err(why) if snapshot.has_failed => return Err(disk_error(spool, why)),
            copied => copied?,
        }
        let writer = snapshot.flush().and_then(|()| spool.begin_stream(self.shard, offset));
        self.stream = Some((id.clone(), writer.map_err(|why| disk_error(spool, why))?));
        self.status.received.store(offset, Ordering::Relaxed);
        self.report(ReceiverEvent::Snapshot { shard: self.shard, id, offset });
        Ok(())
    }

    fn spool_stream(&mut self, connection: &mut RespConnection) -> Result<(), LinkError> {
        let Some((_, writer)) = &mut self.stream else { return Ok(()) };
        connection.stream().timeout = Timeout::Each(ACK_INTERVAL);
        let (mut acknowledged_at, mut heard_at) = (None::<Instant>, Instant::now());
        while !self.status.is_stopped() {
            if acknowledged_at.is_none_or(|at| at.elapsed() >= ACK_INTERVAL) {
                acknowledge(connection, writer.end())?;
                acknowledged_at = Some(Instant::now());
            }
            let bytes = match connection.frames.fill_buf() {
                Ok([]) => return Err(closed().into()),
                Ok(bytes) => bytes,
                Err(why)
                    if why.kind() == ErrorKind::TimedOut && heard_at.elapsed() < SILENCE_MAX =>
                {
                    continue;
                }
                Err(why) => return Err(why.into()),
            };
            let count = bytes.len();
            writer.append(bytes).map_err(|why| disk_error(self.spool, why))?;
            connection.frames.consume(count);
            heard_at = Instant::now();
            self.status.received.store(writer.end(), Ordering::Relaxed);
            self.consumer.unpark();
        }
        Ok(())
    }
}
