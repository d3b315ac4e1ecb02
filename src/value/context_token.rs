//! Context tokens: the causal context of a key, held by the client between its read and its write
//! (Dynamo §4.4).
//!
//! `KV.GET` returns a token; `KV.SET` and `KV.DEL` accept it. A write
//! [merges](super::mutation::ContextWrite) its token's context into the key, so only tokens issued
//! by this cluster may be trusted. A keyed hash (MAC) authenticates them, with a key derived from
//! the cluster secret. During secret rotation, tokens are signed with one secret and accepted under
//! both.
//!
//! ```text
//! ┌───────────┬─────────────┬─────────┬────────────────────────────────────┐
//! │ format u8 │ key tag u64 │ context │ MAC: 8 bytes of BLAKE3 of the rest │  base64url
//! └───────────┴─────────────┴─────────┴────────────────────────────────────┘
//! ```
//!
//! Invariants: a context has one token, and a token one text form. Nothing in a token is parsed
//! before its MAC is verified. A token is valid only for its own key.

use kvorum_base::hash::HashSeed;
use kvorum_base::limits::TOKEN_SIZE_MAX;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::{CausalContext, CausalRelation};

const FORMAT: u8 = 1;

/// Size of the MAC in bytes.
const MAC_SIZE: usize = 8;

/// The URL-safe base64 alphabet (RFC 4648 §5).
const BASE64_ALPHABET: &[u8; 64] =
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// Why a token was rejected. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenError {
    /// Truncated, altered, forged, or from another cluster.
    InvalidMac,
    /// Signed by this cluster, but in a format that this version does not know.
    UnknownFormat,
    /// The token belongs to another key.
    OtherKey,
}

impl std::fmt::Display for TokenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            TokenError::InvalidMac => {
                "this is no context token of this cluster; pass on what KV.GET answered as it is"
            }
            TokenError::UnknownFormat => "this version cannot read the context token",
            TokenError::OtherKey => "the context token is of another key",
        })
    }
}

impl std::error::Error for TokenError {}

/// Signs and verifies the context tokens of one cluster.
#[derive(Clone, Copy)]
pub struct TokenSigner {
    /// Key for computing key tags; unaffected by secret rotation.
    key_tag_key: [u8; 32],
    mac_key: [u8; 32],
    /// A second MAC key that is accepted during secret rotation.
    alternate_mac_key: Option<[u8; 32]>,
}

impl std::fmt::Debug for TokenSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenSigner(…)")
    }
}

/// The contents of a token.
struct TokenPayload {
    key_tag: u64,
    context: CausalContext,
}

impl TokenSigner {
    /// The signer of the cluster with this hash seed, using the secret that the seed was derived
    /// from.
    pub fn new(seed: HashSeed) -> TokenSigner {
        let key = derive_mac_key(seed);
        TokenSigner { key_tag_key: key, mac_key: key, alternate_mac_key: None }
    }

    /// The same cluster's signer under another secret. It signs with the seed `primary`, derived
    /// from that secret, and also accepts tokens signed with the seed `alternate`.
    #[must_use]
    pub fn with_secrets(self, primary: HashSeed, alternate: Option<HashSeed>) -> TokenSigner {
        TokenSigner {
            mac_key: derive_mac_key(primary),
            alternate_mac_key: alternate.map(derive_mac_key),
            ..self
        }
    }

    /// Issues the token for a client that has seen `context` of `key`.
    pub fn sign(&self, key: &[u8], context: &CausalContext) -> String {
        let mut bytes = vec![FORMAT];
        bytes.put_u64(self.key_tag(key));
        context.encode(&mut bytes);
        let mac = compute_mac(&self.mac_key, &bytes);
        bytes.put(&mac);
        encode_base64(&bytes)
    }

    /// Verifies a token for `key` and returns its context.
    pub fn verify(&self, key: &[u8], token: &[u8]) -> Result<CausalContext, TokenError> {
        let TokenPayload { key_tag, context } = self.verify_payload(token)?;
        if key_tag == self.key_tag(key) { Ok(context) } else { Err(TokenError::OtherKey) }
    }

    /// The causal relation of the first token to the second. Both must be for the same key.
    pub fn compare(&self, first: &[u8], second: &[u8]) -> Result<CausalRelation, TokenError> {
        let (first, second) = (self.verify_payload(first)?, self.verify_payload(second)?);
        if first.key_tag != second.key_tag {
            return Err(TokenError::OtherKey);
        }
        Ok(first.context.relation(&second.context))
    }

    fn verify_payload(&self, token: &[u8]) -> Result<TokenPayload, TokenError> {
        let bytes = decode_base64(token).ok_or(TokenError::InvalidMac)?;
        let Some(end) = bytes.len().checked_sub(MAC_SIZE) else {
            return Err(TokenError::InvalidMac);
        };
        let (body, mac) = bytes.split_at(end);
        // Compare as hashes, whose equality is constant-time, so that timing does not reveal the
        // MAC byte by byte.
        let mac = blake3::hash(mac);
        let is_signed_by = |key: &[u8; 32]| blake3::hash(&compute_mac(key, body)) == mac;
        if !is_signed_by(&self.mac_key)
            && !self.alternate_mac_key.as_ref().is_some_and(is_signed_by)
        {
            return Err(TokenError::InvalidMac);
        }
        parse(body).map_err(|_| TokenError::UnknownFormat)
    }

    /// The tag that binds a token to its key. The hashed input starts with a prefix that no token
    /// format uses (domain separation).
    fn key_tag(&self, key: &[u8]) -> u64 {
        let mut hasher = blake3::Hasher::new_keyed(&self.key_tag_key);
        hasher.update(b"key");
        hasher.update(key);
        let hash = hasher.finalize();
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes"))
    }
}

fn derive_mac_key(seed: HashSeed) -> [u8; 32] {
    blake3::derive_key("kvorum 2026-11 context tokens", &seed.0.to_le_bytes())
}

fn compute_mac(key: &[u8; 32], bytes: &[u8]) -> [u8; MAC_SIZE] {
    let hash = blake3::keyed_hash(key, bytes);
    *hash.as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes")
}

fn parse(body: &[u8]) -> Result<TokenPayload, WireError> {
    let mut cursor = Cursor::new(body);
    if cursor.u8()? != FORMAT {
        return Err(WireError::Malformed("format of a token"));
    }
    let key_tag = cursor.u64()?;
    let context = CausalContext::decode(&mut cursor)?;
    cursor.end()?;
    Ok(TokenPayload { key_tag, context })
}

/// `bytes` in base64url, without padding.
fn encode_base64(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for group in bytes.chunks(3) {
        let word = (0..3).fold(0, |word, at| word << 8 | u32::from(*group.get(at).unwrap_or(&0)));
        for digit in 0..=group.len() {
            out.push(char::from(BASE64_ALPHABET[(word >> (18 - 6 * digit)) as usize & 63]));
        }
    }
    out
}

/// Decodes base64url. Rejects text that [`encode_base64`] would not produce.
fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    if text.len() > TOKEN_SIZE_MAX || text.len() % 4 == 1 {
        return None;
    }
    let mut out = Vec::with_capacity(text.len() / 4 * 3 + 2);
    for group in text.chunks(4) {
        let mut word = 0;
        for at in 0..4 {
            word = word << 6 | group.get(at).map_or(Some(0), |digit| base64_digit_value(*digit))?;
        }
        let bytes = word.to_be_bytes();
        let (decoded, rest) = bytes[1..].split_at(group.len() * 3 / 4);
        if rest.iter().any(|byte| *byte != 0) {
            return None;
        }
        out.extend_from_slice(decoded);
    }
    Some(out)
}

/// The value of one digit.
const fn base64_digit_value(digit: u8) -> Option<u32> {
    Some(match digit {
        b'A'..=b'Z' => digit - b'A',
        b'a'..=b'z' => digit - b'a' + 26,
        b'0'..=b'9' => digit - b'0' + 52,
        b'-' => 62,
        b'_' => 63,
        _ => return None,
    } as u32)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use kvorum_base::id::Actor;
    use kvorum_base::time::{Dot, Hlc};

    const SIGNER: fn() -> TokenSigner = || TokenSigner::new(HashSeed(7));

    fn contexts() -> impl Strategy<Value = CausalContext> {
        vec((1u64..1 << 50, 0u32..4, any::<u32>(), any::<bool>()), 0..12).prop_map(|marks| {
            let mut context = CausalContext::new();
            for (hlc, actor, n, is_rising) in marks {
                let prev = is_rising.then_some(Hlc::ZERO);
                context.advance(Dot::new(Hlc(hlc), Actor(actor)), n, prev);
            }
            context
        })
    }

    proptest! {
        #[test]
        fn tokens_round_trip(context in contexts(), key in vec(any::<u8>(), 0..40)) {
            let token = SIGNER().sign(&key, &context);
            prop_assert!(token.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-' || c == b'_'));
            prop_assert_eq!(SIGNER().verify(&key, token.as_bytes()), Ok(context));
        }

        #[test]
        fn token_is_valid_only_for_its_key_and_cluster(
            context in contexts(), key in vec(any::<u8>(), 0..9), other in vec(any::<u8>(), 0..9),
        ) {
            let token = SIGNER().sign(&key, &context);
            if key != other {
                prop_assert_eq!(SIGNER().verify(&other, token.as_bytes()), Err(TokenError::OtherKey));
            }
            let elsewhere = TokenSigner::new(HashSeed(8)).verify(&key, token.as_bytes());
            prop_assert_eq!(elsewhere, Err(TokenError::InvalidMac));
        }

        #[test]
        fn arbitrary_bytes_are_rejected(bytes in vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(SIGNER().verify(b"k", &bytes), Err(TokenError::InvalidMac));
            let text = encode_base64(&bytes);
            prop_assert_eq!(SIGNER().verify(b"k", text.as_bytes()), Err(TokenError::InvalidMac));
        }

        #[test]
        fn any_signed_payload_passes_mac_check(bytes in vec(0u8..5, 0..80)) {
            let mut signed = bytes;
            let mac = compute_mac(&SIGNER().mac_key, &signed);
            signed.extend(mac);
            if let Err(error) = SIGNER().verify(b"k", encode_base64(&signed).as_bytes()) {
                prop_assert_ne!(error, TokenError::InvalidMac);
            }
        }

        #[test]
        fn base64_decoding_accepts_only_canonical_text(text in "[A-Za-z0-9_-]{0,30}") {
            if let Some(bytes) = decode_base64(text.as_bytes()) {
                prop_assert_eq!(encode_base64(&bytes), text);
            }
        }

        #[test]
        fn tokens_compare_like_their_contexts(a in contexts(), b in contexts()) {
            let (first, second) = (SIGNER().sign(b"k", &a), SIGNER().sign(b"k", &b));
            let compared = SIGNER().compare(first.as_bytes(), second.as_bytes());
            prop_assert_eq!(compared, Ok(a.relation(&b)));
            let other_key = SIGNER().sign(b"j", &b);
            let compared = SIGNER().compare(first.as_bytes(), other_key.as_bytes());
            prop_assert_eq!(compared, Err(TokenError::OtherKey));
        }
    }

    #[test]
    fn tokens_stay_valid_during_secret_rotation() {
        let (old, new) = (HashSeed(7), HashSeed(8));
        let (before, after) =
            (TokenSigner::new(old), TokenSigner::new(old).with_secrets(new, None));
        let steps = [
            before,
            before.with_secrets(old, Some(new)),
            before.with_secrets(new, Some(old)),
            after,
        ];
        let context = CausalContext::up_to(Dot::new(Hlc(0x1234), Actor(0x10001)), 3);
        let tokens = steps.map(|signer| signer.sign(b"k", &context));
        assert_eq!((&tokens[0], &tokens[2]), (&tokens[1], &tokens[3]));
        for (at, signer) in steps.iter().enumerate() {
            for (made, token) in tokens.iter().enumerate() {
                let good = made.abs_diff(at) <= 1 || at == 1 || at == 2;
                assert_eq!(signer.verify(b"k", token.as_bytes()).is_ok(), good, "{made} at {at}");
            }
        }
        let compared = steps[1].compare(tokens[0].as_bytes(), tokens[3].as_bytes());
        assert_eq!(compared, Ok(CausalRelation::Equal));
        let other = after.sign(b"j", &context);
        let compared = steps[2].compare(tokens[0].as_bytes(), other.as_bytes());
        assert_eq!(compared, Err(TokenError::OtherKey));
    }

    fn sample() -> String {
        let mut context = CausalContext::up_to(Dot::new(Hlc(0x1234), Actor(0x10001)), 3);
        context.insert(Dot::new(Hlc(0x99), Actor(0x20001)), 1);
        SIGNER().sign(b"cart", &context)
    }

    #[test]
    fn format_matches_golden_bytes() {
        let bytes = decode_base64(sample().as_bytes()).expect("base64");
        assert_eq!(bytes[0], FORMAT);
        assert_eq!(bytes[1..9], SIGNER().key_tag(b"cart").to_le_bytes());
        let context = "01010001003412000000000000030199000000000000000100020001";
        let hex: String =
            bytes[9..bytes.len() - MAC_SIZE].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, context);
        let text = "AcA8h1ZArfEHAQEAAQA0EgAAAAAAAAMBmQAAAAAAAAABAAIAAQqeSAJqlE3p";
        assert_eq!(sample(), text);
    }

    #[test]
    fn truncated_or_altered_token_is_rejected() {
        let token = sample();
        for end in 0..token.len() {
            assert_eq!(
                SIGNER().verify(b"cart", &token.as_bytes()[..end]),
                Err(TokenError::InvalidMac)
            );
        }
        for at in 0..token.len() {
            for other in [b'A', b'B', b'z', b'_', b'=', b'\n', 0xFF] {
                let mut altered = token.clone().into_bytes();
                if std::mem::replace(&mut altered[at], other) != other {
                    assert_eq!(SIGNER().verify(b"cart", &altered), Err(TokenError::InvalidMac));
                }
            }
        }
        let long = vec![b'A'; TOKEN_SIZE_MAX + 1];
        assert_eq!(SIGNER().verify(b"cart", &long), Err(TokenError::InvalidMac));
    }

    #[test]
    fn base64_matches_rfc_vectors() {
        for (bytes, text) in
            [("", ""), ("f", "Zg"), ("fo", "Zm8"), ("foo", "Zm9v"), ("foob", "Zm9vYg")]
        {
            assert_eq!(encode_base64(bytes.as_bytes()), text);
            assert_eq!(decode_base64(text.as_bytes()).as_deref(), Some(bytes.as_bytes()));
        }
        assert_eq!(encode_base64(&[0xFB, 0xFF]), "-_8");
        assert_eq!(decode_base64(b"Zh"), None, "stray bits");
    }
}
