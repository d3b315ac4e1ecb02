//! Kvorum: a Dynamo-style distributed key-value store that speaks the Redis protocol.
//!
//! Kvorum is a server, not a library. It re-exports some of its crates for `benches/` and `tests/`.
//!
//! Each directory of `src/` is a crate, and depends only on the layers below its own.
//! Crates marked \* are sans-I/O: they own no socket, file, task, clock or source of randomness.
//!
//! | layer | crates |
//! |---|---|
//! | 11 | `simulation`: real nodes in simulated time, for tests |
//! | 10 | [`cli`]: the command line |
//! | 9 | `admin`: the HTTP port for probes, metrics and the console |
//! | 8 | [`server`]: the client listener, sessions and their command handlers |
//! | 7 | [`node`]: request execution, replication, repair and topology changes |
//! | 6 | `peer`: the framed protocol and the links between nodes · `transfer`: import from Redis, and export |
//! | 5 | [`command`]\*: Redis commands · `coordinator`\*: routing and quorums · `handoff`\*: hinted handoff · `linear`\*: strong consistency · [`storage`]: the write-ahead log and the store |
//! | 4 | `value`\*: the CRDTs · `net`: sockets and TLS |
//! | 3 | `anti_entropy`\*: Merkle repair · [`config`]: settings · `diagnosis`\*: the cluster's problems · `meta`\*: the metadata Raft group · [`script`]\*: Lua · `search`\*: indexes and queries |
//! | 2 | `causality`\*: version vectors · [`membership`]\*: gossip · `raft`\* · `rdb`\*: Redis's serialization format · [`resp`]\* · [`ring`]\*: consistent hashing |
//! | 1 | [`base`]\*: ids, time, limits and encoding · `bloom`\*: Bloom filters · `json`\*: documents and their paths · `metrics`\*: counters · `runtime`: time, tasks, threads and locks |

pub use kvorum_base as base;
pub use kvorum_cli as cli;
pub use kvorum_command as command;
pub use kvorum_config as config;
pub use kvorum_membership as membership;
pub use kvorum_node as node;
pub use kvorum_resp as resp;
pub use kvorum_ring as ring;
pub use kvorum_script as script;
pub use kvorum_server as server;
pub use kvorum_storage as storage;
