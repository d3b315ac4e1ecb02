//! `cargo install --git` rejects a repository in which more than one package has a binary.

use std::fs;
use std::path::{Path, PathBuf};

/// Collects `dir` and its subdirectories that contain a package.
fn packages(dir: &Path, found: &mut Vec<PathBuf>) {
    if dir.join("Cargo.toml").exists() {
        found.push(dir.to_owned());
    }
    for entry in fs::read_dir(dir).expect("a readable directory") {
        let path = entry.expect("a readable directory").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && name != "target" && name != "node_modules" {
            packages(&path, found);
        }
    }
}

#[test]
fn only_the_root_package_has_a_binary() {
    let mut found = Vec::new();
    packages(Path::new(env!("CARGO_MANIFEST_DIR")), &mut found);
    found.retain(|dir| {
        let manifest = fs::read_to_string(dir.join("Cargo.toml")).expect("a manifest");
        let binaries = ["src/main.rs", "src/bin"].map(|path| dir.join(path).exists());
        manifest.contains("[[bin]]") || binaries.contains(&true)
    });
    assert_eq!(found, [Path::new(env!("CARGO_MANIFEST_DIR"))]);
}
