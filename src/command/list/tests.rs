//! Tests of the list commands and SORT: their mutations, and replies that the transcripts cannot
//! cover.

use std::borrow::Cow;

use crate::spec::ExecKind;
use crate::table;
use crate::tests::model::{Model, invoke, run, split_args};
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::ValueKind;

/// Creates the lists `l` = a b c b, `m` = x and `{l}ids` = 2 1.
fn populated_model() -> Model {
    let mut model = Model::new();
    for line in ["RPUSH l a b c b", "RPUSH m x", "RPUSH {l}ids 2 1"] {
        run(&mut model, line);
    }
    model
}

fn item(value: &'static str) -> Cow<'static, [u8]> {
    Cow::Borrowed(value.as_bytes())
}

fn edit(edits: impl IntoIterator<Item = Edit<'static>>) -> Mutation<'static> {
    Mutation::edit(ValueKind::List, edits)
}

fn removal(index: usize, count: usize) -> Edit<'static> {
    Edit::RemoveRange { index, count }
}

fn new_list(values: &[&'static str]) -> Mutation<'static> {
    let elements = values.iter().map(|value| Element::item(value.as_bytes().to_vec()));
    Mutation::create(ValueKind::List, None, elements.collect())
}

#[test]
fn commands_produce_expected_mutations() {
    let left = |value| Edit::PushLeft(item(value));
    let right = |value| Edit::PushRight(item(value));
    let insert = |index, value| Edit::Insert { index, value: item(value) };
    let cases: Vec<(&str, Vec<(&str, Mutation<'static>)>)> = vec![
        ("LPUSH l x y", vec![("l", edit([left("x"), left("y")]))]),
        ("RPUSH new x", vec![("new", edit([right("x")]))]),
        ("LPUSHX new x", vec![]),
        ("LPOP l", vec![("l", edit([removal(0, 1)]))]),
        ("RPOP l 2", vec![("l", edit([removal(2, 2)]))]),
        ("LPOP l 0", vec![]),
        // Popping all elements is a single key deletion.
        ("RPOP l 9", vec![("l", Mutation::Delete)]),
        ("LPOP m", vec![("m", Mutation::Delete)]),
        ("LPOP none", vec![]),
        ("LSET l -1 x", vec![("l", edit([Edit::SetAt { index: 3, value: item("x") }]))]),
        ("LINSERT l BEFORE b x", vec![("l", edit([insert(1, "x")]))]),
        ("LINSERT l AFTER b x", vec![("l", edit([insert(2, "x")]))]),
        ("LINSERT l AFTER none x", vec![]),
        // Each edit shifts the later indices, so the last one is removed first.
        ("LREM l 0 b", vec![("l", edit([removal(3, 1), removal(1, 1)]))]),
        ("LREM l -1 b", vec![("l", edit([removal(3, 1)]))]),
        ("LREM m 0 x", vec![("m", Mutation::Delete)]),
        ("LREM l 0 none", vec![]),
        ("LTRIM l 1 2", vec![("l", edit([removal(3, 1), removal(0, 1)]))]),
        ("LTRIM l 0 1", vec![("l", edit([removal(2, 2)]))]),
        ("LTRIM l 0 -1", vec![]),
        ("LTRIM l 9 9", vec![("l", Mutation::Delete)]),
        ("LTRIM none 9 9", vec![]),
        ("LMOVE l l LEFT RIGHT", vec![("l", edit([removal(0, 1), right("a")]))]),
        ("LMOVE m l LEFT LEFT", vec![("l", edit([left("x")])), ("m", Mutation::Delete)]),
        ("RPOPLPUSH l m", vec![("m", edit([left("b")])), ("l", edit([removal(3, 1)]))]),
        ("LMPOP 2 none l RIGHT COUNT 3", vec![("l", edit([removal(1, 3)]))]),
        ("BLPOP none l 0", vec![("l", edit([removal(0, 1)]))]),
        ("BLMPOP 0 2 none m LEFT", vec![("m", Mutation::Delete)]),
        ("BRPOPLPUSH none l 0", vec![]),
        ("SORT l ALPHA", vec![]),
        ("SORT {l}ids STORE {l}to", vec![("{l}to", new_list(&["1", "2"]))]),
        ("SORT none STORE l", vec![("l", Mutation::Delete)]),
        ("SORT none STORE nothing", vec![]),
    ];
    for (line, expected) in cases {
        let model = populated_model();
        let request = split_args(line);
        let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let spec = table::resolve(&request).expect(line);
        let ExecKind::Slot(handler) = spec.run else { panic!("{line}") };
        let (_, changes) = invoke(&model, model.now, model.protocol, handler, &request);
        let named = |(key, change): (&[u8], Mutation<'_>)| {
            (String::from_utf8_lossy(key).into_owned(), format!("{change:?}"))
        };
        let changes: Vec<_> = changes.into_iter().map(named).collect();
        let expected = expected.into_iter().map(|(key, change)| named((key.as_bytes(), change)));
        assert_eq!(changes, expected.collect::<Vec<_>>(), "{line}");
    }
}

#[test]
fn sort_rejects_cross_slot_patterns() {
    let mut model = populated_model();
    for line in ["SORT l BY w_*", "SORT l ALPHA BY w_*->{l}", "SORT_RO {l}ids BY *{l}"] {
        let denied = "-ERR BY option of SORT denied in Cluster mode.\r\n";
        assert_eq!(run(&mut model, line), denied, "{line}");
    }
    for line in ["SORT l GET w_*", "SORT {l}ids GET # GET {m}*"] {
        let denied = "-ERR GET option of SORT denied in Cluster mode.\r\n";
        assert_eq!(run(&mut model, line), denied, "{line}");
    }
    assert_eq!(run(&mut model, "SORT {l}ids GET w"), "*2\r\n$-1\r\n$-1\r\n", "it names no key");
    run(&mut model, "SET {l}w_1 9");
    let sorted = run(&mut model, "SORT {l}ids BY {l}w_* GET # GET {l}w_*");
    assert_eq!(sorted, "*4\r\n$1\r\n2\r\n$-1\r\n$1\r\n1\r\n$1\r\n9\r\n");
}

/// Redis 7.0 mishandles these arguments; Kvorum follows 7.2.
#[test]
fn out_of_range_arguments_are_rejected() {
    let mut model = populated_model();
    let out_of_range = "-ERR value is out of range, value must between -9223372036854775807 and \
                        9223372036854775807\r\n";
    for line in ["LREM l -9223372036854775808 a", "LPOS l a RANK -9223372036854775808"] {
        assert_eq!(run(&mut model, line), out_of_range, "{line}");
    }
    assert_eq!(run(&mut model, "BLPOP none inf"), "-ERR timeout is out of range\r\n");
}
