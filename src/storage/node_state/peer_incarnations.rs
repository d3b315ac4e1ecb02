//! Persists the incarnations of peers that this node has seen.
//!
//! A node whose data directory was wiped or restored from an older copy is detected by the peers
//! that remember it (see [`kvorum_membership::incarnation`]). All of them may have restarted since,
//! so this knowledge must be on disk.
//!
//! The file `met` in the data directory is replaced atomically whenever a peer is seen in a new
//! incarnation, so about once per peer start:
//!
//! ```text
//! kvorum-met 1
//! n1 start 0 boot 0 mark 000000001c291ca3     the CRC-32 of the lines below
//! n1 start 4 boot 2 mark 00c0ffee00c0ffee
//! n3 start 12 boot 7 mark 5ca1ab1e5ca1ab1e
//! ```
//!
//! A missing file means that no peer has been seen yet. A wrong entry would make an intact peer
//! recover, hence the checksum. Earlier releases take its line for an entry, which the next one
//! replaces.

use std::io;
use std::path::Path;

use kvorum_base::id::{Boot, NodeId};
use kvorum_membership::incarnation::{Incarnation, IncarnationTable};

use super::{read_list, replace};

pub(super) const FILE: &str = "met";
const HEAD: &str = "kvorum-met 1";

/// Reads the stored incarnations.
///
/// # Errors
/// The file cannot be read or is invalid.
pub fn read(dir: &Path) -> io::Result<IncarnationTable> {
    read_list(dir, FILE, "peer incarnations", parse)
}

/// Durably stores `incarnations` in `dir`.
///
/// # Errors
/// The directory cannot be written. The previous file stays.
pub fn write(dir: &Path, incarnations: &IncarnationTable) -> io::Result<()> {
    replace(dir, FILE, format(incarnations))
}

fn format(incarnations: &IncarnationTable) -> String {
    let line = |(node, incarnation): (NodeId, &Incarnation)| {
        let Incarnation { start, boot, nonce } = incarnation;
        format!("{node} start {start} boot {} mark {nonce:016x}\n", boot.0)
    };
    let lines: String = incarnations.iter().map(line).collect();
    let check =
        Incarnation { nonce: crc32fast::hash(lines.as_bytes()).into(), ..Default::default() };
    let check = incarnations.iter().next().map(|(node, _)| line((node, &check)));
    format!("{HEAD}\n{}{lines}", check.unwrap_or_default())
}

/// Whether `bytes` are a valid content of the file.
pub(super) fn is_valid(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|text| parse(text).is_some())
}

fn parse(text: &str) -> Option<IncarnationTable> {
    // Reject a truncated file, which would omit known incarnations.
    let mut lines = text.strip_suffix('\n')?.split('\n');
    (lines.next()? == HEAD).then_some(())?;
    let mut entries: Vec<_> = lines.map(parse_line).collect::<Option<_>>()?;
    // No start has the number 0.
    if let Some((_, check)) = entries.first().filter(|(_, first)| first.start == 0) {
        let covered = text.splitn(3, '\n').nth(2)?;
        (check.nonce == u64::from(crc32fast::hash(covered.as_bytes()))).then_some(())?;
        entries.remove(0);
    }
    Some(entries.into_iter().collect())
}

fn parse_line(line: &str) -> Option<(NodeId, Incarnation)> {
    let words: Vec<&str> = line.split(' ').collect();
    let [node, "start", start, "boot", boot, "mark", nonce] = words[..] else { return None };
    let node = NodeId(node.strip_prefix('n')?.parse().ok()?);
    let nonce = u64::from_str_radix(nonce, 16).ok()?;
    Some((node, Incarnation { start: start.parse().ok()?, boot: Boot(boot.parse().ok()?), nonce }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const TEXT: &str = "kvorum-met 1\n\
                        n1 start 0 boot 0 mark 00000000d485907d\n\
                        n1 start 4 boot 2 mark 00c0ffee00c0ffee\n\
                        n300 start 12 boot 7 mark 5ca1ab1e5ca1ab1e\n";

    fn incarnations() -> IncarnationTable {
        let incarnation = |start, boot, nonce| Incarnation { start, boot: Boot(boot), nonce };
        IncarnationTable::from_iter([
            (NodeId(1), incarnation(4, 2, 0x00C0_FFEE_00C0_FFEE)),
            (NodeId(300), incarnation(12, 7, 0x5CA1_AB1E_5CA1_AB1E)),
        ])
    }

    #[test]
    fn format_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).unwrap().is_empty(), "no peer is known");
        write(dir.path(), &incarnations()).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), TEXT);
        assert_eq!(read(dir.path()).unwrap(), incarnations());
        write(dir.path(), &IncarnationTable::default()).unwrap();
        assert!(read(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn no_flipped_bit_changes_an_entry() {
        for bit in 0..8 * TEXT.len() {
            let mut bytes = TEXT.as_bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let read = str::from_utf8(&bytes).ok().and_then(parse);
            assert!(read.is_none_or(|read| read == incarnations()), "bit {bit}");
        }
    }

    #[test]
    fn earlier_release_reads_the_entries_without_the_checksum() {
        let lines = TEXT.lines().skip(1).map(|line| parse_line(line).unwrap());
        assert_eq!(IncarnationTable::from_iter(lines), incarnations());
    }

    #[test]
    fn truncated_or_foreign_file_is_rejected_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let cuts = (0..TEXT.len()).map(|cut| TEXT[..cut].to_owned());
        // The first line alone is an empty table.
        let cuts = cuts.filter(|text| text != "kvorum-met 1\n");
        let others =
            ["kvorum-met 2\n", "kvorum-life 3\n", "kvorum-met 1\n\n", "kvorum-met 1\nn1\n"];
        for text in cuts.chain(others.map(str::to_owned)) {
            fs::write(dir.path().join(FILE), &text).unwrap();
            assert!(read(dir.path()).is_err(), "{text:?}");
            assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), text);
        }
    }

    #[test]
    fn unfinished_write_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &incarnations()).unwrap();
        fs::write(dir.path().join("met.new"), "kvorum-met 1\nn1 sta").unwrap();
        assert_eq!(read(dir.path()).unwrap(), incarnations());
        write(dir.path(), &IncarnationTable::default()).unwrap();
        assert!(!dir.path().join("met.new").exists());
    }
}
