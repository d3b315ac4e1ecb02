//! The `user` lines of a `redis.conf`. They become the setting `acl-users`.
//!
//! Redis's own CONFIG REWRITE adds a `user default …` line to every file. If it means no more than
//! `requirepass` does, full access with one password or none, it is read as that setting instead.

use std::fmt::Write;

use sha2::{Digest, Sha256};

use crate::error::ConfigError;

use super::syntax::Directive;

/// How the default user authenticates.
pub(super) enum DefaultUser {
    NoPassword,
    Password(String),
    /// The password's SHA-256 in hexadecimal.
    Hash(String),
}

/// A password's hash, as Redis writes it after `#`.
pub(super) fn password_hash(password: &str) -> String {
    Sha256::digest(password).iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Whether a `user` directive has a rule that allows all channels.
pub(super) fn grants_all_channels(directive: &Directive) -> bool {
    directive.args.iter().any(|rule| rule == "&*" || rule.eq_ignore_ascii_case("allchannels"))
}

impl DefaultUser {
    /// Parses a `user` directive. `None` if it is about another user, or restricts anything.
    pub(super) fn parse(directive: &Directive) -> Option<DefaultUser> {
        let (_, rules) = directive.args.split_first().filter(|(name, _)| *name == "default")?;
        let mut logins = Vec::new();
        // Redis 6.0 has no rule for channels, so only `resetchannels` counts as a restriction.
        let (mut is_on, mut has_keys, mut has_commands, mut has_channels) =
            (false, false, false, true);
        for rule in rules {
            match &*rule.to_ascii_lowercase() {
                "on" => is_on = true,
                "~*" | "allkeys" => has_keys = true,
                "+@all" | "allcommands" => has_commands = true,
                "&*" | "allchannels" => has_channels = true,
                "resetchannels" => has_channels = false,
                "sanitize-payload" | "skip-sanitize-payload" | "alldbs" => {}
                "nopass" => logins.push(DefaultUser::NoPassword),
                _ => logins.push(match rule.split_at_checked(1) {
                    Some((">", password)) if !password.is_empty() => {
                        DefaultUser::Password(password.to_owned())
                    }
                    Some(("#", hash)) => DefaultUser::Hash(hash.to_owned()),
                    _ => return None,
                }),
            }
        }
        let has_full_access = is_on && has_keys && has_commands && has_channels;
        logins.pop().filter(|_| has_full_access && logins.is_empty())
    }

    /// The password that replaces the file's `requirepass`, if any. `Err` if only its hash is known,
    /// so that the line must be read as a user.
    pub(super) fn password(self, requirepass: Option<&str>) -> Result<Option<String>, ()> {
        match self {
            // Never drop a password that the file also names.
            DefaultUser::NoPassword => Ok(None),
            DefaultUser::Password(password) => Ok(Some(password)),
            DefaultUser::Hash(hash) if requirepass.map(password_hash) == Some(hash.clone()) => {
                Ok(None)
            }
            DefaultUser::Hash(_) => Err(()),
        }
    }
}

/// A `user` directive as a line of an ACL file, which has no quotes: passwords become hashes.
pub(super) fn acl_line(directive: &Directive) -> Result<String, ConfigError> {
    let mut line = "user".to_owned();
    for (position, word) in directive.args.iter().enumerate() {
        let is_separator = |c: char| c.is_ascii_whitespace() || c.is_ascii_control();
        line.push(' ');
        match word.split_at_checked(1).filter(|_| position > 0) {
            Some((">", password)) => line += &format!("#{}", password_hash(password)),
            Some(("<", password)) => line += &format!("!{}", password_hash(password)),
            Some(("(", _)) => line += &word.replace(is_separator, " "),
            _ if word.contains(is_separator) || word.is_empty() && position == 0 => {
                return Err(directive.error("has a space in a name or a pattern, or an empty name"));
            }
            _ => line += word,
        }
    }
    Ok(line)
}
