//! Checks that every link of the manual leads to a file and to a heading in it, in the checkout and
//! in the packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn pages(root: &Path, dirs: &[&str]) -> Vec<PathBuf> {
    let files = dirs.iter().flat_map(|dir| fs::read_dir(root.join(dir)).unwrap());
    let files = files.map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// The anchor that GitHub gives a heading.
fn anchor_of(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase();
    let kept = title.chars().filter(|one| one.is_alphanumeric() || " -_".contains(*one));
    Some(kept.collect::<String>().replace(' ', "-"))
}

fn check_links(pages: Vec<PathBuf>) {
    let (link, mut broken) = (Regex::new(r"\]\(([^):#]*)(?:#([^)]+))?\)").unwrap(), Vec::new());
    assert!(pages.len() > 20, "{pages:?}");
    for page in pages {
        for found in link.captures_iter(&fs::read_to_string(&page).unwrap()) {
            let target =
                if found[1].is_empty() { page.clone() } else { page.with_file_name(&found[1]) };
            let has_heading = |anchor: regex::Match<'_>| {
                let text = fs::read_to_string(&target).unwrap_or_default();
                text.lines().filter_map(anchor_of).any(|known| known == anchor.as_str())
            };
            if !target.exists() || !found.get(2).is_none_or(has_heading) {
                broken.push(format!("{}: {}", page.display(), &found[0]));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_link_has_a_target() {
    check_links(pages(Path::new(ROOT), &["", "docs", "docs/internals", "scripts"]));
}

#[test]
fn shipped_manual_has_the_deployment_files_and_no_dead_link() {
    let dir = tempfile::tempdir().unwrap();
    let script = Path::new(ROOT).join("scripts/package/manual.py");
    assert!(Command::new(script).arg(dir.path()).status().expect("python3").success());
    check_links(pages(dir.path(), &["", "docs", "docs/internals"]));

    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    assert!(read("README.md").contains("](compose.yaml)"));
    let kubernetes = read("docs/kubernetes.md");
    assert!(kubernetes.contains("](../deploy/kubernetes.yaml)"), "{kubernetes}");
    assert!(kubernetes.contains("apply -f deploy/kubernetes.yaml"), "{kubernetes}");
    // The archive has no sources, so its image is built from the files that it has.
    let dockerfile = read("Dockerfile");
    let copied =
        dockerfile.lines().filter_map(|line| line.strip_prefix("COPY ")?.split(' ').next());
    assert_eq!(copied.collect::<Vec<_>>(), ["kvorum", "LICENSE", "copyright"]);
}
