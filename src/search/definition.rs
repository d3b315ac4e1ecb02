//! The definition of an index: the arguments of FT.CREATE.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_json::limits::WorkBudget;
use kvorum_json::path::JsonPath;

use crate::arguments::{Arguments, quoted, require_english, unsupported, wrong_arity};
use crate::error::SearchError;
use crate::text::{fold_case, is_default_stop_word};
use crate::vector::spec::VectorSpec;

const FIELDS_MAX: usize = 1_024;

/// Bytes of all arguments, which every node stores.
const DEFINITION_SIZE_MAX: usize = 256 << 10;

const UNSUPPORTED_OPTIONS: [&str; 10] = [
    "FILTER",
    "LANGUAGE_FIELD",
    "SCORE_FIELD",
    "PAYLOAD_FIELD",
    "TEMPORARY",
    "NOOFFSETS",
    "NOHL",
    "NOFIELDS",
    "NOFREQS",
    "INDEXALL",
];

/// The type of the keys that an index covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyType {
    /// Hashes.
    Hash,
    /// JSON documents.
    Json,
}

/// Which keys an index covers, and which of their fields.
#[derive(Debug)]
pub struct IndexDefinition {
    name: Vec<u8>,
    key_type: KeyType,
    prefixes: Vec<Vec<u8>>,
    /// A factor of every score.
    pub(crate) score: f64,
    /// `None` stands for the default list.
    pub(crate) stop_words: Option<BTreeSet<Vec<u8>>>,
    pub(crate) fields: Vec<Field>,
    /// Whether it asks for SKIPINITIALSCAN. The earlier keys are indexed all the same.
    pub excludes_earlier_keys: bool,
    /// The position of each field, by its name.
    positions: BTreeMap<Vec<u8>, usize>,
}

/// One field of the schema.
#[derive(Debug)]
pub(crate) struct Field {
    /// A hash's field, or a JSON path.
    pub(crate) path: Vec<u8>,
    /// What queries call it.
    pub(crate) name: Vec<u8>,
    pub(crate) kind: FieldKind,
    pub(crate) is_sortable: bool,
    /// Whether SORTBY ignores the case of its values.
    pub(crate) sorts_folded: bool,
    /// False after NOINDEX: it matches no query.
    pub(crate) is_searchable: bool,
    pub(crate) indexes_empty: bool,
    pub(crate) indexes_missing: bool,
    /// WITHSUFFIXTRIE changes no result. Only FT.INFO reports it.
    pub(crate) has_suffix_trie: bool,
}

/// The type of a field, with the options of that type.
#[derive(Debug)]
pub(crate) enum FieldKind {
    Tag { separator: Option<u8>, is_case_sensitive: bool },
    Text { weight: f64, is_stemmed: bool },
    Numeric,
    Geo,
    Vector(VectorSpec),
}

impl IndexDefinition {
    /// Parses the arguments of FT.CREATE, from the name of the index on.
    ///
    /// # Errors
    /// They are invalid, exceed a limit, or name an option that is not supported.
    pub fn parse(args: &[&[u8]]) -> Result<IndexDefinition, SearchError> {
        let [name, options @ ..] = args else { return Err(wrong_arity("FT.CREATE")) };
        if options.len() < 3 {
            return Err(wrong_arity("FT.CREATE"));
        }
        if args.iter().map(|arg| arg.len() + 1).sum::<usize>() > DEFINITION_SIZE_MAX {
            return Err(SearchError(format!(
                "The definition of an index is limited to {DEFINITION_SIZE_MAX} bytes"
            )));
        }
        let mut definition = IndexDefinition {
            name: name.to_vec(),
            key_type: KeyType::Hash,
            prefixes: Vec::new(),
            score: 1.0,
            stop_words: None,
            excludes_earlier_keys: false,
            fields: Vec::new(),
            positions: BTreeMap::new(),
        };
        let mut args = Arguments::new(options);
        while !args.accept("SCHEMA") {
            definition.read_option(&mut args)?;
        }
        while let Some(path) = args.next() {
            definition.add(Field::parse(path, definition.key_type, &mut args)?)?;
        }
        if definition.fields.is_empty() {
            return Err(SearchError::new("Fields arguments are missing"));
        }
        if definition.prefixes.is_empty() {
            definition.prefixes.push(Vec::new());
        }
        Ok(definition)
    }

    /// The name of the index.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// The type of the keys that it covers.
    pub fn key_type(&self) -> KeyType {
        self.key_type
    }

    /// It covers the keys that start with one of these. There is at least one.
    pub fn prefixes(&self) -> &[Vec<u8>] {
        &self.prefixes
    }

    /// The names or paths that it reads from a document. One may occur twice.
    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        self.fields.iter().map(|field| &field.path[..])
    }

    /// The field that queries call `name`, and its position in the schema.
    pub(crate) fn field(&self, name: &[u8]) -> Option<(usize, &Field)> {
        self.positions.get(name).map(|&position| (position, &self.fields[position]))
    }

    /// `word` is in lower case.
    pub(crate) fn is_stop_word(&self, word: &[u8]) -> bool {
        match &self.stop_words {
            Some(words) => words.contains(word),
            None => is_default_stop_word(word),
        }
    }

    fn read_option(&mut self, args: &mut Arguments<'_>) -> Result<(), SearchError> {
        if let Some(option) = args.accept_any(&UNSUPPORTED_OPTIONS) {
            return Err(unsupported(option));
        }
        let option = args.next().ok_or_else(|| SearchError::new("No schema found"))?;
        match &option.to_ascii_uppercase()[..] {
            b"ON" if args.accept("HASH") => self.key_type = KeyType::Hash,
            b"ON" if args.accept("JSON") => self.key_type = KeyType::Json,
            b"ON" => {
                let key_type = quoted(args.value("ON")?);
                return Err(SearchError(format!("Invalid rule type: {key_type}")));
            }
            b"PREFIX" => {
                self.prefixes = args.list("PREFIX")?.iter().map(|it| it.to_vec()).collect();
            }
            b"SCORE" => match args.number("SCORE") {
                Ok(score @ 0.0..=1.0) => self.score = score,
                _ => return Err(SearchError::new("Invalid score")),
            },
            b"STOPWORDS" => {
                let mut words: Vec<_> =
                    args.list("STOPWORDS")?.iter().map(|it| it.to_vec()).collect();
                words.iter_mut().for_each(fold_case);
                self.stop_words = Some(words.into_iter().collect());
            }
            b"LANGUAGE" => require_english(args)?,
            // All replicas must hold the same documents.
            b"SKIPINITIALSCAN" => self.excludes_earlier_keys = true,
            // TEXT fields have no limit of their own.
            b"MAXTEXTFIELDS" => {}
            _ => return Err(SearchError(format!("Unknown argument `{}`", quoted(option)))),
        }
        Ok(())
    }

    fn add(&mut self, field: Field) -> Result<(), SearchError> {
        if self.fields.len() == FIELDS_MAX {
            return Err(SearchError(format!("Schema is limited to {FIELDS_MAX} fields")));
        }
        if self.positions.insert(field.name.clone(), self.fields.len()).is_some() {
            let name = quoted(&field.name);
            return Err(SearchError(format!("Duplicate field in schema - {name}")));
        }
        self.fields.push(field);
        Ok(())
    }
}

impl Field {
    fn parse(
        path: &[u8],
        key_type: KeyType,
        args: &mut Arguments<'_>,
    ) -> Result<Field, SearchError> {
        let name = if args.accept("AS") { args.value("AS")? } else { path };
        if key_type == KeyType::Json
            && let Err(error) = JsonPath::parse(path, &WorkBudget::default())
        {
            return Err(SearchError(format!("Invalid JSONPath '{}': {error}", quoted(path))));
        }
        let mut field = Field {
            path: path.to_vec(),
            name: name.to_vec(),
            kind: FieldKind::parse(name, key_type, args)?,
            is_sortable: false,
            sorts_folded: false,
            is_searchable: true,
            indexes_empty: false,
            indexes_missing: false,
            has_suffix_trie: false,
        };
        while field.read_type_option(args)? || field.read_index_flag(args) {}
        // From here on, a word such as `weight` is the name of the next field.
        loop {
            if args.accept("SORTABLE") {
                field.is_sortable = true;
                field.sorts_folded = !args.accept("UNF")
                    && key_type == KeyType::Hash
                    && matches!(
                        field.kind,
                        FieldKind::Text { .. } | FieldKind::Tag { is_case_sensitive: false, .. }
                    );
            } else if args.accept("NOINDEX") {
                field.is_searchable = false;
            } else if !field.read_index_flag(args) {
                return Ok(field);
            }
        }
    }

    /// Returns whether the next argument was an option of the field's type.
    fn read_type_option(&mut self, args: &mut Arguments<'_>) -> Result<bool, SearchError> {
        match &mut self.kind {
            FieldKind::Tag { separator, .. } if args.accept("SEPARATOR") => {
                let text = args.value("SEPARATOR")?;
                let &[byte] = text else {
                    return Err(SearchError(format!(
                        "Tag separator must be a single character. Got `{}`",
                        quoted(text)
                    )));
                };
                *separator = Some(byte);
            }
            FieldKind::Tag { is_case_sensitive, .. } if args.accept("CASESENSITIVE") => {
                *is_case_sensitive = true;
            }
            FieldKind::Text { weight, .. } if args.accept("WEIGHT") => {
                *weight = args.number("weight")?;
                if !weight.is_finite() || *weight < 0.0 {
                    return Err(SearchError::new("WEIGHT must be finite and not negative"));
                }
            }
            FieldKind::Text { is_stemmed, .. } if args.accept("NOSTEM") => *is_stemmed = false,
            FieldKind::Text { .. } if args.accept("PHONETIC") => {
                return Err(unsupported("PHONETIC"));
            }
            FieldKind::Tag { .. } | FieldKind::Text { .. } if args.accept("WITHSUFFIXTRIE") => {
                self.has_suffix_trie = true;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns whether the next argument was INDEXMISSING or INDEXEMPTY.
    fn read_index_flag(&mut self, args: &mut Arguments<'_>) -> bool {
        match self.kind {
            _ if args.accept("INDEXMISSING") => self.indexes_missing = true,
            FieldKind::Tag { .. } | FieldKind::Text { .. } if args.accept("INDEXEMPTY") => {
                self.indexes_empty = true;
            }
            _ => return false,
        }
        true
    }
}

impl FieldKind {
    fn parse(
        name: &[u8],
        key_type: KeyType,
        args: &mut Arguments<'_>,
    ) -> Result<FieldKind, SearchError> {
        let Some(kind) = args.next() else {
            return Err(SearchError(format!("Field `{}` does not have a type", quoted(name))));
        };
        Ok(match &kind.to_ascii_uppercase()[..] {
            b"TAG" => FieldKind::Tag {
                separator: (key_type == KeyType::Hash).then_some(b','),
                is_case_sensitive: false,
            },
            b"TEXT" => FieldKind::Text { weight: 1.0, is_stemmed: true },
            b"NUMERIC" => FieldKind::Numeric,
            b"GEO" => FieldKind::Geo,
            b"VECTOR" if args.accept("SVS-VAMANA") => return Err(unsupported("SVS-VAMANA")),
            b"VECTOR" => {
                let (spec, used) = VectorSpec::parse(args.rest())?;
                *args = Arguments::new(&args.rest()[used..]);
                FieldKind::Vector(spec)
            }
            b"GEOSHAPE" => return Err(unsupported("GEOSHAPE")),
            _ => {
                let name = quoted(name);
                return Err(SearchError(format!("Invalid field type for field `{name}`")));
            }
        })
    }
}
