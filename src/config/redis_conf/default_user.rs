//! The `user default …` line, which Redis's own CONFIG REWRITE adds to every file.
//!
//! It is accepted if it means no more than `requirepass` does: full access, with one password or
//! none.

use std::fmt::Write;

use sha2::{Digest, Sha256};

use crate::config::error::ConfigError;

use super::syntax::Directive;

const UNSUPPORTED: &str = "is supported only for the user default, with full access and at most \
    one password: Kvorum has no ACL. Remove the line only if every client may do everything";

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

impl DefaultUser {
    /// Parses a `user` directive, and refuses one that restricts anything.
    pub(super) fn parse(directive: &Directive) -> Result<DefaultUser, ConfigError> {
        let unsupported = || directive.error(UNSUPPORTED);
        let (_, rules) = directive
            .args
            .split_first()
            .filter(|(name, _)| *name == "default")
            .ok_or_else(unsupported)?;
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
                    _ => return Err(unsupported()),
                }),
            }
        }
        let has_full_access = is_on && has_keys && has_commands && has_channels;
        logins.pop().filter(|_| has_full_access && logins.is_empty()).ok_or_else(unsupported)
    }

    /// The password that replaces the file's `requirepass`, if any.
    pub(super) fn password(
        self,
        requirepass: Option<&str>,
    ) -> Result<Option<String>, &'static str> {
        match self {
            // Never drop a password that the file also names.
            DefaultUser::NoPassword => Ok(None),
            DefaultUser::Password(password) => Ok(Some(password)),
            DefaultUser::Hash(hash) => match requirepass.map(password_hash) == Some(hash) {
                true => Ok(None),
                false => Err("default has a password hash that does not match requirepass in \
                    this file: give the password as requirepass, and remove this line"),
            },
        }
    }
}
