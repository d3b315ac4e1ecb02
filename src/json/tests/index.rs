//! The index: what it saves, and that it stays small and right under splices.

use fastrand::Rng;

use crate::document::Document;
use crate::edit::DocumentEditor;
use crate::error::JsonError;
use crate::index::TextIndex;
use crate::limits::{VALUES_MAX, WorkBudget};
use crate::new_value::NewValue;
use crate::path::JsonPath;
use crate::print::{JsonPrinter, Spacing};
use crate::read::DocumentReader;
use crate::splice::{Splice, spliced};
use crate::tree_edit::PutMode;

use super::model::{EDITS, edit_text, random_path, random_value};

fn value(text: &str) -> NewValue {
    NewValue::parse(text.as_bytes(), None).unwrap()
}

fn path(text: &str) -> JsonPath<'_> {
    JsonPath::parse(text.as_bytes(), &WorkBudget::default()).unwrap()
}

fn read(document: Document<'_>, path: &JsonPath<'_>) -> Result<Vec<u8>, JsonError> {
    let mut printer = JsonPrinter::new(Spacing::default(), document.budget);
    printer.array(&DocumentReader::new(document).select(path)?).and_then(|()| printer.finish())
}

/// About a megabyte each of elements, members and one string, between short values.
fn long_document() -> String {
    let list = |item: fn(usize) -> String| Vec::from_iter((0..50_000).map(item)).join(",");
    let points = list(|nth| format!(r#"{{"n":{nth},"last":[]}}"#));
    let (users, text) = (list(|nth| format!(r#""u{nth}":{{"n":{nth}}}"#)), "x".repeat(1 << 20));
    format!(r#"{{"first":1,"points":[{points}],"users":{{{users}}},"text":"{text}","last":2}}"#)
}

#[test]
fn path_to_one_place_scans_and_changes_little_of_a_long_document() {
    const STEPS_MAX: usize = 8_000;
    let text = long_document();
    let index = TextIndex::of(text.as_bytes());
    assert!(index.memory() < text.len() / 20, "{}", index.memory());
    for (asked, expected) in [
        ("$.last", "[2]"),
        ("$.points[31234].n", "[31234]"),
        ("$.points[-2:].n", "[49998,49999]"),
        ("$.users.u49000", r#"[{"n":49000}]"#),
        ("$.users.u", "[]"),
        ("$.points[7][?(@ == 7)]", "[7]"),
    ] {
        let budget = WorkBudget::default();
        let found = read(Document::new(text.as_bytes(), &index, &budget), &path(asked)).unwrap();
        assert_eq!(str::from_utf8(&found), Ok(expected));
        assert!(budget.spent() < STEPS_MAX, "{asked}: {}", budget.spent());
    }
    let edits: [fn(&mut DocumentEditor<'_>) -> bool; 7] = [
        |it| it.insert(&path("$.points"), None, &value("[1]")) == Ok(vec![Some(50_001)]),
        |it| it.pop(&path("$.points"), 0).is_ok(),
        |it| it.trim(&path("$.points"), 5, -5) == Ok(vec![Some(49_991)]),
        |it| it.delete(&path("$.users.u7")) == Ok(1),
        |it| it.delete(&path("$.first")) == Ok(1),
        |it| it.put(&path("$.users.new"), &value("1"), PutMode::Set) == Ok(true),
        |it| {
            it.put(&path("$"), &value(r#"{"users":{"u9":{"a":1}},"last":3}"#), PutMode::Merge)
                .is_ok()
        },
    ];
    for (nth, edit) in edits.into_iter().enumerate() {
        let budget = WorkBudget::default();
        let mut editor = DocumentEditor::new(Document::new(text.as_bytes(), &index, &budget));
        assert!(edit(&mut editor) && budget.spent() < STEPS_MAX, "{nth}: {}", budget.spent());
        let splices = editor.finish().unwrap().unwrap();
        assert!(splices.iter().all(|splice| splice.added.len() < 30), "{nth}");
    }
}

#[test]
fn insertions_at_one_place_leave_no_short_blocks_behind() {
    let mut text = long_document().into_bytes();
    let mut index = TextIndex::of(&text);
    let (count, at) = (index.blocks_from(0).len(), r#"{"first":1,"points":["#.len());
    for _ in 0..2_000 {
        let splice = Splice { removed: at..at, added: b"123456789,".into() };
        splice.apply_to(&mut text);
        index.update(&text, &[splice]);
    }
    assert!(index.blocks_from(0).len() <= count + 50, "{}", index.blocks_from(0).len() - count);
    assert_eq!(index.value_count(), TextIndex::of(&text).value_count());
}

#[test]
fn splice_is_refused_beyond_the_limit_of_values() {
    let text = format!("[{}0]", "0,".repeat(VALUES_MAX - 2));
    let index = TextIndex::of(text.as_bytes());
    for (new, expected) in [("[12345]", Ok(())), ("[1,2]", Err(JsonError::TooLarge))] {
        let budget = WorkBudget::default();
        let mut editor = DocumentEditor::new(Document::new(text.as_bytes(), &index, &budget));
        editor.insert(&path("$"), None, &value(new)).unwrap();
        assert_eq!(editor.finish().map(drop), expected);
    }
}

/// A peer can store any bytes as a document, and patch them in any way.
#[test]
fn text_that_is_no_document_causes_no_panic() {
    for seed in 0..50_000 {
        let rng = &mut Rng::with_seed(seed);
        let model = random_value(rng, 3);
        let mut text = model.to_string().into_bytes();
        let mut index = TextIndex::with_block_size(&text, rng.usize(1..20));
        for _ in 0..rng.u8(1..4) {
            let start = rng.usize(..=text.len());
            let added = Vec::from_iter(rng.choice(*b"[]{},:\"\\1\xff").filter(|_| rng.bool()));
            let splices =
                [Splice { removed: start..text.len().min(start + rng.usize(..3)), added }];
            text = spliced(&text, &splices);
            index.update(&text, &splices);
        }
        let (budget, asked) = (WorkBudget::default(), random_path(rng, &model).0);
        let document = Document::new(&text, &index, &budget);
        let mut editor = DocumentEditor::new(document);
        let _ = read(document, &path(&asked));
        if edit_text(rng.usize(..EDITS), &mut editor, &path(&asked), br#"{"a":null,"b":1}"#).is_ok()
        {
            let size = editor.size();
            assert_eq!(spliced(&text, &editor.finish().unwrap().unwrap_or_default()).len(), size);
        }
    }
}
