//! Documents whose numbers have more digits than Kvorum keeps.

use std::fs;

use super::backup::{place, single};
use super::fake_source::{FakeSource, document, payload};
use super::importer::Importer;
use super::succeed;
use crate::support::client::encode;

const LONG: &str = "[123456789012345678901234]";
const SHORT: &str = "[19.90,0.10000000000000001,18446744073709551615]";

#[track_caller]
fn assert_named(output: &str, names: &[&str]) {
    let (_, list) = output.split_once("which Kvorum rounds:").expect(output);
    let mut found = Vec::from_iter(list.lines().filter_map(|line| line.split('"').nth(1)));
    found.sort_unstable();
    assert_eq!(found, names, "{output}");
}

#[test]
fn snapshot_stream_and_comparison_name_the_keys() {
    let (source, cluster) = (FakeSource::start("json"), single());
    source.with(|it| {
        it.set_document(0, "loaded", LONG, None);
        it.set_document(0, "price", SHORT, None);
    });
    assert_named(&succeed(&cluster, &["import", &source.url(), "--dry-run"]), &["loaded"]);
    let importer = Importer::start_with(&[&source.url()], &cluster);
    source.with(|it| {
        it.replicate(&format!(
            "JSON.MSET set $ {LONG} price $ {SHORT} edited $ []\nJSON.SET set $ {LONG}
            JSON.ARRAPPEND edited $ 123456789012345678901234"
        ));
        it.set_document(0, "set", LONG, None);
        it.set_document(0, "edited", LONG, None);
    });
    assert_named(&importer.cut_over(), &["edited", "loaded", "set"]);
    let output = succeed(&cluster, &["import", &source.url(), "--verify"]);
    assert!(!output.contains("no difference"), "{output}");
    assert_named(&output, &["edited", "loaded", "set"]);
}

#[test]
fn resumed_move_still_warns() {
    let (source, cluster) = (FakeSource::start("json"), single());
    source.with(|it| it.set_document(0, "loaded", LONG, None));
    let mut importer = Importer::start_with(&[&source.url()], &cluster);
    importer.await_output("key \"loaded\" is rounded");
    importer.kill();
    importer.resume();
    assert!(importer.cut_over().contains("an earlier run has rounded numbers"));
}

#[test]
fn restore_in_a_stream_names_its_key() {
    let (cluster, (_dir, path), mut file) = (single(), place(), Vec::new());
    for (name, text) in [("long", LONG), ("short", SHORT)] {
        encode(&[b"RESTORE", name.as_bytes(), b"0", &payload(&document(text))], &mut file);
    }
    fs::write(&path, file).unwrap();
    assert_named(&succeed(&cluster, &["import", &path]), &["long"]);
}
