//! FT.SEARCH by example: syntax, replies, scores and limits.

use std::sync::atomic::Ordering;

use kvorum_resp::reply::Protocol;

use super::store::{TestStore, hash, words};
use crate::document::Content;
use crate::number::format_number;
use crate::request::IndexRequest;

fn animals(sources: usize) -> TestStore {
    let mut store =
        TestStore::new("SCHEMA t TEXT u TEXT WEIGHT 3 g TAG INDEXEMPTY n NUMERIC", sources);
    store.put(
        "a",
        hash(&[("t", "red red fox the runs far"), ("u", "dog"), ("g", "X"), ("n", "1.50")]),
    );
    store.put("b", hash(&[("t", "red cat"), ("u", "fox running"), ("g", "y, a b"), ("n", "2")]));
    store.put("c", hash(&[("t", r"users\.u\-1"), ("g", "x,")]));
    store
}

#[test]
fn queries_in_each_dialect_follow_its_precedence() {
    let store = animals(2);
    for (query, in_dialect_1, in_dialect_2) in [
        ("-dog cat", "[3 a b c]", "[1 b]"),
        ("-dog -cat", "[1 c]", "[1 c]"),
        ("@t:red dog", "[0]", "[1 a]"),
        ("@g:{y} far | dog", "[0]", "[1 a]"),
        ("@g:{x} @n:[1 2] | @g:{y}", "[1 a]", "[2 a b]"),
        ("@n:[1 2] @g:{x} | @g:{y}", "Syntax error at offset 16 near |", "[2 a b]"),
        ("@n>1.5", "Syntax error at offset 2 near >", "[1 b]"),
        (r#"@g:{""}"#, r#"Syntax error at offset 4 near """#, "[1 c]"),
        (r"@t:users\.u\-1", "[1 c]", "[1 c]"),
        ("@t:users", "[0]", "[0]"),
        (r"@g:{a b} @g:{A\ B}", "[1 b]", "[1 b]"),
        (r#""fox the runs""#, "[1 a]", "[1 a]"),
        ("the dog", "[1 a]", "[1 a]"),
        ("@unknown:{x}", "[0]", "[0]"),
        ("(dog", "Syntax error at offset 1 near dog", "Syntax error at offset 1 near dog"),
    ] {
        assert_eq!(store.search(query, "NOCONTENT SORTBY n"), in_dialect_1, "{query}");
        assert_eq!(store.search(query, "NOCONTENT SORTBY n DIALECT 2"), in_dialect_2, "{query}");
    }
}

#[test]
fn words_with_slop_or_order_match_by_position() {
    let store = animals(1);
    for (query, options, expected) in [
        ("far fox", "SLOP 0", "[0]"),
        ("far fox", "SLOP 1", "[1 a]"),
        ("far fox", "INORDER", "[0]"),
        ("(fox far)=>{$slop: 1; $inorder: true}", "SLOP 0", "[1 a]"),
        (r#""red red""#, "", "[1 a]"),
        ("running", "VERBATIM", "[1 b]"),
    ] {
        assert_eq!(store.search(query, &format!("NOCONTENT {options}")), expected, "{query}");
    }
    let mut store = TestStore::new("ON JSON SCHEMA $.t AS t TEXT", 1);
    store.put("a", Content::Json(br#"{"t":["red","fox"]}"#.into()));
    assert_eq!(store.search("red fox", "NOCONTENT SLOP 98"), "[0]");
    assert_eq!(store.search("red fox", "NOCONTENT SLOP 99"), "[1 a]");
}

#[test]
fn scores_of_each_scorer_follow_its_formula() {
    let store = animals(1);
    let score = |scorer: &str| {
        let reply = store.search("red fox", &format!("NOCONTENT WITHSCORES SCORER {scorer}"));
        reply.trim_end_matches(']').rsplit_once(" b ").unwrap().1.split(' ').next().unwrap().parse()
    };
    // In `b`, the words are 2 apart and have frequencies of 1 and 3. The lengths are 8, 8 and 1.
    let (average, rarity) = (17.0 / 3.0, (1.5_f64 / 2.5).ln_1p());
    let sum = |term: &dyn Fn(f64) -> f64| term(1.0) + term(3.0);
    for (scorer, expected) in [
        ("TFIDF", 4.0 / 3.0 / 2.0),
        ("BM25", sum(&|f| f / (f + 0.6 + 0.6 * average)) / 2.0),
        ("BM25STD", sum(&|f| rarity * f * 2.2 / (f + 0.3 + 0.9 * 8.0 / average))),
    ] {
        assert!(score(scorer).is_ok_and(|it: f64| (it - expected).abs() < 1e-12), "{scorer}");
    }
}

#[test]
fn filter_without_sortby_has_one_order_for_any_sources() {
    let replies = [1, 2, 5].map(|sources| {
        let mut store = TestStore::new("SCHEMA g TAG", sources);
        for id in 10..70 {
            store.put(&id.to_string(), hash(&[("g", if id % 7 < 2 { "x" } else { "y" })]));
        }
        store.search("@g:{x|y}", "NOCONTENT LIMIT 2 5")
    });
    assert_eq!(replies, ["[60 12 13 14 15 16]"; 3]);
}

#[test]
fn reply_with_return_has_each_name_once_as_redis_formats_it() {
    let mut store = animals(2);
    assert_eq!(
        store.search("dog", "RETURN 7 g g u AS v n none SORTBY n"),
        "[1 a [n 1.5 g X v dog]]"
    );
    assert_eq!(store.search("dog", "RETURN 0"), "[1 a]");
    assert_eq!(store.search("*", "LIMIT 0 0"), "[3]");
    store.protocol = Protocol::Resp3;
    assert_eq!(
        store.search("dog", "RETURN 1 g WITHSCORES SCORER TFIDF SORTBY n"),
        "{attributes=[] total_results=1 format=STRING \
         results=[{id=a score=2 extra_attributes={g=X} values=[]}] warning=[]}"
    );
    let mut store = TestStore::new("ON JSON SCHEMA $.n AS n NUMERIC", 1);
    store.put(
        "a",
        Content::Json(br#"{"n":1.0,"o":{"b":true,"z":null},"i":9007199254740993}"#.into()),
    );
    assert_eq!(
        store.search("*", "RETURN 6 n $.o $.o.b $.o.z $.i o"),
        r#"[1 a [n 1 $.o {"b":true,"z":null} $.o.b 1 $.o.z nil $.i 9007199254740993]]"#
    );
    let numbers = [1e15, 0.1 + 0.2, 1e20, -2.5e-7, 999_999_999_999.9, f64::INFINITY];
    assert_eq!(
        numbers.map(format_number).join(" "),
        "1000000000000000 0.3 1e+20 -2.5e-07 1e+12 inf"
    );
}

#[test]
fn partial_result_when_encoded_keeps_its_layout() {
    let store = animals(1);
    let request =
        IndexRequest::parse(&store.definition, &words("FT.SEARCH i dog SORTBY g RETURN 1 n"));
    let expected: [&[u8]; 4] =
        [b"\x01\x01\x01\x01a", &[0; 24], b"\x02\x01X\x01\x01n\x01", &1.5_f64.to_le_bytes()];
    assert_eq!(store.parts(&request.unwrap()).unwrap(), [expected.concat()]);
}

#[test]
fn selective_query_in_a_large_index_costs_what_it_touches() {
    let mut store = TestStore::new("SCHEMA g TAG n NUMERIC t TEXT", 1);
    for id in 0..60_000 {
        let (tag, number) = (format!("all,g{}", id / 20), id.to_string());
        store.put(&number, hash(&[("g", &tag), ("n", &number), ("t", "word")]));
    }
    // A query that visits all documents reaches a check of its deadline.
    store.checks_max = 0;
    assert_eq!(store.search("@t:word", "NOCONTENT"), "timeout");
    for (query, expected) in [
        ("@n:[0 inf] @g:{g7} @t:word", "[20 159 158]"),
        ("@g:{all} @n:[5 9]", "[5 9 8]"),
        ("*", "[60000 59999 59998]"),
    ] {
        store.loads.store(0, Ordering::Relaxed);
        assert_eq!(store.search(query, "NOCONTENT SORTBY n DESC LIMIT 0 2"), expected);
        assert_eq!(store.loads.load(Ordering::Relaxed), 2);
    }
}

#[test]
fn request_beyond_a_limit_or_the_scope_is_refused() {
    let store = animals(1);
    let repeated = format!("PARAMS 2 p {}", "x".repeat(1 << 20));
    for (query, options, expected) in [
        (&*"(".repeat(9_999), "", "The query has more than 128 levels at offset 128"),
        (&"-".repeat(9_999), "", "The query has more than 128 levels at offset 128"),
        (&"x ".repeat(70_000), "", "The query has more than 65536 words"),
        (&"|".repeat(300_000), "", "The query has more than 250000 tokens"),
        (&"@g:{$p} ".repeat(20), &repeated, "The query has more than 16777216 bytes"),
        ("*", "LIMIT 0 1000001", "LIMIT exceeds maximum of 1000000"),
        ("*", "DIALECT 3", "DIALECT 3 is not supported"),
        ("*", "HIGHLIGHT", "HIGHLIGHT is not supported"),
        ("*", "SCORER DISMAX", "SCORER DISMAX is not supported"),
        ("*", "SORTBY x", "Property `x` not loaded nor in schema"),
        ("$x", "", "No such parameter `x`"),
    ] {
        let error = store.search(query, &format!("DIALECT 2 {options}"));
        assert!(error.starts_with(expected), "{error}");
    }
    let deepest = format!("{}dog{}", "(red ".repeat(127), ")".repeat(127));
    assert_eq!(store.search(&deepest, "NOCONTENT"), "[1 a]");
}
