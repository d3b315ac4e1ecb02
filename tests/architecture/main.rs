//! Architecture tests: the layers, the sans-I/O modules and the form of source files.
//!
//! They read the sources as text. `source.rs` strips comments and literals,
//! `rules.rs` checks what remains, `sublayers.rs` checks the layers inside a module, and
//! `determinism.rs` that a node can be simulated.

mod dependencies;
mod determinism;
mod exports;
mod manual;
mod mutants;
mod packages;
mod rules;
mod source;
mod sublayers;

use std::fs;
use std::path::{Path, PathBuf};

/// Collects every `.rs` file under `dir`.
fn collect_sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a readable directory") {
        let path = entry.expect("a readable entry").path();
        if path.is_dir() {
            collect_sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

#[test]
fn all_sources_follow_the_rules() {
    let mut files = Vec::new();
    collect_sources(&src(), &mut files);
    files.sort();
    assert!(files.len() > 10, "the sources were not found");
    let mut violations = Vec::new();
    for path in files {
        let text = fs::read_to_string(&path).expect("sources are UTF-8");
        let name = path.strip_prefix(src()).expect("it is below src").to_string_lossy();
        violations.extend(rules::violations(&name, &text));
        violations.extend(determinism::violations(&name, &text));
        violations.extend(sublayers::violations(&name, &text));
    }
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn every_module_has_a_layer_and_is_documented_in_lib_rs() {
    let lib = fs::read_to_string(src().join("lib.rs")).expect("the crate root");
    let mut dirs: Vec<String> = fs::read_dir(src())
        .expect("a readable directory")
        .map(|entry| entry.expect("a readable entry").file_name().to_string_lossy().into_owned())
        .filter(|name| !["lib.rs", "main.rs", "proptest-regressions"].contains(&name.as_str()))
        .collect();
    dirs.sort();
    let mut modules: Vec<&str> = rules::MODULES.iter().map(|module| module.name).collect();
    modules.sort_unstable();
    assert_eq!(dirs, modules, "src/ must match MODULES in tests/architecture/rules.rs");
    for module in modules {
        assert!(src().join(module).join("Cargo.toml").exists(), "{module} is not a crate");
        assert!(lib.contains(&format!("`{module}`")), "the table in lib.rs lacks {module}");
    }
}
