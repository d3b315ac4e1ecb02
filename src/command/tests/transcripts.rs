//! Transcript tests: requests recorded against a real redis-server are replayed against our
//! handlers.
//!
//! `transcripts/transcribe.py` recorded the replies, so none is written from memory. Timestamps in
//! them are far in the future and TTLs are read back only in whole seconds, so the clocks need not
//! agree.
//!
//! Hashes and sets are unordered and our order differs from Redis's, so replies that list them are
//! compared sorted. So are scans and random samples of sorted sets.

use kvorum_resp::reply::Protocol;

use super::model::{Model, skip_reply, split_args, unescape};

/// Replays a transcript and fails at the first reply that differs.
fn replay(transcript: &str) {
    let mut model = Model::new();
    let mut lines = transcript.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        if line == "@resp3" {
            model.protocol = Protocol::Resp3;
        } else if !line.is_empty() && !line.starts_with('#') {
            let (_, expected) = lines.next().expect("a reply follows its request");
            let request = split_args(line);
            let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
            let reply = model.run(&request);
            let expected = unescape(expected.strip_prefix("  ").expect("replies are indented"));
            let name = request[0].to_ascii_uppercase();
            let [reply, expected] = [reply, expected].map(|reply| normalize_order(&name, reply));
            assert_eq!(
                String::from_utf8_lossy(&reply),
                String::from_utf8_lossy(&expected),
                "line {}: {line}",
                number + 1
            );
        }
    }
}

/// Sorts the reply of a command whose reply order is unspecified. Other replies are unchanged.
fn normalize_order(command: &[u8], reply: Vec<u8>) -> Vec<u8> {
    // The number of replies that form one item, and whether the list follows a cursor.
    let (group_size, has_cursor) = match command {
        b"HGETALL" => (2, false),
        b"HKEYS" | b"HVALS" | b"SMEMBERS" | b"SINTER" | b"SUNION" | b"SDIFF" => (1, false),
        b"SPOP" | b"SRANDMEMBER" | b"HRANDFIELD" | b"ZRANDMEMBER" if reply[0] != b'$' => (1, false),
        b"HSCAN" | b"ZSCAN" => (2, true),
        b"SSCAN" => (1, true),
        _ => return reply,
    };
    if reply[0] == b'-' {
        return reply;
    }
    let inner = after_line(&reply);
    let mut rest = if has_cursor { after_line(skip_reply(inner)) } else { inner };
    let head = &reply[..reply.len() - rest.len()];
    let mut items = Vec::new();
    while !rest.is_empty() {
        let after = (0..group_size).fold(rest, |rest, _| skip_reply(rest));
        items.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    items.sort_unstable();
    [head, &items.concat()].concat()
}

/// The bytes after the first line.
fn after_line(bytes: &[u8]) -> &[u8] {
    let line = bytes.windows(2).position(|pair| pair == b"\r\n").expect("a line");
    &bytes[line + 2..]
}

#[test]
fn strings() {
    replay(include_str!("transcripts/strings.txt"));
}

#[test]
fn counters() {
    replay(include_str!("transcripts/counters.txt"));
}

#[test]
fn keys() {
    replay(include_str!("transcripts/keys.txt"));
}

#[test]
fn lcs() {
    replay(include_str!("transcripts/lcs.txt"));
}

#[test]
fn zsets() {
    replay(include_str!("transcripts/zsets.txt"));
}

#[test]
fn lists() {
    replay(include_str!("transcripts/lists.txt"));
}

#[test]
fn blocking_commands() {
    replay(include_str!("transcripts/waiting.txt"));
}

#[test]
fn sorting() {
    replay(include_str!("transcripts/sort.txt"));
}

#[test]
fn random_list_requests() {
    replay(include_str!("transcripts/random_lists.txt"));
}

#[test]
fn random_requests() {
    replay(include_str!("transcripts/random.txt"));
}

#[test]
fn bitmaps() {
    replay(include_str!("transcripts/bitmaps.txt"));
}

#[test]
fn hyperloglogs() {
    replay(include_str!("transcripts/hyperloglogs.txt"));
}

#[test]
fn restore() {
    replay(include_str!("transcripts/restore.txt"));
}

#[test]
fn random_bitmap_requests() {
    replay(include_str!("transcripts/random_bits.txt"));
}

#[test]
fn random_sorted_set_requests() {
    replay(include_str!("transcripts/random_zsets.txt"));
}

#[test]
fn hashes() {
    replay(include_str!("transcripts/hashes.txt"));
}

#[test]
fn random_hash_requests() {
    replay(include_str!("transcripts/random_hashes.txt"));
}

#[test]
fn sets() {
    replay(include_str!("transcripts/sets.txt"));
}

#[test]
fn random_set_requests() {
    replay(include_str!("transcripts/random_sets.txt"));
}

#[test]
fn keys_of_every_type() {
    replay(include_str!("transcripts/kinds.txt"));
}
