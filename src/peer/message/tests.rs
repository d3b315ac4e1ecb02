//! Tests of the peer messages' encoding, and arbitrary messages for other tests.

use super::forward::ForwardMode;
use super::*;
use proptest::prelude::*;

/// A message that owns its bytes.
#[derive(Clone, Debug)]
pub(crate) struct OwnedTestMessage {
    which: u8,
    id: u64,
    vnode: u16,
    small: [u8; 3],
    wide: u128,
    bytes: Vec<u8>,
}

impl OwnedTestMessage {
    pub(crate) fn message(&self) -> Message<'_> {
        let OwnedTestMessage { id, wide, .. } = *self;
        let (vnode, bytes, [a, b, c]) = (VnodeId(self.vnode), &self.bytes[..], self.small);
        match self.which {
            kind::REP => Message::Rep { vnode, record: bytes },
            kind::REP_ACK => Message::RepAck { upto: id },
            kind::FWD => Message::Fwd {
                id,
                options: ForwardOptions::decode([a, b, c]),
                deadline_ms: wide as u32,
                request: bytes,
            },
            kind::FWD_REPLY => {
                Message::FwdReply { id, status: FwdStatus::from_code(a % 5).unwrap(), reply: bytes }
            }
            kind::CHECK => Message::Check { id, vnode, flags: a, digest: Digest(wide), key: bytes },
            kind::CHECK_REPLY => {
                let verdicts = [
                    CheckResponse::Same,
                    CheckResponse::Differs(bytes),
                    CheckResponse::NotQuorumEligible,
                    CheckResponse::Summary(bytes),
                ];
                Message::CheckReply { id, verdict: verdicts[a as usize % 4] }
            }
            kind::PUT => Message::Put { id, vnode, record: bytes },
            kind::PUT_ACK => Message::PutAck { id, ok: a & 1 == 1 },
            kind::TREE => Message::Tree { vnode, kind: a, body: bytes },
            kind::PING => Message::Ping { sent_at_us: id },
            kind::PONG => Message::Pong { sent_at_us: id },
            kind::GOSSIP_DELTA => Message::GossipDelta { delta: bytes },
            kind::GOSSIP => Message::Gossip { body: bytes },
            kind::GOODBYE => Message::Goodbye,
            kind::FALLEN_BEHIND => Message::FallenBehind,
            kind::RESUME => Message::Resume { after: id, gap: a & 1 == 1 },
            kind::CAUGHT_UP => Message::CaughtUp { upto: id },
            kind::GAP_REPAIRED => Message::GapRepaired { after: id },
            kind::FWD_CANCEL => Message::FwdCancel { id, reason: a },
            kind::REP_ACK_EXCEPT => Message::RepAckExcept { upto: id, pending: bytes },
            kind::REP_DEFERRED => Message::RepDeferred { vnode, size: wide as u32 },
            kind::REP_PART => Message::RepPart { bytes },
            kind::TOPOLOGY => Message::Topology { body: bytes },
            kind::META => Message::Meta { body: bytes },
            kind::ENTRY_REQUEST => Message::EntryRequest { id, key: bytes },
            kind::ENTRY_SENT => Message::EntrySent { id },
            kind::LINEAR => Message::Linear { body: bytes },
            kind::SUBSCRIPTIONS => Message::Subscriptions { upto: id, body: bytes },
            kind::SUBSCRIPTIONS_ACK => Message::SubscriptionsAck { upto: id },
            kind::PUBLISH => {
                let (channel, text) = bytes.split_at(bytes.len() / 2);
                Message::Publish { kind: a, channel, text }
            }
            kind::STATUS => Message::Status { body: bytes },
            kind::PUT_WITH_WATERMARK => {
                Message::PutWithWatermark { id, vnode, gc_watermark: &[7; 8], record: bytes }
            }
            kind::PUT_WITH_AUTHORS => {
                Message::PutWithWatermark { id, vnode, gc_watermark: &[7; 20], record: bytes }
            }
            kind::HISTORY => Message::History { body: bytes },
            kind::POLL => Message::Poll { body: bytes },
            kind::KEY_COPY => Message::KeyCopy { body: bytes },
            kind::VOTES => Message::Votes { body: bytes },
            kind::RESUME_POINTS => Message::ResumePoints { body: bytes },
            kind::BARRIER => {
                Message::Barrier { id, target: NodeId(self.vnode), is_link_new: a & 1 == 1 }
            }
            kind::BARRIER_PASSED => Message::BarrierPassed { id, is_cut_off: a & 1 == 1 },
            kind::EARLY_REPLY => Message::EarlyReply { id, reply: bytes },
            kind::OPEN_SESSION => {
                Message::OpenSession { group: id, session: wide as u64, term: a.into() }
            }
            kind::SESSION_FWD => Message::SessionFwd {
                id,
                options: ForwardOptions::decode([a, b, c]),
                deadline_ms: vnode.0.into(),
                session: wide as u64,
                wants_receipt: a & 1 == 1,
                request: bytes,
            },
            kind::CHAIN_STEP => Message::ChainStep { count: wide as u32 },
            kind::PINNED_ARGUMENT => {
                Message::PinnedArgument { id, index: wide as u32, value: bytes }
            }
            kind::POP => {
                use pop::PopStep::{Answer, Notice, Query};
                let steps = [Notice(NodeId(vnode.0)), Query(NodeId(vnode.0)), Answer(b & 1 == 1)];
                Message::Pop { id, step: steps[a as usize % 3] }
            }
            kind::ACK_REQUEST => Message::AckRequest,
            kind::TXNS_OMITTED => Message::TxnsOmitted,
            kind::KNOWN_WRITES_REQUEST => Message::KnownWritesRequest,
            kind::KNOWN_WRITES => Message::KnownWrites { body: bytes },
            kind::REGION => Message::Region { body: bytes },
            kind::READ_REPORT => Message::ReadReport { reads: bytes },
            kind::AUTHOR_PROGRESS => Message::AuthorProgress { body: bytes },
            kind::EXPIRY_PROOF => Message::ExpiryProof { body: bytes },
            kind::MEMBER_SETTINGS => Message::MemberSettings { body: bytes },
            kind::UPGRADE => Message::Upgrade { stance: a },
            kind::FORK => Message::Fork { fork: id, is_new: a & 1 == 1 },
            kind::GC_WATERMARKS => Message::GcWatermarks { body: bytes },
            other => panic!("no sample for message kind {other}"),
        }
    }
}

/// Every kind that the decoder knows, so that a new kind fails the tests until it has a sample.
fn known_kinds() -> Vec<u8> {
    let unknown = Err(WireError::Malformed("kind of message"));
    (0..=u8::MAX).filter(|&kind| Message::decode(&[kind]) != unknown).collect()
}

pub(crate) fn any_message() -> impl Strategy<Value = OwnedTestMessage> {
    let bytes = proptest::collection::vec(any::<u8>(), 0..64);
    let kinds = proptest::sample::select(known_kinds());
    (kinds, any::<u64>(), any::<u16>(), any::<[u8; 3]>(), any::<u128>(), bytes).prop_map(
        |(which, id, vnode, small, wide, bytes)| OwnedTestMessage {
            which,
            id,
            vnode,
            small,
            wide,
            bytes,
        },
    )
}

proptest! {
    #[test]
    fn messages_round_trip(sample in any_message()) {
        let mut out = BytesMut::new();
        sample.message().encode(&mut out);
        let size = u32::from_le_bytes(out[..4].try_into().expect("four bytes"));
        prop_assert_eq!(size as usize, out.len() - SIZE_PREFIX);
        prop_assert_eq!(Message::decode(&out[SIZE_PREFIX..]), Ok(sample.message()));
    }

    #[test]
    fn truncated_message_does_not_decode_to_original(sample in any_message(), cut in 1usize..80) {
        let mut out = BytesMut::new();
        sample.message().encode(&mut out);
        let frame = &out[SIZE_PREFIX..];
        let cut = &frame[..frame.len().saturating_sub(cut)];
        prop_assert_ne!(Message::decode(cut), Ok(sample.message()));
    }

    #[test]
    fn garbage_does_not_panic(frame: Vec<u8>) {
        let _ = Message::decode(&frame);
    }
}

#[test]
fn every_kind_has_a_sample_that_round_trips() {
    for which in known_kinds() {
        let sample =
            OwnedTestMessage { which, id: 1, vnode: 2, small: [3; 3], wide: 4, bytes: vec![5; 2] };
        let mut out = BytesMut::new();
        sample.message().encode(&mut out);
        assert_eq!(out[SIZE_PREFIX], which);
        assert_eq!(Message::decode(&out[SIZE_PREFIX..]), Ok(sample.message()));
    }
}

#[test]
fn layout_matches_golden_bytes() {
    let mut out = BytesMut::new();
    Message::Rep { vnode: VnodeId(0x0102), record: b"ab" }.encode(&mut out);
    Message::RepAck { upto: 7 }.encode(&mut out);
    assert_eq!(&out[..], [5, 0, 0, 0, 1, 2, 1, b'a', b'b', 9, 0, 0, 0, 2, 7, 0, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn in_place_reply_equals_encoded_reply() {
    let (mut whole, mut placed) = (BytesMut::new(), BytesMut::new());
    let reply = FwdStatus::NotRun;
    Message::FwdReply { id: 9, status: reply, reply: b"+OK\r\n" }.encode(&mut whole);
    encode_fwd_reply_with(&mut placed, 9, |out| {
        out.put(b"+OK\r\n");
        reply
    });
    assert_eq!(whole, placed);
}

#[test]
fn forward_options_match_golden_bytes() {
    let (none, whole) = (ForwardOptions::default(), ForwardMode::default());
    let routed = |mode| ForwardOptions { mode, ..none };
    for (options, bytes) in [
        (none, [0, 0, 0]),
        (ForwardOptions { is_resp3: true, ..none }, [1, 0, 0]),
        (ForwardOptions { is_readonly: true, ..none }, [2, 0, 0]),
        (routed(ForwardMode { is_part: true, ..whole }), [4, 0, 0]),
        (routed(ForwardMode { is_fan_out: true, ..whole }), [8, 0, 0]),
        (ForwardOptions { r: Some(2), ..none }, [16, 2, 0]),
        (ForwardOptions { w: Some(3), ..none }, [32, 0, 3]),
        (routed(ForwardMode { is_fallback: true, ..whole }), [64, 0, 0]),
        (routed(ForwardMode { is_reforwarded: true, ..whole }), [128, 0, 0]),
        (ForwardOptions { is_no_touch: true, ..none }, [0, 128, 0]),
        (ForwardOptions { is_follower: true, w: Some(3), ..none }, [32, 0, 131]),
        (ForwardOptions { is_no_touch: true, r: Some(2), ..none }, [16, 130, 0]),
    ] {
        let message = Message::Fwd { id: 7, options, deadline_ms: 9, request: b"x" };
        let frame = [&[3, 7, 0, 0, 0, 0, 0, 0, 0][..], &bytes, &[9, 0, 0, 0, b'x']].concat();
        let mut out = BytesMut::new();
        message.encode(&mut out);
        assert_eq!(out[SIZE_PREFIX..], frame);
        assert_eq!(Message::decode(&frame), Ok(message));
    }
}

#[test]
fn receipt_can_be_requested_in_an_encoded_frame() {
    let [mut without, with] = [false, true].map(|wants_receipt| {
        let (options, mut out) = (ForwardOptions::default(), BytesMut::new());
        Message::SessionFwd {
            id: 7,
            options,
            deadline_ms: 9,
            session: 5,
            wants_receipt,
            request: b"x",
        }
        .encode(&mut out);
        out
    });
    request_receipt(&mut without);
    assert_eq!(without, with);
}

#[test]
fn unknown_kinds_and_trailing_bytes_are_rejected() {
    assert!(Message::decode(&[]).is_err());
    assert!(Message::decode(&[0]).is_err());
    assert!(Message::decode(&[200, 1, 2]).is_err());
    let mut out = BytesMut::new();
    Message::RepAck { upto: 7 }.encode(&mut out);
    out.put_u8(0);
    assert!(Message::decode(&out[SIZE_PREFIX..]).is_err());
}
