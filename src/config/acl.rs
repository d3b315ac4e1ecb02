//! The settings of ACL users, and the text of the ACL file.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::encoding::CommentedText;
use super::parse::InvalidValue;
use super::replace_file::replace_file;
use super::secret::Secret;

/// The settings of ACL users.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AclSettings {
    /// `aclfile`.
    pub file: Option<PathBuf>,
    /// `acl-users`, or the `user` lines of a `redis.conf`.
    pub lines: Option<Secret>,
    /// Whether a new user may use all channels.
    pub has_all_channels: bool,
    /// Maximum number of entries in ACL LOG.
    pub log_len_max: usize,
}

impl AclSettings {
    /// Whether they name any users.
    pub fn has_users(&self) -> bool {
        self.file.is_some() || self.lines.is_some()
    }

    /// The users' lines, and the name of their source for messages.
    ///
    /// # Errors
    /// The file cannot be read, or both sources are set.
    pub fn read(&self) -> Result<Option<(String, String)>, String> {
        let (text, source) = match (&self.file, &self.lines) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => {
                return Err(
                    "users are given both in aclfile and as acl-users or user lines; keep \
                            one of them"
                        .to_owned(),
                );
            }
            (None, Some(lines)) => (lines.reveal().to_owned(), "acl-users".to_owned()),
            (Some(path), None) => {
                let name = path.display().to_string();
                let file = CommentedText::read(path);
                (file.map_err(|why| format!("cannot read {name}: {why}"))?.text, name)
            }
        };
        Ok(Some((text.trim_start_matches('\u{feff}').to_owned(), source)))
    }
}

/// Replaces the ACL file atomically. A new file is readable only by its owner.
pub fn write_acl_file(path: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    replace_file(path, text.as_bytes())
}

/// Parses `acl-pubsub-default`.
pub(super) fn pubsub_default(text: &str) -> Result<bool, InvalidValue> {
    match &*text.to_ascii_lowercase() {
        "allchannels" => Ok(true),
        "resetchannels" => Ok(false),
        _ => Err(InvalidValue {
            startup_message: "must be allchannels or resetchannels".to_owned(),
            redis_message: "argument(s) must be one of the following: allchannels, resetchannels"
                .to_owned(),
        }),
    }
}
