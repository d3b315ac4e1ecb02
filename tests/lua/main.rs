//! Compares the Lua module with Redis.
//!
//! `scripts/bless.sh --write` records the transcripts in `tests/lua/transcripts` from a real
//! redis-server. Here they are replayed against a small server made of the `script` module and a
//! store with a few commands.

#[path = "../blackbox/support/client.rs"]
#[allow(dead_code, reason = "the black-box tests use more of it")]
mod client;
mod server;
mod store;
#[path = "../blackbox/support/transcript.rs"]
#[allow(dead_code, reason = "the black-box tests use more of it")]
mod transcript;

use std::net::TcpStream;

use transcript::NodeChoice;

#[test]
fn scripts_reply_as_in_redis() {
    let address = server::start();
    let mut differences = Vec::new();
    for transcript in transcript::under("tests/lua/transcripts") {
        server::flush_all(address);
        differences.extend(transcript.replay(&[address], NodeChoice::Fixed(0)).err());
    }
    assert!(differences.is_empty(), "\n{}", differences.concat());
}
