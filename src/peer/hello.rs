//! The peer handshake: mutual challenge-response authentication with a shared secret. Sans-I/O.
//!
//! ```text
//!  initiator                           acceptor
//!     | -------- hello (nonce a) ---------> |  right cluster, known member, direction?
//!     | <------- hello (nonce b) ---------- |
//!     | -------- proof, payload ----------> |  the initiator is authenticated
//!     | <------- proof, payload ----------- |  or a rejection, at any step
//!
//!   hello:  | format u16 | format_min u16 | cluster u64 | node u16 | to u16 | boot u16
//!           | run id u64 | nonce 32 bytes | channel u8 | offered protection u8, omitted if 0 |
//!   proof:  | keyed BLAKE3 of role, TLS exporter, both hellos and payload: 32 bytes | payload |
//! ```
//!
//! Each is sent as one packet ([`super::packet`]).
//!
//! The secret is never sent. Both proofs cover both nonces, which prevents replay, and the role,
//! which prevents reflection. The initiator proves first, so merely connecting reveals nothing that
//! depends on the secret.
//!
//! Over TLS the proofs also cover keying material of the session (channel binding, as in RFC 9266).
//! A man in the middle has a different session with each node, so a proof that it relays fails.
//!
//! During secret rotation a node has two secrets. As initiator it proves with its first and accepts
//! only that one in the response. As acceptor it accepts either and responds with the one that was
//! used. A node therefore cannot be induced to use another secret, and knowing either of the two is
//! enough to act as a member until that one is dropped.
//!
//! Invariant: until its proof is verified, a peer costs at most
//! [`PEER_HELLO_SIZE_MAX`](kvorum_base::limits::PEER_HELLO_SIZE_MAX) bytes per packet and sees no
//! payload.

use kvorum_base::id::{Boot, NodeId};
use kvorum_base::wire::{Cursor, WireWrite};

use super::format::{FORMAT, FORMAT_MIN};
use super::handshake_error::HandshakeError;
use super::identity::{ClusterNameHash, HandshakeIdentity, LinkChannel, ProofKey, RemoteIdentity};
use super::packet::{HANDSHAKE_PAYLOAD_MAX, PROOF_SIZE, PacketKind, body_of, packet};
use super::protection::{ChannelBinding, Protection};

/// The first packet from either end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct HelloPacket {
    format: u16,
    format_min: u16,
    cluster: ClusterNameHash,
    node: NodeId,
    to: NodeId,
    boot: Boot,
    run_id: u64,
    nonce: [u8; 32],
    channel: LinkChannel,
    offered: Protection,
}

impl HelloPacket {
    fn new(
        me: &HandshakeIdentity,
        to: NodeId,
        channel: LinkChannel,
        nonce: [u8; 32],
    ) -> HelloPacket {
        let HandshakeIdentity { cluster, node, boot, run_id, .. } = *me;
        let (format, format_min, offered) = (FORMAT, FORMAT_MIN, me.binding.policy.offered);
        HelloPacket { format, format_min, cluster, node, to, boot, run_id, nonce, channel, offered }
    }

    fn packet(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(64);
        body.put_u16(self.format);
        body.put_u16(self.format_min);
        body.put_u64(self.cluster.0);
        body.put_u16(self.node.0);
        body.put_u16(self.to.0);
        body.put_u16(self.boot.0);
        body.put_u64(self.run_id);
        body.put(&self.nonce);
        body.put_u8(self.channel.code());
        if self.offered != Protection::Plain {
            body.put_u8(self.offered as u8);
        }
        packet(PacketKind::Hello, &body)
    }

    fn read(packet: &[u8]) -> Result<HelloPacket, HandshakeError> {
        let mut at = Cursor::new(body_of(PacketKind::Hello, packet)?);
        let (format, format_min) = (at.u16()?, at.u16()?);
        if format < FORMAT_MIN {
            // An old hello may be shorter; the fields that matter have been read.
            return Err(HandshakeError::UnsupportedFormat { format, format_min });
        }
        let hello = HelloPacket {
            format,
            format_min,
            cluster: ClusterNameHash(at.u64()?),
            node: NodeId(at.u16()?),
            to: NodeId(at.u16()?),
            boot: Boot(at.u16()?),
            run_id: at.u64()?,
            nonce: at.take(32)?.try_into().expect("32 bytes were taken"),
            channel: LinkChannel::from_code(at.u8()?)?,
            offered: Protection::from_code(at.u8().unwrap_or(0)),
        };
        // Fields appended by later formats are ignored, but the proofs still cover them.
        Ok(hello)
    }

    /// The checks that both ends apply to the other's hello.
    fn check(&self, me: &HandshakeIdentity) -> Result<RemoteIdentity, HandshakeError> {
        let format = self.format.min(FORMAT);
        if format < self.format_min.max(FORMAT_MIN) {
            let (format, format_min) = (self.format, self.format_min);
            return Err(HandshakeError::UnsupportedFormat { format, format_min });
        }
        if self.cluster != me.cluster {
            return Err(HandshakeError::WrongCluster);
        }
        if self.node == me.node {
            return Err(HandshakeError::SelfConnection);
        }
        if self.to != me.node {
            return Err(HandshakeError::UnknownNode(self.to));
        }
        me.binding.check(self.offered)?;
        let (HelloPacket { node, boot, run_id, channel, .. }, protection) =
            (*self, me.binding.protection);
        Ok(RemoteIdentity { node, boot, run_id, format, channel, protection })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HandshakeRole {
    Initiator,
    Acceptor,
}

/// Both hellos as they were sent, and the keys for the proofs over them.
#[derive(Debug)]
struct HandshakeTranscript {
    /// The key with which this end proves itself.
    key: ProofKey,
    /// Further keys that the other end may use.
    alternate_keys: Vec<ProofKey>,
    binding: ChannelBinding,
    initiator: Vec<u8>,
    acceptor: Vec<u8>,
}

impl HandshakeTranscript {
    /// The first byte says whether an exporter follows, and the hellos include their lengths, so
    /// the hashed input is unambiguous.
    fn hash(&self, key: &ProofKey, role: HandshakeRole, payload: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&key.0);
        hasher.update(&[(self.binding.protection as u8) << 1 | role as u8]);
        if self.binding.protection != Protection::Plain {
            hasher.update(&self.binding.exporter);
        }
        hasher.update(&self.initiator);
        hasher.update(&self.acceptor);
        hasher.update(payload);
        hasher.finalize()
    }

    fn prove(&self, role: HandshakeRole, payload: &[u8]) -> Vec<u8> {
        assert!(payload.len() <= HANDSHAKE_PAYLOAD_MAX, "the handshake payload fits its packet");
        let mut body = self.hash(&self.key, role, payload).as_bytes().to_vec();
        body.put(payload);
        packet(PacketKind::Proof, &body)
    }

    /// Verifies a proof and returns its payload. From then on this end uses the same key.
    fn verify(&mut self, role: HandshakeRole, packet: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let mut at = Cursor::new(body_of(PacketKind::Proof, packet)?);
        let proof: [u8; PROOF_SIZE] = at.take(PROOF_SIZE)?.try_into().expect("bytes were taken");
        let (proof, payload) = (blake3::Hash::from_bytes(proof), at.rest());
        // Hashes compare in constant time.
        let is_by = |key: &ProofKey| self.hash(key, role, payload) == proof;
        let used = std::iter::once(&self.key).chain(&self.alternate_keys).find(|key| is_by(key));
        self.key = used.ok_or(HandshakeError::WrongSecret)?.clone();
        Ok(payload.to_vec())
    }
}

/// The connecting side of a handshake, waiting for the acceptor's hello.
#[derive(Debug)]
pub struct Initiator {
    me: HandshakeIdentity,
    to: NodeId,
    hello: Vec<u8>,
}

impl Initiator {
    /// Starts a handshake with `to` for `channel`. `nonce` must be fresh and random.
    pub fn new(
        me: &HandshakeIdentity,
        to: NodeId,
        channel: LinkChannel,
        nonce: [u8; 32],
    ) -> Initiator {
        Initiator { me: me.clone(), to, hello: HelloPacket::new(me, to, channel, nonce).packet() }
    }

    /// The packet to send first.
    pub fn hello(&self) -> &[u8] {
        &self.hello
    }

    /// Handles the acceptor's hello.
    pub(crate) fn on_hello(self, packet: &[u8]) -> Result<InitiatorAwaitingProof, HandshakeError> {
        let hello = HelloPacket::read(packet)?;
        let remote = hello.check(&self.me)?;
        if remote.node != self.to {
            return Err(HandshakeError::UnknownNode(remote.node));
        }
        let transcript = HandshakeTranscript {
            key: self.me.key,
            alternate_keys: Vec::new(),
            binding: self.me.binding,
            initiator: self.hello,
            acceptor: packet.to_vec(),
        };
        Ok(InitiatorAwaitingProof { remote, transcript })
    }
}

/// The connecting side of a handshake, waiting for the acceptor's proof.
#[derive(Debug)]
pub struct InitiatorAwaitingProof {
    remote: RemoteIdentity,
    transcript: HandshakeTranscript,
}

impl InitiatorAwaitingProof {
    /// The packet to send second: our proof and payload.
    pub(crate) fn proof(&self, payload: &[u8]) -> Vec<u8> {
        self.transcript.prove(HandshakeRole::Initiator, payload)
    }

    /// Verifies the acceptor's proof. Returns its identity and payload.
    pub(crate) fn on_proof(
        mut self,
        packet: &[u8],
    ) -> Result<(RemoteIdentity, Vec<u8>), HandshakeError> {
        let payload = self.transcript.verify(HandshakeRole::Acceptor, packet)?;
        Ok((self.remote, payload))
    }
}

/// The accepting side of a handshake, waiting for the initiator's proof.
#[derive(Debug)]
pub struct Acceptor {
    remote: RemoteIdentity,
    transcript: HandshakeTranscript,
}

impl Acceptor {
    /// Handles the initiator's hello. `nonce` must be fresh and random.
    pub(crate) fn on_hello(
        me: &HandshakeIdentity,
        is_allowed: impl FnOnce(&RemoteIdentity) -> bool,
        nonce: [u8; 32],
        packet: &[u8],
    ) -> Result<Acceptor, HandshakeError> {
        let hello = HelloPacket::read(packet)?;
        let remote = hello.check(me)?;
        if !is_allowed(&remote) {
            return Err(HandshakeError::UnknownNode(remote.node));
        }
        if remote.channel == LinkChannel::Data && remote.node > me.node {
            return Err(HandshakeError::WrongDirection);
        }
        let acceptor = HelloPacket::new(me, remote.node, remote.channel, nonce).packet();
        let applicable = me
            .alternate_keys
            .iter()
            .filter(|(only, _)| only.is_none_or(|only| only == remote.node));
        let (key, alternate_keys) =
            (me.key.clone(), applicable.map(|(_, key)| key.clone()).collect());
        let (binding, initiator) = (me.binding, packet.to_vec());
        let transcript = HandshakeTranscript { key, alternate_keys, binding, initiator, acceptor };
        Ok(Acceptor { remote, transcript })
    }

    /// The packet to send first.
    pub fn hello(&self) -> &[u8] {
        &self.transcript.acceptor
    }

    /// Verifies the initiator's proof. Returns its identity and payload.
    pub(crate) fn on_proof(
        &mut self,
        packet: &[u8],
    ) -> Result<(RemoteIdentity, Vec<u8>), HandshakeError> {
        let payload = self.transcript.verify(HandshakeRole::Initiator, packet)?;
        Ok((self.remote, payload))
    }

    /// The key with which the initiator authenticated; valid once it has.
    pub fn key(&self) -> &ProofKey {
        &self.transcript.key
    }

    /// The packet to send last: our proof and payload. It completes the handshake.
    pub(crate) fn proof(&self, payload: &[u8]) -> Vec<u8> {
        self.transcript.prove(HandshakeRole::Acceptor, payload)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::handshake_error::REJECT_REASONS;
    use crate::packet::{CRC_SIZE, PACKET_HEADER_SIZE, packet_size, rejection_packet};
    use crate::protection::ProtectionPolicy;
    use kvorum_config::tls::PeerEncryption::{self, Off, Prefer, Require};

    use super::*;

    fn node(id: u16, cluster: &str, secret: &str) -> HandshakeIdentity {
        HandshakeIdentity {
            cluster: ClusterNameHash::from_name(cluster),
            node: NodeId(id),
            boot: Boot(id + 10),
            run_id: u64::from(id) + 100,
            key: ProofKey::from_secret(secret.as_bytes()),
            alternate_keys: Vec::new(),
            binding: ChannelBinding::default(),
        }
    }

    /// The same node on a connection with `protection`. `session` stands for the TLS session.
    fn over(
        node: &HandshakeIdentity,
        mode: PeerEncryption,
        protection: Protection,
        session: u8,
    ) -> HandshakeIdentity {
        let policy = ProtectionPolicy::new(mode, false);
        let binding = ChannelBinding { policy, protection, exporter: [session; 32] };
        HandshakeIdentity { binding, ..node.clone() }
    }

    /// The same node, accepting one more secret.
    fn with_alternate(node: HandshakeIdentity, secret: &str) -> HandshakeIdentity {
        HandshakeIdentity {
            alternate_keys: vec![(None, ProofKey::from_secret(secret.as_bytes()))],
            ..node
        }
    }

    fn pair() -> (HandshakeIdentity, HandshakeIdentity) {
        (node(1, "c", "s"), node(2, "c", "s"))
    }

    type HandshakeOutcome = ((RemoteIdentity, Vec<u8>), (RemoteIdentity, Vec<u8>));

    /// A whole handshake; `on_wire` may change each of the four packets.
    fn run_handshake(
        initiator: &HandshakeIdentity,
        acceptor: &HandshakeIdentity,
        mut on_wire: impl FnMut(usize, &mut Vec<u8>),
    ) -> Result<HandshakeOutcome, HandshakeError> {
        let mut send = |step, packet: &[u8]| {
            let mut packet = packet.to_vec();
            on_wire(step, &mut packet);
            packet
        };
        let initiating = Initiator::new(initiator, NodeId(2), LinkChannel::Data, [1; 32]);
        let packet = send(0, initiating.hello());
        let mut accepting = Acceptor::on_hello(acceptor, |one| one.node.0 < 10, [2; 32], &packet)?;
        let packet = send(1, accepting.hello());
        let proving = initiating.on_hello(&packet)?;
        let packet = send(2, &proving.proof(b"from the dialer"));
        let at_acceptor = accepting.on_proof(&packet)?;
        let packet = send(3, &accepting.proof(b"from the acceptor"));
        Ok((at_acceptor, proving.on_proof(&packet)?))
    }

    #[test]
    fn nodes_of_one_cluster_complete_handshake() {
        let (one, two) = pair();
        let (at_acceptor, at_initiator) =
            run_handshake(&one, &two, |_, _| ()).expect("the handshake succeeds");
        let result = RemoteIdentity { format: FORMAT, channel: LinkChannel::Data, ..at_acceptor.0 };
        let one = RemoteIdentity { node: NodeId(1), boot: Boot(11), run_id: 101, ..result };
        let two = RemoteIdentity { node: NodeId(2), boot: Boot(12), run_id: 102, ..result };
        assert_eq!(at_acceptor, (one, b"from the dialer".to_vec()));
        assert_eq!(at_initiator, (two, b"from the acceptor".to_vec()));
    }

    #[test]
    fn proof_from_another_tls_session_fails() {
        let ((one, two), tls) = (pair(), Protection::TemporaryKey);
        let run = |two| run_handshake(&over(&one, Prefer, tls, 1), &two, |_, _| ()).map(drop);
        assert_eq!(run(over(&two, Prefer, tls, 1)), Ok(()));
        assert_eq!(run(over(&two, Prefer, tls, 2)), Err(HandshakeError::WrongSecret));
        assert_eq!(run(over(&two, Off, Protection::Plain, 1)), Err(HandshakeError::WrongSecret));
    }

    #[test]
    fn plain_link_needs_one_end_without_encryption_and_none_that_requires_it() {
        let (one, two) = pair();
        let unprotected = Err(HandshakeError::Unprotected(Protection::TemporaryKey));
        for (modes, expected) in [
            ([Off, Off], Ok(())),
            ([Off, Prefer], Ok(())),
            ([Off, Require], unprotected),
            ([Prefer, Prefer], Err(HandshakeError::Downgraded)),
            ([Prefer, Require], Err(HandshakeError::Downgraded)),
        ] {
            for [a, b] in [modes, [modes[1], modes[0]]] {
                let plain = |node, mode| over(node, mode, Protection::Plain, 0);
                let outcome = run_handshake(&plain(&one, a), &plain(&two, b), |_, _| ());
                assert_eq!(outcome.map(drop), expected, "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn offer_removed_in_transit_fails_proof() {
        let (one, two) = pair();
        let [one, two] = [one, two].map(|node| over(&node, Prefer, Protection::Plain, 0));
        let strip = |step, wire: &mut Vec<u8>| {
            if step < 2 {
                let body = &wire[PACKET_HEADER_SIZE..wire.len() - CRC_SIZE - 1];
                *wire = packet(PacketKind::Hello, body);
            }
        };
        assert_eq!(run_handshake(&one, &two, strip), Err(HandshakeError::WrongSecret));
    }

    #[test]
    fn higher_id_may_initiate_gossip_connection() {
        let (one, two) = (node(3, "c", "s"), node(2, "c", "s"));
        let initiating = Initiator::new(&one, NodeId(2), LinkChannel::Gossip, [1; 32]);
        let result =
            Acceptor::on_hello(&two, |_| true, [2; 32], initiating.hello()).expect("a hello");
        assert_eq!(result.remote.channel, LinkChannel::Gossip);
        assert!(initiating.on_hello(result.hello()).is_ok());
    }

    #[test]
    fn format_one_hello_is_rejected_as_unsupported() {
        let (one, two) = pair();
        let mut hello = HelloPacket::new(&one, two.node, LinkChannel::Data, [0; 32]);
        (hello.format, hello.format_min) = (1, 1);
        let mut old = hello.packet()[PACKET_HEADER_SIZE..].to_vec();
        old.truncate(old.len() - CRC_SIZE - 1);
        let result = Acceptor::on_hello(&two, |_| true, [2; 32], &packet(PacketKind::Hello, &old));
        let error = HandshakeError::UnsupportedFormat { format: 1, format_min: 1 };
        assert_eq!(result.map(drop), Err(error));
    }

    #[test]
    fn invalid_peers_get_specific_errors() {
        let (one, two) = pair();
        let no = |one: &HandshakeIdentity, two: &HandshakeIdentity| {
            run_handshake(one, two, |_, _| ()).expect_err("no link")
        };
        assert_eq!(no(&node(1, "other", "s"), &two), HandshakeError::WrongCluster);
        assert_eq!(no(&node(1, "c", "guess"), &two), HandshakeError::WrongSecret);
        assert_eq!(no(&node(2, "c", "s"), &two), HandshakeError::SelfConnection);
        assert_eq!(no(&node(12, "c", "s"), &two), HandshakeError::UnknownNode(NodeId(12)));
        assert_eq!(no(&node(5, "c", "s"), &two), HandshakeError::WrongDirection);
        assert_eq!(no(&one, &node(3, "c", "s")), HandshakeError::UnknownNode(NodeId(2)));
    }

    #[test]
    fn handshake_succeeds_at_every_step_of_secret_rotation() {
        let steps = |id| {
            let (old, new) = (node(id, "c", "old"), node(id, "c", "new"));
            [old.clone(), with_alternate(old, "new"), with_alternate(new.clone(), "old"), new]
        };
        for (a, one) in steps(1).iter().enumerate() {
            for (b, two) in steps(2).iter().enumerate() {
                let result = run_handshake(one, two, |_, _| ()).map(drop);
                if a.abs_diff(b) <= 1 {
                    assert_eq!(result, Ok(()), "{a} {b}");
                } else if result.is_err() {
                    assert_eq!(result, Err(HandshakeError::WrongSecret), "{a} {b}");
                }
            }
        }
        let both = with_alternate(node(1, "c", "new"), "old");
        for outsider in [node(2, "c", "guess"), with_alternate(node(2, "c", "guess"), "another")] {
            assert_eq!(
                run_handshake(&both, &outsider, |_, _| ()),
                Err(HandshakeError::WrongSecret)
            );
        }
    }

    #[test]
    fn key_of_one_member_is_refused_from_another() {
        let alternate_keys = vec![(Some(NodeId(1)), ProofKey::from_secret(b"old"))];
        let acceptor = HandshakeIdentity { alternate_keys, ..node(2, "c", "new") };
        let result = |id| run_handshake(&node(id, "c", "old"), &acceptor, |_, _| ()).map(drop);
        assert_eq!([result(1), result(0)], [Ok(()), Err(HandshakeError::WrongSecret)]);
    }

    /// Knowing only an initiator's alternate secret is not enough to impersonate the acceptor.
    #[test]
    fn initiator_accepts_only_the_secret_it_used() {
        let (old, both) = (node(2, "c", "old"), with_alternate(node(1, "c", "new"), "old"));
        let initiating = Initiator::new(&both, NodeId(2), LinkChannel::Data, [1; 32]);
        let forging =
            Acceptor::on_hello(&old, |_| true, [2; 32], initiating.hello()).expect("a hello");
        let proving = initiating.on_hello(forging.hello()).expect("a hello");
        assert_eq!(proving.on_proof(&forging.proof(b"")), Err(HandshakeError::WrongSecret));
    }

    #[test]
    fn corrupt_or_truncated_packets_are_rejected() {
        let (one, two) = pair();
        for step in 0..4 {
            let mut len = 0;
            run_handshake(&one, &two, |at, packet| {
                if at == step {
                    len = packet.len()
                }
            })
            .expect("meets");
            for bit in 0..len * 8 {
                let flip = |at, packet: &mut Vec<u8>| {
                    if at == step {
                        packet[bit / 8] ^= 1 << (bit % 8);
                    }
                };
                assert!(run_handshake(&one, &two, flip).is_err(), "bit {bit} of packet {step}");
            }
            for cut in 0..len {
                let cut = |at, packet: &mut Vec<u8>| {
                    if at == step {
                        packet.truncate(cut);
                    }
                };
                assert!(run_handshake(&one, &two, cut).is_err());
            }
        }
    }

    #[test]
    fn altered_payload_with_valid_checksum_fails_proof() {
        let (one, two) = pair();
        let forge = |at, wire: &mut Vec<u8>| {
            if at == 2 {
                let mut body = wire[PACKET_HEADER_SIZE..wire.len() - CRC_SIZE].to_vec();
                *body.last_mut().expect("a greeting") ^= 1;
                *wire = packet(PacketKind::Proof, &body);
            }
        };
        assert_eq!(
            run_handshake(&one, &two, forge).expect_err("forged"),
            HandshakeError::WrongSecret
        );
    }

    #[test]
    fn replayed_and_reflected_proofs_fail() {
        let (one, two) = pair();
        let mut recorded = Vec::new();
        run_handshake(&one, &two, |_, packet| recorded.push(packet.clone()))
            .expect("the handshake succeeds");
        // Replay against a fresh nonce.
        let mut again = Acceptor::on_hello(&two, |_| true, [9; 32], &recorded[0]).expect("a hello");
        assert_eq!(again.on_proof(&recorded[2]), Err(HandshakeError::WrongSecret));
        // Reflection: the initiator receives its own proof.
        let initiating = Initiator::new(&one, NodeId(2), LinkChannel::Data, [1; 32]);
        let proving = initiating.on_hello(&recorded[1]).expect("a hello");
        let own = proving.proof(b"");
        assert_eq!(proving.on_proof(&own), Err(HandshakeError::WrongSecret));
    }

    #[test]
    fn every_rejection_reason_reaches_initiator() {
        let (one, _) = pair();
        for reason in REJECT_REASONS {
            let initiating = Initiator::new(&one, NodeId(2), LinkChannel::Data, [1; 32]);
            let error = initiating.on_hello(&rejection_packet(reason)).expect_err("refused");
            assert_eq!(error, HandshakeError::RejectedByPeer(reason));
        }
    }

    #[test]
    fn overlapping_format_ranges_negotiate() {
        let (one, two) = pair();
        let mut hello = HelloPacket::new(&one, two.node, LinkChannel::Data, [0; 32]);
        hello.format = 9;
        assert_eq!(hello.check(&two).map(|remote| remote.format), Ok(FORMAT));
        hello.format_min = 8;
        let error = HandshakeError::UnsupportedFormat { format: 9, format_min: 8 };
        assert_eq!(hello.check(&two), Err(error));
        (hello.format, hello.format_min) = (0, 0);
        assert!(hello.check(&two).is_err());
    }

    #[test]
    fn hello_matches_golden_bytes() {
        let me = HandshakeIdentity { run_id: 3, ..node(1, "c", "s") };
        let packet = HelloPacket::new(&me, NodeId(2), LinkChannel::Gossip, [7; 32]).packet();
        assert_eq!(packet[..11], [b'K', b'V', b'P', b'R', 1, 59, 0, 5, 0, 4, 0]);
        assert_eq!(packet[11..19], ClusterNameHash::from_name("c").0.to_le_bytes());
        assert_eq!(packet[19..33], [1, 0, 2, 0, 11, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(packet[33..65], [7; 32]);
        assert_eq!(packet[65], 1);
        assert_eq!(packet.len(), 70);
    }

    #[test]
    fn oversized_packet_is_rejected() {
        assert_eq!(packet_size(b"KVPR\x01\xFF\xFF"), Err(HandshakeError::TooLarge));
        assert_eq!(packet_size(b"GET / H"), Err(HandshakeError::WrongMagic));
    }

    proptest! {
        #[test]
        fn garbage_does_not_panic(garbage: Vec<u8>) {
            let (one, two) = pair();
            prop_assert!(Acceptor::on_hello(&two, |_| true, [0; 32], &garbage).is_err());
            prop_assert!(Initiator::new(&one, NodeId(2), LinkChannel::Data, [1; 32]).on_hello(&garbage).is_err());
            for kind in [PacketKind::Hello, PacketKind::Proof, PacketKind::Rejection] {
                let packet = packet(kind, &garbage);
                prop_assert!(Initiator::new(&one, NodeId(2), LinkChannel::Data, [1; 32]).on_hello(&packet).is_err());
            }
        }
    }
}
