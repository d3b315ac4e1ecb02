//! Checks that docs/internals/dependencies.md justifies every dependency in `Cargo.toml`.

const MANIFEST: &str = include_str!("../../Cargo.toml");
const PAGE: &str = include_str!("../../docs/internals/dependencies.md");

/// The keys of a table of the manifest.
fn declared(table: &str) -> Vec<&'static str> {
    let lines = MANIFEST.lines().skip_while(|line| *line != format!("[{table}]")).skip(1);
    let body = lines.take_while(|line| !line.starts_with('['));
    body.filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.split_once(" =")?.0))
        .collect()
}

/// The crates in the first column of a section of the page.
fn documented(section: &str) -> Vec<&'static str> {
    let lines = PAGE.lines().skip_while(|line| *line != format!("## {section}")).skip(1);
    let body = lines.take_while(|line| !line.starts_with("## "));
    body.filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0)).collect()
}

#[test]
fn every_dependency_is_documented() {
    let names = declared("dependencies");
    assert!(names.len() > 10, "Cargo.toml could not be parsed");
    assert_eq!(
        names,
        documented("In the binary"),
        "docs/internals/dependencies.md, in the order of Cargo.toml"
    );
}

#[test]
fn every_dev_dependency_is_documented() {
    for name in declared("dev-dependencies") {
        assert!(
            PAGE.contains(&format!("`{name}`")),
            "docs/internals/dependencies.md does not list {name}"
        );
    }
}
