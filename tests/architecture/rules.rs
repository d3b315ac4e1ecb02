//! The rules for every source file: layers, sans-I/O, module docs, length and re-exports.

use crate::source::{Line, code_of, first_segments, is_test_file, is_word, lines};

/// A crate of the workspace.
pub(crate) struct Module {
    /// It may import only from modules with a lower number.
    layer: u8,
    pub(crate) name: &'static str,
    /// Whether it must not own a socket, file, task, clock or source of randomness.
    is_sans_io: bool,
}

const fn module(layer: u8, name: &'static str, is_sans_io: bool) -> Module {
    Module { layer, name, is_sans_io }
}

const SANS_IO: bool = true;
const DOES_IO: bool = false;

/// All crates below the root, lowest layer first. `src/lib.rs` documents the same table.
pub(crate) const MODULES: &[Module] = &[
    module(1, "base", SANS_IO),
    module(1, "bloom", SANS_IO),
    module(1, "json", SANS_IO),
    module(1, "metrics", SANS_IO),
    module(1, "runtime", DOES_IO),
    module(2, "causality", SANS_IO),
    module(2, "membership", SANS_IO),
    module(2, "raft", SANS_IO),
    module(2, "rdb", SANS_IO),
    module(2, "resp", SANS_IO),
    module(2, "ring", SANS_IO),
    module(3, "anti_entropy", SANS_IO),
    module(3, "config", DOES_IO),
    module(3, "diagnosis", SANS_IO),
    module(3, "meta", SANS_IO),
    module(3, "script", SANS_IO),
    module(3, "search", SANS_IO),
    module(4, "net", DOES_IO),
    module(4, "value", SANS_IO),
    module(5, "command", SANS_IO),
    module(5, "coordinator", SANS_IO),
    module(5, "handoff", SANS_IO),
    module(5, "linear", SANS_IO),
    module(5, "storage", DOES_IO),
    module(6, "peer", DOES_IO),
    module(6, "transfer", DOES_IO),
    module(7, "node", DOES_IO),
    module(8, "server", DOES_IO),
    module(9, "admin", DOES_IO),
    module(10, "cli", DOES_IO),
    module(11, "simulation", DOES_IO),
];

/// Names that a sans-I/O module must not use. They match whole words: `brand::` is not `rand::`.
const IO_NAMES: &[&str] = &[
    "tokio",
    "std::net",
    "std::fs",
    "std::thread",
    "std::env",
    "Instant::now",
    "SystemTime::now",
    "RandomState",
    "rand::",
    "fastrand",
    "async fn",
    "async move",
    ".await",
    "print!",
    "println!",
    "eprint!",
    "eprintln!",
];

/// Maximum length of a file, not counting its tests.
const LINES_MAX: usize = 1_000;

fn find_module(name: &str) -> Option<&'static Module> {
    MODULES.iter().find(|module| module.name == name)
}

/// All violations in the file at `path` below `src`.
pub(crate) fn violations(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    if !text.starts_with("//!") {
        found.push(format!("{path}: has no module doc; start it with a `//!` line"));
    }
    let code = code_of(text);
    let lines = lines(&code);
    let count = lines.iter().filter(|line| !line.is_test).count();
    if count > LINES_MAX && !is_test_file(path) {
        found.push(format!("{path}: {count} lines without tests; the limit is {LINES_MAX}"));
    }
    // The root package belongs to no layer, and re-exports the others.
    let Some((name, _)) = path.split_once('/') else { return found };
    found.extend(re_exports(path, &lines));
    let Some(module) = find_module(name) else {
        found.push(format!("{path}: `{name}` has no layer; add it to {}", file!()));
        return found;
    };
    found.extend(upward_imports(path, module, &code));
    if module.is_sans_io && !is_test_file(path) {
        found.extend(io_uses(path, name, &code, &lines));
    }
    found
}

/// An item has one path. Only an old path that is kept for compatibility may be a re-export.
fn re_exports(path: &str, lines: &[Line<'_>]) -> Vec<String> {
    let is_re_export = |line: &&Line<'_>| {
        let code = line.code.trim_start();
        code.starts_with("pub use ") || code.starts_with("pub(") && code.contains(") use ")
    };
    let exports = lines.iter().filter(is_re_export).filter(|line| !line.is_deprecated);
    exports
        .map(|line| format!("{path}:{}: a re-export must be a `#[deprecated]` alias", line.number))
        .collect()
}

/// Paths into another crate of the same or a higher layer. Cargo rejects only cycles.
fn upward_imports(path: &str, own: &Module, code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (at, root) in code.match_indices("kvorum_") {
        if code[..at].ends_with(is_word) {
            continue;
        }
        let names = first_segments(&code[at + root.len()..]);
        for other in names.iter().filter_map(|name| find_module(name)) {
            if other.name != own.name && other.layer >= own.layer {
                let line = 1 + code[..at].matches('\n').count();
                found.push(format!(
                    "{path}:{line}: `{}` (layer {}) must not import from `{}` (layer {})",
                    own.name, own.layer, other.name, other.layer
                ));
            }
        }
    }
    found
}

/// Uses of [`IO_NAMES`] outside tests.
fn io_uses(path: &str, module: &str, code: &str, lines: &[Line<'_>]) -> Vec<String> {
    let mut uses = Vec::new();
    for line in lines {
        let names = IO_NAMES.iter().filter(|name| contains_word(line.code, name));
        uses.extend(names.map(|name| (line, name)));
    }
    for (at, _) in code.match_indices("std::{") {
        let line = &lines[code[..at].matches('\n').count()];
        for segment in first_segments(&code[at + "std::".len()..]) {
            let name = IO_NAMES.iter().find(|name| name.strip_prefix("std::") == Some(&segment));
            uses.extend(name.map(|name| (line, name)));
        }
    }
    let message = |(line, name): (&Line<'_>, _)| {
        format!("{path}:{}: `{module}` is sans-I/O and must not use `{name}`", line.number)
    };
    uses.into_iter().filter(|(line, _)| !line.is_test).map(message).collect()
}

pub(crate) fn contains_word(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| {
        let starts = !word.starts_with(is_word) || !code[..at].ends_with(is_word);
        let ends = !word.ends_with(is_word) || !code[at + word.len()..].starts_with(is_word);
        starts && ends
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The violations of a file at `path` that consists of `body`.
    fn check(path: &str, body: &str) -> Vec<String> {
        violations(path, &format!("//! A file.\n{body}\n"))
    }

    #[track_caller]
    fn assert_rejected(path: &str, body: &str, why: &str) {
        let found = check(path, body);
        assert!(found.len() == 1 && found[0].contains(why), "{body}: {found:?}");
    }

    #[test]
    fn conforming_files_pass() {
        for (path, body) in [
            ("ring/a.rs", "use kvorum_base::{id::NodeId, wire::{Cursor, Put}};"),
            ("ring/a.rs", "use super::slot::x;\nmod b {\n    use super::super::slot::y;\n}"),
            ("ring/a.rs", "// use tokio\nconst A: &str = \"kvorum_node\";"),
            (
                "ring/a.rs",
                "#[cfg(test)]\nmod tests {\n    use std::fs;\n    use super::super::b;\n}",
            ),
            ("ring/a/tests.rs", "use std::fs;\nuse super::super::b;"),
            ("ring/a.rs", "let x = brand::new(rand);"),
            ("node/a.rs", "use tokio::net;\nuse kvorum_peer::link;"),
            ("ring/tests/a.rs", "use std::fs;"),
            ("cli/dev.rs", "use super::serve;\nuse kvorum_config::descriptor;"),
            ("main.rs", "use kvorum::cli;"),
            ("lib.rs", "pub use kvorum_base as base;"),
        ] {
            assert_eq!(check(path, body), Vec::<String>::new(), "{body}");
        }
    }

    #[test]
    fn upward_and_same_layer_imports_are_rejected() {
        let same_layer = "`ring` (layer 2) must not import from `raft` (layer 2)";
        assert_rejected("ring/a.rs", "use kvorum_raft::log;", same_layer);
        assert_rejected("ring/a.rs", "fn f() -> kvorum_raft::log::Entry { x }", same_layer);
        assert_rejected(
            "ring/a.rs",
            "use {kvorum_base::id, kvorum_raft::{log, vote}};",
            same_layer,
        );
        assert_rejected(
            "ring/a.rs",
            "use {\n    kvorum_base::id,\n    kvorum_raft,\n};",
            same_layer,
        );
        let upward = "`base` (layer 1) must not import from `node` (layer 7)";
        assert_rejected("base/a.rs", "use kvorum_node::x;", upward);
        assert_rejected(
            "base/a.rs",
            "#[cfg(test)]\nmod tests {\n    use kvorum_node::x;\n}",
            upward,
        );
        assert_rejected("config/a.rs", "use kvorum_server::x;", "(layer 8)");
        assert_rejected("new/a.rs", "", "has no layer");
    }

    #[test]
    fn io_in_sans_io_module_is_rejected() {
        for (body, name) in [
            ("use tokio::net::TcpStream;", "`tokio`"),
            ("let now = std::time::Instant::now();", "`Instant::now`"),
            ("use std::{fmt, fs};", "`std::fs`"),
            ("let x = std::env::var(y);", "`std::env`"),
            ("async fn f() {}", "`async fn`"),
            ("println!();", "`println!`"),
            ("let x = rand::rng();", "`rand::`"),
            ("let x = fastrand::u64(..);", "`fastrand`"),
        ] {
            assert_rejected("ring/a.rs", body, name);
        }
        assert!(check("ring/a.rs", "fn f() {\n    g().await\n}")[0].contains("ring/a.rs:3: "));
    }

    #[test]
    fn undocumented_or_long_file_is_rejected() {
        assert!(violations("ring/a.rs", "use std::fmt;\n")[0].contains("has no module doc"));
        assert_rejected("ring/a.rs", &"x\n".repeat(1_000), "1002 lines");
        let long_tests = format!("#[cfg(test)]\nmod tests {{\n{}}}", "x\n".repeat(1_000));
        assert_eq!(check("ring/a.rs", &long_tests), Vec::<String>::new());
        assert_eq!(check("ring/tests.rs", &"x\n".repeat(1_000)), Vec::<String>::new());
    }

    #[test]
    fn re_export_is_rejected_unless_deprecated() {
        for body in [
            "#[deprecated]\npub use slot::Slot;",
            "#[deprecated(\n    note = \"moved\"\n)]\npub use slot::Slot;",
            "#[deprecated]\npub mod old {\n    pub use super::slot::Slot;\n}",
        ] {
            assert_eq!(check("ring/lib.rs", body), Vec::<String>::new(), "{body}");
        }
        assert_rejected("ring/a.rs", "#[deprecated]\npub use a::A;\npub use b::B;", "re-export");
        assert_rejected("ring/lib.rs", "pub use slot::Slot;", "re-export");
        assert_rejected("ring/lib.rs", "pub(crate) use base::id;", "re-export");
    }
}
