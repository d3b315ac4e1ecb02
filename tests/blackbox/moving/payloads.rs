//! DUMP, RESTORE and MIGRATE between Redis and Kvorum.

use super::{FILLED_KEYS, fill, run_all};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::redis::Redis;

fn copy_keys(from: &mut Client, to: &mut Client) {
    let Value::Array(keys) = from.run("KEYS *").unwrap() else { panic!("no keys") };
    assert_eq!(keys.len(), FILLED_KEYS);
    for name in &keys {
        let key = name.last_string().expect("a name");
        let Value::Bulk(payload) = from.call(&[b"DUMP", key]).unwrap() else { panic!("{name:?}") };
        let reply = to.call(&[b"RESTORE", key, b"0", &payload]).unwrap();
        assert_eq!(reply, Value::ok(), "{name:?}");
    }
}

#[test]
fn payloads_of_every_encoding_pass_from_redis_through_kvorum_and_back() {
    let (first, last) = (Redis::start(""), Redis::start("sanitize-dump-payload yes"));
    let cluster = Cluster::start(1, 1, 1, 1);
    fill(&mut first.client());
    first.run("PERSIST number");
    first.run("PERSIST large-hash");
    copy_keys(&mut first.client(), &mut cluster.client(1));
    copy_keys(&mut cluster.client(1), &mut last.client());
    run_all(&mut last.client(), "SELECT 3\nSET text other");
    assert_eq!(last.run("DEBUG DIGEST"), first.run("DEBUG DIGEST"));
    for query in ["XINFO GROUPS stream", "XPENDING stream workers", "XREVRANGE stream + -"] {
        assert_eq!(last.run(query), first.run(query), "{query}");
        assert_eq!(cluster.client(1).run(query).unwrap(), first.run(query), "{query}");
    }
}

#[test]
fn migrate_in_redis_moves_a_key_to_kvorum() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    redis.run("RPUSH list a b");
    redis.run(&format!("MIGRATE 127.0.0.1 {} list 0 10000", cluster.address(1).port()));
    assert_eq!(cluster.client(1).run("LLEN list").unwrap(), Value::Integer(2));
}
