//! Mutated commands, documents and partial results cause errors, and never panics.
//!
//! `SIM_TO=1000000 cargo test -p kvorum-search fuzz` runs longer.

use fastrand::Rng;
use kvorum_base::tests::seeds::run_seeds;
use kvorum_resp::reply::Protocol;

use super::store::{TestStore, hash, words};
use crate::definition::IndexDefinition;
use crate::document::Content;
use crate::info::create_args_of;
use crate::request::IndexRequest;

const DEFINITIONS: [&str; 2] = [
    "i PREFIX 1 k SCORE 0.5 STOPWORDS 1 the SCHEMA t TEXT WEIGHT 2 INDEXEMPTY SORTABLE \
     u TEXT NOSTEM g TAG SEPARATOR , INDEXMISSING n NUMERIC SORTABLE p GEO \
     v VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2",
    "i ON JSON SCHEMA $.t AS t TEXT $..u AS u TEXT $.g[*] AS g TAG CASESENSITIVE INDEXMISSING \
     $.n AS n NUMERIC $.p AS p GEO \
     $.v AS v VECTOR FLAT 6 TYPE FLOAT16 DIM 2 DISTANCE_METRIC COSINE",
];

const JSON: &[u8] =
    br#"{"t":["red","fox",""],"o":{"u":"fox"},"g":["a",true],"n":[2,null],"p":"1,2","v":[1,2]}"#;

const QUERIES: [&str; 9] = [
    "*",
    r"@g:{a | b\ c | d* | *e} -@n:[(1 +inf] | ~@t|u:(red fox)",
    r#"("red fox" %%rid%% w'r?d*\'' *ox)=>{$slop: 1; $inorder: true; $weight: 2.5}"#,
    "(@p:[1 2 $n km] | ismissing(@g))=>[KNN $n @v $b EF_RUNTIME 5 AS d]",
    "@v:[VECTOR_RANGE 1e90 $b]=>{$yield_distance_as: d} | @n>=-$n | @n!=1",
    "*=>[KNN 2 @v $b]=>{$yield_distance_as: d}",
    r#"@t:"" | @g:{"a" | $n} | 'red' | Öl"#,
    "red running fox | @u:fox -cat",
    "@n:[-inf 0x10] @g:{a}",
];

const OPTIONS: [&str; 12] = [
    "RETURN 6 n AS m $.g[0] d __key",
    "SORTBY n DESC",
    "SORTBY d",
    "SORTBY u",
    "SORTBY p",
    "LIMIT 1 2",
    "WITHSCORES SCORER BM25STD",
    "WITHSCORES SCORER BM25",
    "SLOP 1",
    "INORDER VERBATIM",
    "NOCONTENT TIMEOUT 5",
    "DIALECT 1",
];

const FRAGMENTS: &str = r#"( ) { } [ ] | - ~ * % " ' \ @ : ; $ => , é 0 -1 inf nan 1e999 1e-999
    9223372036854775807 18446744073709551615 $b $n @t: @g:{ w' AS"#;

fn mutate(rng: &mut Rng, bytes: &mut Vec<u8>) {
    let start = rng.usize(..=bytes.len());
    let end = (start + rng.usize(..4)).min(bytes.len());
    let replacement = match rng.u8(..5) {
        0 => Vec::new(),
        1 => vec![rng.u8(..)],
        2 => bytes[rng.usize(..=start)..end].to_vec(),
        _ => rng.choice(words(FRAGMENTS)).unwrap().to_vec(),
    };
    bytes.splice(start..end, replacement);
}

fn mutated(rng: &mut Rng, args: &[&[u8]], times: usize) -> Vec<Vec<u8>> {
    let mut args: Vec<_> = args.iter().map(|arg| arg.to_vec()).collect();
    for _ in 0..times {
        let (position, other) = (rng.usize(..args.len()), rng.usize(..args.len()));
        match rng.u8(..6) {
            0 if args.len() > 1 => _ = args.remove(position),
            1 => args.swap(position, other),
            2 => args[position] = rng.choice(words(FRAGMENTS)).unwrap().to_vec(),
            _ => mutate(rng, &mut args[position]),
        }
    }
    args
}

fn borrowed(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

fn random_store(rng: &mut Rng) -> TestStore {
    let definition = loop {
        let (line, times) = (rng.choice(DEFINITIONS).unwrap(), rng.usize(..3));
        if let Ok(parsed) = IndexDefinition::parse(&borrowed(&mutated(rng, &words(line), times))) {
            break parsed;
        }
    };
    let mut store = TestStore::of(definition, 2);
    for key in 0..8 {
        let text = [("t", "red fox runs"), ("u", "fox cat"), ("g", "a,de"), ("n", "2")];
        let fields = [&text[..], &[("p", "1,2"), ("v", "abcd")]].concat();
        let mut fields = hash(&fields).into_fields();
        mutate(rng, &mut fields[key % 6].1);
        store.put(&format!("k{key}"), Content::Hash(fields));
        let mut json = JSON.to_vec();
        mutate(rng, &mut json);
        if let Ok(json) = kvorum_json::compact::compact_text(&json) {
            store.put(&format!("kj{key}"), Content::Json(json));
        }
    }
    store.write("k0", Some(hash(&[("t", "red"), ("v", "dcba")])));
    store
}

/// Returns whether the command was valid.
fn run_random_command(rng: &mut Rng, store: &TestStore) -> bool {
    let mut query = rng.choice(QUERIES).unwrap().as_bytes().to_vec();
    (0..rng.usize(..4)).for_each(|_| mutate(rng, &mut query));
    let mut args = words("FT.SEARCH i");
    args.push(&query);
    args.extend(words("DIALECT 2 PARAMS 4 n 3 b abcd"));
    (0..rng.usize(..4)).for_each(|_| args.extend(words(rng.choice(OPTIONS).unwrap())));
    if rng.u8(..10) == 0 {
        args = words(rng.choice(["FT.INFO i", "FT.TAGVALS i g"]).unwrap());
    }
    let times = rng.usize(..4) / 3;
    let args = mutated(rng, &args, times);
    let Ok(request) = IndexRequest::parse(&store.definition, &borrowed(&args)) else {
        return false;
    };
    let Ok(mut parts) = store.parts(&request) else { return false };
    store.merge(&request, &parts).unwrap();
    mutate(rng, &mut parts[0]);
    _ = store.merge(&request, &parts);
    true
}

#[test]
fn requests_when_mutated_never_panic() {
    let (mut commands, mut valid) = (0, 0);
    run_seeds("search::tests::fuzz", 100, |seed| {
        let rng = &mut Rng::with_seed(seed);
        let mut store = random_store(rng);
        let copy = create_args_of(&store.run(&words("FT.INFO i")).unwrap()).unwrap();
        let copy = IndexDefinition::parse(&borrowed(&copy)).unwrap();
        assert_eq!(format!("{copy:?}"), format!("{:?}", store.definition));
        store.protocol = if rng.bool() { Protocol::Resp2 } else { Protocol::Resp3 };
        valid += (0..100).filter(|_| run_random_command(rng, &store)).count();
        commands += 100;
        Ok(())
    });
    assert!(valid > commands / 10, "{valid} of {commands} commands were valid");
}
