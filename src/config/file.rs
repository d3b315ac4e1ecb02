//! Reads the TOML configuration file. Each setting has the name of its flag; members may also be
//! tables.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::descriptor::{SettingDescriptor, find_setting};
use super::encoding::line_at;
use super::error::ConfigError;
use super::redaction::{HIDDEN, may_contain_secret};
use super::suggest::suggest;

/// A setting read from the file.
pub(super) struct FileSetting {
    pub(super) descriptor: &'static SettingDescriptor,
    pub(super) text: String,
    /// Its line number, from 1.
    pub(super) line: usize,
}

/// Reads all settings from `text`, the content of the file at `path`, each at most once.
pub(super) fn read(path: &Path, text: &str) -> Result<Vec<FileSetting>, ConfigError> {
    let table = DeTable::parse(text)
        .map_err(|why| ConfigError::NotToml(path.into(), syntax_error(text, &why)))?;
    let file = ConfigFile { path, text };
    let mut found: BTreeMap<&'static str, (&str, FileSetting)> = BTreeMap::new();
    for (key, value) in table.get_ref() {
        let (name, line) = (key.get_ref().as_ref(), file.line(key));
        let (setting, text) = match (name, value.get_ref()) {
            ("member", DeValue::Array(rows)) => ("members", file.member_list(rows)?),
            (name, value) => (name, scalar(value)),
        };
        let descriptor = find_setting(setting).filter(|descriptor| descriptor.name != "config");
        let descriptor = descriptor.ok_or_else(|| file.unknown(name, line, value.get_ref()))?;
        let entry = FileSetting { descriptor, text, line };
        if let Some((other, FileSetting { text, line: there, .. })) = found.get(descriptor.name)
            && *text != entry.text
        {
            // The table is sorted by name, not by line.
            let (here, there) = ((line, name), (*there, *other));
            let ((first, one), (last, other)) = (here.min(there), here.max(there));
            let why = format!("{one} (line {first}) and {other} are one setting: keep one of them");
            return Err(ConfigError::Line(path.into(), last, why));
        }
        found.insert(descriptor.name, (name, entry));
    }
    Ok(found.into_values().map(|(_, entry)| entry).collect())
}

/// Where the text is not TOML, and why. The parser's own report quotes the line, which may hold a
/// secret.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let line = error.span().map(|span| line_at(text.as_bytes(), span.start.min(text.len())));
    let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
    let hint = non_ascii_space_hint(text).unwrap_or_else(|| {
        "a setting is written name = \"value\" (a redis.conf must not be named *.toml)".to_owned()
    });
    format!("{place}{}; {hint}", error.message())
}

/// Points out a non-ASCII space, as pasted from web pages and word processors. It is invisible, and
/// invalid in TOML.
fn non_ascii_space_hint(text: &str) -> Option<String> {
    let is_odd = |letter: char| letter.is_whitespace() && !letter.is_ascii();
    let line = line_at(text.as_bytes(), text.find(is_odd)?);
    Some(format!("line {line} has a non-ASCII space: retype it"))
}

struct ConfigFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl ConfigFile<'_> {
    fn line<T>(&self, part: &Spanned<T>) -> usize {
        line_at(self.text.as_bytes(), part.span().start)
    }

    fn unknown(&self, name: &str, line: usize, value: &DeValue<'_>) -> ConfigError {
        let hint = match (suggest(name), value) {
            (_, DeValue::Table(_)) => {
                "; settings must be at the top level, not in a table".to_owned()
            }
            (Some(row), _) => format!("; did you mean {}?", row.name),
            (None, _) => String::new(),
        };
        let name = if may_contain_secret(name) { HIDDEN } else { name };
        ConfigError::Line(self.path.into(), line, format!("{name} is not a setting{hint}"))
    }

    /// `[[member]]` tables as the text of `--members`.
    fn member_list(&self, rows: &[Spanned<DeValue<'_>>]) -> Result<String, ConfigError> {
        let members: Result<Vec<String>, ConfigError> =
            rows.iter().map(|row| self.member_text(row)).collect();
        Ok(members?.join(","))
    }

    fn member_text(&self, row: &Spanned<DeValue<'_>>) -> Result<String, ConfigError> {
        let Some(table) = row.get_ref().as_table() else {
            let why = "a member must be a [[member]] table with id, host and port".to_owned();
            return Err(ConfigError::Line(self.path.into(), self.line(row), why));
        };
        let [mut id, mut host, mut port, mut options] = [const { String::new() }; 4];
        for (key, value) in table {
            let text = scalar(value.get_ref());
            match key.get_ref().as_ref() {
                "id" => id = format!("{text}="),
                "host" if text.contains(':') => host = format!("[{text}]"),
                "host" => host = text,
                "port" => port = text,
                "peer-port" => options.insert_str(0, &format!("@{text}")),
                key @ ("region" | "zone" | "weight") => options.push_str(&format!(";{key}={text}")),
                other => {
                    let why = format!(
                        "a member has no {other}; valid keys are id, host, port, peer-port, zone, \
                         region and weight"
                    );
                    return Err(ConfigError::Line(self.path.into(), self.line(key), why));
                }
            }
        }
        let port = if port.is_empty() { "6379" } else { &port };
        Ok(format!("{id}{host}:{port}{options}"))
    }
}

/// The value as it would be written in a flag.
fn scalar(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        // An out-of-range number is reported as written.
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| number.to_string(), |number| number.to_string()),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(yes) => if *yes { "yes" } else { "no" }.to_owned(),
        DeValue::Datetime(moment) => moment.to_string(),
        DeValue::Array(rows) => {
            let rows: Vec<String> = rows.iter().map(|row| scalar(row.get_ref())).collect();
            format!("[{}]", rows.join(", "))
        }
        DeValue::Table(_) => "a table".to_owned(),
    }
}
