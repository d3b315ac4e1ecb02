//! Runs: pipelined requests are admitted and confirmed together. The result must equal that of the
//! same requests sent one by one, or routed.

use fastrand::Rng;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::permits;

const ROUNDS: usize = 300;

/// Request templates for one key. Within a run they fail and succeed, change the key's type, and
/// remove it.
const SAME_KEY_REQUESTS: [&str; 22] = [
    "LPUSH @ a",
    "LPUSH @ b c",
    "RPUSH @ d",
    "LPUSH @",
    "LPOP @",
    "RPOP @",
    "HSET @ f 1",
    "HSET @ g x f",
    "HINCRBY @ f 9223372036854775807",
    "HINCRBY @ g 1",
    "HDEL @ f",
    "SADD @ a",
    "SADD @ b a",
    "SREM @ a",
    "ZADD @ 1 a",
    "ZADD @ x a",
    "ZADD @ XX GT 5 a",
    "ZPOPMIN @",
    "INCR @",
    "SET @ 9223372036854775806",
    "APPEND @ x",
    "EXPIRE @ 1000",
];

/// Generates runs of repeated requests, sometimes separated by a delete, a read, a write to
/// another key, a transaction or a script.
fn requests(rng: &mut Rng) -> Vec<&'static str> {
    let mut requests = Vec::new();
    for _ in 0..rng.usize(1..6) {
        let words = SAME_KEY_REQUESTS[rng.usize(..SAME_KEY_REQUESTS.len())];
        requests.extend(std::iter::repeat_n(words, rng.usize(1..20)));
        match rng.u8(..8) {
            0 => requests.push("DEL @"),
            1 => requests.push("TYPE @"),
            2 => requests.push("SET other@ 1"),
            3 => requests.extend(["MULTI", words, "SET other@ 2", "TYPE @", "EXEC"]),
            4 => requests.push("EVAL return(redis.pcall('INCR',KEYS[1])) 1 @"),
            _ => {}
        }
    }
    requests
}

fn args_for_key(words: &str, key: &str) -> Vec<String> {
    words.split(' ').map(|word| word.replace('@', key)).collect()
}

fn read_key(client: &mut Client, key: &str) -> Vec<Value> {
    ["TYPE @", "GET @", "LRANGE @ 0 -1", "HGETALL @", "SORT @ ALPHA", "ZRANGE @ 0 -1 WITHSCORES"]
        .map(|words| client.call(&args_for_key(words, key)).expect("an answer"))
        .to_vec()
}

#[test]
fn same_key_run_matches_serial_execution() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let (mut one, mut two) = (cluster.client(1), cluster.client(1));
    let mut worker = cluster.client(1);
    for round in 0..ROUNDS {
        if round == ROUNDS / 2 {
            // A client that blocks on another key does not end the runs.
            worker.send(&["BLPOP", "jobs", "0"]).expect("sent");
        }
        let select = format!("SELECT {}", round % 2);
        for client in [&mut one, &mut two] {
            assert_eq!(client.run(&select).expect("an answer"), Value::ok());
        }
        let mut rng = Rng::with_seed(round as u64);
        let requests = requests(&mut rng);
        let pipelined = requests.iter().map(|words| args_for_key(words, "rows"));
        let pipelined = one.pipeline(pipelined).expect("answers");
        let serial = |words: &&str| two.call(&args_for_key(words, "ones")).expect("an answer");
        let serial: Vec<Value> = requests.iter().map(serial).collect();
        assert_eq!(pipelined, serial, "round {round}: {requests:?}");
        let (pipelined_state, serial_state) =
            (read_key(&mut one, "rows"), read_key(&mut two, "ones"));
        assert_eq!(pipelined_state, serial_state, "round {round}: {requests:?}");
        if rng.bool() {
            one.call(&["DEL", "rows", "ones"]).expect("an answer");
        }
    }
    // Errors within a run are counted too.
    let errors = |client: &mut Client| {
        let text = client.info("stats", "total_error_replies").expect("INFO");
        text.parse::<u64>().expect("a number")
    };
    one.call(&["SET", "text", "x"]).expect("an answer");
    let before = errors(&mut one);
    let replies = one.pipeline((0..16).map(|_| vec!["INCR", "text"])).expect("answers");
    assert!(replies.iter().all(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
    assert_eq!(errors(&mut one), before + 16);
}

/// Request templates in which `@` is one of a few keys. The keys of an MSET sometimes have strings
/// and sometimes other types.
const MULTI_KEY_REQUESTS: [&str; 16] = [
    "SET @ 1",
    "set @ 2",
    "SET @ x NX",
    "SET @",
    "GET @",
    "INCR @",
    "RPUSH @ a",
    "DEL @",
    "MSET @ 3 @ y @ 4",
    "MGET @ @",
    "SINTERCARD 2 @ @",
    "ZUNION 2 @ other",
    "COPY @ other REPLACE",
    "RENAME other @",
    "PING",
    "PING hello",
];

#[test]
fn same_command_run_matches_serial_replies_and_stats() {
    for nodes in [1, 3] {
        let clusters = [(); 2].map(|()| Cluster::start(nodes, nodes, 1, nodes.min(2)));
        let [mut one, mut two] = [0, 1].map(|nth| clusters[nth].client(1));
        let mut rng = Rng::with_seed(1);
        let before = [call_counts(&mut one), call_counts(&mut two)];
        for round in 0..ROUNDS / 3 / nodes {
            let mut requests: Vec<Vec<String>> = Vec::new();
            for _ in 0..rng.usize(1..6) {
                let words = MULTI_KEY_REQUESTS[rng.usize(..MULTI_KEY_REQUESTS.len())];
                for _ in 0..rng.usize(1..20) {
                    let mut key = || format!("key:{}", rng.u8(..12));
                    requests.push(words.split(' ').map(|word| word.replace('@', &key())).collect());
                }
            }
            let together = one.pipeline(requests.clone()).expect("answers");
            let serial = requests.iter().map(|request| two.call(request).expect("an answer"));
            assert_eq!(together, serial.collect::<Vec<_>>(), "round {round}: {requests:?}");
        }
        let since = |client: &mut Client, before: [u64; 4]| -> [u64; 4] {
            let now = call_counts(client);
            std::array::from_fn(|nth| now[nth] - before[nth])
        };
        let counted = since(&mut one, before[0]);
        assert_eq!(counted, since(&mut two, before[1]));
        assert!(!counted.contains(&0), "{counted:?}");
    }
}

/// The call counts of some commands.
fn call_counts(client: &mut Client) -> [u64; 4] {
    ["set", "incr", "mset", "ping"].map(|name| {
        let text = client.info("commandstats", &format!("cmdstat_{name}")).expect("INFO");
        let calls = text.split(',').find_map(|part| part.strip_prefix("calls="));
        calls.map_or(0, |calls| calls.parse().expect("a number"))
    })
}

/// The statistics that do not depend on time.
fn statistics(client: &mut Client) -> Vec<String> {
    let Value::Bulk(text) = client.run("INFO everything").expect("INFO") else { panic!("no text") };
    let prefixes = ["cmdstat_", "errorstat_", "total_error_replies", "keyspace_", "db0"];
    let text = String::from_utf8(text).expect("text");
    let lines = text.lines().filter(|line| prefixes.iter().any(|prefix| line.starts_with(prefix)));
    let untimed = |line: &str| {
        let fields = line.split(',').filter(|field| !field.starts_with("usec"));
        fields.filter(|field| !field.starts_with("avg_ttl")).collect::<Vec<_>>().join(",")
    };
    lines.map(untimed).collect()
}

#[test]
fn runs_match_routed_requests_in_replies_data_and_statistics() {
    // Statistics are per node, so a failover of a starved coordinator would change them.
    let _machine = permits::exclusive();
    let unlimited = [(1, 1, 1, "0"), (3, 1, 1, "0"), (3, 1, 2, "0"), (3, 2, 2, "0")];
    for (nodes, r, w, limit) in unlimited.into_iter().chain([(1, 1, 1, "1gb"), (3, 1, 2, "1gb")]) {
        let args = format!("--maxmemory {limit}");
        let options = || Options::new(nodes, nodes, r, w).together().args(&args);
        let clusters = [(); 2].map(|()| Cluster::with(options()));
        let [mut fast, mut general] = [0, 1].map(|nth| clusters[nth].client(1));
        // All requests of a connection with NO-TOUCH are routed.
        for (client, mode) in [(&mut fast, "OFF"), (&mut general, "ON")] {
            assert_eq!(client.call(&["CLIENT", "NO-TOUCH", mode]).expect("an answer"), Value::ok());
            assert_eq!(client.run("CONFIG RESETSTAT").expect("an answer"), Value::ok());
        }
        let mut rng = Rng::with_seed(2);
        for round in 0..ROUNDS / 3 {
            let keys = rng.u8(1..4);
            let mut templates = requests(&mut rng);
            templates.extend([MULTI_KEY_REQUESTS[round % MULTI_KEY_REQUESTS.len()]; 4]);
            templates.extend(["RPUSH jobs a b", "BRPOP urgent jobs 0", "BLPOP jobs 0"]);
            let with_key = |words: &&str| args_for_key(words, &format!("key:{}", rng.u8(..keys)));
            let requests: Vec<Vec<String>> = templates.iter().map(with_key).collect();
            let [one, other] = [&mut fast, &mut general].map(|client| {
                let replies = client.pipeline(requests.clone()).expect("answers");
                (replies, ["key:0", "key:1", "key:2"].map(|key| read_key(client, key)))
            });
            assert_eq!(one, other, "{nodes} nodes, W={w}, round {round}: {requests:?}");
        }
        assert_eq!(statistics(&mut fast), statistics(&mut general), "{nodes} nodes, W={w}");
    }
}

#[test]
fn pipelined_quorum_reads_of_one_key_count_one_lookup_each() {
    let cluster = Cluster::with(Options::new(3, 3, 2, 2).together());
    cluster.client(1).pipeline((0..10).map(|_| vec!["GET", "missing"])).expect("answers");
    let misses = |node| cluster.client(node).info("stats", "keyspace_misses").expect("INFO");
    assert_eq!((1..=3).map(|node| misses(node).parse::<u64>().unwrap()).sum::<u64>(), 10);
}

#[test]
fn unconfirmed_run_acknowledges_none_of_its_writes() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    let mut client = cluster.client(1);
    assert_eq!(client.run("RPUSH jobs a").expect("an answer"), Value::Integer(1));
    [2, 3].into_iter().for_each(|node| cluster.freeze_unnoticed(node));
    let script = "EVAL return(redis.call('INCR',KEYS[1])) 1 c";
    let requests = ["SET a 1", "PING", "MULTI", "SADD b x", "EXEC", "BRPOP jobs 1", script];
    let replies = client.pipeline(requests.map(|words| args_for_key(words, ""))).expect("answers");
    assert_eq!(replies[1..4], ["PONG", "OK", "QUEUED"].map(|text| Value::Simple(text.into())));
    for reply in [0, 4, 5, 6].map(|nth| &replies[nth]) {
        assert!(reply.error_code() == Some("UNCERTAIN") || reply.is_rejection(), "{replies:?}");
    }
}
