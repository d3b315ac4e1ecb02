//! Memory returns to the system: after large requests, and after deletes that leave every page
//! partly used.

use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::poll::until;

const KEYS: u64 = 40_000;

fn info(client: &mut Client, field: &str) -> u64 {
    client.info("everything", field).unwrap().parse().unwrap()
}

/// `place` gives the words that address value number `nth`, which is deleted unless 10 divides it.
fn check_memory_returns(args: &str, [set, get]: [&str; 2], place: fn(u64) -> Vec<String>) {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).together().args(args));
    let mut client = cluster.client(1);
    until("the node serves", Duration::from_secs(60), || match client.run("DEL 0").unwrap() {
        Value::Error(why) => Err(why),
        _ => Ok(()),
    });
    let command = |name: &str, nth| {
        Vec::from_iter([name.to_owned()].into_iter().chain(place(nth)).map(String::into_bytes))
    };
    let numbers = Vec::from_iter(0..KEYS);
    for some in numbers.chunks(500) {
        let write = |&nth| [command(set, nth), vec![noise(nth, 1_500)]].concat();
        client.pipeline(some.iter().map(write)).unwrap();
    }
    let full = info(&mut client, "used_memory_rss");
    for some in numbers.chunks(500) {
        let deleted = some.iter().filter(|nth| !nth.is_multiple_of(10));
        client.pipeline(deleted.map(|&nth| command("DEL", nth)[..2].to_vec())).unwrap();
    }
    until("most of the memory has returned", Duration::from_secs(120), || {
        match ["used_memory_rss", "active_defrag_running"].map(|field| info(&mut client, field)) {
            [resident, 0] if resident + KEYS * 1_000 < full => Ok(()),
            state => Err(format!("{state:?}, of {full}")),
        }
    });
    assert!(info(&mut client, "active_defrag_hits") > KEYS / 40);
    for nth in (0..KEYS).step_by(10) {
        assert_eq!(client.call(&command(get, nth)).unwrap(), Value::Bulk(noise(nth, 1_500)));
    }
}

#[test]
fn keys_leave_sparse_pages() {
    check_memory_returns("", ["SET", "GET"], |nth| vec![nth.to_string()]);
}

#[test]
fn chunks_of_collections_leave_sparse_pages_at_level_linear() {
    check_memory_returns("--level linear", ["HSET", "HGET"], |nth| {
        vec![(nth % 20).to_string(), nth.to_string()]
    });
}

#[test]
fn large_forwarded_request_and_reply_leave_no_buffers_behind() {
    const SIZE: usize = 24 << 20;
    let cluster = Cluster::with(Options::new(2, 2, 1, 2).together());
    let mut observers = [1, 2].map(|node| cluster.client(node));
    let buffers = |client: &mut Client| {
        info(client, "allocator_allocated").saturating_sub(info(client, "used_memory"))
    };
    let (before, value) = (observers.each_mut().map(buffers), noise(1, SIZE));
    for mut client in [1, 2].map(|node| cluster.client(node)) {
        assert_eq!(client.call(&[&b"SET"[..], b"large", &value]).unwrap(), Value::ok());
        assert!(client.run("GET large").unwrap() == Value::Bulk(value.clone()));
    }
    until("the buffers are freed", Duration::from_secs(60), || {
        let after = observers.each_mut().map(buffers);
        let is_freed = (0..2).all(|at| after[at] < before[at] + SIZE as u64 / 2);
        is_freed.then_some(()).ok_or(format!("{before:?} before, {after:?} now"))
    });
}

#[test]
fn short_request_with_large_records_leaves_no_buffer_in_its_connection() {
    const SIZE: usize = 24 << 20;
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).together());
    let (mut observer, mut client) = (cluster.client(1), cluster.client(1));
    let before = info(&mut observer, "allocator_allocated");
    cluster.client(1).call(&[&b"HSET"[..], b"large", b"field", &noise(1, SIZE)]).unwrap();
    let script = "redis.call('RENAME', 'large', 'new') return redis.call('DEL', 'new')";
    assert_eq!(client.call(&["EVAL", script, "0"]).unwrap(), Value::Integer(1));
    until("the buffer is freed", Duration::from_secs(60), || {
        let grown = info(&mut observer, "allocator_allocated").saturating_sub(before);
        (grown < SIZE as u64 / 2).then_some(()).ok_or(grown.to_string())
    });
}
