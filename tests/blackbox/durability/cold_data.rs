//! Cold data: ten times more data than memory, and memory that is full of keys which cannot be
//! spilled to disk.

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::{compressible, noise};
use crate::support::poll::until;

use std::time::Duration;

const MAXMEMORY: u64 = 4 << 20;

/// Ten times as many bytes of values as memory.
const KEYS: usize = 40 << 10;

/// Limit on the growth of resident memory: the budget, plus what the allocator and a few
/// connections need at this small scale. `scripts/bench.sh tiers` measures it at full scale.
const GROWTH_MAX: u64 = MAXMEMORY + (24 << 20);

fn key(i: usize) -> String {
    format!("k:{i}")
}

/// A value of 1 KiB. Every fourth one is compressible.
fn value(i: usize, version: u64) -> Vec<u8> {
    let seed = (i as u64) << 8 | version;
    if i.is_multiple_of(4) { compressible(seed, 1_024) } else { noise(seed, 1_024) }
}

fn set(i: usize, version: u64) -> Vec<Vec<u8>> {
    vec![b"SET".to_vec(), key(i).into_bytes(), value(i, version)]
}

fn get(i: usize) -> Vec<String> {
    vec!["GET".to_owned(), key(i)]
}

/// Asserts that each of `keys` has the value of the version that `version` returns, or is absent
/// for `None`.
fn check(client: &mut Client, keys: &[usize], version: impl Fn(usize) -> Option<u64>) {
    for some in keys.chunks(1_000) {
        let replies = client.pipeline(some.iter().map(|&i| get(i))).expect("answers");
        for (&i, reply) in some.iter().zip(replies) {
            let is_right = match version(i) {
                Some(version) => reply == Value::bulk(value(i, version)),
                None => reply.is_nil(),
            };
            let shown: String = format!("{reply:?}").chars().take(60).collect();
            assert!(is_right, "{} is {shown}, not of version {:?}", key(i), version(i));
        }
    }
}

fn used_memory(client: &mut Client) -> u64 {
    let used = client.info("memory", "used_memory").expect("INFO");
    used.parse().unwrap_or_else(|_| panic!("used_memory:{used}"))
}

fn assert_bounded(cluster: &mut Cluster, before: u64, when: &str) {
    let used = used_memory(&mut cluster.client(1));
    let grown = cluster.rss_bytes(1).saturating_sub(before);
    println!("{when}: used_memory {used}, real memory grown by {grown}");
    assert!(used <= MAXMEMORY, "{when}: used_memory {used} of {MAXMEMORY}");
    assert!(grown <= GROWTH_MAX, "{when}: the node has grown by {} MiB", grown >> 20);
}

/// All keys, in a cache-unfriendly order.
fn shuffled() -> Vec<usize> {
    let mut keys: Vec<usize> = (0..KEYS).collect();
    let mut rng = 17u64;
    for end in (1..keys.len()).rev() {
        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        keys.swap(end, (rng >> 33) as usize % (end + 1));
    }
    keys
}

#[test]
fn data_ten_times_maxmemory_is_served_in_bounded_memory() {
    let options = Options::new(1, 1, 1, 1);
    let mut cluster = Cluster::with(options.args("--maxmemory 4mb --segment-size 4mb"));
    let before = cluster.rss_bytes(1);
    let mut client = cluster.client(1);
    for first in (0..KEYS).step_by(1_000) {
        let sets = (first..(first + 1_000).min(KEYS)).map(|i| set(i, 0));
        let replies = client.pipeline(sets).expect("answers");
        let wrong = replies.iter().find(|reply| **reply != Value::ok());
        assert_eq!(wrong, None, "key {first} and after");
    }
    assert_bounded(&mut cluster, before, "after the writes");
    let keys = shuffled();
    check(&mut client, &keys, |_| Some(0));
    assert_bounded(&mut cluster, before, "after reading everything");

    // Overwrite, delete, append to and read cold keys.
    let some = &keys[..3_000];
    for chunk in some.chunks(500) {
        client.pipeline(chunk.iter().map(|&i| set(i, 1))).expect("answers");
    }
    let (gone, grown) = (&keys[3_000..4_000], &keys[4_000..4_200]);
    for reply in client.pipeline(gone.iter().map(|&i| vec!["DEL".into(), key(i)])).expect("answers")
    {
        assert_eq!(reply, Value::Integer(1));
    }
    let appends = grown.iter().map(|&i| vec!["APPEND".to_owned(), key(i), "+".to_owned()]);
    for reply in client.pipeline(appends).expect("answers") {
        assert_eq!(reply, Value::Integer(1_025));
    }
    let lens = keys[5_000..5_500].iter().map(|&i| vec!["STRLEN".to_owned(), key(i)]);
    for reply in client.pipeline(lens).expect("answers") {
        assert_eq!(reply, Value::Integer(1_024));
    }
    let mget = [vec!["MGET".to_owned()], keys[6_000..6_100].iter().map(|&i| key(i)).collect()];
    let Ok(Value::Array(values)) = client.call(&mget.concat()) else { panic!("MGET") };
    for (&i, got) in keys[6_000..6_100].iter().zip(values) {
        assert!(got == Value::bulk(value(i, 0)), "{}", key(i));
    }
    let mut ranks = vec![0; KEYS];
    keys.iter().enumerate().for_each(|(rank, &i)| ranks[i] = rank);
    let version = |i: usize| match ranks[i] {
        0..3_000 => Some(1),
        3_000..4_000 => None,
        _ => Some(0),
    };
    let shrink = grown.iter().map(|&i| vec!["SET".as_bytes().to_vec(), key(i).into(), value(i, 0)]);
    client.pipeline(shrink).expect("answers");

    let sample = &keys[..6_000];
    check(&mut client, sample, version);
    assert_bounded(&mut cluster, before, "after writing cold keys");
    cluster.kill(1);
    cluster.restart(1);
    let before = before.min(cluster.rss_bytes(1));
    let mut client = cluster.client(1);
    let count = Value::Integer((KEYS - gone.len()) as i64);
    assert_eq!(client.run("DBSIZE").expect("an answer"), count);
    check(&mut client, sample, version);
    assert_bounded(&mut cluster, before, "after a restart");
}

#[test]
fn memory_that_is_too_small_to_move_keys_out_rejects_writes() {
    const OOM: &str = "OOM command not allowed when used memory > 'maxmemory'.";
    let options = Options::new(1, 1, 1, 1);
    let cluster = Cluster::with(options.args("--maxmemory 250kb"));
    let mut client = cluster.client(1);
    let tiny = |i: usize| vec!["SET".to_owned(), key(i), "x".to_owned()];
    let mut stored = 0;
    let mut rejected = 0;
    while rejected == 0 {
        assert!(stored < 500_000, "{stored} keys in 250 KiB, and nothing was refused");
        let replies = client.pipeline((stored..stored + 1_000).map(tiny)).expect("answers");
        for reply in replies {
            match reply {
                reply if reply == Value::ok() && rejected == 0 => stored += 1,
                reply if reply == Value::ok() => panic!("a write after a refused one"),
                reply => {
                    assert_eq!(reply, Value::Error(OOM.to_owned()));
                    rejected += 1;
                }
            }
        }
    }
    println!("{stored} tiny keys in 250 KiB");
    assert!(stored > 2_000);
    assert!(used_memory(&mut client) <= (250 << 10) + (64 << 10));
    let replies = client.pipeline((0..stored).step_by(7).map(get)).expect("answers");
    assert!(replies.iter().all(|reply| *reply == Value::bulk("x")));
    // Commands that free memory are allowed, as in Redis.
    let deletes = (0..stored / 2).map(|i| vec!["DEL".to_owned(), key(i)]);
    let replies = client.pipeline(deletes).expect("answers");
    assert!(replies.iter().all(|reply| *reply == Value::Integer(1)));
    until("writes are accepted again", Duration::from_secs(15), || {
        match client.run("SET fresh x").expect("an answer") {
            reply if reply == Value::ok() => Ok(()),
            reply => Err(format!("{reply:?}")),
        }
    });
}

/// A tmpfs cannot tell whether a read would block, so each of these reads takes a thread.
#[test]
fn keys_beyond_memory_survive_a_crash_and_are_read_within_the_limit() {
    const COUNT: usize = 200_000;
    let dir = tempfile::tempdir_in("/dev/shm").expect("a directory in memory");
    let options = Options::new(1, 1, 1, 1).data_root(dir.path());
    let mut cluster = Cluster::with(options.args("--maxmemory 4mb"));
    let (mut client, before) = (cluster.client(1), cluster.rss_bytes(1));
    for first in (0..COUNT).step_by(1_000) {
        let sets = (first..first + 1_000).map(|i| vec!["SET".to_owned(), key(i), "x".to_owned()]);
        assert_eq!(client.pipeline(sets).expect("answers"), vec![Value::ok(); 1_000]);
    }
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    assert_eq!(client.run("DBSIZE").expect("an answer"), Value::Integer(COUNT as i64));
    let on_disk = client.info("memory", "keys_on_disk").expect("INFO");
    assert!(on_disk.parse::<usize>().unwrap() > COUNT / 2, "{on_disk}");
    let replies = client.pipeline((0..COUNT).step_by(50).map(get)).expect("answers");
    assert_eq!(replies, vec![Value::bulk("x"); COUNT / 50]);
    assert_bounded(&mut cluster, before, "after reading keys from disk");
}
