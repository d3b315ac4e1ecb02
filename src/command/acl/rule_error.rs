//! Why an ACL rule is rejected, in Redis's words.

use std::fmt;

/// What is wrong with one rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RuleError {
    Syntax,
    UnknownName,
    FirstArgOfSubcommand,
    AfterAllKeys,
    AfterAllChannels,
    NoSuchPassword,
    InvalidHash,
    UnmatchedParenthesis,
    DatabaseRights,
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after_all = |f: &mut fmt::Formatter<'_>, what: &str, items: &str| {
            write!(
                f,
                "Adding a pattern after the * pattern (or the 'all{what}' flag) is not valid and \
                 does not have any effect. Try 'reset{what}' to start with an empty list of {items}"
            )
        };
        f.write_str(match self {
            RuleError::Syntax => "Syntax error",
            RuleError::UnknownName => "Unknown command or category name in ACL",
            RuleError::FirstArgOfSubcommand => {
                "Allowing first-arg of a subcommand is not supported"
            }
            RuleError::AfterAllKeys => return after_all(f, "keys", "patterns"),
            RuleError::AfterAllChannels => return after_all(f, "channels", "channels"),
            RuleError::NoSuchPassword => {
                "The password you are trying to remove from the user does not exist"
            }
            RuleError::InvalidHash => {
                "The password hash must be exactly 64 characters and contain only lowercase \
                 hexadecimal characters"
            }
            RuleError::UnmatchedParenthesis => "Unmatched parenthesis in acl selector",
            RuleError::DatabaseRights => {
                "Rights per database are not supported; restrict the user by key patterns instead"
            }
        })
    }
}

/// The first rule of a list that is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RejectedRule {
    /// Its position in the list, from 0.
    pub position: usize,
    /// Its text, which may be a password: it is for the client that sent it, never for a log.
    pub text: Vec<u8>,
    pub error: RuleError,
}

impl RejectedRule {
    /// The error reply of ACL SETUSER.
    pub fn line(&self) -> Vec<u8> {
        let (before, after) = match self.error {
            error @ RuleError::UnmatchedParenthesis => {
                (format!("ERR {error} starting at '"), "'.".to_owned())
            }
            error => ("ERR Error in ACL SETUSER modifier '".to_owned(), format!("': {error}")),
        };
        [before.as_bytes(), &self.text, after.as_bytes()].concat()
    }
}
