//! Damaged and multiplying paths: none may panic, outlast its budget or corrupt a document.

use std::time::{Duration, Instant};

use fastrand::Rng;

use super::model::{EDITS, edit_text, random_path, random_value};
use crate::compact::compact_text;
use crate::document::Document;
use crate::edit::DocumentEditor;
use crate::error::JsonError;
use crate::index::TextIndex;
use crate::limits::WorkBudget;
use crate::path::JsonPath;
use crate::print::{JsonPrinter, Spacing};
use crate::read::DocumentReader;
use crate::splice::spliced;

const TOKENS: &str = r#"$ @ . .. * ..* [ ] [0,0,0,0] [?( [?@ [?$..* ) ( , : - 0 1e999 ' " \
    && || == < =~ é null -9223372036854775808 9223372036854775807
    [?@=~'(x*)*y'] [?@=~@] [?$..[?$..*]] {99} (?i) ||$==$ ['\u00e9\n'] \ud83d [-2:] [?@*!=$*]"#;

/// Many times what a whole budget takes on a busy machine. Work that is not charged has no bound.
const HANG: Duration = Duration::from_secs(20);

fn damage(rng: &mut Rng, path: &mut Vec<u8>) {
    let at = if rng.bool() { path.len() } else { rng.usize(..=path.len()) };
    let token = rng.choice(Vec::from_iter(TOKENS.split_whitespace())).unwrap().as_bytes();
    let (end, new) = match rng.u8(..10) {
        0 => (at, vec![rng.u8(..)]),
        1 => (rng.usize(at..=path.len()), Vec::new()),
        2 => (at, token.repeat(1 << rng.u8(..13))),
        _ => (at, token.to_vec()),
    };
    path.splice(at..end, new);
}

fn read_and_edit(rng: &mut Rng, text: &str, path: &[u8]) -> Result<(), JsonError> {
    let budget = WorkBudget::default();
    let path = JsonPath::parse(path, &budget)?;
    let index = TextIndex::with_block_size(text.as_bytes(), rng.usize(1..200));
    let document = Document::new(text.as_bytes(), &index, &budget);
    let mut printer = JsonPrinter::new(Spacing::default(), &budget);
    printer.array(&DocumentReader::new(document).select(&path)?)?;
    let mut editor = DocumentEditor::new(document);
    if edit_text(rng.usize(..EDITS), &mut editor, &path, text.as_bytes()).is_ok() {
        let stored = spliced(text.as_bytes(), &editor.finish()?.unwrap_or_default());
        assert_eq!(compact_text(&stored), Ok(stored));
    }
    Ok(())
}

#[test]
fn damaged_paths_are_answered_or_refused() {
    let setting = |name| std::env::var(name).map_or(0, |text| text.parse::<u64>().unwrap());
    let (first, seconds) = (setting("JSON_FUZZ_SEED"), setting("JSON_FUZZ_SECONDS"));
    let (start, mut slowest, mut counts) = (Instant::now(), (Duration::ZERO, 0), [0; 3]);
    for seed in
        (first..).take_while(|seed| seed - first < 10_000 || start.elapsed().as_secs() < seconds)
    {
        let rng = &mut Rng::with_seed(seed);
        let (value, depth) = (random_value(rng, 4), if rng.u8(..4) == 0 { 124 } else { 0 });
        let text = format!("{}{value}{}", "[".repeat(depth), "]".repeat(depth));
        let mut path = random_path(rng, &value).0.into_bytes();
        (0..rng.u8(1..4)).for_each(|_| damage(rng, &mut path));
        let began = Instant::now();
        let outcome =
            std::panic::catch_unwind(|| read_and_edit(&mut Rng::with_seed(!seed), &text, &path));
        match outcome.unwrap_or_else(|_| panic!("JSON_FUZZ_SEED={seed}")) {
            Ok(()) => counts[0] += 1,
            Err(JsonError::Syntax(why)) => {
                assert!(why.contains(" at "), "seed {seed}: {why}");
                counts[1] += 1;
            }
            Err(_) => counts[2] += 1,
        }
        slowest = slowest.max((began.elapsed(), seed));
        assert!(slowest.0 < HANG, "JSON_FUZZ_SEED={seed}");
    }
    println!("answered, invalid, beyond a limit: {counts:?}; slowest, and its seed: {slowest:?}");
    assert!(!counts.contains(&0), "{counts:?}");
}
