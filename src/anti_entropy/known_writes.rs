//! The writes that a replica is sure to have, so that a peer need not send them again.
//!
//! Encoding: `{ vnode u16 · length u32 · watermark } …`

use std::collections::BTreeMap;

use kvorum_base::id::VnodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::watermark::Watermark;

/// For each vnode, up to where a replica has the writes of each author.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownWrites(pub BTreeMap<VnodeId, Watermark>);

impl KnownWrites {
    /// What is known of `vnode`.
    pub fn of(&self, vnode: VnodeId) -> Watermark {
        self.0.get(&vnode).cloned().unwrap_or_default()
    }

    /// The encoded writes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (vnode, watermark) in &self.0 {
            let watermark = watermark.encode();
            out.put_u16(vnode.0);
            out.put_u32(watermark.len() as u32);
            out.extend_from_slice(&watermark);
        }
        out
    }

    /// Decodes all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<KnownWrites, WireError> {
        let (mut at, mut known) = (Cursor::new(bytes), KnownWrites::default());
        while !at.is_empty() {
            let (vnode, len) = (VnodeId(at.u16()?), at.u32()?);
            known.0.insert(vnode, Watermark::decode(at.take(len as usize)?)?);
        }
        Ok(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::id::Actor;
    use kvorum_base::time::{Dot, Hlc};

    #[test]
    fn encoding_round_trips_and_a_truncated_one_is_rejected() {
        let watermark = Watermark::new(Hlc(3), [Dot::new(Hlc(9), Actor(2))]);
        let known = KnownWrites([(VnodeId(1), Watermark::NONE), (VnodeId(7), watermark)].into());
        let bytes = known.encode();
        assert_eq!(KnownWrites::decode(&bytes), Ok(known));
        assert!(KnownWrites::decode(&bytes[..bytes.len() - 1]).is_err());
    }
}
