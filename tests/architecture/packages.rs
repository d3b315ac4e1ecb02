//! `cargo install --git` finds the program: it refuses a repository in which two packages have one.

use std::fs;
use std::path::{Path, PathBuf};

/// Every folder with a package, below `folder` and itself.
fn packages(folder: &Path, found: &mut Vec<PathBuf>) {
    if folder.join("Cargo.toml").exists() {
        found.push(folder.to_owned());
    }
    for entry in fs::read_dir(folder).expect("a readable folder") {
        let path = entry.expect("a readable folder").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && name != "target" && name != "node_modules" {
            packages(&path, found);
        }
    }
}

#[test]
fn one_package_has_a_program() {
    let mut found = Vec::new();
    packages(Path::new(env!("CARGO_MANIFEST_DIR")), &mut found);
    found.retain(|folder| {
        let manifest = fs::read_to_string(folder.join("Cargo.toml")).expect("a manifest");
        let programs = ["src/main.rs", "src/bin"].map(|path| folder.join(path).exists());
        manifest.contains("[[bin]]") || programs.contains(&true)
    });
    assert_eq!(found, [Path::new(env!("CARGO_MANIFEST_DIR"))]);
}
