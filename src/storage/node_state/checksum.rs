//! The checksum of the file `life`. It is the second line, so that no truncation removes it alone.
//! Earlier releases ignore that line, and write the file without it.
//!
//! The lines `machine`, `stamp` and `born` are not covered. Any change of those only makes the node more
//! careful: it assumes a power cut, or a copy.

const NAME: &str = "check ";

fn line_for(text: &str) -> String {
    let mut crc = crc32fast::Hasher::new();
    let is_covered = |line: &&str| {
        ![NAME, "machine ", "stamp ", "born "].iter().any(|name| line.starts_with(name))
    };
    text.split_inclusive('\n').filter(is_covered).for_each(|line| crc.update(line.as_bytes()));
    format!("{NAME}{:08x}", crc.finalize())
}

/// `text` with its checksum.
pub(super) fn insert(text: &str) -> String {
    text.replacen('\n', &format!("\n{}\n", line_for(text)), 1)
}

/// Whether `text` has no checksum, or the right one.
pub(super) fn is_valid(text: &str) -> bool {
    text.split('\n').find(|line| line.starts_with(NAME)).is_none_or(|line| line == line_for(text))
}
