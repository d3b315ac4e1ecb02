//! The TLS state of one connection: bytes in, bytes out. It touches no socket, so the lock that a
//! reader and a writer share is never held during a system call.

use std::fmt;
use std::io::{self, BufRead, ErrorKind, IoSlice, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
use rustls::Connection;

/// The most that one call encrypts, so that a large frame is never copied as a whole.
const ENCRYPT_SIZE_MAX: usize = 256 << 10;

/// The first byte of a TLS handshake.
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;

/// One end of a TLS session.
pub struct TlsSession {
    connection: Mutex<Connection>,
    has_peer_closed: AtomicBool,
}

impl fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsSession(…)")
    }
}

impl TlsSession {
    pub fn new(connection: impl Into<Connection>) -> TlsSession {
        let mut connection = connection.into();
        connection.set_buffer_limit(Some(ENCRYPT_SIZE_MAX));
        TlsSession { connection: Mutex::new(connection), has_peer_closed: AtomicBool::new(false) }
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.connection.lock().is_handshaking()
    }

    /// Whether the other end has sent close_notify.
    pub(crate) fn has_peer_closed(&self) -> bool {
        self.has_peer_closed.load(Ordering::Relaxed)
    }

    /// The verified certificate of the other end, if it has presented one.
    pub fn peer_certificate(&self) -> Option<Vec<u8>> {
        Some(self.connection.lock().peer_certificates()?.first()?.to_vec())
    }

    /// A value that both ends of this session share, and no other session or `label` has (RFC 8446,
    /// section 7.5).
    pub fn exporter(&self, label: &[u8]) -> io::Result<[u8; 32]> {
        self.connection.lock().export_keying_material([0; 32], label, None).map_err(invalid)
    }

    /// Encrypts the start of `parts` into as few records as possible, and appends those to
    /// `records`. Returns how many bytes it took.
    pub fn encrypt(&self, parts: &[IoSlice<'_>], records: &mut BytesMut) -> io::Result<usize> {
        let mut connection = self.connection.lock();
        let taken = connection.writer().write_vectored(parts)?;
        drain(&mut connection, records)?;
        Ok(taken)
    }

    /// Appends the records that TLS itself wants to send: its handshake, or an alert.
    pub(crate) fn take_pending(&self, records: &mut BytesMut) -> io::Result<()> {
        drain(&mut self.connection.lock(), records)
    }

    /// Appends close_notify.
    pub fn close(&self, records: &mut BytesMut) -> io::Result<()> {
        self.connection.lock().send_close_notify();
        self.take_pending(records)
    }

    /// Takes received bytes, which may end inside a record, and passes the content of the complete
    /// records to `on_plain`. What follows close_notify is ignored.
    pub(crate) fn decrypt(
        &self,
        mut records: &[u8],
        mut on_plain: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let mut connection = self.connection.lock();
        while !records.is_empty() && connection.read_tls(&mut records)? > 0 {
            let state = connection.process_new_packets().map_err(invalid)?;
            self.has_peer_closed.store(state.peer_has_closed(), Ordering::Relaxed);
            let (mut left, mut reader) = (state.plaintext_bytes_to_read(), connection.reader());
            while left > 0 {
                let bytes = reader.fill_buf()?;
                let count = bytes.len();
                on_plain(bytes);
                reader.consume(count);
                left -= count;
            }
        }
        Ok(())
    }
}

fn drain(connection: &mut Connection, records: &mut BytesMut) -> io::Result<()> {
    while connection.wants_write() {
        connection.write_tls(&mut records.writer())?;
    }
    Ok(())
}

/// An error of TLS, as one of its connection.
pub fn invalid(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, ServerConnection};

    use kvorum_config::tls::peer::PeerTlsConfig;

    use super::*;

    fn connected_pair() -> [TlsSession; 2] {
        let PeerTlsConfig { acceptor, initiator } = PeerTlsConfig::with_temporary_key().unwrap();
        let ends = [
            TlsSession::new(ClientConnection::new(initiator, "n".try_into().unwrap()).unwrap()),
            TlsSession::new(ServerConnection::new(acceptor).unwrap()),
        ];
        for from in [0, 1, 0] {
            let mut records = BytesMut::new();
            ends[from].take_pending(&mut records).unwrap();
            ends[1 - from].decrypt(&records, |_| {}).unwrap();
        }
        ends
    }

    fn encrypted(sender: &TlsSession, bytes: &[u8]) -> BytesMut {
        let mut records = BytesMut::new();
        assert_eq!(sender.encrypt(&[IoSlice::new(bytes)], &mut records).unwrap(), bytes.len());
        records
    }

    /// The acceptor of a gossip connection never writes, so it never answers a key update.
    #[test]
    fn one_way_traffic_survives_key_updates_and_any_split() {
        let [sender, receiver] = connected_pair();
        for round in 0..100 {
            sender.connection.lock().refresh_traffic_keys().unwrap();
            let (sent, mut received) = (vec![round as u8; 1 + round * 400], BytesMut::new());
            for piece in encrypted(&sender, &sent).chunks(1 + round * round) {
                receiver.decrypt(piece, |bytes| received.extend_from_slice(bytes)).unwrap();
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn altered_or_replayed_record_is_rejected() {
        let ([sender, receiver], mut received) = (connected_pair(), BytesMut::new());
        let mut altered = encrypted(&sender, b"value");
        altered[6] ^= 1;
        assert!(receiver.decrypt(&altered, |bytes| received.extend_from_slice(bytes)).is_err());
        let [sender, receiver] = connected_pair();
        assert!(
            receiver
                .decrypt(&encrypted(&sender, b"once").repeat(2), |bytes| received
                    .extend_from_slice(bytes))
                .is_err()
        );
        assert!(received.len() <= 4);
    }
}
