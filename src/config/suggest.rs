//! Suggests a setting for a misspelt name.

use super::descriptor::SettingDescriptor;
use super::settings::SETTINGS;

/// Substrings of common names for a setting, each with the setting's name here.
const SYNONYMS: [(&str, &str); 3] =
    [("pass", "requirepass"), ("auth", "requirepass"), ("secret", "secret")];

/// The setting whose name is closest to `word`, if it is close enough.
pub(super) fn suggest(word: &str) -> Option<&'static SettingDescriptor> {
    let word = &normalize(word);
    let names = SETTINGS.iter().flat_map(|descriptor| {
        descriptor.names().map(move |name| (edit_distance(word, &normalize(name)), descriptor))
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

/// Edit distance, counting insertions, deletions, substitutions and adjacent transpositions.
fn edit_distance(one: &str, other: &str) -> usize {
    let (one, other): (Vec<char>, Vec<char>) = (one.chars().collect(), other.chars().collect());
    let mut rows: Vec<Vec<usize>> = vec![(0..=other.len()).collect()];
    for i in 1..=one.len() {
        let mut row = vec![i];
        for j in 1..=other.len() {
            let replaced = rows[i - 1][j - 1] + usize::from(one[i - 1] != other[j - 1]);
            let mut least = replaced.min(rows[i - 1][j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && one[i - 1] == other[j - 2] && one[i - 2] == other[j - 1] {
                least = least.min(rows[i - 2][j - 2] + 1);
            }
            row.push(least);
        }
        rows.push(row);
    }
    rows[one.len()][other.len()]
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
            assert_eq!(suggest(word).map(|row| row.name), meant, "{word}");
        }
    }
}
