//! FT.AGGREGATE's pipeline, cursors and limits.

use std::collections::BTreeMap;

use fastrand::Rng;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};

use super::store::{TestStore, hash, show, words};
use crate::document::Content;
use crate::error::SearchError;
use crate::request::{IndexRequest, PartialResult, ReplyContext};

const SCHEMA: &str = "SCHEMA name TEXT SORTABLE kind TAG price NUMERIC \
                      v VECTOR FLAT 6 TYPE FLOAT16 DIM 1 DISTANCE_METRIC L2";

/// As FLOAT16, the vectors are 2, 8, 32 and 128.
fn fruit() -> TestStore {
    let mut store = TestStore::new(SCHEMA, 3);
    store.put("a", hash(&[("name", "Pear"), ("kind", "x,y"), ("price", "1.50"), ("v", "\0@")]));
    store.put("b", hash(&[("name", "apple"), ("kind", "y"), ("price", "10"), ("v", "\0H")]));
    store.put("c", hash(&[("name", "Fig"), ("kind", "y"), ("price", "9"), ("v", "\0P")]));
    store.put("d", hash(&[("name", "Kiwi"), ("v", "\0X")]));
    store
}

fn command<'a>(query: &'a str, options: &'a str) -> Vec<&'a [u8]> {
    [&[b"FT.AGGREGATE", &b"i"[..], query.as_bytes()], &words(options)[..]].concat()
}

/// The reply, or the error.
fn aggregate(store: &TestStore, query: &str, options: &str) -> String {
    store.run(&command(query, options)).map_or_else(|error| error.0, |reply| show(&reply))
}

#[track_caller]
fn check(store: &TestStore, query: &str, cases: &[(&str, &str)]) {
    for (options, expected) in cases {
        assert_eq!(aggregate(store, query, options), *expected, "{options}");
    }
}

#[test]
fn load_gives_fields_under_their_names() {
    let cases = [
        ("LIMIT 0 0", "[4]"),
        ("LOAD 5 @__key price AS p nothing LIMIT 2 9", "[4 [__key c p 9] [__key d]]"),
        ("LOAD 2 price price LIMIT 0 1", "[4 [price 1.5]]"),
        ("LOAD * APPLY @price*2 AS v LIMIT 0 1", "[4 [price 1.50 v 3 name Pear kind x,y]]"),
        ("APPLY @name AS copy LIMIT 0 1", "[4 [name pear copy pear]]"),
        ("SORTBY 1 @name MAX 2 LOAD 1 name", "[4 [name apple] [name Fig]]"),
    ];
    check(&fruit(), "*", &cases);
    let mut store = TestStore::new("ON JSON SCHEMA $.n AS n NUMERIC", 2);
    store.put("j", Content::Json(br#"{"n":2,"z":null,"o":[1]}"#.to_vec()));
    let cases = [
        ("LOAD 5 n $.z $.o AS o", "[1 [n 2 $.z nil o [1]]]"),
        ("LOAD * SORTBY 1 @n", r#"[1 [n 2 $ {"n":2,"z":null,"o":[1]}]]"#),
    ];
    check(&store, "*", &cases);
}

#[test]
fn sort_and_limit_form_one_step_with_missing_keys_last() {
    let cases = [
        ("SORTBY 2 @price DESC", "[4 [price 10] [price 9] [price 1.5] []]"),
        ("LIMIT 1 2 SORTBY 1 @price", "[4 [price 9] [price 10]]"),
        ("SORTBY 1 @price MAX 1 APPLY 0 AS z LIMIT 0 2", "[4 [price 1.5 z 0] [price 9 z 0]]"),
        ("LOAD 1 __key SORTBY 2 @kind DESC MAX 2", "[4 [__key c kind y] [__key b kind y]]"),
        ("SORTBY 1 @price MAX 2 GROUPBY 0 REDUCE SUM 1 price AS s", "[1 [s 10.5]]"),
        ("LOAD 1 price FILTER exists(@price)&&@price>2 LIMIT 0 0", "[2]"),
    ];
    check(&fruit(), "*", &cases);
}

#[test]
fn reducers_skip_missing_values() {
    let store = fruit();
    for (reducer, expected) in [
        ("COUNT 0", "4"),
        ("COUNT_DISTINCT 1 @kind", "2"),
        ("SUM 1 @price", "20.5"),
        ("SUM 1 @name", "0"),
        ("MIN 1 @price", "1.5"),
        ("MAX 1 @price", "10"),
        ("AVG 1 @price", "6.83333333333"),
        ("STDDEV 1 @price", "4.64578662159"),
        ("QUANTILE 2 @price 0.5", "9"),
        ("TOLIST 1 @kind", "[x,y y]"),
        ("FIRST_VALUE 1 @name", "pear"),
        ("FIRST_VALUE 4 @name BY @price DESC", "apple"),
    ] {
        let found = aggregate(&store, "*", &format!("GROUPBY 0 REDUCE {reducer} AS r"));
        assert_eq!(found, format!("[1 [r {expected}]]"), "{reducer}");
    }
}

#[test]
fn group_by_a_list_counts_a_row_once_for_each_item() {
    let by_item = "LOAD 1 kind APPLY split(@kind) AS k GROUPBY 1 @k REDUCE COUNT 0 AS n";
    check(&fruit(), "@price:[0 99]", &[(by_item, "[2 [k x n 1] [k y n 3]]")]);
    let twice = "GROUPBY 1 @kind REDUCE count 0 AS n GROUPBY 1 @n REDUCE TOLIST 1 @kind";
    let expected = "[2 [n 1 __generated_aliastolistkind [x,y nil]] \
                    [n 2 __generated_aliastolistkind [y]]]";
    check(&fruit(), "*", &[(twice, expected)]);
    check(&fruit(), "nothing", &[("GROUPBY 0 REDUCE COUNT 0", "[0]")]);
}

#[test]
fn knn_holds_for_the_merged_rows() {
    let cases = [
        ("PARAMS 2 q \0P DIALECT 2", "[2 [d 0] [d 576]]"),
        ("SORTBY 2 @price DESC MAX 1 PARAMS 2 q \0@ DIALECT 2", "[2 [d 36 price 10]]"),
        (
            "APPLY @__score>=0 AS s LIMIT 1 1 ADDSCORES GROUPBY 1 @s PARAMS 2 q \0@ DIALECT 2",
            "[1 [s 1]]",
        ),
    ];
    check(&fruit(), "*=>[KNN 2 @v $q AS d]", &cases);
}

#[test]
fn changed_document_is_checked_again() {
    let mut store = fruit();
    store.write("a", Some(hash(&[("price", "100")])));
    store.write("b", Some(hash(&[("price", "11")])));
    check(&store, "@price:[0 99]", &[("LOAD 1 price LIMIT 0 2", "[2 [price 9] [price 11]]")]);
}

#[test]
fn result_equals_a_model_however_the_vnodes_are_split() {
    for seed in 0..30 {
        let rng = &mut Rng::with_seed(seed);
        let documents: Vec<_> =
            (0..rng.usize(1..120)).map(|_| (rng.u8(..5), rng.i32(..20) % 20)).collect();
        let (offset, count) = (rng.usize(..6), rng.usize(..12));
        let page = |rows: Vec<String>| {
            let page = rows.iter().skip(offset).take(count).map(|row| format!(" [{row}]"));
            format!("[{}{}]", rows.len(), page.collect::<String>())
        };
        let mut rows: Vec<_> = documents.iter().enumerate().map(|(n, it)| (it.1, n)).collect();
        let text = |&(price, n): &(i32, usize)| format!("__key {n:03} price {price}");
        let unsorted = page(rows.iter().map(text).collect());
        rows.sort();
        let ascending = page(rows.iter().map(text).collect());
        let descending = page(rows.iter().rev().map(text).collect());
        let mut sums = BTreeMap::<_, i32>::new();
        documents.iter().for_each(|(kind, price)| *sums.entry(kind).or_default() += price);
        let grouped = page(sums.iter().map(|(kind, sum)| format!("kind {kind} s {sum}")).collect());
        for sources in [1, 2, 5] {
            let mut store = TestStore::new(SCHEMA, sources);
            for (n, (kind, price)) in documents.iter().enumerate() {
                let content = hash(&[("kind", &kind.to_string()), ("price", &price.to_string())]);
                store.put(&format!("{n:03}"), content);
            }
            for (steps, expected) in [
                ("", &unsorted),
                ("SORTBY 1 @price", &ascending),
                ("SORTBY 2 @price DESC", &descending),
                ("FILTER 1 SORTBY 2 @price DESC", &descending),
                ("GROUPBY 1 @kind REDUCE SUM 1 @price AS s SORTBY 1 @kind", &grouped),
            ] {
                let options = format!("LOAD 2 __key price {steps} LIMIT {offset} {count}");
                assert_eq!(aggregate(&store, "*", &options), *expected, "seed {seed}: {options}");
            }
        }
    }
}

#[test]
fn leading_sort_or_limit_bounds_what_a_source_loads_and_sends() {
    let mut store = TestStore::new(SCHEMA, 1);
    (0..500).for_each(|n| store.put(&format!("{n}"), hash(&[("price", &n.to_string())])));
    for (options, loads) in [("LOAD * APPLY 1 LIMIT 0 2", 2), ("SORTBY 1 @price MAX 2", 500)] {
        let request = IndexRequest::parse(&store.definition, &command("*", options)).unwrap();
        assert!(store.parts(&request).unwrap()[0].len() < 100);
        assert_eq!(std::mem::take(store.loads.get_mut()), loads);
    }
}

#[test]
fn cursor_returns_each_row_once_in_either_protocol() {
    let store = fruit();
    let args = command("*", "LOAD 1 __key WITHCURSOR COUNT 1 MAXIDLE 70");
    let request = IndexRequest::parse(&store.definition, &args).unwrap();
    let parts = store.parts(&request).unwrap();
    let parts = parts.iter().map(|part| PartialResult::decode(part).unwrap()).collect();
    let context = ReplyContext {
        memory_max: crate::scope::RESULTS_SIZE_MAX,
        cursor_id: 9,
        indexed_share: 1.0,
        open_cursors: 0,
        check_deadline: &|| Ok(()),
    };
    let text = |out: Reply| show(&decode(&out.bytes, out.protocol).unwrap().unwrap().0);
    let mut out = Reply::new(Protocol::Resp2);
    let mut cursor = request.reply(parts, &context, &mut out).unwrap().unwrap();
    assert_eq!((text(out), cursor.max_idle_ms()), ("[[4 [__key a]] 9]".into(), 70));

    let (memory, mut out) = (cursor.memory(), Reply::new(Protocol::Resp2));
    cursor.read(Some(2), &mut out);
    assert_eq!(text(out), "[[4 [__key b] [__key c]] 9]");
    assert!(cursor.memory() < memory && !cursor.is_done());

    let mut out = Reply::new(Protocol::Resp3);
    cursor.read(None, &mut out);
    let expected = "[{attributes=[] total_results=4 format=STRING \
                    results=[{extra_attributes={__key=d} values=[]}] warning=[]} 0]";
    assert_eq!((text(out), cursor.is_done()), (expected.into(), true));
}

#[test]
fn invalid_pipeline_is_refused_by_name() {
    let cases = [
        (
            "LOAD 1 price FILTER @price>2",
            "price: has no value, consider using EXISTS if applicable",
        ),
        ("APPLY @price", "Property `price` not loaded nor in pipeline"),
        ("SORTBY 1 @x", "Property `x` not loaded nor in schema"),
        ("GROUPBY 1 @kind GROUPBY 1 @price", "No such property `price`"),
        ("GROUPBY 2 @kind @kind", "Property `kind` specified more than once"),
        ("GROUPBY 0 LOAD 1 kind", "LOAD cannot be applied after projectors or reducers"),
        ("GROUPBY 0 REDUCE SUM 0", "Missing arguments for SUM"),
        ("GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @kind 1", "The reducer RANDOM_SAMPLE is not supported"),
        ("LIMIT 0 1 APPLY 1 AS x SORTBY 1 @x", "SORTBY cannot use what APPLY computes after LIMIT"),
        ("LIMIT 0 1 WITHSCORES", "WITHSCORES in FT.AGGREGATE is not supported"),
        ("LIMIT 0 1 FOO", "Unknown argument `FOO` at position 4 for <main>"),
    ];
    check(&fruit(), "*", &cases);
}

#[test]
fn costly_pipeline_meets_a_limit() {
    let mut store = fruit();
    let copies = |count| format!("format('{}'{})", "%s".repeat(count), ",@name".repeat(count));
    let no_memory = "The aggregation needs more than 512 MB of memory";
    let names: String = (0..4097).map(|n| format!(" f{n}")).collect();
    let cases = [
        (&format!("APPLY {} AS name ", copies(200)).repeat(5)[..], no_memory),
        (&"FILTER 1 ".repeat(257), "An aggregation is limited to 256 steps"),
        (&format!("LOAD 4097{names}"), "An aggregation is limited to 4096 properties"),
        (&format!("FILTER {}1", "1+".repeat(1 << 19)), "A pipeline is limited to 1048576 bytes"),
    ];
    check(&store, "fig", &cases);

    store.put("e", hash(&[("name", &"n".repeat(1 << 20))]));
    let request = command("*", "FILTER contains(@name,substr(@name,0,500000))");
    let request = IndexRequest::parse(&store.definition, &request).unwrap();
    let parts = store.parts(&request).unwrap();
    let parts = parts.iter().map(|part| PartialResult::decode(part).unwrap()).collect();
    let checks = std::cell::Cell::new(0);
    let check_deadline = &|| match checks.replace(checks.get() + 1) {
        ..100 => Ok(()),
        _ => Err(SearchError::new("timeout")),
    };
    let context = ReplyContext {
        memory_max: crate::scope::RESULTS_SIZE_MAX,
        cursor_id: 1,
        indexed_share: 1.0,
        open_cursors: 0,
        check_deadline,
    };
    let error = request.reply(parts, &context, &mut Reply::default()).unwrap_err();
    assert_eq!(error.0, "timeout");
}

#[test]
fn part_has_its_documented_layout_and_damage_is_an_error() {
    let mut store = TestStore::new(SCHEMA, 1);
    store.put("k", hash(&[("price", "2")]));
    let args = command("*", "LOAD * LOAD 3 __key kind price");
    let request = IndexRequest::parse(&store.definition, &args).unwrap();
    let part = store.parts(&request).unwrap().remove(0);
    let cells = b"\x03\x03\x01k\0\x02\0\0\0\0\0\0\0\x40";
    assert_eq!(part, [&b"\x04\x01\x01\x01k"[..], &[0; 16], cells, b"\x01\x05price\x012"].concat());
    for at in 0..part.len() {
        assert!(store.merge(&request, &[part[..at].to_vec()]).is_err());
        for byte in [0, 1, 2, 3, 0xff] {
            let mut damaged = part.clone();
            damaged[at] = byte;
            _ = store.merge(&request, &[damaged]);
        }
    }
    let other = IndexRequest::parse(&store.definition, &command("*", "LOAD 1 kind")).unwrap();
    assert!(store.merge(&other, &[part]).is_err());
}

#[test]
fn random_arguments_give_a_reply_or_an_error() {
    let pieces: Vec<_> = "LOAD *|LOAD 2 kind price|LOAD 3 v AS name|APPLY split(@kind) AS price|\
         APPLY @price*2 AS x|APPLY NULL AS kind|APPLY 0/0 AS x|FILTER exists(@x)|FILTER @name|\
         GROUPBY 0|GROUPBY 1 @kind|GROUPBY 2 @price @name|GROUPBY 1 @price \
         REDUCE TOLIST 1 kind AS x|\
         GROUPBY 0 REDUCE QUANTILE 2 price 1 AS kind|REDUCE FIRST_VALUE 3 name BY price|\
         SORTBY 1 @x|SORTBY 3 @kind @price DESC|SORTBY 0|MAX 1|LIMIT 1 2|LIMIT 0 0|\
         LIMIT 9223372036854775807 9223372036854775807|WITHCURSOR COUNT 2|ADDSCORES|AS|-1"
        .split('|')
        .collect();
    let (store, rng, mut replies) = (fruit(), &mut Rng::with_seed(3), 0);
    for _ in 0..20_000 {
        let options: Vec<_> = (0..rng.usize(..6)).map(|_| *rng.choice(&pieces).unwrap()).collect();
        let options = options.join(" ");
        let mut args = command("*", &options);
        if rng.u8(..5) == 0 {
            args.remove(rng.usize(2..args.len()));
        }
        replies += usize::from(store.run(&args).is_ok());
    }
    assert!(replies > 5_000, "{replies}");
}
