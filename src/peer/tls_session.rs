//! The TLS state of one connection between nodes: bytes in, bytes out. It touches no socket, so the
//! lock that a link's reader and writer share is never held during a system call.

use std::fmt;
use std::io::{self, BufRead, ErrorKind, IoSlice, Write};

use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
use rustls::Connection;

/// The most that one call encrypts, so that a large frame is never copied as a whole.
const ENCRYPT_SIZE_MAX: usize = 256 << 10;

/// Separates this use of the session's keying material from any other (RFC 8446, section 7.5).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-kvorum-peer-proof";

/// One end of a TLS session.
pub struct TlsSession(Mutex<Connection>);

impl fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsSession(…)")
    }
}

impl TlsSession {
    pub(super) fn new(connection: impl Into<Connection>) -> TlsSession {
        let mut connection = connection.into();
        connection.set_buffer_limit(Some(ENCRYPT_SIZE_MAX));
        TlsSession(Mutex::new(connection))
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.0.lock().is_handshaking()
    }

    /// A value that both ends of this session share, and no other session has.
    pub(super) fn exporter(&self) -> io::Result<[u8; 32]> {
        self.0.lock().export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(invalid)
    }

    /// Encrypts the start of `parts` into as few records as possible, and appends those to
    /// `records`. Returns how many bytes it took.
    pub(super) fn encrypt(
        &self,
        parts: &[IoSlice<'_>],
        records: &mut BytesMut,
    ) -> io::Result<usize> {
        let mut connection = self.0.lock();
        let taken = connection.writer().write_vectored(parts)?;
        drain(&mut connection, records)?;
        Ok(taken)
    }

    /// Appends the records that TLS itself wants to send: its handshake, or an alert.
    pub(super) fn take_pending(&self, records: &mut BytesMut) -> io::Result<()> {
        drain(&mut self.0.lock(), records)
    }

    /// Takes received bytes, which may end inside a record, and appends the content of the complete
    /// records to `plain`.
    pub(super) fn decrypt(&self, mut records: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        let mut connection = self.0.lock();
        while !records.is_empty() {
            if connection.read_tls(&mut records)? == 0 {
                // Data after close_notify.
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let mut left =
                connection.process_new_packets().map_err(invalid)?.plaintext_bytes_to_read();
            let mut reader = connection.reader();
            while left > 0 {
                let bytes = reader.fill_buf()?;
                let count = bytes.len();
                plain.extend_from_slice(bytes);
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

pub(super) fn invalid(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, ServerConnection};

    use crate::config::tls::peer::PeerTlsConfig;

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
            ends[1 - from].decrypt(&records, &mut BytesMut::new()).unwrap();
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
            sender.0.lock().refresh_traffic_keys().unwrap();
            let (sent, mut received) = (vec![round as u8; 1 + round * 400], BytesMut::new());
            for piece in encrypted(&sender, &sent).chunks(1 + round * round) {
                receiver.decrypt(piece, &mut received).unwrap();
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn altered_or_replayed_record_is_rejected() {
        let ([sender, receiver], mut received) = (connected_pair(), BytesMut::new());
        let mut altered = encrypted(&sender, b"value");
        altered[6] ^= 1;
        assert!(receiver.decrypt(&altered, &mut received).is_err());
        let [sender, receiver] = connected_pair();
        assert!(receiver.decrypt(&encrypted(&sender, b"once").repeat(2), &mut received).is_err());
        assert!(received.len() <= 4);
    }
}
