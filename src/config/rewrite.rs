//! CONFIG REWRITE: writes settings into the file, and keeps its comments and all other lines.

use std::path::Path;

use toml::de::DeTable;

use kvorum_base::shared_sort::SharedSort;

use super::descriptor::SettingDescriptor;
use super::encoding::CommentedText;
use super::redis_conf;
use super::replace_file::replace_file;

/// Sets these values in the file at `path`. On an error, which names the reason, the file is
/// unchanged unless only the last sync has failed.
pub fn rewrite(path: &Path, values: &[(&SettingDescriptor, String)]) -> Result<(), String> {
    let file = CommentedText::read(path)?;
    let before = &file.text;
    let after = match redis_conf::is_redis_conf(path, before) {
        true => redis_conf::rewrite::with_values(path, before, values)?,
        false => values.iter().try_fold(before.clone(), |text, (descriptor, value)| {
            with_value(text, descriptor, value)
        })?,
    };
    if after == *before {
        return Ok(());
    }
    replace_file(path, &file.encode(&after)).map_err(|why| why.to_string())
}

/// In TOML, replaces the value of a setting under each of its names, or adds a line for it.
fn with_value(
    mut text: String,
    descriptor: &SettingDescriptor,
    value: &str,
) -> Result<String, String> {
    // The parser's own report quotes the line, which may hold a secret.
    let table = DeTable::parse(&text).map_err(|_| "it is no longer valid TOML".to_owned())?;
    let entries = || table.get_ref().iter();
    let mut spans: Vec<_> = entries()
        .filter(|(key, _)| descriptor.names().any(|name| name == key.get_ref()))
        .map(|(_, value)| value.span())
        .collect();
    spans.shared_sort_by_key(|span| span.start);
    // A line after a table's header would belong to that table.
    let line_starts = entries().map(|(key, _)| line_start(&text, key.span().start));
    let first_header = line_starts.filter(|&at| text[at..].trim_start().starts_with('[')).min();
    drop(table);
    let value = toml::Value::from(value).to_string();
    if spans.is_empty() {
        let at = first_header.unwrap_or(text.len());
        let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
        let lead = if at == line_start(&text, at) { "" } else { newline };
        text.insert_str(at, &format!("{lead}{} = {value}{newline}", descriptor.name));
    }
    spans.into_iter().rev().for_each(|span| text.replace_range(span, &value));
    Ok(text)
}

/// The offset of the line that contains `offset`, after any byte order mark.
fn line_start(text: &str, offset: usize) -> usize {
    let first = text.len() - text.trim_start_matches('\u{feff}').len();
    text[..offset].rfind('\n').map_or(first, |end| end + 1)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::super::descriptor::find_setting;
    use super::*;

    fn setting(name: &str) -> &'static SettingDescriptor {
        find_setting(name).expect("a setting")
    }

    #[test]
    fn value_is_replaced_or_added_and_all_else_stays() {
        for (before, after) in [
            ("", "appendfsync = \"no\"\n"),
            ("port = 1", "port = 1\nappendfsync = \"no\"\n"),
            ("# a\nfsync = 'always' # b\nport = 1\n", "# a\nfsync = \"no\" # b\nport = 1\n"),
            ("fsync = 'always'\nappendfsync = 'always'", "fsync = \"no\"\nappendfsync = \"no\""),
            (
                "port = 1\r\n[[member]]\r\nid = 1\r\n[[member]]\r\nid = 2\r\n",
                "port = 1\r\nappendfsync = \"no\"\r\n[[member]]\r\nid = 1\r\n[[member]]\r\nid = 2\r\n",
            ),
            ("\u{feff}[[member]]\n", "\u{feff}appendfsync = \"no\"\n[[member]]\n"),
        ] {
            let rewritten = with_value(before.to_owned(), setting("appendfsync"), "no");
            assert_eq!(rewritten.as_deref(), Ok(after));
        }
        assert!(with_value("port = ".to_owned(), setting("appendfsync"), "no").is_err());
    }

    #[test]
    fn rewritten_file_reads_back_and_keeps_its_mode_and_link() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("real.toml"), dir.path().join("link.toml"));
        fs::write(&real, "").unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o640)).unwrap();
        symlink(&real, &link).unwrap();
        let password = "a \"b\" 'c' \\ \n[d]";
        rewrite(&link, &[(setting("requirepass"), password.to_owned())]).unwrap();
        let read = super::super::file::read(&real, &fs::read_to_string(&real).unwrap()).unwrap();
        assert_eq!(read.iter().map(|one| &one.text[..]).collect::<Vec<_>>(), [password]);
        assert_eq!(fs::metadata(&real).unwrap().mode() & 0o777, 0o640);
        assert!(link.is_symlink() && fs::read_dir(dir.path()).unwrap().count() == 2);
    }
}
