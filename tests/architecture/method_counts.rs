//! No type collects methods without end: new work gets a type of its own.

use std::collections::BTreeMap;
use std::fs;

use regex::Regex;

use crate::source::{code_of, is_test_file, lines};

const METHODS_MAX: usize = 80;

/// The types that have more, by crate and name. These numbers may only fall.
const LARGE_TYPES: &[(&str, usize)] = &[
    ("anti_entropy::PendingSync", 139),
    ("linear::Replica", 118),
    ("node::Cluster", 180),
    ("node::Replication", 83),
    ("node::TopologyService", 92),
    ("server::Session", 122),
    ("storage::Log", 84),
    ("storage::Store", 179),
    ("storage::VnodeWrite", 148),
    ("value::Collection", 138),
    ("value::Entry", 135),
];

/// Adds the inherent methods in the file at `path` below `src`, except those for tests.
fn count_methods(path: &str, text: &str, counts: &mut BTreeMap<String, usize>) {
    let block = Regex::new(r"(?-u:^impl(?:<[ -~]*?>)? (\w+)(?:<[ -~]*>)? \{)").unwrap();
    let (code, mut owner) = (code_of(text), None);
    for line in lines(&code).iter().filter(|line| !line.is_test) {
        if line.code.starts_with(['i', '}']) {
            let name = block.captures(line.code).filter(|_| !line.code.contains(" for "));
            owner = name.map(|name| format!("{}::{}", path.split('/').next().unwrap(), &name[1]));
        } else if let Some(owner) = &owner
            && line.code.contains(" fn ")
            && !line.code.starts_with("     ")
        {
            *counts.entry(owner.clone()).or_default() += 1;
        }
    }
}

#[test]
fn no_type_above_the_limit_gains_methods() {
    let (src, mut paths, mut counts) = (crate::src(), Vec::new(), BTreeMap::new());
    crate::collect_sources(&src, &mut paths);
    for path in paths {
        let name = path.strip_prefix(&src).unwrap().to_string_lossy();
        if !is_test_file(&name) && !name.starts_with("simulation/") {
            count_methods(&name, &fs::read_to_string(&path).unwrap(), &mut counts);
        }
    }
    let large = counts.iter().map(|(name, count)| (name.as_str(), *count));
    let large = Vec::from_iter(large.filter(|(_, count)| *count > METHODS_MAX));
    assert_eq!(large, LARGE_TYPES, "split a type that has grown, or lower its number");
}

#[test]
fn methods_add_up_across_files_without_those_of_traits() {
    let mut counts = BTreeMap::new();
    count_methods("ring/a.rs", "impl<T> A<T> {\n    pub fn a() {}\n}\nfn free() {}\n", &mut counts);
    count_methods("ring/b.rs", "impl A<u8> {\n    fn b() {}\n}\n", &mut counts);
    count_methods("ring/c.rs", "impl From<u8> for A<u8> {\n    fn from() {}\n}\n", &mut counts);
    assert_eq!(Vec::from_iter(counts), [("ring::A".to_owned(), 2)]);
}
