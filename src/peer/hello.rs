//! How two nodes prove to each other who they are, without a socket.
//!
//! ```text
//!   dialer                              acceptor
//!     | -------- hello (nonce a) ---------> |  right cluster, known member, right direction?
//!     | <------- hello (nonce b) ---------- |
//!     | -------- proof, greeting ---------> |  knows the secret: no stranger any more
//!     | <------- proof, greeting ---------- |  or a refusal, at any step
//!
//!   in packets ([`super::packet`]):
//!   hello:  | format u16 | format_min u16 | cluster u64 | node u16 | to u16 | boot u16 | run u64
//!           | nonce 32 bytes | channel u8 |
//!   proof:  | keyed BLAKE3 of role, both hellos and the greeting: 32 bytes | greeting |
//! ```
//!
//! The secret never travels. Both nonces are under both proofs, so a recorded proof is worth
//! nothing later; the role is, too, so a proof cannot be sent back to its maker. The dialer
//! proves first: whoever only connects learns nothing that depends on the secret. What follows
//! on the link is not encrypted: the peer port belongs on a trusted network.
//!
//! While the secret is changed, a node knows two. As a dialer it proves itself by its first, and takes
//! that alone for the answer; as an acceptor it takes either, and answers by the one that it was
//! given. So nobody can talk a node into a secret that it does not use, and who knows only one of the
//! two is as good as a member until it is dropped.
//!
//! Invariant: until its proof is right, a stranger costs [`PEER_HELLO_SIZE_MAX`](crate::base::limits::PEER_HELLO_SIZE_MAX) bytes a packet
//! and has seen no greeting.

use crate::base::id::{Boot, NodeId};
use crate::base::wire::{Cursor, Put};

use super::identity::{Channel, ClusterId, Identity, ProofKey, Remote};
use super::packet::{
    FORMAT, FORMAT_MIN, GREETING_SIZE_MAX, PROOF_SIZE, PacketKind, body_of, packet,
};
use super::refusal::HelloError;

/// The first word of either end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Hello {
    format: u16,
    format_min: u16,
    cluster: ClusterId,
    node: NodeId,
    to: NodeId,
    boot: Boot,
    run: u64,
    nonce: [u8; 32],
    channel: Channel,
}

impl Hello {
    fn new(me: &Identity, to: NodeId, channel: Channel, nonce: [u8; 32]) -> Hello {
        let Identity { cluster, node, boot, run, .. } = *me;
        let (format, format_min) = (FORMAT, FORMAT_MIN);
        Hello { format, format_min, cluster, node, to, boot, run, nonce, channel }
    }

    fn packet(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(64);
        body.put_u16(self.format);
        body.put_u16(self.format_min);
        body.put_u64(self.cluster.0);
        body.put_u16(self.node.0);
        body.put_u16(self.to.0);
        body.put_u16(self.boot.0);
        body.put_u64(self.run);
        body.put(&self.nonce);
        body.put_u8(self.channel.code());
        packet(PacketKind::Hello, &body)
    }

    fn read(packet: &[u8]) -> Result<Hello, HelloError> {
        let mut at = Cursor::new(body_of(PacketKind::Hello, packet)?);
        let (format, format_min) = (at.u16()?, at.u16()?);
        if format < FORMAT_MIN {
            // Its hello may be shorter; all that counts of it has been read.
            return Err(HelloError::UnsupportedFormat { format, format_min });
        }
        let hello = Hello {
            format,
            format_min,
            cluster: ClusterId(at.u64()?),
            node: NodeId(at.u16()?),
            to: NodeId(at.u16()?),
            boot: Boot(at.u16()?),
            run: at.u64()?,
            nonce: at.take(32)?.try_into().expect("32 bytes were taken"),
            channel: Channel::of(at.u8()?)?,
        };
        // What a later format appends is under the proofs all the same; it is not for us.
        Ok(hello)
    }

    /// What both ends ask of the other's hello.
    fn check(&self, me: &Identity) -> Result<Remote, HelloError> {
        let format = self.format.min(FORMAT);
        if format < self.format_min.max(FORMAT_MIN) {
            let (format, format_min) = (self.format, self.format_min);
            return Err(HelloError::UnsupportedFormat { format, format_min });
        }
        if self.cluster != me.cluster {
            return Err(HelloError::WrongCluster);
        }
        if self.node == me.node {
            return Err(HelloError::SelfConnection);
        }
        if self.to != me.node {
            return Err(HelloError::UnknownNode(self.to));
        }
        let Hello { node, boot, run, channel, .. } = *self;
        Ok(Remote { node, boot, run, format, channel })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    Dialer,
    Acceptor,
}

/// Both hellos as they were sent, and the keys over them.
#[derive(Debug)]
struct Transcript {
    /// The key that this end proves itself by.
    key: ProofKey,
    /// Others that the other end may prove itself by.
    keys_also: Vec<ProofKey>,
    dialer: Vec<u8>,
    acceptor: Vec<u8>,
}

impl Transcript {
    /// The hellos carry their own lengths, so no two transcripts have the same bytes.
    fn hash(&self, key: &ProofKey, role: Role, greeting: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&key.0);
        hasher.update(&[role as u8]);
        hasher.update(&self.dialer);
        hasher.update(&self.acceptor);
        hasher.update(greeting);
        hasher.finalize()
    }

    fn prove(&self, role: Role, greeting: &[u8]) -> Vec<u8> {
        assert!(greeting.len() <= GREETING_SIZE_MAX, "a greeting fits its packet");
        let mut body = self.hash(&self.key, role, greeting).as_bytes().to_vec();
        body.put(greeting);
        packet(PacketKind::Proof, &body)
    }

    /// The greeting under a right proof. From then on this end proves itself by the same key.
    fn verify(&mut self, role: Role, packet: &[u8]) -> Result<Vec<u8>, HelloError> {
        let mut at = Cursor::new(body_of(PacketKind::Proof, packet)?);
        let proof: [u8; PROOF_SIZE] = at.take(PROOF_SIZE)?.try_into().expect("bytes were taken");
        let (proof, greeting) = (blake3::Hash::from_bytes(proof), at.rest());
        // Hashes compare in constant time.
        let is_by = |key: &ProofKey| self.hash(key, role, greeting) == proof;
        let used = std::iter::once(&self.key).chain(&self.keys_also).find(|key| is_by(key));
        self.key = used.ok_or(HelloError::WrongSecret)?.clone();
        Ok(greeting.to_vec())
    }
}

/// The dialing end, waiting for the other's hello.
#[derive(Debug)]
pub struct Dialer {
    me: Identity,
    to: NodeId,
    hello: Vec<u8>,
}

impl Dialer {
    /// Dials `to` for `channel`; `nonce` is fresh chance.
    pub fn new(me: &Identity, to: NodeId, channel: Channel, nonce: [u8; 32]) -> Dialer {
        Dialer { me: me.clone(), to, hello: Hello::new(me, to, channel, nonce).packet() }
    }

    /// The packet to send first.
    pub fn hello(&self) -> &[u8] {
        &self.hello
    }

    /// Takes the other's hello.
    pub fn on_hello(self, packet: &[u8]) -> Result<DialerProving, HelloError> {
        let hello = Hello::read(packet)?;
        let remote = hello.check(&self.me)?;
        if remote.node != self.to {
            return Err(HelloError::UnknownNode(remote.node));
        }
        let transcript = Transcript {
            key: self.me.key,
            keys_also: Vec::new(),
            dialer: self.hello,
            acceptor: packet.to_vec(),
        };
        Ok(DialerProving { remote, transcript })
    }
}

/// The dialing end, waiting for the other's proof.
#[derive(Debug)]
pub struct DialerProving {
    remote: Remote,
    transcript: Transcript,
}

impl DialerProving {
    /// The packet to send second: our proof and greeting.
    pub fn proof(&self, greeting: &[u8]) -> Vec<u8> {
        self.transcript.prove(Role::Dialer, greeting)
    }

    /// Takes the other's proof: who it is, and its greeting.
    pub fn on_proof(mut self, packet: &[u8]) -> Result<(Remote, Vec<u8>), HelloError> {
        let greeting = self.transcript.verify(Role::Acceptor, packet)?;
        Ok((self.remote, greeting))
    }
}

/// The accepting end, waiting for the other's proof.
#[derive(Debug)]
pub struct Acceptor {
    remote: Remote,
    transcript: Transcript,
}

impl Acceptor {
    /// Takes the dialer's hello; `nonce` is fresh chance.
    pub fn on_hello(
        me: &Identity,
        is_welcome: impl FnOnce(&Remote) -> bool,
        nonce: [u8; 32],
        packet: &[u8],
    ) -> Result<Acceptor, HelloError> {
        let hello = Hello::read(packet)?;
        let remote = hello.check(me)?;
        if !is_welcome(&remote) {
            return Err(HelloError::UnknownNode(remote.node));
        }
        if remote.channel == Channel::Data && remote.node > me.node {
            return Err(HelloError::WrongDirection);
        }
        let acceptor = Hello::new(me, remote.node, remote.channel, nonce).packet();
        let applicable =
            me.keys_also.iter().filter(|(only, _)| only.is_none_or(|only| only == remote.node));
        let (key, keys_also) = (me.key.clone(), applicable.map(|(_, key)| key.clone()).collect());
        let transcript = Transcript { key, keys_also, dialer: packet.to_vec(), acceptor };
        Ok(Acceptor { remote, transcript })
    }

    /// The packet to send first.
    pub fn hello(&self) -> &[u8] {
        &self.transcript.acceptor
    }

    /// Takes the dialer's proof: who it is, and its greeting.
    pub fn on_proof(&mut self, packet: &[u8]) -> Result<(Remote, Vec<u8>), HelloError> {
        let greeting = self.transcript.verify(Role::Dialer, packet)?;
        Ok((self.remote, greeting))
    }

    /// The key by which the dialer has proved itself, once it has.
    pub fn key(&self) -> &ProofKey {
        &self.transcript.key
    }

    /// The packet to send last: our proof and greeting. With it the link is up.
    pub fn proof(&self, greeting: &[u8]) -> Vec<u8> {
        self.transcript.prove(Role::Acceptor, greeting)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::peer::packet::{CRC_SIZE, PACKET_HEAD_SIZE, packet_size, refusal_packet};
    use crate::peer::refusal::REFUSALS;

    use super::*;

    fn node(id: u16, cluster: &str, secret: &str) -> Identity {
        Identity {
            cluster: ClusterId::of(cluster),
            node: NodeId(id),
            boot: Boot(id + 10),
            run: u64::from(id) + 100,
            key: ProofKey::of(secret.as_bytes()),
            keys_also: Vec::new(),
        }
    }

    /// The same node, which takes another secret, too.
    fn also(node: Identity, secret: &str) -> Identity {
        Identity { keys_also: vec![(None, ProofKey::of(secret.as_bytes()))], ..node }
    }

    fn pair() -> (Identity, Identity) {
        (node(1, "c", "s"), node(2, "c", "s"))
    }

    type Met = ((Remote, Vec<u8>), (Remote, Vec<u8>));

    /// A whole handshake; `on_wire` may change each of the four packets.
    fn meet(
        dialer: &Identity,
        acceptor: &Identity,
        mut on_wire: impl FnMut(usize, &mut Vec<u8>),
    ) -> Result<Met, HelloError> {
        let mut send = |turn, packet: &[u8]| {
            let mut packet = packet.to_vec();
            on_wire(turn, &mut packet);
            packet
        };
        let calling = Dialer::new(dialer, NodeId(2), Channel::Data, [1; 32]);
        let packet = send(0, calling.hello());
        let mut accepting = Acceptor::on_hello(acceptor, |one| one.node.0 < 10, [2; 32], &packet)?;
        let packet = send(1, accepting.hello());
        let proving = calling.on_hello(&packet)?;
        let packet = send(2, &proving.proof(b"from the dialer"));
        let heard = accepting.on_proof(&packet)?;
        let packet = send(3, &accepting.proof(b"from the acceptor"));
        Ok((heard, proving.on_proof(&packet)?))
    }

    #[test]
    fn two_nodes_of_one_cluster_meet() {
        let (one, two) = pair();
        let (heard, told) = meet(&one, &two, |_, _| ()).expect("they meet");
        let met = Remote { format: FORMAT, channel: Channel::Data, ..heard.0 };
        let one = Remote { node: NodeId(1), boot: Boot(11), run: 101, ..met };
        let two = Remote { node: NodeId(2), boot: Boot(12), run: 102, ..met };
        assert_eq!(heard, (one, b"from the dialer".to_vec()));
        assert_eq!(told, (two, b"from the acceptor".to_vec()));
    }

    #[test]
    fn gossip_may_be_dialed_by_the_higher_id() {
        let (one, two) = (node(3, "c", "s"), node(2, "c", "s"));
        let calling = Dialer::new(&one, NodeId(2), Channel::Gossip, [1; 32]);
        let met = Acceptor::on_hello(&two, |_| true, [2; 32], calling.hello()).expect("a hello");
        assert_eq!(met.remote.channel, Channel::Gossip);
        assert!(calling.on_hello(met.hello()).is_ok());
    }

    #[test]
    fn a_node_of_the_first_format_is_told_which_formats_there_are() {
        let (one, two) = pair();
        let mut hello = Hello::new(&one, two.node, Channel::Data, [0; 32]);
        (hello.format, hello.format_min) = (1, 1);
        let mut old = hello.packet()[PACKET_HEAD_SIZE..].to_vec();
        old.truncate(old.len() - CRC_SIZE - 1);
        let met = Acceptor::on_hello(&two, |_| true, [2; 32], &packet(PacketKind::Hello, &old));
        let error = HelloError::UnsupportedFormat { format: 1, format_min: 1 };
        assert_eq!(met.map(drop), Err(error));
    }

    #[test]
    fn strangers_are_named() {
        let (one, two) = pair();
        let no = |one: &Identity, two: &Identity| meet(one, two, |_, _| ()).expect_err("no link");
        assert_eq!(no(&node(1, "other", "s"), &two), HelloError::WrongCluster);
        assert_eq!(no(&node(1, "c", "guess"), &two), HelloError::WrongSecret);
        assert_eq!(no(&node(2, "c", "s"), &two), HelloError::SelfConnection);
        assert_eq!(no(&node(12, "c", "s"), &two), HelloError::UnknownNode(NodeId(12)));
        assert_eq!(no(&node(5, "c", "s"), &two), HelloError::WrongDirection);
        assert_eq!(no(&one, &node(3, "c", "s")), HelloError::UnknownNode(NodeId(2)));
    }

    #[test]
    fn nodes_meet_at_every_step_of_a_change_of_the_secret() {
        let steps = |id| {
            let (old, new) = (node(id, "c", "old"), node(id, "c", "new"));
            [old.clone(), also(old, "new"), also(new.clone(), "old"), new]
        };
        for (a, one) in steps(1).iter().enumerate() {
            for (b, two) in steps(2).iter().enumerate() {
                let met = meet(one, two, |_, _| ()).map(drop);
                if a.abs_diff(b) <= 1 {
                    assert_eq!(met, Ok(()), "{a} {b}");
                } else if met.is_err() {
                    assert_eq!(met, Err(HelloError::WrongSecret), "{a} {b}");
                }
            }
        }
        let both = also(node(1, "c", "new"), "old");
        for stranger in [node(2, "c", "guess"), also(node(2, "c", "guess"), "another")] {
            assert_eq!(meet(&both, &stranger, |_, _| ()), Err(HelloError::WrongSecret));
        }
    }

    #[test]
    fn key_of_one_member_is_refused_from_another() {
        let keys_also = vec![(Some(NodeId(1)), ProofKey::of(b"old"))];
        let acceptor = Identity { keys_also, ..node(2, "c", "new") };
        let met = |id| meet(&node(id, "c", "old"), &acceptor, |_, _| ()).map(drop);
        assert_eq!([met(1), met(0)], [Ok(()), Err(HelloError::WrongSecret)]);
    }

    /// Whoever knows only the secret that a dialer takes beside its own cannot answer for a member.
    #[test]
    fn a_dialer_is_answered_by_the_secret_that_it_uses() {
        let (old, both) = (node(2, "c", "old"), also(node(1, "c", "new"), "old"));
        let calling = Dialer::new(&both, NodeId(2), Channel::Data, [1; 32]);
        let forging =
            Acceptor::on_hello(&old, |_| true, [2; 32], calling.hello()).expect("a hello");
        let proving = calling.on_hello(forging.hello()).expect("a hello");
        assert_eq!(proving.on_proof(&forging.proof(b"")), Err(HelloError::WrongSecret));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let (one, two) = pair();
        for turn in 0..4 {
            let mut len = 0;
            meet(&one, &two, |at, packet| {
                if at == turn {
                    len = packet.len()
                }
            })
            .expect("meets");
            for bit in 0..len * 8 {
                let flip = |at, packet: &mut Vec<u8>| {
                    if at == turn {
                        packet[bit / 8] ^= 1 << (bit % 8);
                    }
                };
                assert!(meet(&one, &two, flip).is_err(), "bit {bit} of packet {turn}");
            }
            for cut in 0..len {
                let cut = |at, packet: &mut Vec<u8>| {
                    if at == turn {
                        packet.truncate(cut);
                    }
                };
                assert!(meet(&one, &two, cut).is_err());
            }
        }
    }

    #[test]
    fn a_forged_greeting_under_a_right_checksum_is_a_wrong_proof() {
        let (one, two) = pair();
        let forge = |at, wire: &mut Vec<u8>| {
            if at == 2 {
                let mut body = wire[PACKET_HEAD_SIZE..wire.len() - CRC_SIZE].to_vec();
                *body.last_mut().expect("a greeting") ^= 1;
                *wire = packet(PacketKind::Proof, &body);
            }
        };
        assert_eq!(meet(&one, &two, forge).expect_err("forged"), HelloError::WrongSecret);
    }

    #[test]
    fn replayed_and_reflected_proofs_fail() {
        let (one, two) = pair();
        let mut recorded = Vec::new();
        meet(&one, &two, |_, packet| recorded.push(packet.clone())).expect("they meet");
        // Replay against a fresh nonce.
        let mut again = Acceptor::on_hello(&two, |_| true, [9; 32], &recorded[0]).expect("a hello");
        assert_eq!(again.on_proof(&recorded[2]), Err(HelloError::WrongSecret));
        // Reflection: the dialer's own proof comes back.
        let calling = Dialer::new(&one, NodeId(2), Channel::Data, [1; 32]);
        let proving = calling.on_hello(&recorded[1]).expect("a hello");
        let own = proving.proof(b"");
        assert_eq!(proving.on_proof(&own), Err(HelloError::WrongSecret));
    }

    #[test]
    fn a_refusal_is_heard_at_every_step() {
        let (one, _) = pair();
        for refusal in REFUSALS {
            let calling = Dialer::new(&one, NodeId(2), Channel::Data, [1; 32]);
            let heard = calling.on_hello(&refusal_packet(refusal)).expect_err("refused");
            assert_eq!(heard, HelloError::Refused(refusal));
        }
    }

    #[test]
    fn formats_meet_where_they_overlap() {
        let (one, two) = pair();
        let mut hello = Hello::new(&one, two.node, Channel::Data, [0; 32]);
        hello.format = 9;
        assert_eq!(hello.check(&two).map(|remote| remote.format), Ok(FORMAT));
        hello.format_min = 8;
        let error = HelloError::UnsupportedFormat { format: 9, format_min: 8 };
        assert_eq!(hello.check(&two), Err(error));
        (hello.format, hello.format_min) = (0, 0);
        assert!(hello.check(&two).is_err());
    }

    #[test]
    fn the_hello_is_frozen() {
        let me = Identity { run: 3, ..node(1, "c", "s") };
        let packet = Hello::new(&me, NodeId(2), Channel::Gossip, [7; 32]).packet();
        assert_eq!(packet[..11], [b'K', b'V', b'P', b'R', 1, 59, 0, 5, 0, 4, 0]);
        assert_eq!(packet[11..19], ClusterId::of("c").0.to_le_bytes());
        assert_eq!(packet[19..33], [1, 0, 2, 0, 11, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(packet[33..65], [7; 32]);
        assert_eq!(packet[65], 1);
        assert_eq!(packet.len(), 70);
    }

    #[test]
    fn claims_over_the_limit_are_refused() {
        assert_eq!(packet_size(b"KVPR\x01\xFF\xFF"), Err(HelloError::TooLarge));
        assert_eq!(packet_size(b"GET / H"), Err(HelloError::WrongMagic));
    }

    proptest! {
        #[test]
        fn garbage_is_no_panic(garbage: Vec<u8>) {
            let (one, two) = pair();
            prop_assert!(Acceptor::on_hello(&two, |_| true, [0; 32], &garbage).is_err());
            prop_assert!(Dialer::new(&one, NodeId(2), Channel::Data, [1; 32]).on_hello(&garbage).is_err());
            for kind in [PacketKind::Hello, PacketKind::Proof, PacketKind::Refusal] {
                let packet = packet(kind, &garbage);
                prop_assert!(Dialer::new(&one, NodeId(2), Channel::Data, [1; 32]).on_hello(&packet).is_err());
            }
        }
    }
}
