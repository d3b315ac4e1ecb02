//! Random paths and edits against a model on `serde_json`'s values and JSON pointers.

use fastrand::Rng;
use serde_json::{Value, json};

use crate::edit::{DocumentEditor, PutMode};
use crate::limits::WorkBudget;
use crate::parse::parse_json;
use crate::path::JsonPath;
use crate::print::document_text;
use crate::value::{Json, JsonNumber};

fn random_name(rng: &mut Rng) -> String {
    rng.choice(["a", "b", "c-d"]).unwrap().to_owned()
}

pub(super) fn random_value(rng: &mut Rng, depth: u8) -> Value {
    match rng.u8(..4 + 4 * depth) {
        0 => json!(rng.choice([None, Some(true), Some(false)])),
        1 => json!(rng.choice(["", "x", "é\n\""])),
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
        let is_deep = rng.u8(..3) == 0;
        if is_deep {
            found = found.into_iter().flat_map(|at| descendants(root, at)).collect();
        }
        let (kind, name, i, j) = (rng.u8(..7), random_name(rng), rng.i64(-3..3), rng.i64(-3..5));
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
            _ => format!("[?@.{name} == $.a || (@ =~ '^x|é')]"),
        };
        let passes = |it: &Value| match kind {
            5 => it.as_i64().is_some_and(|n| n > i && n != j) || it.get(&name).is_some(),
            6 if it.is_string() => it != "",
            6 => it.get(&name).is_some_and(|own| Some(own) == root.get("a")),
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
                5.. if children(parent).is_empty() && passes(parent) => return vec![pointer],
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

/// Whether the edit of this kind has succeeded.
pub(super) fn edit_tree<'a>(
    kind: usize,
    editor: &mut DocumentEditor<'a>,
    path: &JsonPath<'a>,
    new: &'a [u8],
) -> bool {
    let value = parse_json(new, None).unwrap();
    match kind {
        0 => editor.delete(path).is_ok(),
        1 => editor.put(path, &value, PutMode::Set).is_ok(),
        2 => editor.put(path, &value, PutMode::Merge).is_ok(),
        3 => editor.clear(path).is_ok(),
        4 => editor.toggle(path).is_ok(),
        5 => editor.map_numbers(path, &|number| number.plus(JsonNumber::Signed(7))).is_ok(),
        6 => editor.append_text(path, "\\").is_ok(),
        7 => editor.insert(path, Some(0), &[new]).is_ok(),
        8 => editor.pop(path, 0).is_ok(),
        _ => editor.trim(path, 1, 2).is_ok(),
    }
}

fn to_model(value: &Json<'_>) -> Value {
    serde_json::from_slice(&document_text(value, 0).unwrap()).unwrap()
}

#[test]
fn paths_and_edits_match_the_model() {
    let mut changes = [0; EDITS];
    for seed in 0..100_000 {
        let (rng, budget) = (&mut Rng::with_seed(seed), WorkBudget::default());
        let (model, new, kind) = (random_value(rng, 4), random_value(rng, 2), rng.usize(..EDITS));
        let ((path, found), text, new_text) =
            (random_path(rng, &model), model.to_string(), new.to_string());
        let case = format!("seed {seed}: edit {kind} at {path} of {text}");
        let path = &path[usize::from(rng.bool())..];
        let path = JsonPath::parse(path.as_bytes(), &budget).expect(&case);
        let root = parse_json(text.as_bytes(), None).unwrap();
        let selected = path.select(&root, &budget).unwrap().into_iter().map(to_model);
        assert!(selected.eq(found.iter().map(|at| model.pointer(at).unwrap().clone())), "{case}");
        if !found.is_empty() {
            let mut editor = DocumentEditor::new(root, &budget);
            assert!(edit_tree(kind, &mut editor, &path, new_text.as_bytes()), "{case}");
            let expected = rebuilt(&model, "", &found, &|old| edit_model(kind, old, &new));
            // The command removes a root with its key.
            let expected = expected.unwrap_or_else(|| model.clone());
            assert_eq!(to_model(&editor.root), expected, "{case}");
            assert!(editor.is_changed || expected == model, "{case}");
            changes[kind] += usize::from(expected != model);
        }
    }
    assert!(changes.iter().all(|&count| count > 100), "{changes:?}");
}
