//! Property tests of the codecs: values round-trip, and arbitrary input does no harm.

use std::cell::RefCell;

use proptest::prelude::*;

use super::hostile_scripts::{MockHost, engine, run};
use crate::engine::{ScriptEngine, ScriptOutcome};

/// A value as Lua source. Keys are strings, so that tables are not mistaken for sparse arrays.
fn value() -> impl Strategy<Value = String> {
    let text = proptest::collection::vec(any::<u8>(), 0..12);
    let text = text.prop_map(|bytes| quoted(&bytes));
    let number = prop_oneof![
        any::<i32>().prop_map(|number| number.to_string()),
        (-1e9f64..1e9).prop_map(|number| format!("{:.3}", number)),
    ];
    let leaf = prop_oneof![text.clone(), number, Just("true".to_owned()), Just("false".to_owned())];
    leaf.prop_recursive(4, 24, 5, move |inner| {
        let pair = (text.clone(), inner.clone());
        prop_oneof![
            proptest::collection::vec(inner, 1..5)
                .prop_map(|items| format!("{{{}}}", items.join(","))),
            proptest::collection::vec(pair, 1..5).prop_map(|pairs| {
                let pairs: Vec<String> =
                    pairs.iter().map(|(key, value)| format!("['k' .. {key}]={value}")).collect();
                format!("{{{}}}", pairs.join(","))
            }),
        ]
    })
}

fn quoted(bytes: &[u8]) -> String {
    let escaped: String = bytes.iter().map(|byte| format!("\\{byte:03}")).collect();
    format!("\"{escaped}\"")
}

/// Lua code for a deep comparison of two values.
const SAME: &str = "local function same(a, b) \
     if type(a) ~= 'table' or type(b) ~= 'table' then return a == b end \
     for k, v in pairs(a) do if not same(v, b[k]) then return false end end \
     for k in pairs(b) do if a[k] == nil then return false end end return true end ";

fn reply_of(engine: &RefCell<ScriptEngine>, text: impl AsRef<[u8]>) -> String {
    let (ending, reply) = run(&mut engine.borrow_mut(), &mut MockHost::default(), text);
    assert_eq!(ending, ScriptOutcome::Replied);
    reply
}

#[test]
fn json_and_msgpack_round_trip() {
    let engine = RefCell::new(engine());
    proptest!(ProptestConfig::with_cases(300), |(value in value())| {
        for codec in ["cjson.decode(cjson.encode(v))", "cmsgpack.unpack(cmsgpack.pack(v))"] {
            let text = format!("{SAME} local v = {value} return same(v, {codec})");
            prop_assert_eq!(reply_of(&engine, &text), ":1\r\n", "{}", text);
        }
    });
}

#[test]
fn struct_pack_round_trips() {
    let engine = RefCell::new(engine());
    let option = prop_oneof![
        any::<i8>().prop_map(|n| ("b", n.to_string())),
        any::<u16>().prop_map(|n| ("H", n.to_string())),
        any::<i32>().prop_map(|n| ("i", n.to_string())),
        any::<u32>().prop_map(|n| ("I", n.to_string())),
        (-1i64 << 52..1 << 52).prop_map(|n| ("l", n.to_string())),
        any::<f32>()
            .prop_filter("a number", |n| n.is_finite())
            .prop_map(|n| ("f", format!("{:e}", f64::from(n)))),
        (-1e300f64..1e300).prop_map(|n| ("d", format!("{n:e}"))),
        proptest::collection::vec(1u8.., 0..9).prop_map(|bytes| ("s", quoted(&bytes))),
    ];
    let options = proptest::collection::vec(option, 1..9);
    let order = prop_oneof![Just("<"), Just(">"), Just("!4"), Just(">!8")];
    proptest!(ProptestConfig::with_cases(300), |(order in order, options in options)| {
        let format: String = options.iter().map(|(letter, _)| *letter).collect();
        let values: Vec<&str> = options.iter().map(|(_, value)| value.as_str()).collect();
        let text = format!(
            "{SAME} local f, v = '{order}{format}', {{{}}} local s = struct.pack(f, unpack(v)) \
             local r = {{struct.unpack(f, s)}} local last = table.remove(r) \
             return same(v, r) and last == #s + 1",
            values.join(",")
        );
        prop_assert_eq!(reply_of(&engine, &text), ":1\r\n", "{}", text);
    });
}

#[test]
fn arbitrary_input_does_not_crash() {
    let engine = RefCell::new(engine());
    let bytes = proptest::collection::vec(any::<u8>(), 0..60);
    let near = "[{\"a\":1.5e3,tfn\\u00e]}:, -]{x%bfd+*-?.$^()".as_bytes();
    let near = proptest::collection::vec(proptest::sample::select(near), 0..40);
    let bytes = prop_oneof![bytes, near];
    proptest!(ProptestConfig::with_cases(1000), |(bytes in bytes, other in "[-%.a-c()*+?$^\\[\\]]{0,12}")| {
        reply_of(&engine, &bytes);
        reply_of(&engine, [b"#!lua ", bytes.as_slice(), b"\nreturn 1"].concat());
        let (text, other) = (quoted(&bytes), quoted(other.as_bytes()));
        for call in [
            format!("cjson.decode({text})"),
            format!("cmsgpack.unpack({text})"),
            format!("cmsgpack.unpack_limit({text}, 2, 1)"),
            format!("struct.unpack({text}, {text})"),
            format!("struct.unpack('!8' .. {text}, ('x'):rep(99))"),
            format!("struct.pack({text}, 1, 2, 3, 'x', 5)"),
            format!("struct.size({text})"),
            format!("string.find({text}, {other})"),
            format!("string.gsub('abcabc((]]', {other}, {text})"),
            format!("string.match({text}, {text})"),
            format!("loadstring({text})"),
            format!("string.format({text}, 1, 2, 3)"),
        ] {
            reply_of(&engine, format!("return {{pcall(function() return {call} end)}}"));
        }
    });
}
