//! Memory, expiry and failures of an index, and what FT.INFO says of it.

use kvorum_base::time::UnixMs;
use kvorum_resp::reply::Protocol;

use super::store::{TestStore, hash, show, vnode_of, words};
use crate::definition::IndexDefinition;
use crate::document::Content;

fn info(store: &TestStore) -> String {
    show(&store.run(&words("FT.INFO i")).unwrap())
}

#[test]
fn memory_after_removals_returns() {
    let vector = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    let schema = format!("SCHEMA a TAG b TAG n NUMERIC p GEO t TEXT SORTABLE {vector}");
    let mut store = TestStore::new(&schema, 1);
    let fill = |store: &mut TestStore| {
        for id in 0..10_000 {
            let (tags, text) = (format!("A{id},x,y,z"), format!("w{id}ings w{id}ing shared"));
            let number = if id % 100 == 0 { "invalid".into() } else { id.to_string() };
            let fields = [("a", &*tags), ("b", "b"), ("n", &number), ("p", "1,2"), ("t", &text)];
            store.put(&id.to_string(), hash(&[&fields[..], &[("v", "abcd")]].concat()));
        }
        store.indexes[0].memory()
    };
    let (empty, full) = (store.indexes[0].memory(), fill(&mut store));
    assert_eq!(store.indexes[0].documents(), 9_900);
    assert!(fill(&mut store) <= full + full / 10, "replacing documents reuses their ids");
    (0..9_900).for_each(|id| store.remove(&id.to_string()));
    assert!(store.indexes[0].memory() < full / 25);
    (0..=u8::MAX).for_each(|byte| store.indexes[0].clear_vnode(vnode_of(&[byte])));
    assert_eq!(store.indexes[0].documents(), 0);
    assert!(store.indexes[0].memory() <= empty + 1_000);
}

#[test]
fn due_keys_with_expiries_come_in_order_until_they_are_set() {
    let mut store = TestStore::new("SCHEMA n NUMERIC", 1);
    for (key, number, time) in [("a", "1", 30), ("b", "invalid", 10), ("c", "1", 20)] {
        store.write(key, Some(hash(&[("n", number)])));
        store.keys.get_mut(key.as_bytes()).unwrap().stamp.valid_until = Some(UnixMs(time));
        store.index(key);
    }
    let due = |key: &[u8]| (vnode_of(key), key.to_vec());
    assert_eq!(store.indexes[0].due_keys(UnixMs(20), 9), [due(b"b"), due(b"c")]);
    assert_eq!(store.indexes[0].due_keys(UnixMs(99), 1), [due(b"b")]);
    store.remove("b");
    store.put("c", hash(&[]));
    assert_eq!(store.indexes[0].next_due(), Some(UnixMs(30)));
}

#[test]
fn info_of_several_sources_counts_each_document_once() {
    let mut store = TestStore::new("SCHEMA n NUMERIC g TAG", 3);
    for id in 0..50 {
        let number = if id % 10 == 0 { format!("x{id}") } else { id.to_string() };
        store.put(&format!("k{id}"), hash(&[("n", &number), ("g", &format!("T{}", id % 3))]));
    }
    store.put("other type", Content::Json(b"{}".into()));
    store.remove("k0");
    let info = info(&store);
    assert!(info.contains("num_docs 45 ") && info.contains("hash_indexing_failures 4 "), "{info}");
    assert!(info.contains("error Invalid numeric value: 'x40' last indexing error key k40"));
    assert_eq!(show(&store.run(&words("ft.tagvals i g")).unwrap()), "[t0 t1 t2]");
}

#[test]
fn info_in_both_protocols_has_the_schema_as_redis_does() {
    let vector = "$.v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";
    let mut store = TestStore::new(&format!("ON JSON SCHEMA $.t AS t TEXT SORTABLE {vector}"), 1);
    assert!(info(&store).starts_with(
        "[index_name i index_options [] index_definition [key_type JSON prefixes [] \
         default_score 1] attributes [[identifier $.t attribute t type TEXT WEIGHT 1 SORTABLE UNF] \
         [identifier $.v attribute $.v type VECTOR algorithm HNSW data_type FLOAT32 dim 2 \
         distance_metric L2 M 16 ef_construction 200]] num_docs 0 "
    ));
    assert!(info(&store).ends_with("vector_search exact scan, also for HNSW]"));
    store.protocol = Protocol::Resp3;
    assert!(
        info(&store)
            .contains("{identifier=$.t attribute=t type=TEXT WEIGHT=1 flags=[SORTABLE UNF]}")
    );
}

#[test]
fn definition_when_invalid_or_unsupported_is_refused_by_name() {
    let many_fields: String = (0..1_025).map(|id| format!(" f{id} TAG")).collect();
    for (args, expected) in [
        ("PREFIX 1 a", "No schema found"),
        ("SCHEMA a TAG a TEXT", "Duplicate field in schema - a"),
        ("SCHEMA a WORD", "Invalid field type for field `a`"),
        ("FILTER @a>1 SCHEMA a TAG", "FILTER is not supported"),
        ("LANGUAGE german SCHEMA a TAG", "LANGUAGE german is not supported"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC is not supported"),
        ("SCHEMA a GEOSHAPE", "GEOSHAPE is not supported"),
        ("ON JSON SCHEMA $.[ TAG", "Invalid JSONPath '$.['"),
        (&format!("SCHEMA {many_fields}"), "Schema is limited to 1024 fields"),
    ] {
        let error = IndexDefinition::parse(&words(&format!("i {args}"))).unwrap_err();
        assert!(error.0.starts_with(expected), "{error}");
    }
}
