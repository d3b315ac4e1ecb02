//! Tests of DUMP, RESTORE, RENAME and COPY for every value type.

use proptest::prelude::*;

use crate::spec::CommandFn;
use crate::tests::model::{Model, invoke};
use crate::{key, string};
use kvorum_base::time::UnixMs;
use kvorum_rdb::payload::append_footer;
use kvorum_resp::reply::Protocol;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Expire, Mutation};
use kvorum_value::view::{KeyReader, ValueKind};

use super::dump;

const AT: UnixMs = UnixMs(4_102_444_800_000);

/// The DUMP payload of `key`.
fn dump_payload(model: &Model, key: &[u8]) -> Vec<u8> {
    let request: [&[u8]; 2] = [b"DUMP", key];
    let (reply, changes) = invoke(model, model.now, Protocol::Resp2, dump::dump_key, &request);
    assert!(changes.is_empty());
    let start = reply.iter().position(|&byte| byte == b'\n').expect("a length") + 1;
    reply[start..reply.len() - 2].to_vec()
}

/// Runs a request and returns its reply and mutations.
fn invoke_as_text<'a>(
    model: &Model,
    handler: CommandFn,
    request: &'a [&'a [u8]],
) -> (String, Vec<(&'a [u8], Mutation<'a>)>) {
    let (reply, changes) = invoke(model, model.now, Protocol::Resp2, handler, request);
    (String::from_utf8(reply).expect("text").trim_end().to_owned(), changes)
}

/// Creates one key of each type, named after the type.
fn populated_model() -> Model {
    let mut model = Model::new();
    model.run(&[b"SET", b"string", b"text\0\xff"]);
    let late = Element { expire_at: Some(AT), ..Element::field(&b"late"[..], &b"v"[..]) };
    let edits = vec![
        Edit::field(&b"f"[..], &b"1"[..]),
        Edit::field(&b""[..], &b""[..]),
        Edit::Set { name: late.name, value: late.value, expire_at: late.expire_at },
    ];
    model.mutate(b"hash", Mutation::edit(ValueKind::Hash, edits));
    let pushes = [&b"a"[..], b"b", b"a"].map(|value| Edit::PushRight(value.into()));
    model.mutate(b"list", Mutation::edit(ValueKind::List, pushes));
    model.mutate(
        b"set",
        Mutation::edit(ValueKind::Set, [Edit::member(&b"m"[..]), Edit::member(&b"n"[..])]),
    );
    let scores = [Edit::score(&b"m"[..], 1.5), Edit::score(&b"n"[..], f64::NEG_INFINITY)];
    model.mutate(b"zset", Mutation::edit(ValueKind::Zset, scores));
    model
}

const KINDS: [(&[u8], ValueKind); 5] = [
    (b"string", ValueKind::String),
    (b"list", ValueKind::List),
    (b"hash", ValueKind::Hash),
    (b"set", ValueKind::Set),
    (b"zset", ValueKind::Zset),
];

/// A key's type, expiry time and elements.
fn key_state(
    model: &Model,
    key: &[u8],
) -> Option<(ValueKind, Option<UnixMs>, Vec<Element<'static>>)> {
    let view = model.view(key)?;
    let elements = match view.kind {
        ValueKind::String => vec![Element::item(view.string().unwrap().into_owned())],
        kind => view.collection(kind).unwrap().iter().map(Element::into_owned).collect(),
    };
    Some((view.kind, view.expire_at, elements))
}

#[test]
fn dump_and_restore_round_trip() {
    for (name, kind) in KINDS {
        let mut model = populated_model();
        let payload = dump_payload(&model, name);
        assert_eq!(model.run(&[b"RESTORE", b"copy", b"0", &payload]), b"+OK\r\n");
        assert_eq!(key_state(&model, b"copy"), key_state(&model, name), "{kind:?}");
        let (again, _) =
            invoke_as_text(&model, dump::restore, &[b"RESTORE", b"copy", b"0", &payload]);
        assert_eq!(again, "-BUSYKEY Target key name already exists.");
        model.run(&[b"RESTORE", b"string", b"1500", &payload, b"REPLACE"]);
        assert_eq!(key_state(&model, b"string").unwrap().1, Some(UnixMs(model.now.0 + 1_500)));
        model.run(&[b"RESTORE", b"string", b"4102444800000", &payload, b"replace", b"absttl"]);
        let (restored, expire_at, _) = key_state(&model, b"string").expect("a key");
        assert_eq!((restored, expire_at), (kind, Some(AT)));
    }
}

#[test]
fn payload_excludes_key_ttl() {
    let mut model = populated_model();
    let payload = dump_payload(&model, b"list");
    model.run(&[b"EXPIRE", b"list", b"100"]);
    assert_eq!(dump_payload(&model, b"list"), payload);
    model.run(&[b"RESTORE", b"list", b"0", &payload, b"REPLACE"]);
    assert_eq!(key_state(&model, b"list").unwrap().1, None);
    let (none, _) = invoke_as_text(&model, dump::dump_key, &[b"DUMP", b"none"]);
    assert_eq!(none, "$-1");
}

#[test]
fn restore_skips_expired_values() {
    let mut model = populated_model();
    let payload = dump_payload(&model, b"set");
    let past: [&[u8]; 6] = [b"RESTORE", b"none", b"1", &payload, b"ABSTTL", b"REPLACE"];
    assert_eq!(invoke_as_text(&model, dump::restore, &past), ("+OK".to_owned(), vec![]));
    let over: [&[u8]; 6] = [b"RESTORE", b"zset", b"1", &payload, b"ABSTTL", b"REPLACE"];
    let (reply, changes) = invoke_as_text(&model, dump::restore, &over);
    assert_eq!((reply, changes), ("+OK".to_owned(), vec![(&b"zset"[..], Mutation::Delete)]));
    // Fields expire individually; if none is left, the hash is not created.
    let fields = dump_payload(&model, b"hash");
    model.mutate(
        b"one",
        Mutation::edit(
            ValueKind::Hash,
            [Edit::Set { name: b"f".into(), value: b"v".into(), expire_at: Some(AT) }],
        ),
    );
    let field = dump_payload(&model, b"one");
    model.now = AT;
    assert_eq!(model.run(&[b"RESTORE", b"left", b"0", &fields]), b"+OK\r\n");
    assert_eq!(key_state(&model, b"left").unwrap().2.len(), 2);
    let request: [&[u8]; 4] = [b"RESTORE", b"none", b"0", &field];
    let (reply, changes) = invoke_as_text(&model, dump::restore, &request);
    assert_eq!((reply, changes), ("+OK".to_owned(), vec![]));
}

#[test]
fn payload_matches_golden_bytes() {
    let model = populated_model();
    let summed = |name: &[u8]| {
        let payload = dump_payload(&model, name);
        payload[..payload.len() - 8].to_vec()
    };
    assert_eq!(summed(b"string"), b"\x00\x06text\0\xff\x06\0");
    assert_eq!(summed(b"list"), b"\x01\x03\x01a\x01b\x01a\x06\0");
    assert_eq!(
        summed(b"zset"),
        b"\x05\x02\x01n\0\0\0\0\0\0\xf0\xff\x01m\0\0\0\0\0\0\xf8\x3f\x08\0"
    );
    // Field order is unspecified.
    let hash = summed(b"hash");
    assert_eq!(hash[..10], [&[24][..], &AT.0.to_le_bytes(), &[3]].concat());
    for field in [&b"\x00\x01f\x011"[..], b"\x01\x04late\x01v"] {
        assert!(hash.windows(field.len()).any(|window| window == field), "{field:?} in {hash:?}");
    }
}

#[test]
fn native_payloads_of_earlier_releases_are_restored() {
    let mut model = populated_model();
    let bodies: [&[u8]; 5] = [
        b"KV\x01\x00text\0\xff",
        b"KV\x01\x01\x03\x01a\x01b\x01a",
        b"KV\x01\x02\x03\x01f\x011\x00\x00\x00\x00\x04late\x01v\x81\xb0\x8f\xe6\xb2w",
        b"KV\x01\x03\x02\x01m\x01n",
        b"KV\x01\x04\x02\x01n\0\0\0\0\0\0\xf0\xff\x01m\0\0\0\0\0\0\xf8\x3f",
    ];
    let payloads = bodies.map(|body| dump::append_checksum(body.to_vec()));
    assert_eq!(payloads[0][10..], [75, 161, 80, 51, 29, 41, 91, 242]);
    for ((name, kind), payload) in KINDS.iter().zip(&payloads) {
        assert_eq!(model.run(&[b"RESTORE", b"copy", b"0", payload, b"REPLACE"]), b"+OK\r\n");
        assert_eq!(key_state(&model, b"copy"), key_state(&model, name), "{kind:?}");
    }
}

#[test]
fn restored_score_loses_the_sign_of_zero() {
    let mut model = Model::new();
    model.run(&[b"RESTORE", b"k", b"0", &append_footer(b"\x03\x01\x01m\x02-0".to_vec(), 9)]);
    assert!(key_state(&model, b"k").unwrap().2[0].score.is_sign_positive());
}

#[test]
fn invalid_rdb_value_with_valid_checksum_is_rejected() {
    let bodies: [&[u8]; 7] = [
        b"",
        b"\x01\x00",
        b"\x00\x01ab",
        b"\x02\x02\x01m\x01m",
        b"\x04\x02\x01f\x01v\x01f\x01w",
        b"\x03\x01\x01m\xfd",
        b"\x07\x01\x00",
    ];
    for body in bodies {
        let payload = append_footer(body.to_vec(), 9);
        let request: [&[u8]; 4] = [b"RESTORE", b"k", b"0", &payload];
        let (reply, changes) = invoke_as_text(&Model::new(), dump::restore, &request);
        assert_eq!((&reply[..], changes), ("-ERR Bad data format", vec![]), "{body:?}");
    }
}

#[test]
fn corrupt_payload_is_rejected() {
    const PAYLOAD_ERROR: &str = "-ERR DUMP payload version or checksum are wrong";
    let model = populated_model();
    let restore = |payload: &[u8]| {
        invoke_as_text(&model, dump::restore, &[b"RESTORE", b"k", b"0", payload]).0
    };
    for (name, _) in KINDS {
        let payload = dump_payload(&model, name);
        for len in 0..payload.len() {
            assert_eq!(restore(&payload[..len]), PAYLOAD_ERROR, "cut to {len}");
        }
        for bit in 0..payload.len() * 8 {
            let mut damaged = payload.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(restore(&damaged), PAYLOAD_ERROR, "bit {bit} flipped");
        }
    }
    // The number 1, as redis-server 7.0.15 dumps it.
    assert_eq!(restore(b"\x00\xc0\x01\x0a\x00\x26\x78\xe7\xb6\xd1\x01\x11\xfc"), "+OK");
}

#[test]
fn malformed_body_with_valid_checksum_is_rejected() {
    let model = Model::new();
    let nan = [&b"\x04\x01\x01m"[..], &f64::NAN.to_le_bytes()].concat();
    let bodies: [&[u8]; 13] = [
        b"",
        b"\x05",
        b"\x01",
        b"\x01\x00",
        b"\x01\x02\x01a",
        b"\x01\x01\x01ab",
        b"\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01a",
        b"\x02\x01\x01f\x01v",
        b"\x02\x02\x01f\x01v\x00\x01f\x01w\x00",
        b"\x03\x02\x01m\x01m",
        b"\x03\x01\x02m",
        b"\x04\x01\x01m\0\0\0",
        &nan,
    ];
    for body in bodies {
        let payload = dump::append_checksum([b"KV\x01", body].concat());
        let request: [&[u8]; 4] = [b"RESTORE", b"k", b"0", &payload];
        let (reply, changes) = invoke_as_text(&model, dump::restore, &request);
        assert_eq!((&reply[..], changes), ("-ERR Bad data format", vec![]), "{body:?}");
    }
    let later = dump::append_checksum(b"KV\x02\x00text".to_vec());
    let (reply, _) = invoke_as_text(&model, dump::restore, &[b"RESTORE", b"k", b"0", &later]);
    assert_eq!(reply, "-ERR DUMP payload version or checksum are wrong");
}

proptest! {
    #[test]
    fn restore_does_not_panic_on_arbitrary_body(kind in 0..6u8, body: Vec<u8>) {
        let model = Model::new();
        let payload = dump::append_checksum([&b"KV\x01"[..], &[kind], &body].concat());
        invoke_as_text(&model, dump::restore, &[b"RESTORE", b"k", b"0", &payload]);
    }
}

#[test]
fn rename_and_copy_preserve_value_and_ttl() {
    for (name, kind) in KINDS {
        let mut model = populated_model();
        model.run(&[b"PEXPIREAT", name, b"4102444800001"]);
        let before = key_state(&model, name);
        assert_eq!(before.as_ref().unwrap().1, Some(UnixMs(AT.0 + 1)));
        assert_eq!(model.run(&[b"COPY", name, b"copy"]), b":1\r\n");
        assert_eq!(
            (key_state(&model, b"copy"), key_state(&model, name)),
            (before.clone(), before.clone())
        );
        assert_eq!(model.run(&[b"RENAME", b"copy", b"moved"]), b"+OK\r\n");
        assert_eq!(
            (key_state(&model, b"moved"), key_state(&model, b"copy")),
            (before.clone(), None)
        );
        assert_eq!(model.run(&[b"RENAMENX", b"moved", name]), b":0\r\n");
        assert_eq!(model.run(&[b"RENAMENX", b"moved", b"again"]), b":1\r\n");
        assert_eq!(key_state(&model, b"again"), before);
        // Copy over a key of every other type.
        for (other, _) in KINDS.iter().filter(|(other, _)| *other != name) {
            assert_eq!(model.run(&[b"COPY", b"again", other]), b":0\r\n");
            assert_eq!(model.run(&[b"COPY", b"again", other, b"REPLACE"]), b":1\r\n");
            assert_eq!(key_state(&model, other), before, "{kind:?}");
        }
        assert_eq!(model.run(&[b"UNLINK", b"again", name]), b":2\r\n");
        assert_eq!(key_state(&model, b"again"), None);
    }
}

#[test]
fn set_overwrites_any_type() {
    for (name, kind) in KINDS.into_iter().skip(1) {
        let mut model = populated_model();
        assert_eq!(model.run(&[b"TYPE", name]), format!("+{}\r\n", kind.name()).as_bytes());
        assert_eq!(invoke_as_text(&model, string::setnx, &[b"SETNX", name, b"v"]).0, ":0");
        assert_eq!(invoke_as_text(&model, key::exists_part, &[b"EXISTS", name]).0, ":1");
        let put = Mutation::Put { value: b"v".into(), expire: Expire::Clear };
        let request: [&[u8]; 3] = [b"SET", name, b"v"];
        let (reply, changes) = invoke_as_text(&model, string::set, &request);
        assert_eq!((reply, changes), ("+OK".to_owned(), vec![(name, put)]));
        model.run(&[b"SET", name, b"v"]);
        assert_eq!(model.run(&[b"TYPE", name]), b"+string\r\n");
    }
}
