//! Keeps secrets out of errors about settings, also where a mistake has put one in the wrong place.

use std::ffi::OsString;

use super::settings::SETTINGS;

/// What is printed in the place of a secret.
pub(super) const HIDDEN: &str = "***";

/// Whether a text seems to contain a secret: a URL with credentials, or a secret setting with its
/// value, as a missing quote leaves it inside another setting.
pub(super) fn may_contain_secret(text: &str) -> bool {
    let text = text.to_lowercase().replace('_', "-");
    let has_value = |(at, name): (usize, &str)| {
        text[at + name.len()..].starts_with(|next: char| next == '=' || next.is_whitespace())
    };
    text.split_once("://").is_some_and(|(_, rest)| rest.contains('@'))
        || secret_names().any(|name| text.match_indices(name).any(has_value))
}

/// The command line without its secrets. It is wrong in the same way as the original, so the error
/// of parsing it can be printed instead.
pub fn redact_arguments(arguments: impl IntoIterator<Item = OsString>) -> Vec<String> {
    let mut redacted = Vec::new();
    // An unquoted secret with spaces goes on until the next flag.
    let (mut expects_secret, mut is_in_secret) = (false, false);
    for argument in arguments {
        let argument = argument.to_string_lossy();
        let is_value = std::mem::take(&mut expects_secret);
        let flag = argument.strip_prefix("--").and_then(|rest| rest.split(['=', ' ']).next());
        if let Some(name) = flag.filter(|flag| secret_names().any(|name| name == *flag)) {
            let separator = argument[2 + name.len()..].chars().next();
            redacted.push(match separator {
                Some(separator) => format!("--{name}{separator}{HIDDEN}"),
                None => format!("--{name}"),
            });
            (expects_secret, is_in_secret) = (separator.is_none(), true);
        } else if is_value && argument.starts_with('-') && argument.parse::<f64>().is_err() {
            // The parser takes it for a flag. Without it, the error is that the value is missing.
            break;
        } else {
            is_in_secret &= flag.is_none();
            let is_hidden = is_in_secret || may_contain_secret(&argument);
            redacted.push(if is_hidden { HIDDEN.to_owned() } else { argument.into_owned() });
        }
    }
    redacted
}

fn secret_names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().filter(|descriptor| descriptor.secret).map(|descriptor| descriptor.name)
}
