//! The names of the backups that `kvorum backup` writes into a directory.

use std::fs;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use kvorum_transfer::backup::history::BASE_NAME_END;

/// A name begins with this, and a time such as `20261229T040000Z`.
const NAME_START: &str = "kvorum-";
const TIME_LEN: usize = 16;
const DAY_LEN: usize = 8;

/// The names with one ending. A job neither replaces nor removes the files of the other kind.
#[derive(Clone, Copy)]
pub(super) struct BackupNames(&'static str);

impl BackupNames {
    /// Those of single backups, and of the bases of `--follow`.
    pub(super) const SINGLE: BackupNames = BackupNames(".backup");
    pub(super) const BASES: BackupNames = BackupNames(BASE_NAME_END);

    /// The name of a backup of this time.
    pub(super) fn at(self, time: SystemTime) -> String {
        let time = humantime::format_rfc3339_seconds(time).to_string();
        format!("{NAME_START}{}{}", time.replace(['-', ':'], ""), self.0)
    }

    pub(super) fn contains(self, name: &[u8]) -> bool {
        let time = name.strip_prefix(NAME_START.as_bytes());
        let is_time = |time: &[u8]| time.iter().all(|it| it.is_ascii_digit() || b"TZ".contains(it));
        let time = time.and_then(|rest| rest.strip_suffix(self.0.as_bytes()));
        time.is_some_and(|time| time.len() == TIME_LEN && is_time(time))
    }

    /// Those in `dir`, the oldest first.
    pub(super) fn list(self, dir: &Path) -> io::Result<Vec<String>> {
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
        let mut names: Vec<String> =
            names.filter_map(Result::transpose).collect::<io::Result<_>>()?;
        names.retain(|name| self.contains(name.as_bytes()));
        names.sort_unstable();
        Ok(names)
    }
}

/// The date in such a name.
pub(super) fn day_of(name: &str) -> &str {
    &name[NAME_START.len()..][..DAY_LEN]
}
