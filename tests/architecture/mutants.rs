//! Keeps `tests/mutants.toml` in step with the source, because only a long run applies it.

use std::fs;

use toml::Table;

#[test]
fn every_edit_of_a_mutant_applies_in_one_place() {
    let mutants: Table = include_str!("../mutants.toml").parse().expect("valid TOML");
    assert!(!mutants.is_empty());
    for (name, mutant) in &mutants {
        for edit in mutant["edits"].as_array().expect("a list of edits") {
            let [file, find] = ["file", "find"].map(|key| edit[key].as_str().expect("text"));
            let source = fs::read_to_string(crate::src().join(file)).unwrap_or_default();
            assert_eq!(source.matches(find).count(), 1, "{name}: `{find}` in {file}");
        }
    }
}
