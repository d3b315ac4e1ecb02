//! JSON documents in backups, RDB files and command streams.

use std::fs;

use super::backup::{place, run, single};
use super::{fail, run_all, succeed};
use crate::support::client::{Value, encode, pairs};
use crate::support::cluster::Cluster;

#[test]
fn backup_keeps_siblings_and_export_the_visible_document() {
    let (cluster, (_dir, file), (_other_dir, rdb)) = (single(), place(), place());
    let lines = r#"JSON.SET one $ {"z":1.0,"a":[null]}
        JSON.SET two $ [1]
        KV.SET two [2] JSON PXAT 4102444800123
        HSET mixed f v
        KV.SET mixed [1] JSON
        KV.SET mixed [2] JSON
        JSON.SET hidden $ [1]
        KV.SET hidden text"#;
    run_all(&mut cluster.client(1), lines);
    succeed(&cluster, &["backup", &file]);
    assert!(succeed(&cluster, &["export", &rdb]).contains("needs a JSON module"));
    let (restored, imported) = (single(), single());
    succeed(&restored, &["restore", &file]);
    succeed(&imported, &["import", &rdb]);
    for (key, count) in [("one", 1), ("two", 2), ("mixed", 3), ("hidden", 2)] {
        let ask = |at: &Cluster, command| run(&mut at.client(1), &format!("{command} {key}"));
        let siblings = |at| pairs(&ask(at, "KV.GET"))["values"].clone();
        assert!(matches!(siblings(&restored), Value::Array(all) if all.len() == count), "{key}");
        assert_eq!(siblings(&restored), siblings(&cluster));
        for command in ["JSON.GET", "TYPE", "PEXPIRETIME"] {
            assert_eq!(ask(&restored, command), ask(&cluster, command));
            assert_eq!(ask(&imported, command), ask(&cluster, command));
        }
    }
}

#[test]
fn both_encodings_are_imported_and_commands_replayed_across_slots() {
    let (cluster, (_dir, path)) = (Cluster::start(3, 2, 1, 2), place());
    let mut file = b"REDIS0009\xfa\x08aof-base\xc0\x01".to_vec();
    for (key, encoding, body) in [(b'a', 3, &b"[ 1 ]"[..]), (b'b', 4, b"\x81\x02"), (b'c', 3, b"[")]
    {
        file.extend([7, 1, key, 0x81, 0x45, 0xe2, 0x52, 0x38, 0xdf, 0x91, 0x2c, encoding]);
        file.extend([&[5, body.len() as u8], body, &[0]].concat());
    }
    file.extend(b"\xff\0\0\0\0\0\0\0\0");
    for line in ["JSON.ARRAPPEND a $ 0", "JSON.MSET a [1] 5 d $ {}", "JSON.SET d v [1] FPHA FP16"] {
        encode(&Vec::from_iter(line.split(' ')), &mut file);
    }
    fs::write(&path, file).unwrap();
    fail(&cluster, &["import", &path, "--dry-run"], &["\"c\": JSON document: EOF"]);
    succeed(&cluster, &["import", &path, "--skip-unsupported"]);
    let all = Value::Array(["[1,5]", "[2]", r#"{"v":[1.0]}"#].map(Value::bulk).into());
    assert_eq!(run(&mut cluster.client(2), "JSON.MGET a b d ."), all);
}
