//! `kvorum import` of RDB files, append-only files and a server's snapshot.

use std::fs::{self, File, OpenOptions};
use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::{assert_equal, fail, fill, run_all, succeed};
use crate::support::client::{Value, encode};
use crate::support::cluster::Cluster;
use crate::support::hosts::{program, tool_at};
use crate::support::redis::Redis;

fn key_count(cluster: &Cluster) -> Value {
    cluster.client(1).run("DBSIZE").unwrap()
}

#[test]
fn rdb_arrives_from_a_file_from_gzipped_standard_input_and_from_a_server() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    fill(&mut redis.client());
    redis.run("SAVE");
    let (file, zipped) = (redis.path("dump.rdb"), redis.path("dump.gz"));
    let output = succeed(&cluster, &["import", file.to_str().unwrap(), "--dry-run"]);
    assert!(output.contains("would import 16 keys"), "{output}");
    fail(&cluster, &["import", &redis.url(), "--verify"], &["\"text\": it is missing in Kvorum"]);

    let output = succeed(&cluster, &["import", file.to_str().unwrap()]);
    assert!(output.contains("imported 16 keys") && output.contains("2  stream"), "{output}");
    assert_equal(&cluster, &redis.url());
    assert_eq!(cluster.client(1).run("FCALL hi 0").unwrap(), Value::bulk("hi"));

    run_all(&mut cluster.client(1), "RPUSH list x\nPERSIST number\nSET set x\nSET extra x");
    let reasons = ["values differ", "deadlines differ", "types differ", "only in Kvorum"];
    fail(&cluster, &["import", &redis.url(), "--verify"], &reasons);
    run_all(&mut cluster.client(1), "DEL extra");
    let mut encoder = GzEncoder::new(File::create(&zipped).unwrap(), Compression::fast());
    encoder.write_all(&fs::read(&file).unwrap()).and_then(|()| encoder.finish()).unwrap();
    let port = cluster.address(1).port().to_string();
    let mut import = program();
    import.args(["import", "-", "--port", &port]).stdin(File::open(zipped).unwrap());
    assert!(import.output().unwrap().status.success());
    assert_equal(&cluster, &redis.url());

    for psync in ["+psync", "-psync"] {
        redis.run(&format!("ACL SETUSER default {psync}"));
        run_all(&mut cluster.client(1), "FLUSHALL");
        let output = succeed(&cluster, &["import", &redis.url()]);
        assert_eq!(output.contains("SCAN and DUMP"), psync == "-psync", "{output}");
        assert_equal(&cluster, &redis.url());
    }
}

#[test]
fn import_into_a_cache_that_is_too_small_warns_of_evictions() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let script = "for i = 1, 60000 do redis.call('set', i, redis.sha1hex(i)) end";
    redis.client().call(&["EVAL", script, "0"]).unwrap();
    run_all(&mut cluster.client(1), "CONFIG SET maxmemory 4mb maxmemory-policy allkeys-random");
    let output = succeed(&cluster, &["import", &redis.url()]);
    assert!(output.contains("warning: the cluster has evicted"), "{output}");
}

#[test]
fn large_collections_arrive_in_pieces() {
    let (redis, cluster) = (Redis::start("rdbcompression no"), Cluster::start(1, 1, 1, 1));
    // A request takes half of this.
    run_all(&mut cluster.client(1), "CONFIG SET proto-max-bulk-len 4mb");
    let script = "local short = string.rep('x', 10000) local long = string.rep(short, 105) \
        for i = 1, 300 do local text = i .. short \
        redis.call('rpush', 'list', text) redis.call('sadd', 'set', text) \
        redis.call('hset', 'hash', i, text) redis.call('zadd', 'zset', i / 7, text) end \
        redis.call('xadd', 'listpack-edge', '1-1', 'f', string.rep('x', 16378)) \
        for i = 1, 36 do redis.call('xadd', 'stream', i .. '-1', 'f', long) end";
    assert!(redis.client().call(&["EVAL", script, "0"]).unwrap().is_nil());
    let lines = "PEXPIREAT list 4102444800000
        XGROUP CREATE stream workers 0
        XCLAIM stream workers ann 0 2-1 35-1 FORCE JUSTID RETRYCOUNT 3
        XDEL stream 36-1";
    run_all(&mut redis.client(), lines);
    succeed(&cluster, &["import", &redis.url()]);
    assert_equal(&cluster, &redis.url());
}

#[test]
fn damaged_file_fails_with_the_offset_and_unsupported_keys_are_named() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let path = dir.path().join("file").to_str().unwrap().to_owned();
    let file = b"REDIS0009\x07\x04json\x81\x45\xe2\x52\x38\xdf\x91\x2c\x00\x02\x01\x00\
        \x00\x01a\x011\xfe\x10\x00\x04high\x011\xff\0\0\0\0\0\0\0\0";
    fs::write(&path, &file[..30]).unwrap();
    fail(&cluster, &["import", &path], &["truncated at offset 30"]);
    fs::write(&path, "neither").unwrap();
    fail(&cluster, &["import", &path], &["neither an RDB nor an append-only file"]);
    fs::write(&path, b"VCS\x01\x01\0\x01\x04\x22\x4d\x18").unwrap();
    fail(&cluster, &["import", &path], &["CONFIG SET rdbcompression yes"]);
    fs::write(&path, b"REDIS0016\xf1").unwrap();
    fail(&cluster, &["import", &path], &["written by a newer release of Redis"]);

    fs::write(&path, file).unwrap();
    let names =
        ["\"json\": module type ReJSON-RL", "\"high\" of database 16", "--skip-unsupported"];
    fail(&cluster, &["import", &path, "--dry-run"], &names);
    fail(&cluster, &["import", &path], &names);
    assert_eq!(key_count(&cluster), Value::Integer(0));
    assert!(succeed(&cluster, &["import", &path, "--skip-unsupported"]).contains(names[0]));
    assert_eq!(key_count(&cluster), Value::Integer(1));
}

#[test]
fn auxiliary_data_of_a_module_stops_the_import_only_if_it_holds_more_than_indexes() {
    const DICTIONARIES: &[u8] = b"\xf7\x81\xb1\xc7\x6d\xca\x97\xb4\xd0\x01";
    const INDEXES: &[u8] = b"\xf7\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0\x17";
    let other = [b"\xf7\x81\x7f", &INDEXES[3..]].concat();
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let path = dir.path().join("file").to_str().unwrap().to_owned();
    let write = |module: &[u8], data: &[u8]| {
        let before = [DICTIONARIES, b"\x02\x01\0", module, b"\x02\x01", data, b"\0"].concat();
        let after = [DICTIONARIES, b"\x02\x02\x02\0\0"].concat();
        let file = [b"REDIS0012", &before[..], b"\0\x01a\x011", &after, b"\xff", &[0; 8]];
        fs::write(&path, file.concat()).unwrap();
    };
    for data in [&b"\x02\x01\x02\0"[..], b"\x02\0\x05\x03idx"] {
        write(&other, data);
        let output = fail(&cluster, &["import", &path], &["module type f9_index0"]);
        assert!(!output.contains("scdtype00"), "{output}");
    }
    write(INDEXES, b"\x02\0\x05\x03idx");
    assert!(succeed(&cluster, &["import", &path]).contains("search indexes are left out"));
    cluster.client(1).run("FLUSHALL").unwrap();
    write(&other, b"\x02\0");
    assert!(!succeed(&cluster, &["import", &path]).contains("module"));
    assert_eq!(key_count(&cluster), Value::Integer(1));
}

#[test]
fn idempotent_entries_and_limited_trims_are_replayed_as_redis_logs_them() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let (path, mut file) = (dir.path().join("appendonly.aof"), Vec::new());
    for command in [
        "xadd s idmp shop first 1-0 n 1",
        "xadd s idmpauto shop maxlen = 5 limit 9 2-0 n 2",
        "xadd s idmp shop first * n 1",
        "xadd s idmp shop third 3-0 n 3",
        "xtrim s maxlen = 2 limit 9",
    ] {
        encode(&command.split(' ').collect::<Vec<_>>(), &mut file);
    }
    fs::write(&path, file).unwrap();
    succeed(&cluster, &["import", path.to_str().unwrap()]);
    let entry = |n: &str| {
        let fields = Value::Array(vec![Value::bulk("n"), Value::bulk(n)]);
        Value::Array(vec![Value::bulk(format!("{n}-0")), fields])
    };
    let entries = cluster.client(1).run("XRANGE s - +").unwrap();
    assert_eq!(entries, Value::Array(vec![entry("2"), entry("3")]));
}

#[test]
fn commands_that_change_too_much_for_one_transaction_are_replayed() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let (path, mut file) = (dir.path().join("appendonly.aof"), Vec::new());
    let value = String::from_iter(std::iter::repeat_with(fastrand::alphanumeric).take(8 << 20));
    encode(&["SELECT", "2"], &mut file);
    (0..25).for_each(|nth| encode(&["HSET", "next", &nth.to_string(), &value], &mut file));
    for command in ["INCR count", "RENAME next live", "INCR count"] {
        encode(&command.split(' ').collect::<Vec<_>>(), &mut file);
    }
    fs::write(&path, file).unwrap();
    succeed(&cluster, &["import", path.to_str().unwrap()]);
    let found = cluster
        .client(1)
        .pipeline([["SELECT", "2"], ["HLEN", "live"], ["GET", "count"]].map(Vec::from));
    assert_eq!(found.unwrap()[1..], [Value::Integer(25), Value::bulk("2")]);
}

#[test]
fn append_only_directory_is_replayed_up_to_its_last_whole_transaction() {
    let (redis, cluster) =
        (Redis::start("appendonly yes\nappendfsync always"), Cluster::start(1, 1, 1, 1));
    run_all(&mut redis.client(), "SET gone 1\nFLUSHALL");
    fill(&mut redis.client());
    let lines = "MULTI\nINCR count\nSELECT 2\nLPUSH list a\nEXEC\nSET k v EX 1000\nRENAME k moved";
    run_all(&mut redis.client(), lines);
    let mut tail = Vec::new();
    // A deadline that has long passed, but was lifted in time.
    for line in ["SELECT 0", "PEXPIREAT text 1000", "PERSIST text", "MULTI", "INCR count"] {
        encode(&line.split(' ').collect::<Vec<_>>(), &mut tail);
    }
    let log = redis.path("appendonlydir/appendonly.aof.1.incr.aof");
    OpenOptions::new().append(true).open(log).unwrap().write_all(&tail).unwrap();
    let dir = redis.path("appendonlydir");
    let output = succeed(&cluster, &["import", dir.to_str().unwrap()]);
    assert!(output.contains("is incomplete and was dropped"), "{output}");
    assert_equal(&cluster, &redis.url());
    for query in ["PEXPIRETIME number", "DBSIZE"] {
        assert_eq!(cluster.client(1).run(query).unwrap(), redis.run(query), "{query}");
    }
    fail(&cluster, &["import", dir.to_str().unwrap()], &["empty cluster"]);
}

#[test]
fn append_only_file_cannot_run_administrative_commands() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let (path, mut log) = (dir.path().join("appendonly.aof"), Vec::new());
    encode(&["CONFIG", "SET", "requirepass", "secret"], &mut log);
    fs::write(&path, log).unwrap();
    let output = fail(&cluster, &["import", path.to_str().unwrap()], &["CONFIG: it writes no key"]);
    assert!(!output.contains("secret"), "{output}");
}

#[test]
fn import_does_not_write_to_redis_and_does_not_print_passwords() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let (status, output) = tool_at(&["import", &redis.url(), "--port", &redis.port.to_string()]);
    assert!(!status.success() && output.contains("not a Kvorum node"), "{output}");
    redis.run("CONFIG SET requirepass r@ght");
    let url = |password: &str| redis.url().replace("//", &format!("//:{password}@"));
    fail(&cluster, &["import", &redis.url()], &["REDISCLI_AUTH"]);
    for args in [&[&url("hunter2")[..]][..], &[&(url("hunter2") + "x")], &["x", &url("hunter2")]] {
        assert!(!fail(&cluster, &[&["import"], args].concat(), &[]).contains("hunter2"));
    }
    succeed(&cluster, &["import", &url("r%40ght")]);
}
