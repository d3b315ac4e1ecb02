//! Text and CBOR in, text out.

use super::model::random_value;
use crate::bson::bson_to_text;
use crate::cbor::parse_cbor;
use crate::compact::{compact_in_one_pass, compact_text, reprint};
use crate::error::JsonError;
use crate::limits::{DEPTH_MAX, DOCUMENT_SIZE_MAX, VALUES_MAX};
use crate::print::document_text;

fn shown(result: Result<Vec<u8>, JsonError>) -> String {
    result.map_or_else(|error| error.to_string(), |text| String::from_utf8(text).unwrap())
}

fn compact(text: &str) -> String {
    shown(compact_text(text.as_bytes()))
}

#[test]
fn stored_text_keeps_every_double() {
    let mut rng = fastrand::Rng::with_seed(1);
    for number in (0..20_000).map(|_| f64::from_bits(rng.u64(..))).filter(|it| it.is_finite()) {
        let text = compact(&format!("{number:e}"));
        assert_eq!((text.parse(), &compact(&text)), (Ok(number), &text));
    }
}

#[test]
fn one_pass_takes_escaped_names_unless_they_repeat() {
    let quick = |text: &str| compact_in_one_pass(text.as_bytes());
    assert_eq!(quick(r#"{"K\u00f6ln": 1, "a": 2}"#), Some(r#"{"Köln":1,"a":2}"#.into()));
    assert_eq!(quick(r#"{"\u0061": 1, "a": 2}"#), None);
    assert_eq!(quick(r#"{"\u000a": 1, "\n": 2}"#), None);
}

#[test]
fn one_pass_declines_or_agrees_with_the_parser() {
    let (rng, mut taken) = (&mut fastrand::Rng::with_seed(2), 0);
    for nth in 0..300_000 {
        let mut text = match nth % 3 {
            0 => format!("{:#}", random_value(rng, 2)),
            1 => random_value(rng, 2).to_string(),
            _ => format!("{:.*}", rng.usize(..18), rng.f64() * 10f64.powi(rng.i32(-8..21))),
        }
        .into_bytes();
        for _ in 0..rng.u8(..3) {
            let at = rng.usize(..=text.len());
            let end = text.len().min(at + rng.usize(..2));
            let new =
                rng.choice(*b"[]{},:\"\\/ \t\x0c\x7f\xff0019-.eab").filter(|_| rng.u8(..8) > 0);
            text.splice(at..end, new);
        }
        if let Some(quick) = compact_in_one_pass(&text) {
            assert_eq!(shown(Ok(quick)), shown(reprint(&text)), "{}", text.escape_ascii());
            taken += 1;
        }
    }
    assert!(taken > 100_000, "{taken}");
}

#[test]
fn repeated_name_has_its_first_position_and_last_value() {
    for others in [1, 100] {
        let rest: String = (0..others).map(|nth| format!(r#","{nth}":0"#)).collect();
        for name in ["z", r"\u007a"] {
            let text = format!(r#"{{"z":1{rest},"{name}":2,"{name}":3}}"#);
            assert_eq!(compact(&text), format!(r#"{{"z":3{rest}}}"#));
        }
    }
}

#[test]
fn text_is_accepted_up_to_each_limit() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let long = |size| format!("\"{}\"", "x".repeat(size - 2));
    let many = |count| format!("[{}0]", "0,".repeat(count - 1));
    let cases = [
        (nested as fn(usize) -> String, DEPTH_MAX, JsonError::TooDeep),
        (long, DOCUMENT_SIZE_MAX, JsonError::TooLarge),
        (many, VALUES_MAX, JsonError::TooLarge),
    ];
    for (text, limit, error) in cases {
        assert!(compact(&text(limit)) == text(limit), "{limit}");
        assert!(compact(&text(limit + 1)).starts_with(&error.to_string()), "{limit}");
    }
}

#[test]
fn cbor_is_read_with_typed_arrays_or_refused() {
    let cases: [(&[u8], &str); 13] = [
        (b"\xa2\x61b\x83\xf4\xf5\xf6\x61a\x38\x63", r#"{"b":[false,true,null],"a":-100}"#),
        (b"\x82\xf9\x3e\x00\x1b\xff\xff\xff\xff\xff\xff\xff\xff", "[1.5,18446744073709551615]"),
        (b"\xd8\x45\x44\x01\x00\xff\xff", "[1,65535]"),
        (b"\xd8\x4d\x44\x01\x00\xff\xff", "[1,-1]"),
        (b"\xd8\x54\x42\x66\x2e", "[0.1]"),
        (b"\xd8\x55\x44\xcd\xcc\xcc\x3d", "[0.1]"),
        (b"\xda\x00\x01\x00\x00\x42\xc0\x3f", "[1.5]"),
        (b"\xd8\x54\x42\x00\x7c", "value out of range for F16"),
        (b"\xd8\x55\x41\x00", "invalid CBOR at byte 3"),
        (b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff", "invalid CBOR at byte 9"),
        (b"\xa1\x01\x01", "invalid CBOR at byte 2"),
        (b"\x01\x01", "invalid CBOR at byte 1"),
        (&[0x81; 10_000], "recursion limit exceeded (128 levels)"),
    ];
    let read = |bytes: &[u8]| parse_cbor(bytes).and_then(|root| document_text(&root, 0));
    for (bytes, expected) in cases {
        assert_eq!(shown(read(bytes)), expected);
        for (at, byte) in (0..bytes.len().min(16)).flat_map(|at| (0..=255).map(move |it| (at, it)))
        {
            let mut damaged = bytes.to_vec();
            damaged[at] = byte;
            if let Ok(text) = read(&damaged) {
                assert_eq!(compact_text(&text), Ok(text));
            }
        }
    }
}

#[test]
fn bson_gives_the_value_of_its_first_member_or_is_refused() {
    let container =
        |members: &[u8]| [&(members.len() as u32 + 5).to_le_bytes(), members, &[0]].concat();
    let array = container(b"\x080\0\x01\x0a1\0\x102\0\xff\xff\xff\xff\x013\0\0\0\0\0\0\0\xf8\x3f");
    let object = container(&[&b"\x02s\0\x02\0\0\0\"\0\x04a\0"[..], &array].concat());
    let nested =
        (0..200).fold(Vec::new(), |inner, _| [&b"\x040\0"[..], &container(&inner)].concat());
    let cases = [
        (
            [&b"\x03first\0"[..], &object, b"\x0anext\0"].concat(),
            r#"{"s":"\"","a":[true,null,-1,1.5]}"#,
        ),
        (b"\x12n\0\x05\0\0\0\0\0\0\0".to_vec(), "5"),
        (Vec::new(), "null"),
        (
            b"\x09date\0\x05\0\0\0\0\0\0\0".to_vec(),
            "invalid BSON, or a type that JSON lacks, at byte 10",
        ),
        (nested, "recursion limit exceeded (128 levels)"),
    ];
    for (members, expected) in cases {
        let bytes = container(&members);
        assert_eq!(shown(bson_to_text(&bytes)), expected);
        for (at, byte) in (0..bytes.len().min(70)).flat_map(|at| (0..=255).map(move |it| (at, it)))
        {
            let mut damaged = bytes.clone();
            damaged[at] = byte;
            assert!(bson_to_text(&damaged).ok().is_none_or(|text| compact_text(&text).is_ok()));
        }
    }
}
