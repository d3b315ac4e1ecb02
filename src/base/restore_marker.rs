//! The key that lists a cluster's unfinished restores: a hash in each database that they write,
//! so that a flush removes it together with their keys.
//!
//! ```text
//! field   the id of a restore
//! value   the command that finishes it │ " # " │ run │ [ "\n" │ database │ " " │ name of an incomplete key ]
//! ```
//!
//! A restore adds its field to database 0 at its start, to another before its first key there, and
//! removes all at its end. An import has one only while it writes a key in parts. The hash is never
//! evicted.

/// The name of the hash.
pub const RESTORE_MARKER: &str = "kvorum:restore:unfinished";

/// The hash that `import --follow` keeps in each database until its cut-over. It is never evicted.
pub const FOLLOW_MARKER: &str = "kvorum:import";

/// The hash that `export` keeps in database 0 of a running server until its cut-over.
pub const EXPORT_MARKER: &str = "kvorum:export";

/// How the command of an import begins. Its source is left out, since a URL may have a password.
pub const IMPORT_COMMAND: &str = "kvorum import SOURCE";
/// The same for an import that follows its source.
pub const FOLLOW_COMMAND: &str = "kvorum import SOURCE --follow";

/// Whether `name` is [`FOLLOW_MARKER`], or the marker of a keyspace or a slot: `PREFIXkvorum:import:{tag}`.
pub fn is_follow_marker(name: &[u8]) -> bool {
    let before_tag = || name.rsplitn(2, |&byte| byte == b'{').nth(1)?.strip_suffix(b":");
    let untagged = name.ends_with(b"}").then(before_tag).flatten().unwrap_or(name);
    untagged.ends_with(FOLLOW_MARKER.as_bytes())
}

/// The command in a value of the hash, safe to print.
pub fn finishing_command(value: &[u8]) -> String {
    const SIZE_MAX: usize = 4_096;
    let line = value.iter().take(SIZE_MAX).take_while(|&&byte| byte != b'\n');
    let line: String = line
        .map(|&byte| if matches!(byte, b' '..=b'~') { char::from(byte) } else { '?' })
        .collect();
    line.rsplit_once(" # ").map_or(&line[..], |(command, _run)| command).to_owned()
}

/// The database and the name of the incomplete key in a value of the hash.
pub fn incomplete_key(value: &[u8]) -> Option<(u64, &[u8])> {
    let second_line = value.splitn(2, |&byte| byte == b'\n').nth(1)?;
    let mut words = second_line.splitn(2, |&byte| byte == b' ');
    str::from_utf8(words.next()?).ok()?.parse().ok().zip(words.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_of_keyspaces_and_slots_are_recognized() {
        for name in ["kvorum:import", "a:kvorum:import", "kvorum:import:{7}", "{a}kvorum:import"] {
            assert!(is_follow_marker(name.as_bytes()), "{name}");
        }
        for name in ["kvorum:import:7", "user:{7}", "}"] {
            assert!(!is_follow_marker(name.as_bytes()), "{name}");
        }
    }
}
