//! The folders of a room stand in floors, too: which may use which. Tests may use them all.

use crate::rules::heads;
use crate::source::{code_of, is_word, lines};

/// Rooms whose folders have an order, and these from below. What lies in the room itself, beside
/// them, may use them all and is used by none.
const ORDERS: &[(&str, &[&str])] = &[
    (
        "command",
        &[
            "row", "args", "string", "hash", "list", "set", "zset", "key", "kv", "unit", "service",
            "table", "tests",
        ],
    ),
    ("node", &["task", "engine", "cluster", "links", "channels", "request", "mend"]),
    ("storage", &["log", "life", "store", "load", "compaction", "tests"]),
];

/// What the file at `path` below `src` uses from folders above its own.
pub(crate) fn climbs(path: &str, text: &str) -> Vec<String> {
    let names: Vec<&str> = path.split('/').collect();
    let &[room, folder, _, ..] = names.as_slice() else { return Vec::new() };
    let Some((_, order)) = ORDERS.iter().find(|(ordered, _)| *ordered == room) else {
        return Vec::new();
    };
    if path.ends_with("tests.rs") {
        return Vec::new();
    }
    let floor_of = |name: &str| order.iter().position(|known| *known == name);
    let Some(floor) = floor_of(folder) else {
        return vec![format!("{path}: the folder `{room}/{folder}` is on no floor of {ORDERED}")];
    };
    // How often `super` leads from the file to its room.
    let up = names.len() - if path.ends_with("/mod.rs") { 2 } else { 1 };
    let code = code_of(text);
    let lines = lines(&code);
    let line_of = |at: usize| code[..at].matches('\n').count();
    let mut used = Vec::new();
    let rooted = format!("crate::{room}::");
    for (at, _) in code.match_indices(&rooted) {
        used.push((at, at + rooted.len()));
    }
    for (at, _) in code.match_indices("super::") {
        if code[..at].ends_with(is_word) || code[..at].ends_with("::") {
            continue;
        }
        let steps = code[at..].split("super::").skip(1).take_while(|rest| rest.is_empty()).count();
        let depth = lines[line_of(at)].depth;
        if steps + 1 == up + depth {
            used.push((at, at + (steps + 1) * "super::".len()));
        }
    }
    let mut said = Vec::new();
    for (at, after) in used.into_iter().filter(|(at, _)| !lines[line_of(*at)].test) {
        let line = 1 + line_of(at);
        for other in heads(&code[after..]) {
            if floor_of(&other).is_some_and(|above| above > floor) {
                said.push(format!(
                    "{path}:{line}: `{room}/{folder}` may not use `{room}/{other}`: that runs upward"
                ));
            }
        }
    }
    said
}

const ORDERED: &str = "tests/architecture/folders.rs";

#[cfg(test)]
mod tests {
    use super::climbs;

    #[test]
    fn a_folder_uses_those_below_it() {
        for (path, code) in [
            ("storage/store/block.rs", "use crate::storage::log::place::Place;"),
            ("storage/store/mod.rs", "use super::log::Log;\nuse block::Block;"),
            ("storage/log/mod.rs", "mod a {\n    use super::store;\n}"),
            ("storage/mod.rs", "use compaction::Compactor;"),
            ("storage/log/lane_tests.rs", "use crate::storage::store::Keyspace;"),
            (
                "storage/log/lane.rs",
                "#[cfg(test)]\nmod tests {\n    use crate::storage::store::Keyspace;\n}",
            ),
            ("ring/a/b.rs", "use super::super::c;"),
        ] {
            assert_eq!(climbs(path, code), Vec::<String>::new(), "{path}: {code}");
        }
    }

    #[test]
    fn a_folder_above_is_refused_however_it_is_named() {
        for (path, code) in [
            ("storage/log/lane.rs", "use crate::storage::store::Keyspace;"),
            ("storage/log/lane.rs", "use crate::storage::{log::Log, store::Keyspace};"),
            ("storage/log/lane.rs", "use super::super::store::Keyspace;"),
            ("storage/log/mod.rs", "use super::store::Keyspace;"),
            ("storage/log/mod.rs", "mod a {\n    use super::super::store::Keyspace;\n}"),
        ] {
            let said = climbs(path, code);
            assert!(said.len() == 1 && said[0].contains("may not use `storage/store`"), "{said:?}");
        }
        assert!(climbs("storage/attic/a.rs", "")[0].contains("is on no floor"));
    }
}
