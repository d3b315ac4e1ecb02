//! A crate exports only what another one names, because the compiler reports no dead code that is
//! `pub`. Types are left out: a signature can export one that no caller names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use regex::Regex;

use crate::source::{code_of, is_test_file, is_word};

/// The exports that no other crate names, given each file's path below `src` and its text.
fn unused_exports(files: &[(String, String)]) -> Vec<String> {
    let export = r"\bpub (?:(?:const|async|unsafe) )*(?:fn|const|static|mod) (\w+)";
    let (export, mut users) = (Regex::new(&format!("(?-u){export}")).unwrap(), BTreeMap::new());
    for (path, text) in files {
        // Format strings name constants too.
        for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
            let user = if line.contains("$crate") { None } else { path.split('/').next() };
            for word in line.split(|ch| !is_word(ch)) {
                users.entry(word).or_insert_with(BTreeSet::new).insert(user);
            }
        }
    }
    let mut unused = Vec::new();
    for (path, text) in files {
        if path.contains('/') && !path.starts_with("..") && !is_test_file(path) {
            let code = code_of(text);
            let names = export.captures_iter(&code).filter(|found| users[&found[1]].len() == 1);
            unused.extend(names.map(|found| format!("{path}: {}", &found[1])));
        }
    }
    unused
}

#[test]
fn every_export_is_named_by_another_crate() {
    let (src, mut paths) = (crate::src(), Vec::new());
    for dir in ["", "../benches", "../tests/lua", "../tests/blackbox"] {
        crate::collect_sources(&src.join(dir), &mut paths);
    }
    let files = paths.iter().map(|path| {
        (path.strip_prefix(&src).unwrap().display().to_string(), fs::read_to_string(path).unwrap())
    });
    let unused = unused_exports(&files.collect::<Vec<_>>());
    assert!(unused.is_empty(), "make these `pub(crate)`: {unused:#?}");
}

#[test]
fn export_that_only_its_own_crate_or_a_comment_names_is_rejected() {
    let files = [
        ("ring/a.rs", "pub fn used() {}\npub const fn own() {}\npub(crate) fn private() {}"),
        ("ring/b.rs", "own();"),
        ("node/a.rs", "// own\nused();"),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
    assert_eq!(unused_exports(&files), ["ring/a.rs: own"]);
}
