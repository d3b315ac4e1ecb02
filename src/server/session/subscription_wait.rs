//! Holds a connection's output until the other nodes know of its subscriptions.
//!
//! Its next requests run meanwhile. Celery sends SUBSCRIBE, and starts a task on another connection
//! without reading the reply. It would miss the result if that SUBSCRIBE waited behind an earlier one.

use std::io;
use std::pin::Pin;

use bytes::BytesMut;
use tokio::io::AsyncReadExt;

use kvorum_net::stream::{StreamReader, StreamWriter};
use kvorum_resp::reply::Reply;

use super::pipeline::WRITE_EARLY;
use super::{READ_SIZE, Session};
use crate::Server;

/// The wait for one change of the subscriptions.
#[derive(Default)]
pub(super) struct SubscriptionWait<'s> {
    synced: Option<Pin<Box<dyn Future<Output = ()> + Send + 's>>>,
    /// So many bytes of the output wait for no later change.
    output_size: usize,
}

impl<'s> SubscriptionWait<'s> {
    #[inline]
    pub(super) fn is_needed(&self, session: &Session) -> bool {
        self.synced.is_some() || session.subscriptions.unconfirmed_change.is_some()
    }

    /// Waits until all of `out` may be written. Returns `true` earlier if it has read into `input`.
    pub(super) async fn wait_or_read(
        &mut self,
        (server, session): (&'s Server, &mut Session),
        (reader, input, mut may_read): (&mut StreamReader, &mut BytesMut, bool),
        (writer, out): (&mut StreamWriter, &mut Reply),
    ) -> io::Result<bool> {
        may_read &= input.len() < READ_SIZE && out.bytes.len() < WRITE_EARLY;
        loop {
            let synced = match &mut self.synced {
                Some(synced) => synced,
                None => {
                    let change = session.subscriptions.unconfirmed_change.take();
                    let Some(change) = change else { return Ok(false) };
                    self.output_size = out.bytes.len();
                    self.synced.insert(Box::pin(server.node.pubsub.wait_until_synced(change)))
                }
            };
            input.reserve(READ_SIZE);
            tokio::select! {
                biased;
                () = synced => self.synced = None,
                read = reader.read_buf(input), if may_read => {
                    let count = read.unwrap_or(0);
                    if count > 0 {
                        server.node.metrics().total_net_input_bytes.add(count as u64);
                        server.node.metrics().total_reads_processed.bump();
                        return Ok(true);
                    }
                    (session.is_read_closed, may_read) = (true, false);
                }
            }
            if self.synced.is_none() && session.subscriptions.unconfirmed_change.is_some() {
                let later = out.bytes.split_off(self.output_size);
                session.write(server, writer, out)?;
                out.bytes.unsplit(later);
            }
        }
    }
}
