//! The key that lists a cluster's unfinished restores: a hash in database 0.
//!
//! ```text
//! field   the id of a restore
//! value   the command that finishes it │ [ "\n" │ database │ " " │ name of an incomplete key ]
//! ```
//!
//! A restore adds its field before its first key, and removes it after its last. The hash is never
//! evicted.

/// The name of the hash.
pub(crate) const RESTORE_MARKER: &str = "kvorum:restore:unfinished";

/// The command in a value of the hash, safe to print.
pub(crate) fn finishing_command(value: &[u8]) -> String {
    const SIZE_MAX: usize = 4_096;
    let line = value.iter().take(SIZE_MAX).take_while(|&&byte| byte != b'\n');
    line.map(|&byte| if matches!(byte, b' '..=b'~') { char::from(byte) } else { '?' }).collect()
}
