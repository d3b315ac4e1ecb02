//! Random paths and edits against a model on `serde_json`'s values and JSON pointers.

use fastrand::Rng;
use serde_json::{Value, json};

use crate::document::{Document, Place};
use crate::edit::DocumentEditor;
use crate::error::JsonError;
use crate::index::TextIndex;
use crate::limits::WorkBudget;
use crate::new_value::NewValue;
use crate::parse::parse_json;
use crate::path::JsonPath;
use crate::print::document_text;
use crate::read::{DocumentReader, PathMatch};
use crate::splice::spliced;
use crate::tree_edit::{PutMode, TreeEditor};
use crate::value::{Arithmetic, JsonNumber};

fn random_name(rng: &mut Rng) -> String {
    rng.choice(["a", "b", "c-d", "ü"]).unwrap().to_owned()
}

pub(super) fn random_value(rng: &mut Rng, depth: u8) -> Value {
    match rng.u8(..4 + 4 * depth) {
        0 => json!(rng.choice([None, Some(true), Some(false)])),
        1 => json!(rng.choice(["", "x", "é\n\"", "x],\"a\":{\\"])),
        2 | 3 => json!(rng.i8(-1..3)),
        kind if kind % 2 == 0 => (0..rng.u8(..5)).map(|_| random_value(rng, depth - 1)).collect(),
        _ => (0..rng.u8(..5)).map(|_| (random_name(rng), random_value(rng, depth - 1))).collect(),
    }
}

/// The children of a value, each with its name or index.
fn children(value: &Value) -> Vec<(String, &Value)> {
    match value {
        Value::Array(items) => (0..).map(|at| format!("{at}")).zip(items).collect(),
        Value::Object(members) => members.iter().map(|(name, it)| (name.clone(), it)).collect(),
        _ => Vec::new(),
    }
}

fn descendants(root: &Value, pointer: String) -> Vec<String> {
    let below = children(root.pointer(&pointer).unwrap()).into_iter();
    let below = below.filter(|(_, child)| child.is_array() || child.is_object());
    let below = below.flat_map(|(name, _)| descendants(root, format!("{pointer}/{name}")));
    [pointer.clone()].into_iter().chain(below).collect()
}

/// A path, and the pointers of its matches.
pub(super) fn random_path(rng: &mut Rng, root: &Value) -> (String, Vec<String>) {
    let (mut text, mut found) = ("$".to_owned(), vec![String::new()]);
    for _ in 0..rng.u8(1..4) {
        let parent = found.first().and_then(|pointer| root.pointer(pointer));
        // Half of the steps name one child.
        let single = parent.filter(|_| rng.bool()).map(|it| if it.is_array() { 9 } else { 0 });
        let is_deep = single.is_none() && rng.u8(..3) == 0;
        if is_deep {
            found = found.into_iter().flat_map(|at| descendants(root, at)).collect();
        }
        let (kind, name, i, j) =
            (single.unwrap_or(rng.u8(..9)), random_name(rng), rng.i64(-3..3), rng.i64(-3..5));
        text += if is_deep {
            ".."
        } else if kind < 2 {
            "."
        } else {
            ""
        };
        text += &match kind {
            0 => name.clone(),
            1 => "*".to_owned(),
            2 => format!("['{name}', \"a\"]"),
            3 => format!("[{i},{j}]"),
            4 => format!("[{i}:{j}:2]"),
            5 => format!("[?(@ > {i} && @ != {j} || @.{name})]"),
            6 => format!("[?@.{name} == $.a || (@ =~ '^x|é')]"),
            7 => format!("[?(@.* != {i} && @[*])]"),
            8 => format!("[?(@[?(@ >= {i})] < @*)]"),
            _ => format!("[{i}]"),
        };
        let integers =
            |it: &Value| Vec::from_iter(children(it).iter().filter_map(|it| it.1.as_i64()));
        let passes = |it: &Value| match kind {
            5 => it.as_i64().is_some_and(|n| n > i && n != j) || it.get(&name).is_some(),
            6 if it.is_string() => {
                it.as_str().is_some_and(|it| it.starts_with('x') || it.contains('é'))
            }
            6 => it.get(&name).is_some_and(|own| Some(own) == root.get("a")),
            7 => !integers(it).contains(&i) && !children(it).is_empty(),
            8 => integers(it).iter().any(|&n| n >= i && Some(n) < integers(it).into_iter().max()),
            _ => true,
        };
        let step = |pointer: String| -> Vec<String> {
            let parent = root.pointer(&pointer).unwrap();
            let len = parent.as_array().map_or(0, Vec::len) as i64;
            let at = |index: i64| if index < 0 { 0.max(len + index) } else { index };
            let names = match kind {
                0 => vec![name.clone()],
                2 => vec![name.clone(), "a".to_owned()],
                3 => vec![at(i).to_string(), at(j).to_string()],
                4 => (at(i)..at(j)).step_by(2).map(|at| at.to_string()).collect(),
                9 => vec![at(i).to_string()],
                _ => {
                    children(parent).into_iter().filter(|it| passes(it.1)).map(|it| it.0).collect()
                }
            };
            names.iter().map(|name| format!("{pointer}/{name}")).collect()
        };
        found = found.into_iter().flat_map(step).filter(|at| root.pointer(at).is_some()).collect();
    }
    (text, found)
}

/// Builds the edited value from the leaves up. `None` removes a value.
fn rebuilt(
    value: &Value,
    at: &str,
    found: &[String],
    edit: &dyn Fn(Value) -> Option<Value>,
) -> Option<Value> {
    let below = children(value).into_iter().filter_map(|(name, child)| {
        rebuilt(child, &format!("{at}/{name}"), found, edit).map(|child| (name, child))
    });
    let value = match value {
        Value::Array(_) => below.map(|(_, child)| child).collect(),
        Value::Object(_) => below.collect(),
        scalar => scalar.clone(),
    };
    found.iter().filter(|pointer| *pointer == at).try_fold(value, |value, _| edit(value))
}

fn merged(target: &Value, patch: &Value) -> Value {
    let Value::Object(changes) = patch else { return patch.clone() };
    let mut members = target.as_object().cloned().unwrap_or_default();
    members.extend(changes.iter().map(|(name, it)| (name.clone(), merged(&target[name], it))));
    members.retain(|name, _| changes.get(name) != Some(&Value::Null));
    members.into()
}

pub(super) const EDITS: usize = 10;

fn edit_model(kind: usize, old: Value, new: &Value) -> Option<Value> {
    Some(match (kind, old) {
        (0, _) => return None,
        (1, _) => new.clone(),
        (2, old) => merged(&old, new),
        (3, Value::Array(_)) => json!([]),
        (3, Value::Object(_)) => json!({}),
        (3, Value::Number(_)) => json!(0),
        (4, Value::Bool(flag)) => json!(!flag),
        (5, Value::Number(number)) => json!(number.as_i64()? + 7),
        (6, Value::String(text)) => json!(text + "\\"),
        (7, Value::Array(items)) => [new.clone()].into_iter().chain(items).collect(),
        (8, Value::Array(items)) => items.into_iter().skip(1).collect(),
        (9, Value::Array(items)) => items.into_iter().take(3).skip(1).collect(),
        (_, other) => other,
    })
}

const SEVEN: &Result<JsonNumber, JsonError> = &Ok(JsonNumber::Signed(7));

/// Makes the edit of this kind, and describes its result.
pub(super) fn edit_text(
    kind: usize,
    editor: &mut DocumentEditor<'_>,
    path: &JsonPath<'_>,
    new: &[u8],
) -> Result<String, JsonError> {
    Ok(match kind {
        0 => format!("{:?}", editor.delete(path)?),
        1 => format!("{:?}", editor.put(path, &NewValue::parse(new, None)?, PutMode::Set)?),
        2 => format!("{:?}", editor.put(path, &NewValue::parse(new, None)?, PutMode::Merge)?),
        3 => format!("{:?}", editor.clear(path)?),
        4 => format!("{:?}", editor.toggle(path)?),
        5 => format!("{:?}", editor.calculate(path, Arithmetic::Add, SEVEN)?),
        6 => format!("{:?}", editor.append_text(path, "\\")?),
        7 => format!("{:?}", editor.insert(path, Some(0), &NewValue::array_of(&[new])?)?),
        8 => format!("{:?}", editor.pop(path, 0)?),
        _ => format!("{:?}", editor.trim(path, 1, 2)?),
    })
}

/// The same on the tree of the whole document. Also returns the new text, if the edit has applied.
fn edit_tree(
    kind: usize,
    text: &[u8],
    JsonPath { steps, .. }: &JsonPath<'_>,
    new: &[u8],
) -> Result<(String, Option<Vec<u8>>), JsonError> {
    let (value, array) = (NewValue::parse(new, None)?, NewValue::array_of(&[new])?);
    let budget = WorkBudget::default();
    let mut editor = TreeEditor::new(parse_json(text, None)?, Place::default(), &budget);
    let result = match kind {
        0 => format!("{:?}", editor.delete(steps)?),
        1 => format!("{:?}", editor.put(steps, &value, PutMode::Set)?),
        2 => format!("{:?}", editor.put(steps, &value, PutMode::Merge)?),
        3 => format!("{:?}", editor.clear(steps)?.into_iter().flatten().count()),
        4 => format!("{:?}", editor.toggle(steps)?),
        5 => format!("{:?}", editor.calculate(steps, Arithmetic::Add, SEVEN)?),
        6 => format!("{:?}", editor.append_text(steps, "\\")?),
        7 => format!("{:?}", editor.insert(steps, Some(0), &array)?),
        8 => format!("{:?}", editor.pop(steps, 0)?),
        _ => format!("{:?}", editor.trim(steps, 1, 2)?),
    };
    Ok((result, editor.is_changed.then(|| document_text(&editor.root, 0)).transpose()?))
}

fn to_model(text: &[u8]) -> Value {
    serde_json::from_slice(text).unwrap()
}

fn match_to_model(found: PathMatch<'_>) -> Value {
    let model = to_model(&document_text(&found.tree().unwrap(), 0).unwrap());
    assert_eq!(found.type_name(), Ok(found.tree().unwrap().type_name()));
    if let Value::Object(members) = &model {
        let names = found.names().unwrap();
        assert!(names.len() == members.len() && names.iter().all(|it| members.contains_key(&**it)));
    }
    if model.is_array() || model.is_object() {
        assert_eq!(found.child_count(), Ok(children(&model).len()));
    }
    model
}

/// Each document gets several edits, and its index follows their splices. The model does not know
/// the order of members, so the text is also compared with an edit of the whole tree.
#[test]
fn paths_and_edits_match_the_model() {
    let (mut changes, mut single_changes) = ([0; EDITS], [0; EDITS]);
    for seed in 0..20_000 {
        let rng = &mut Rng::with_seed(seed);
        let mut text = random_value(rng, 4).to_string().into_bytes();
        let mut index = match rng.usize(..24) {
            0..4 => TextIndex::NONE.clone(),
            size => TextIndex::with_block_size(&text, size - 3),
        };
        for _ in 0..6 {
            let (model, budget) = (to_model(&text), WorkBudget::default());
            let (new, kind) = (random_value(rng, 2), rng.usize(..EDITS));
            let ((path, found), new_text) = (random_path(rng, &model), new.to_string());
            let case = format!("seed {seed}: edit {kind} at {path} of {}", text.escape_ascii());
            let path = &path[usize::from(rng.bool())..];
            let path = JsonPath::parse(path.as_bytes(), &budget).expect(&case);
            let document = Document::new(&text, &index, &budget);
            let (mut reader, mut editor) =
                (DocumentReader::new(document), DocumentEditor::new(document));
            let mut selected =
                Vec::from_iter(reader.select(&path).unwrap().into_iter().map(match_to_model));
            let mut expected =
                Vec::from_iter(found.iter().map(|at| model.pointer(at).unwrap().clone()));
            if model.to_string().as_bytes() != text {
                [&mut selected, &mut expected]
                    .into_iter()
                    .for_each(|it| it.sort_by_key(Value::to_string));
            }
            assert_eq!(selected, expected, "{case}");

            let result = edit_text(kind, &mut editor, &path, new_text.as_bytes());
            let splices = editor.finish().unwrap();
            let edited = splices.as_ref().map(|splices| spliced(&text, splices));
            let in_tree = edit_tree(kind, &text, &path, new_text.as_bytes());
            assert!(result.is_ok() || found.is_empty(), "{case}");
            assert_eq!(result.map(|result| (result, edited.clone())), in_tree, "{case}");
            let edited = edited.unwrap_or_else(|| text.clone());
            if !found.is_empty() {
                let expected = rebuilt(&model, "", &found, &|old| edit_model(kind, old, &new));
                assert_eq!(Some(to_model(&edited)), expected, "{case}");
                changes[kind] += usize::from(edited != text);
                single_changes[kind] += usize::from(edited != text && path.is_single());
            }
            text = edited;
            index.update(&text, &splices.unwrap_or_default());
            assert!(
                index.value_count().is_none_or(|it| Some(it) == TextIndex::of(&text).value_count())
            );
            if text.len() > 5_000 {
                break;
            }
        }
    }
    assert!(changes.iter().all(|&count| count > 100), "{changes:?}");
    assert!(single_changes.iter().all(|&count| count > 20), "{single_changes:?}");
}
