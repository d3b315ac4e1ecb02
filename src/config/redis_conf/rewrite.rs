//! CONFIG REWRITE for a `redis.conf`: changes the lines of the given settings, and no others.
//!
//! Included files are never changed. Invariant: the new text is returned only if reading it, with
//! its includes, gives the new values.

use std::path::Path;

use crate::descriptor::SettingDescriptor;

use super::PATH_SETTINGS;
use super::directives::setting_of;
use super::syntax::{lines, quote};
use super::users::password_hash;

/// `text`, the content of the file at `path`, with these values.
pub(crate) fn with_values<'a>(
    path: &Path,
    text: &str,
    values: &[(&'a SettingDescriptor, String)],
) -> Result<String, String> {
    // `appendonly yes` changes nothing here, but makes a Redis without such a file start empty.
    let values = values.iter().filter(|(descriptor, _)| descriptor.name != "appendonly");
    // In the file, a relative path would start at `dir` instead of the working directory.
    let in_file =
        |(descriptor, value): &(&'a SettingDescriptor, String)| match std::path::absolute(value) {
            Ok(path) if PATH_SETTINGS.contains(&descriptor.name) => {
                (*descriptor, path.display().to_string())
            }
            _ => (*descriptor, value.clone()),
        };
    let values: Vec<_> = values.map(in_file).collect();
    let mut file = EditedFile::parse(text)?;
    for (descriptor, value) in &values {
        file.set(descriptor.name, value);
    }
    let text = file.into_text();
    let conf = super::read(path, &text, true).map_err(|why| why.to_string())?;
    for (descriptor, value) in &values {
        // The output limits of several lines are read as one text.
        let read = conf.settings.get(descriptor.name).map(|given| &given.text);
        if !read.is_some_and(|read| read == value || read.ends_with(&format!(" {value}"))) {
            return Err(format!("an included file overrides {}", descriptor.name));
        }
    }
    Ok(text)
}

struct EditedLine {
    text: String,
    words: Vec<String>,
}

struct EditedFile<'a> {
    byte_order_mark: &'a str,
    lines: Vec<EditedLine>,
    newline: &'static str,
}

impl EditedFile<'_> {
    fn parse(text: &str) -> Result<EditedFile<'_>, String> {
        let mut edited = Vec::new();
        for line in lines(text) {
            let words = line.words().map_err(|why| format!("line {}: {why}", line.number))?;
            edited.push(EditedLine { text: line.text.to_owned(), words });
        }
        let size: usize = edited.iter().map(|line| line.text.len()).sum();
        let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
        Ok(EditedFile { byte_order_mark: &text[..text.len() - size], lines: edited, newline })
    }

    fn into_text(self) -> String {
        let lines = self.lines.iter().map(|line| &*line.text);
        std::iter::once(self.byte_order_mark).chain(lines).collect()
    }

    fn line(&self, words: Vec<String>) -> EditedLine {
        let quoted: Vec<String> = words.iter().map(|word| quote(word)).collect();
        EditedLine { text: quoted.join(" ") + self.newline, words }
    }

    /// Replaces the lines of the setting `name`. The new ones take the place of the last, or go to
    /// the end if a later `include` might override them.
    fn set(&mut self, name: &'static str, value: &str) {
        let is_by_class = name == "client-output-buffer-limit";
        let is_replaced = |line: &EditedLine| match &line.words[..] {
            // Kvorum has no value for this class, and Redis needs it after a move back.
            [_, class, _, _, _] if is_by_class && is_replica_class(class) => false,
            words => words.first().is_some_and(|first| setting_of(first) == Some(name)),
        };
        let is_include =
            |line: &EditedLine| line.words.first().is_some_and(|first| first == "include");
        let is_overriding = |line: &EditedLine| {
            is_include(line)
                || line.words.first().is_some_and(|first| setting_of(first) == Some(name))
        };
        let last = self.lines.iter().rposition(is_replaced);
        // An older Redis may know the setting only by the name that the file uses.
        let written = last.map_or(name, |last| &self.lines[last].words[0]).to_owned();
        let mut at = match last {
            Some(last) if !self.lines[last + 1..].iter().any(is_overriding) => last,
            _ => self.lines.len(),
        };
        at -= self.lines[..at].iter().filter(|line| is_replaced(line)).count();
        self.lines.retain(|line| !is_replaced(line));
        if let Some(before) = self.lines[..at].last_mut().filter(|line| !line.text.ends_with('\n'))
        {
            before.text.push_str(self.newline);
        }
        let args: Vec<&str> = if is_by_class { value.split(' ').collect() } else { vec![value] };
        for args in args.chunks(4).rev() {
            let words = std::iter::once(&*written).chain(args.iter().copied());
            self.lines.insert(at, self.line(words.map(str::to_owned).collect()));
        }
        if name == "requirepass" {
            self.set_user_password(value);
        }
    }

    /// Keeps a `user default` line in step with `requirepass`, which it would override.
    fn set_user_password(&mut self, password: &str) {
        let login = match password {
            "" => "nopass".to_owned(),
            _ => format!("#{}", password_hash(password)),
        };
        let is_login =
            |rule: &str| rule.eq_ignore_ascii_case("nopass") || rule.starts_with(['>', '#']);
        for at in 0..self.lines.len() {
            let words = &self.lines[at].words;
            if matches!(&words[..], [first, name, ..] if first == "user" && name == "default") {
                let rules = words.iter().map(|rule| if is_login(rule) { &login } else { rule });
                self.lines[at] = self.line(rules.cloned().collect());
            }
        }
    }
}

fn is_replica_class(class: &str) -> bool {
    class.eq_ignore_ascii_case("replica") || class.eq_ignore_ascii_case("slave")
}
