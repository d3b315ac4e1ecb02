//! Suggests a setting for a misspelt name.

use strsim::osa_distance;

use super::descriptor::SettingDescriptor;
use super::settings::SETTINGS;

/// Substrings of common names for a setting, each with the setting's name here.
const SYNONYMS: [(&str, &str); 3] =
    [("pass", "requirepass"), ("auth", "requirepass"), ("secret", "secret")];

/// The setting whose name is closest to `word`, if it is close enough.
pub(super) fn suggest(word: &str) -> Option<&'static SettingDescriptor> {
    let word = &normalize(word);
    let names = SETTINGS.iter().flat_map(|descriptor| {
        descriptor.names().map(move |name| (osa_distance(word, &normalize(name)), descriptor))
    });
    let near = names.min_by_key(|(distance, _)| *distance);
    let near =
        near.filter(|(distance, _)| *distance <= word.len() / 4).map(|(_, descriptor)| descriptor);
    near.or_else(|| {
        let (_, meant) = SYNONYMS.iter().find(|(part, _)| word.contains(part))?;
        super::descriptor::find_setting(meant)
    })
}

/// Lowercases a name and removes `-` and `_`.
fn normalize(name: &str) -> String {
    name.to_lowercase().replace(['-', '_'], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_names_get_suggestions_and_others_do_not() {
        for (word, meant) in [
            ("REQUIREPAS", Some("requirepass")),
            ("reqiurepass", Some("requirepass")),
            ("Redis_Password", Some("requirepass")),
            ("peerport", Some("peer-port")),
            ("MAX_MEMORY", Some("maxmemory")),
            ("fsnyc", Some("appendfsync")),
            ("secrets", Some("secret")),
            ("colour", None),
            ("version", None),
            ("bin", None),
            ("x", None),
            ("", None),
        ] {
            assert_eq!(suggest(word).map(|found| found.name), meant, "{word}");
        }
    }
}
