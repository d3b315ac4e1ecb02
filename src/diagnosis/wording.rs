//! Names of nodes and keyspaces in sentences, and words in shell commands.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;

/// `n1 n2 n3`, as commands take them.
pub(super) fn names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

/// The names, followed by the singular or the plural of a verb.
pub(super) fn subject(nodes: &BTreeSet<NodeId>, singular: &str, plural: &str) -> String {
    format!("{} {}", names(nodes), if nodes.len() == 1 { singular } else { plural })
}

/// `keyspace "cart:"`, or `the default keyspace`.
pub fn keyspace_name(prefix: &[u8]) -> String {
    match prefix {
        [] => "the default keyspace".to_owned(),
        prefix => format!("keyspace \"{}\"", prefix.escape_ascii()),
    }
}

/// Whether a shell takes this byte literally, outside of quotes.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.,:/=@+%".contains(&byte)
}

/// Quotes `word` so that a shell passes exactly these bytes. Only one that is not printable ASCII
/// needs the `$'…'` of bash and zsh.
pub fn shell_word(word: &[u8]) -> String {
    let text = String::from_utf8_lossy(word);
    if !word.is_empty() && word.iter().copied().all(is_plain) {
        text.into_owned()
    } else if word.iter().all(|byte| matches!(byte, b' '..=b'~')) {
        format!("'{}'", text.replace('\'', r"'\''"))
    } else {
        format!("$'{}'", word.escape_ascii())
    }
}

/// Whether a shell would run `line` as one command with literal arguments.
pub(super) fn is_one_command(line: &str) -> bool {
    let mut bytes = line.bytes();
    while let Some(byte) = bytes.next() {
        let is_literal = match byte {
            b'\'' => bytes.any(|byte| byte == b'\''),
            // Shells disagree on where such a string ends if it has an escaped quote.
            b'$' if bytes.next() == Some(b'\'') => {
                let last = bytes.clone().take_while(|byte| *byte != b'\'').last();
                last != Some(b'\\') && bytes.any(|byte| byte == b'\'')
            }
            b'\\' => bytes.next().is_some(),
            byte => byte == b' ' || is_plain(byte),
        };
        if !is_literal {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_only_as_far_as_needed() {
        let words: [&[u8]; 5] = [b"cart:", b"", b"lock:*", b"it's; x", b"a\n'\xff"];
        assert_eq!(
            words.map(shell_word),
            ["cart:", "''", "'lock:*'", r"'it'\''s; x'", r"$'a\n\'\xff'"]
        );
    }

    #[test]
    fn line_with_a_substitution_or_a_second_command_is_recognized() {
        assert!(is_one_command(r"kvorum restore '/a b/it'\''s;' --prefix cart:"));
        assert!(is_one_command(r"kvorum restore $'caf\xc3\xa9'"));
        assert!(!is_one_command(r"kvorum restore $'\'' ; id ; '\'"));
        for rest in ["x; id", "$(id)", "`id`", "x | id", "'x", "\"$(id)\"", "x >y", "x\\"] {
            assert!(!is_one_command(&format!("kvorum restore {rest}")), "{rest}");
        }
    }
}
