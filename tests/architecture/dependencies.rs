//! Checks that docs/internals/dependencies.md justifies every dependency in `Cargo.toml`.

use crate::rules::MODULES;

const MANIFEST: &str = include_str!("../../Cargo.toml");
const PAGE: &str = include_str!("../../docs/internals/dependencies.md");

/// The workspace's dependencies below a comment.
fn declared(group: &str) -> Vec<&'static str> {
    let lines = MANIFEST.lines().skip_while(|line| *line != format!("# {group}")).skip(1);
    let names: Vec<&str> = lines.map_while(|line| Some(line.split_once(" =")?.0)).collect();
    assert!(names.len() > 3, "Cargo.toml could not be parsed");
    names
}

/// The crates in the first column of a section of the page.
fn documented(section: &str) -> Vec<&'static str> {
    let lines = PAGE.lines().skip_while(|line| *line != format!("## {section}")).skip(1);
    let body = lines.take_while(|line| !line.starts_with("## "));
    body.filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0)).collect()
}

#[test]
fn every_dependency_is_documented() {
    let names = declared("In the binary");
    assert_eq!(
        names,
        documented("In the binary"),
        "docs/internals/dependencies.md, in the order of Cargo.toml"
    );
}

#[test]
fn every_dev_dependency_is_documented() {
    for name in declared("In tests") {
        assert!(
            PAGE.contains(&format!("`{name}`")),
            "docs/internals/dependencies.md does not list {name}"
        );
    }
}

#[test]
fn packages_inherit_their_dependencies_and_only_tests_enable_the_simulation() {
    for dir in MODULES.iter().map(|module| module.name).chain([".."]) {
        let text = std::fs::read_to_string(crate::src().join(dir).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = text.parse().unwrap();
        for kind in ["dependencies", "dev-dependencies"] {
            for (name, entry) in manifest.get(kind).iter().flat_map(|it| it.as_table().unwrap()) {
                assert!(entry.get("workspace").is_some(), "{dir}: {name} is not the workspace's");
                // The root's dev-dependencies are also those of the benchmarks.
                let is_for_tests = kind == "dev-dependencies" && dir != "..";
                let is_for_benches =
                    (dir, kind, name.as_str()) == ("..", "dev-dependencies", "clap");
                let allowed = is_for_benches.then(|| toml::Value::from(vec!["derive"]));
                assert!(is_for_tests || entry.get("features") == allowed.as_ref(), "{dir}: {name}");
            }
        }
    }
}
