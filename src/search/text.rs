//! Text analysis: words, case, stop words and stems.

use rust_stemmers::{Algorithm, Stemmer};

/// A longer word has no stem, which limits the stemmer's work.
const STEMMED_SIZE_MAX: usize = 256;

/// Whether a byte is part of a word without an escape.
pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Redis's default list.
#[rustfmt::skip]
pub(crate) fn is_default_stop_word(word: &[u8]) -> bool {
    matches!(
        word,
        b"a" | b"an" | b"and" | b"are" | b"as" | b"at" | b"be" | b"but" | b"by" | b"for"
            | b"if" | b"in" | b"into" | b"is" | b"it" | b"no" | b"not" | b"of" | b"on" | b"or"
            | b"such" | b"that" | b"the" | b"their" | b"then" | b"there" | b"these"
            | b"they" | b"this" | b"to" | b"was" | b"will" | b"with"
    )
}

/// Converts to lower case. Of bytes that are not UTF-8, only ASCII letters change.
pub(crate) fn fold_case(text: &mut Vec<u8>) {
    text.make_ascii_lowercase();
    if !text.is_ascii()
        && let Ok(unicode) = str::from_utf8(text)
    {
        // Unlike `str::to_lowercase`, this folds a prefix as it folds the whole word.
        *text = unicode.chars().flat_map(char::to_lowercase).collect::<String>().into_bytes();
    }
}

/// Visits the words of `text`, in lower case. White space and punctuation separate them, unless a
/// backslash precedes.
pub(crate) fn for_each_word(text: &[u8], mut visit: impl FnMut(&[u8])) {
    let mut word = Vec::new();
    let mut bytes = text.iter().copied();
    loop {
        match bytes.next() {
            Some(b'\\') => word.extend(bytes.next()),
            Some(byte) if is_word_byte(byte) => word.push(byte),
            separator => {
                if !word.is_empty() {
                    fold_case(&mut word);
                    visit(&word);
                    word.clear();
                }
                if separator.is_none() {
                    return;
                }
            }
        }
    }
}

/// The English stem of a word, if that differs from the word.
pub(crate) fn stem(word: &[u8]) -> Option<Vec<u8>> {
    let word = str::from_utf8(word).ok().filter(|word| word.len() <= STEMMED_SIZE_MAX)?;
    let stem = Stemmer::create(Algorithm::English).stem(word);
    (stem != word).then(|| stem.into_owned().into_bytes())
}
