//! The messages about receipts.
//!
//! ```text
//!  1 query   │ session u64 │ after u64 │ term u64 │ request u64 …
//!  2 answer  │ session u64 │ after u64 │ (request u64 │ size v │ result) …
//!  3 blocked │ session u64 │ after u64 │ request u64 …
//! ```

use std::iter::from_fn;

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_raft::log::{LogIndex, Term};

use super::{ReceiptAnswer, ReceiptQuery, SessionId};

const QUERY: u8 = 1;
const ANSWER: u8 = 2;
const BLOCKED: u8 = 3;

/// A message between the origin of a session and a leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReceiptMessage {
    /// From the origin, which repeats it until it is answered.
    Query(ReceiptQuery),
    /// From the leader.
    Answer(SessionId, ReceiptAnswer),
    /// From the leader: these requests were still blocked after this entry had been sealed. So they
    /// can be decided although compaction removes the entries up to there.
    Blocked(SessionId, LogIndex, Vec<u64>),
}

impl ReceiptMessage {
    /// Appends the message.
    pub fn encode(&self, out: &mut impl WireWrite) {
        let mut put_head = |kind, session: &SessionId, after: &LogIndex| {
            out.put_u8(kind);
            out.put_u64(session.0);
            out.put_u64(after.0);
        };
        match self {
            ReceiptMessage::Query(ReceiptQuery { session, term, after, requests }) => {
                put_head(QUERY, session, after);
                out.put_u64(term.0);
                requests.iter().for_each(|&request| out.put_u64(request));
            }
            ReceiptMessage::Answer(session, ReceiptAnswer { after, results }) => {
                put_head(ANSWER, session, after);
                for (&request, result) in results {
                    out.put_u64(request);
                    out.put_bytes(result);
                }
            }
            ReceiptMessage::Blocked(session, after, requests) => {
                put_head(BLOCKED, session, after);
                requests.iter().for_each(|&request| out.put_u64(request));
            }
        }
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// It is malformed.
    pub fn decode(bytes: &[u8]) -> Result<ReceiptMessage, WireError> {
        let mut at = Cursor::new(bytes);
        let (kind, session, after) = (at.u8()?, SessionId(at.u64()?), LogIndex(at.u64()?));
        Ok(match kind {
            QUERY => {
                let (term, requests) = (Term(at.u64()?), read_all(at, Cursor::u64)?);
                ReceiptMessage::Query(ReceiptQuery { session, term, after, requests })
            }
            ANSWER => {
                let results = read_all(at, |at| Ok((at.u64()?, at.bytes()?.to_vec())))?;
                ReceiptMessage::Answer(session, ReceiptAnswer { after, results })
            }
            BLOCKED => ReceiptMessage::Blocked(session, after, read_all(at, Cursor::u64)?),
            _ => return Err(WireError::Malformed("kind of a message about receipts")),
        })
    }
}

fn read_all<'a, T, C: FromIterator<T>>(
    mut at: Cursor<'a>,
    read: impl Fn(&mut Cursor<'a>) -> Result<T, WireError>,
) -> Result<C, WireError> {
    from_fn(|| (!at.is_empty()).then(|| read(&mut at))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_decodes_to_itself_and_not_without_its_last_byte() {
        let (session, term, after) = (SessionId(1), Term(2), LogIndex(3));
        for message in [
            ReceiptMessage::Query(ReceiptQuery { session, term, after, requests: [4, 5].into() }),
            ReceiptMessage::Answer(
                session,
                ReceiptAnswer { after, results: [(4, vec![6])].into() },
            ),
            ReceiptMessage::Answer(session, ReceiptAnswer::UNKNOWN),
            ReceiptMessage::Blocked(session, after, vec![4, 5]),
        ] {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert_eq!(ReceiptMessage::decode(&bytes), Ok(message));
            assert!(ReceiptMessage::decode(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
