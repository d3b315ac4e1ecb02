//! The reply to FT.INFO, and the way from such a reply back to FT.CREATE.

use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;

use crate::arguments::quoted;
use crate::definition::{Field, FieldKind, IndexDefinition, KeyType};
use crate::error::SearchError;
use crate::request::ReplyContext;
use crate::statistics::{FieldFailures, IndexStatistics};

/// The entries of `index_definition` that are options of FT.CREATE, besides the prefixes.
const DEFINITION_OPTIONS: [(&str, &str); 7] = [
    ("key_type", "ON"),
    ("filter", "FILTER"),
    ("default_language", "LANGUAGE"),
    ("language_field", "LANGUAGE_FIELD"),
    ("default_score", "SCORE"),
    ("score_field", "SCORE_FIELD"),
    ("payload_field", "PAYLOAD_FIELD"),
];

const GC_FIGURES: [&str; 7] = [
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];

/// Some clients read the entries by position, so all of Redis's are there, in its order. Those that
/// describe its internals are 0.
pub(crate) fn write_info(
    definition: &IndexDefinition,
    parts: &[IndexStatistics],
    context: &ReplyContext<'_>,
    out: &mut Reply,
) {
    let statistics = IndexStatistics::sum(parts, definition.fields.len());
    let mut failures = FieldFailures::default();
    statistics.failures.iter().for_each(|field| failures.add(field));
    out.map(35 + usize::from(definition.stop_words.is_some()));
    write_definition(definition, out);
    write_sizes(&statistics, out);
    write_count("hash_indexing_failures", failures.count, out);
    write_figure("total_indexing_time", 0.0, out);
    write_count("indexing", (context.indexed_share < 1.0).into(), out);
    write_figure("percent_indexed", context.indexed_share, out);
    write_count("number_of_uses", 0, out);
    write_count("cleaning", 0, out);
    out.simple("gc_stats");
    out.map(GC_FIGURES.len());
    GC_FIGURES.iter().for_each(|name| write_figure(name, 0.0, out));
    out.simple("cursor_stats");
    out.map(4);
    for name in ["global_idle", "global_total", "index_capacity"] {
        write_count(name, 0, out);
    }
    write_count("index_total", context.open_cursors as u64, out);
    if let Some(words) = &definition.stop_words {
        out.simple("stopwords_list");
        out.array(words.len());
        words.iter().for_each(|word| out.bulk(word));
    }
    out.simple("dialect_stats");
    out.map(4);
    (1..=4).for_each(|dialect| write_count(&format!("dialect_{dialect}"), 0, out));
    write_failures(&failures, out);
    out.simple("field statistics");
    out.array(definition.fields.len());
    for (field, failures) in definition.fields.iter().zip(&statistics.failures) {
        out.map(3);
        write_names(field, out);
        write_failures(failures, out);
    }
    // Redis has no such entry.
    out.simple("vector_search");
    out.simple("exact scan, also for HNSW");
}

/// Writes 19 pairs.
fn write_sizes(statistics: &IndexStatistics, out: &mut Reply) {
    let &IndexStatistics { documents, terms, records, memory, vector_memory, .. } = statistics;
    let megabytes = |size: u64| size as f64 / f64::from(1 << 20);
    let inverted_size = memory.saturating_sub(vector_memory);
    write_count("num_docs", documents, out);
    write_count("max_doc_id", documents, out);
    write_count("num_terms", terms, out);
    write_count("num_records", records, out);
    write_figure("inverted_sz_mb", megabytes(inverted_size), out);
    write_figure("vector_index_sz_mb", megabytes(vector_memory), out);
    write_count("total_inverted_index_blocks", 0, out);
    for (name, figure) in [
        ("offset_vectors_sz_mb", 0.0),
        ("doc_table_size_mb", 0.0),
        ("sortable_values_size_mb", 0.0),
        ("key_table_size_mb", 0.0),
        ("tag_overhead_sz_mb", 0.0),
        ("text_overhead_sz_mb", 0.0),
        ("total_index_memory_sz_mb", megabytes(memory)),
        ("geoshapes_sz_mb", 0.0),
        ("records_per_doc_avg", records as f64 / documents.max(1) as f64),
        ("bytes_per_record_avg", inverted_size as f64 / records.max(1) as f64),
        ("offsets_per_term_avg", 0.0),
        ("offset_bits_per_record_avg", 0.0),
    ] {
        write_figure(name, figure, out);
    }
}

fn write_figure(name: &str, figure: f64, out: &mut Reply) {
    out.simple(name);
    out.double(figure);
}

fn write_count(name: &str, count: u64, out: &mut Reply) {
    out.simple(name);
    out.integer(i64::try_from(count).unwrap_or(i64::MAX));
}

/// A status line as in Redis, unless that would change the text.
fn write_text(text: &[u8], out: &mut Reply) {
    if text.iter().any(u8::is_ascii_control) { out.bulk(text) } else { out.status(text) }
}

/// Writes four pairs.
fn write_definition(definition: &IndexDefinition, out: &mut Reply) {
    out.simple("index_name");
    write_text(definition.name(), out);
    out.simple("index_options");
    out.array(0);
    out.simple("index_definition");
    out.map(3);
    out.simple("key_type");
    out.simple(if definition.key_type() == KeyType::Hash { "HASH" } else { "JSON" });
    out.simple("prefixes");
    out.array(definition.prefixes().len());
    definition.prefixes().iter().for_each(|prefix| write_text(prefix, out));
    out.simple("default_score");
    out.double(definition.score);
    out.simple("attributes");
    out.array(definition.fields.len());
    definition.fields.iter().for_each(|field| write_field(field, out));
}

fn write_names(field: &Field, out: &mut Reply) {
    out.simple("identifier");
    write_text(&field.path, out);
    out.simple("attribute");
    write_text(&field.name, out);
}

fn write_field(field: &Field, out: &mut Reply) {
    let flags = [
        ("CASESENSITIVE", matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. })),
        ("SORTABLE", field.is_sortable),
        ("UNF", field.is_sortable && !field.sorts_folded && !matches!(field.kind, FieldKind::Geo)),
        ("NOSTEM", matches!(field.kind, FieldKind::Text { is_stemmed: false, .. })),
        ("NOINDEX", !field.is_searchable),
        ("WITHSUFFIXTRIE", field.has_suffix_trie),
        ("INDEXEMPTY", field.indexes_empty),
        ("INDEXMISSING", field.indexes_missing),
    ];
    let flags: Vec<_> =
        flags.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect();
    let (type_name, option_pairs) = match &field.kind {
        FieldKind::Tag { .. } => ("TAG", 1),
        FieldKind::Text { .. } => ("TEXT", 1),
        FieldKind::Numeric => ("NUMERIC", 0),
        FieldKind::Geo => ("GEO", 0),
        FieldKind::Vector(spec) => ("VECTOR", spec.info_pairs()),
    };
    match out.protocol {
        Protocol::Resp2 => out.array(2 * (3 + option_pairs) + flags.len()),
        Protocol::Resp3 => out.map(4 + option_pairs),
    }
    write_names(field, out);
    out.simple("type");
    out.simple(type_name);
    match &field.kind {
        FieldKind::Tag { separator, .. } => {
            out.simple("SEPARATOR");
            write_text(separator.as_slice(), out);
        }
        FieldKind::Text { weight, .. } => {
            out.simple("WEIGHT");
            out.double(*weight);
        }
        FieldKind::Vector(spec) => spec.write_info(out),
        FieldKind::Numeric | FieldKind::Geo => {}
    }
    if out.protocol == Protocol::Resp3 {
        out.simple("flags");
        out.array(flags.len());
    }
    flags.iter().for_each(|flag| out.simple(flag));
}

fn write_failures(failures: &FieldFailures, out: &mut Reply) {
    out.simple("Index Errors");
    out.map(3);
    write_count("indexing failures", failures.count, out);
    out.simple("last indexing error");
    write_text(if failures.count > 0 { &failures.last.error } else { b"N/A" }, out);
    out.simple("last indexing error key");
    out.bulk(if failures.count > 0 { &failures.last.key } else { b"N/A" });
}

/// The arguments of FT.CREATE, from the name of the index on, for a RESP2 reply to FT.INFO.
///
/// They keep what is not supported, so that [`IndexDefinition::parse`] refuses it by name.
///
/// # Errors
/// The reply lacks a part of the definition.
pub fn create_args_of(info: &RespValue) -> Result<Vec<Vec<u8>>, SearchError> {
    let required = |pairs, name| entry(pairs, name).ok_or_else(|| incomplete(name));
    let info = items(info)?;
    let rule = items(required(info, "index_definition")?)?;
    let mut args = vec![text(required(info, "index_name")?)?];
    for (name, option) in DEFINITION_OPTIONS {
        if let Some(value) = entry(rule, name) {
            args.extend([option.into(), text(value)?]);
        }
    }
    if entry(rule, "indexes_all").map(text).transpose()?.is_some_and(|it| it == b"true") {
        args.extend(["INDEXALL".into(), "ENABLE".into()]);
    }
    args.extend(counted("PREFIX", texts(required(rule, "prefixes")?)?));
    if let Some(words) = entry(info, "stopwords_list") {
        args.extend(counted("STOPWORDS", texts(words)?));
    }
    args.extend(texts(required(info, "index_options")?)?);
    args.push("SCHEMA".into());
    for field in items(required(info, "attributes")?)? {
        add_field_args(&texts(field)?, &mut args)?;
    }
    Ok(args)
}

fn add_field_args(field: &[Vec<u8>], args: &mut Vec<Vec<u8>>) -> Result<(), SearchError> {
    let [_, path, _, name, _, kind, rest @ ..] = field else {
        return Err(incomplete("attributes"));
    };
    args.extend([path.clone(), "AS".into(), name.clone(), kind.clone()]);
    let (mut rest, mut vector_options, mut last_flags) = (rest, Vec::new(), Vec::new());
    let mut has_algorithm = false;
    while let Some(word) = rest.split_off_first() {
        let mut value = || rest.split_off_first().cloned().ok_or_else(|| incomplete(&quoted(word)));
        match &word.to_ascii_uppercase()[..] {
            b"WEIGHT" | b"SEPARATOR" => {
                let value = value()?;
                if !value.is_empty() {
                    args.extend([word.clone(), value]);
                }
            }
            b"ALGORITHM" => {
                args.push(value()?);
                has_algorithm = true;
            }
            b"DATA_TYPE" => vector_options.extend(["TYPE".into(), value()?]),
            b"SORTABLE" | b"UNF" | b"NOINDEX" => last_flags.push(word.clone()),
            b"INDEXMISSING" if has_algorithm => last_flags.push(word.clone()),
            option if has_algorithm => vector_options.extend([option.to_vec(), value()?]),
            _ => args.push(word.clone()),
        }
    }
    if has_algorithm {
        args.push(vector_options.len().to_string().into());
        args.append(&mut vector_options);
    } else if kind == b"VECTOR" {
        return Err(incomplete("algorithm"));
    }
    args.append(&mut last_flags);
    Ok(())
}

fn counted(option: &str, list: Vec<Vec<u8>>) -> impl Iterator<Item = Vec<u8>> + use<> {
    [option.into(), list.len().to_string().into()].into_iter().chain(list)
}

fn incomplete(what: &str) -> SearchError {
    SearchError(format!("The reply to FT.INFO has no valid `{what}`"))
}

/// The value after `name`, in a list of names and values.
fn entry<'a>(pairs: &'a [RespValue], name: &str) -> Option<&'a RespValue> {
    let is_named = |pair: &&[RespValue; 2]| text(&pair[0]).is_ok_and(|it| it == name.as_bytes());
    pairs.as_chunks().0.iter().find(is_named).map(|pair| &pair[1])
}

fn items(value: &RespValue) -> Result<&[RespValue], SearchError> {
    match value {
        RespValue::Array(items) => Ok(items),
        _ => Err(SearchError::new("The reply to FT.INFO has another value in place of an array")),
    }
}

fn text(value: &RespValue) -> Result<Vec<u8>, SearchError> {
    match value {
        RespValue::Bulk(text) | RespValue::Simple(text) => Ok(text.to_vec()),
        RespValue::Integer(integer) => Ok(integer.to_string().into()),
        _ => Err(SearchError::new("The reply to FT.INFO has another value in place of a string")),
    }
}

fn texts(value: &RespValue) -> Result<Vec<Vec<u8>>, SearchError> {
    items(value)?.iter().map(text).collect()
}
