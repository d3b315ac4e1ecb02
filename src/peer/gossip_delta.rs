//! Delta coding of the messages on one gossip connection. A heartbeat differs from the last one in
//! a few bytes, and a link between regions may be paid by the byte.
//!
//! ```text
//! { offset u8 │ new byte u8 } …
//! ```
//!
//! Invariant: both ends have the same base, because a message is dropped before it is coded, or
//! else with its connection.

/// The last message on a connection, apart from empty keepalives.
#[derive(Debug, Default)]
pub(super) struct DeltaBase(Vec<u8>);

impl DeltaBase {
    /// The delta that turns the base into `message`, if there is a shorter one.
    pub(super) fn delta_to(&self, message: &[u8]) -> Option<Vec<u8>> {
        if message.len() != self.0.len() {
            return None;
        }
        let mut delta = Vec::new();
        for (offset, (old, new)) in self.0.iter().zip(message).enumerate() {
            if old != new {
                delta.extend([u8::try_from(offset).ok()?, *new]);
            }
        }
        (delta.len() < message.len()).then_some(delta)
    }

    /// Records a message that was sent, or was received whole.
    pub(super) fn record(&mut self, message: &[u8]) {
        if !message.is_empty() {
            message.clone_into(&mut self.0);
        }
    }

    /// Applies a received delta, and returns its message. `None` if it is malformed.
    pub(super) fn apply(&mut self, delta: &[u8]) -> Option<&[u8]> {
        let (changes, []) = delta.as_chunks() else { return None };
        for &[offset, byte] in changes {
            *self.0.get_mut(usize::from(offset))? = byte;
        }
        Some(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receiver_restores_every_message() {
        let (mut sender, mut receiver) = (DeltaBase::default(), DeltaBase::default());
        let (mut rng, mut bytes, mut deltas) = (fastrand::Rng::with_seed(1), [0; 300], 0);
        for _ in 0..2_000 {
            bytes[rng.usize(..300)] = rng.u8(..);
            let message = &bytes[..rng.choice([0, 80, 300]).unwrap()];
            if let Some(delta) = sender.delta_to(message) {
                assert_eq!(receiver.apply(&delta), Some(message));
                deltas += 1;
            } else {
                receiver.record(message);
            }
            sender.record(message);
        }
        assert!(deltas > 500, "{deltas}");
    }

    #[test]
    fn malformed_delta_is_rejected() {
        let mut base = DeltaBase(b"abc".to_vec());
        assert_eq!(base.apply(&[2, b'x']), Some(&b"abx"[..]));
        assert_eq!(base.apply(&[3, b'x']), None);
        assert_eq!(base.apply(&[0]), None);
    }
}
