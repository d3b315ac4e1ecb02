//! Reads the text of an ACL file: one line `user NAME RULE …` for each user.
//!
//! Invariant: no error quotes a rule, because a mistyped one may be a password.

use std::collections::BTreeSet;

use crate::spec::parse::is_keyword;

use super::selector::RuleOptions;
use super::user::{User, is_valid_name};

/// Parses all users. Blank lines and those that start with `#` are skipped.
///
/// # Errors
/// The number of the first wrong line, from 1, and what is wrong with it.
pub fn parse_users(text: &[u8], options: RuleOptions) -> Result<Vec<User>, (usize, String)> {
    let (mut users, mut names) = (Vec::new(), BTreeSet::new());
    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let words: Vec<&[u8]> =
            line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
        let user = match words[..] {
            [] | [[b'#', ..], ..] => continue,
            [keyword, name, ref rules @ ..] if is_keyword(keyword, "user") => {
                match names.insert(name) {
                    true => parse_user(name, rules, options),
                    false => Err(format!("Duplicate user '{}' found", name.escape_ascii())),
                }
            }
            _ => Err("should start with the keyword user, followed by the user's name".to_owned()),
        };
        users.push(user.map_err(|why| (index + 1, why))?);
    }
    Ok(users)
}

fn parse_user(name: &[u8], rules: &[&[u8]], options: RuleOptions) -> Result<User, String> {
    if !is_valid_name(name) {
        return Err("the user's name contains a control character".to_owned());
    }
    User::new(name, options).with_rules(rules, options).map_err(|rejected| {
        let (number, name) = (rejected.position + 1, name.escape_ascii());
        format!("rule {number} of user '{name}': {}", rejected.error)
    })
}
