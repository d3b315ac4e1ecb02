//! All hard limits in one place, each with its reason.

use crate::threshold::Threshold;

/// Maximum key size. Redis allows 512 MB, but here a key is copied into every hint, delta and
/// Merkle tree exchange.
pub const KEY_SIZE_MAX: usize = 64 << 10;

/// Longest string value: Redis's `proto-max-bulk-len`.
pub const VALUE_SIZE_MAX: usize = 512 << 20;

/// Most arguments of one request: Redis's own bound.
pub const REQUEST_ARGUMENTS_MAX: usize = 1024 * 1024;

/// Longest inline request line: Redis's `PROTO_INLINE_MAX_SIZE`.
pub const INLINE_SIZE_MAX: usize = 64 << 10;

/// Maximum size of one connection's incomplete request: Redis's `client-query-buffer-limit`.
pub const QUERY_BUFFER_MAX: usize = 1 << 30;

/// Upper bound of the configurable limit on one connection's unread replies.
pub const OUTPUT_BUFFER_MAX: usize = 1 << 40;

/// Upper bound of the configurable client limit.
pub const CLIENTS_MAX: usize = 1_000_000;

/// Upper bound of memory settings; larger than any machine's memory.
pub const MEMORY_MAX: u64 = 1 << 50;

/// Maximum encoded size to which a collection may grow: its elements are counted in 32 bits. Tests
/// use a smaller limit so that they can reach it.
pub const COLLECTION_SIZE_MAX: Threshold = Threshold { product: 16 << 30, tests: 700 << 20 };

/// Maximum size of a collection that is handled as one record, as in COPY. It must fit in one
/// frame, together with what other replicas add concurrently.
pub const WHOLE_COLLECTION_SIZE_MAX: usize = 640 << 20;

/// Maximum frame size between peers: fits one value, its key and its causal context.
pub const PEER_FRAME_SIZE_MAX: usize = 768 << 20;

/// An entry whose estimated size exceeds this may not fit in one frame.
pub const RECORD_SIZE_MAX: usize = PEER_FRAME_SIZE_MAX / 16 * 15;

/// Maximum size of a forwarded request or reply; the rest of the frame is for its header.
pub const FORWARD_SIZE_MAX: usize = PEER_FRAME_SIZE_MAX - 64;

/// Maximum handshake frame size: fits the incarnations of 250 members.
pub const PEER_HELLO_SIZE_MAX: usize = 6 << 10;

/// Maximum gossip message size: fits a digest of every member many times over.
pub const GOSSIP_SIZE_MAX: usize = 16 << 10;

/// Maximum replication factor (N): a tally of the replicas fits in a machine word.
pub const REPLICAS_MAX: usize = 16;

/// Maximum siblings of a string before writes fail with `-TOOMANYSIBLINGS`.
pub const SIBLINGS_MAX: usize = 32;

/// Maximum context token length in characters. It fits tens of thousands of writers; longer input
/// is not parsed.
pub const TOKEN_SIZE_MAX: usize = 1 << 20;

/// Maximum elements that a command may sample with repetition (HRANDFIELD and related commands with
/// a negative count), so that a small request on a small key cannot exhaust memory. Their total
/// size may be that of one value.
pub const RANDOM_SAMPLES_MAX: usize = 1 << 20;

/// Maximum ranges of a large collection that one message compares or carries.
pub const DELTA_RANGES_MAX: usize = 4096;

/// Largest record that a replica returns directly for a digest check. For a larger one it first
/// returns a summary, because a mismatch usually only means that updates are in flight.
pub const CHECK_RECORD_SIZE_MAX: usize = 16 << 10;

/// Maximum size of a channel name or pattern: every node stores those of all nodes.
pub const CHANNEL_SIZE_MAX: usize = 64 << 10;

/// Maximum total size of the channels and patterns that one node's clients subscribe to: all nodes
/// store them.
pub const SUBSCRIPTIONS_SIZE_MAX: usize = 256 << 20;

/// Redis Cluster's hash slots.
pub const SLOTS: u16 = 16_384;

/// Maximum vnodes: each is a range of whole slots, and four slots per vnode is fine-grained enough.
pub const VNODES_MAX: u16 = 4_096;

const _: () = assert!(KEY_SIZE_MAX + VALUE_SIZE_MAX < PEER_FRAME_SIZE_MAX);
const _: () = assert!(WHOLE_COLLECTION_SIZE_MAX < PEER_FRAME_SIZE_MAX);
const _: () = assert!(VALUE_SIZE_MAX < QUERY_BUFFER_MAX);
const _: () = assert!(VNODES_MAX <= SLOTS);
