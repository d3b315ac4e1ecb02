//! The layers inside `command`, `node`, `server` and `storage`. Test code may import from all.

use crate::source::{code_of, first_segments, is_test_file, is_word, lines};

/// Stands for a crate's `lib.rs` and for those of its files that are not listed by name.
const PARENT: &str = "lib.rs";

/// Each module with sublayers, and those sublayers, lowest first.
const SUBLAYERS: &[(&str, &[&str])] = &[
    (
        "command",
        &[
            "spec",
            "args",
            "string",
            "hash",
            "list",
            "stream",
            "set",
            "zset",
            "geo",
            "json",
            "key",
            "kv",
            "txn",
            "server_specs",
            "table",
            "acl",
            PARENT,
        ],
    ),
    (
        "node",
        &[
            "common",
            "access",
            "engine",
            "cluster",
            "replication",
            "pubsub",
            "request",
            "linear",
            "repair",
            "regions",
            "data_limits",
            "topology",
            "search",
            "backup",
            PARENT,
        ],
    ),
    (
        "server",
        &[
            "origin",
            "client_registry",
            "stats",
            PARENT,
            "identity",
            "session",
            "handlers",
            "listener",
        ],
    ),
    ("storage", &["allocator", "log", "node_state", "store", "load", "compaction", PARENT]),
];

/// The upward imports that are allowed: a path prefix, and the sublayer that it may use.
const EXCEPTIONS: &[(&str, &str)] = &[
    // Calls the handler of each command.
    ("server/session/dispatch.rs", "handlers"),
];

/// The imports from higher sublayers in the file at `path` below `src`.
pub(crate) fn violations(path: &str, text: &str) -> Vec<String> {
    let names: Vec<&str> = path.split('/').collect();
    let &[module, child, ..] = names.as_slice() else { return Vec::new() };
    let Some((_, order)) = SUBLAYERS.iter().find(|(name, _)| *name == module) else {
        return Vec::new();
    };
    if is_test_file(path) {
        return Vec::new();
    }
    if names.len() > 2 && !order.contains(&child) {
        return vec![format!("{path}: `{module}/{child}` has no layer; add it to {}", file!())];
    }
    let position = |name: &str| order.iter().position(|known| *known == name);
    let layer_of = |name: &str| position(name).or(position(PARENT)).expect("PARENT is listed");
    let own = layer_of(child.trim_end_matches(".rs"));
    let is_exception = |target: &str| {
        EXCEPTIONS.iter().any(|&(prefix, allowed)| path.starts_with(prefix) && allowed == target)
    };
    // The number of `super`s that lead from the file to the root of its crate.
    let distance = names.len() - if path.ends_with("/mod.rs") || child == PARENT { 2 } else { 1 };
    let code = code_of(text);
    let lines = lines(&code);
    let line_at = |offset: usize| lines[code[..offset].matches('\n').count()];
    // The offsets at which a path continues from that root.
    let mut paths = Vec::new();
    paths.extend(code.match_indices("crate::").map(|(at, found)| at + found.len()));
    if distance == 0 {
        paths.extend(code.match_indices("\nuse ").map(|(at, found)| at + found.len()));
    }
    for (at, _) in code.match_indices("super::") {
        if code[..at].ends_with(is_word) || code[..at].ends_with("::") {
            continue;
        }
        let length = code[at..].len() - code[at..].trim_start_matches("super::").len();
        if length / "super::".len() == distance + line_at(at).depth {
            paths.push(at + length);
        }
    }
    let mut found = Vec::new();
    for at in paths.into_iter().filter(|&at| !line_at(at).is_test) {
        for layer in first_segments(&code[at..]).iter().map(|name| layer_of(name)) {
            if layer > own && !is_exception(order[layer]) {
                found.push(format!(
                    "{path}:{}: `{module}/{}` must not import from the higher layer `{module}/{}`",
                    line_at(at).number,
                    order[own],
                    order[layer]
                ));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::violations;

    #[track_caller]
    fn assert_rejected(path: &str, code: &str, target: &str) {
        let found = violations(path, code);
        assert!(found.len() == 1 && found[0].ends_with(&format!("`{target}`")), "{found:?}");
    }

    #[test]
    fn imports_from_lower_sublayers_pass() {
        for (path, code) in [
            ("storage/store/block.rs", "use crate::log::position::LogPosition;"),
            ("storage/store/mod.rs", "use super::log::Log;\nuse block::Block;"),
            ("storage/log/mod.rs", "mod a {\n    use super::store;\n}"),
            ("storage/lib.rs", "use compaction::Compactor;"),
            ("storage/log/lane/tests.rs", "use crate::store::Store;"),
            ("storage/log/tests/lane.rs", "use crate::store::Store;"),
            ("storage/log/lane.rs", "#[cfg(test)]\nmod tests {\n    use crate::store::Store;\n}"),
            ("ring/a/b.rs", "use super::super::c;"),
            ("node/topology/apply.rs", "use crate::repair::RepairService;"),
            ("server/session/mod.rs", "use super::Server;"),
            ("server/session/dispatch.rs", "use crate::handlers::info;"),
        ] {
            assert_eq!(violations(path, code), Vec::<String>::new(), "{path}: {code}");
        }
    }

    #[test]
    fn import_from_higher_sublayer_is_rejected_in_every_spelling() {
        for (path, code) in [
            ("storage/log/lane.rs", "use crate::store::Store;"),
            ("storage/log/lane.rs", "use crate::{log::Log, store::Store};"),
            ("storage/log/lane.rs", "use super::super::store::Store;"),
            ("storage/log/mod.rs", "use super::store::Store;"),
            ("storage/log/mod.rs", "mod a {\n    use super::super::store::Store;\n}"),
        ] {
            assert_rejected(path, code, "storage/store");
        }
        assert!(violations("storage/new/a.rs", "")[0].contains("has no layer"));
    }

    #[test]
    fn import_from_parent_module_is_rejected() {
        assert_rejected("node/engine/mod.rs", "use super::Node;", "node/lib.rs");
        assert_rejected("node/engine/jobs.rs", "let at = crate::now();", "node/lib.rs");
        assert_rejected("node/repair/mod.rs", "use super::status::Status;", "node/lib.rs");
        assert_rejected("server/stats/rates.rs", "use crate::Server;", "server/lib.rs");
    }

    #[test]
    fn only_dispatch_may_import_handlers() {
        assert_rejected("server/session/mod.rs", "use super::handlers::info;", "server/handlers");
        assert_rejected("server/lib.rs", "\nuse handlers::info;", "server/handlers");
    }
}
