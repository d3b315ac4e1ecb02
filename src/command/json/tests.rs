//! Tests of the limits. The replies are in `tests/scenarios/json`.

use crate::table::resolve;
use crate::tests::model::Model;

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

#[test]
fn request_beyond_a_limit_is_refused_and_changes_nothing() {
    const WORK: &str = "too much work";
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let (deep, wide) = (nested(128), format!("[{}0]", "0,".repeat(20_000)));
    let long = format!("\"{}\"", "x".repeat(1 << 20));
    let (in_array, repeated) = (format!("[{long}]"), format!("${wide}"));
    let cases = [
        (&deep, "GET k $..*..*..*..*..*".to_owned(), WORK),
        (&deep, "DEL k $..*..*..*..*..*".to_owned(), WORK),
        (&deep, format!("GET k INDENT {long}"), WORK),
        (&deep, format!("SET k $[0] {deep}"), "recursion limit"),
        (&deep, format!("MSET k $ [0] k $[0] {deep}"), "recursion limit"),
        (&deep, "ARRAPPEND k $..* []".to_owned(), "recursion limit"),
        (&"{}".to_owned(), format!("MERGE k $.a {deep}"), "recursion limit"),
        (&deep, format!("GET k $[?{}", "(".repeat(10_000)), "position 35, filters are nested"),
        (&deep, format!("GET k {}", ".a".repeat(40_000)), "too long"),
        (&wide, "GET k $[?($==$)]".to_owned(), WORK),
        (&wide, format!("SET k $[*] {long}"), "at most 64 MB"),
        (&in_array, format!("MGET {}$", "k ".repeat(1_500)), "at most 192 MB"),
        (&in_array, format!("RESP k {repeated}"), WORK),
        (&in_array, format!("STRAPPEND k {repeated} {long}"), "at most 64 MB"),
        (&in_array, "GET k $[?@=~'x{500}y']".to_owned(), WORK),
        (&in_array, "GET k $[?@=~'((x{99}){99}){99}']".to_owned(), "position 4"),
    ];
    for (document, request, error) in cases {
        let mut model = Model::new();
        let mut run =
            |line: &str| String::from_utf8(model.run(&words(&format!("JSON.{line}")))).unwrap();
        assert_eq!(run(&format!("SET k $ {document}")), "+OK\r\n");
        let (before, reply) = (run("GET k"), run(&request));
        assert!(reply.starts_with('-') && reply.contains(error), "{request:.40}: {reply:.99}");
        assert!(run("GET k") == before, "{request:.40}");
    }
}

#[test]
fn short_mset_of_too_many_large_documents_is_refused() {
    let (mut model, mut mset) = (Model::new(), "JSON.MSET".to_owned());
    model.run(&words(&format!("JSON.SET k $ [0,\"{}\"]", "x".repeat(1 << 20))));
    for nth in 0..192 {
        model.run(&words(&format!("COPY k {nth}")));
        mset += &format!(" {nth} [0] 1");
    }
    assert!(model.run(&words(&mset)).starts_with(b"-ERR the documents of one command"));
    assert_eq!(&model.run(&words("JSON.GET 0 [0]"))[..], b"$1\r\n0\r\n");
}

#[test]
fn mset_adds_many_members_to_a_large_object() {
    let members = Vec::from_iter((0..10_000).map(|nth| format!("\"{nth}\":0"))).join(",");
    let (mut model, writes) = (Model::new(), (0..1_000).map(|nth| format!(" k $.new{nth} 1")));
    model.run(&words(&format!("JSON.SET k $ {{{members}}}")));
    assert_eq!(model.run(&words(&format!("JSON.MSET{}", String::from_iter(writes)))), b"+OK\r\n");
}

#[test]
fn only_an_unconditional_set_of_the_root_is_blind() {
    let is_blind = |line| resolve(&words(line)).unwrap().is_blind(&words(line));
    assert!(is_blind("JSON.SET k $ 1") && is_blind("JSON.SET k . [1] FPHA FP16"));
    for line in ["JSON.SET k $.a 1", "JSON.SET k $ 1 NX", "JSON.SET k $ 1 XX", "JSON.MERGE k $ 1"] {
        assert!(!is_blind(line), "{line}");
    }
}
