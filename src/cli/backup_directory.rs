//! The names of the backups that `kvorum backup` writes into a directory.

use std::fs;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use kvorum_transfer::backup::history::CHANGES_EXTENSION;

/// A file has this name, with a time such as `20261229T040000Z` in between.
const NAME_START: &str = "kvorum-";
const NAME_END: &str = ".backup";
const TIME_LEN: usize = 16;
const DAY_LEN: usize = 8;

/// The name of a backup that begins now.
pub(super) fn new_backup_name() -> String {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    format!("{NAME_START}{}{NAME_END}", time.replace(['-', ':'], ""))
}

/// Whether `name` is that of a backup in a directory.
pub(super) fn is_backup_name(name: &str) -> bool {
    let time = name.strip_prefix(NAME_START).and_then(|rest| rest.strip_suffix(NAME_END));
    let is_time =
        |time: &str| time.bytes().all(|byte| byte.is_ascii_digit() || b"TZ".contains(&byte));
    time.is_some_and(|time| time.len() == TIME_LEN && is_time(time))
}

/// The date in the name of a backup.
pub(super) fn day_of(name: &str) -> &str {
    &name[NAME_START.len()..][..DAY_LEN]
}

/// Whether a backup is the base of a file of changes.
pub(super) fn is_followed(dir: &Path, name: &str) -> bool {
    dir.join(name).with_extension(CHANGES_EXTENSION).exists()
}

/// The names of the backups in `dir`, the oldest first.
pub(super) fn backup_names(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
    let mut names: Vec<String> = names.filter_map(Result::transpose).collect::<io::Result<_>>()?;
    names.retain(|name| is_backup_name(name));
    names.sort_unstable();
    Ok(names)
}
