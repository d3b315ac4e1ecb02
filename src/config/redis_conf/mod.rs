//! Reads a `redis.conf` of Redis or Valkey as settings.
//!
//! ```text
//!  file, includes ─► syntax.rs ─► directives ─► directives.rs ─┬► a setting; the last line wins
//!                                                              ├► ignored, and listed in the log
//!                                                              └► refused, with its line
//! ```
//!
//! Invariants: no directive that restricts access is ignored, and no message quotes the arguments
//! of a directive that may hold a password.

mod directives;
pub(super) mod rewrite;
mod syntax;
mod users;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml::de::DeTable;

use super::descriptor::find_setting;
use super::error::{ConfigError, SettingSource};
use super::given::GivenSetting;
use super::suggest::suggest;
use directives::{DirectiveKind, classify};
use syntax::Directive;
use users::DefaultUser;

/// Where Redis kept its data, according to `redis.conf`. Each field has Redis's default otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RedisFiles {
    /// `dir`, even if `--data-dir` overrides it as the data directory.
    pub dir: Option<PathBuf>,
    /// The RDB file in that directory.
    pub dbfilename: String,
    /// The directory of the append-only files in it.
    pub appenddirname: String,
    /// The append-only file of Redis 6, and the prefix of the later ones' names.
    pub appendfilename: String,
    /// Whether Redis loads the append-only files instead of the RDB file; `None` without a
    /// `redis.conf`.
    pub appendonly: Option<bool>,
}

impl Default for RedisFiles {
    fn default() -> RedisFiles {
        RedisFiles {
            dir: None,
            dbfilename: "dump.rdb".to_owned(),
            appenddirname: "appendonlydir".to_owned(),
            appendfilename: "appendonly.aof".to_owned(),
            appendonly: None,
        }
    }
}

/// What a `redis.conf` means.
#[derive(Debug, Default)]
pub(super) struct RedisConf {
    /// By setting name.
    pub(super) settings: BTreeMap<&'static str, GivenSetting>,
    pub(super) files: RedisFiles,
    /// Warnings, one log line each.
    pub(super) remarks: Vec<String>,
}

/// Redis's defaults for who may connect, which a file without these lines relies on.
const REDIS_DEFAULTS: [(&str, &str); 2] = [("bind", "* -::*"), ("protected-mode", "yes")];

/// Settings that name a file. Redis resolves these in `dir`, its working directory.
const PATH_SETTINGS: [&str; 9] = [
    "aclfile",
    "audit-log",
    "unixsocket",
    "tls-cert-file",
    "tls-key-file",
    "tls-ca-cert-file",
    "tls-ca-cert-dir",
    "tls-client-cert-file",
    "tls-client-key-file",
];

/// Whether a configuration file is in Redis's form. Valid TOML never is, nor is a `.toml` file with
/// a missing `=`. Otherwise the first setting decides.
pub(super) fn is_redis_conf(path: &Path, text: &str) -> bool {
    if path.extension().is_some_and(|extension| extension == "toml") || DeTable::parse(text).is_ok()
    {
        return false;
    }
    syntax::lines(text).find(|line| !line.is_comment()).is_some_and(|first| {
        let line = first.text.trim_start();
        let after_name = line.trim_start_matches(|c: char| c != '=' && !c.is_whitespace());
        !line.starts_with('[') && !after_name.trim_start().starts_with('=')
    })
}

/// Reads `text`, the content of the file at `path`, and the files that it includes. `has_peers`
/// says whether flags or variables make this node part of a cluster.
pub(super) fn read(path: &Path, text: &str, has_peers: bool) -> Result<RedisConf, ConfigError> {
    let all = syntax::read_directives(path, text)?;
    let has_peers = has_peers || all.iter().any(|one| matches!(&*one.name, "members" | "join"));
    let mut reader = ConfReader::default();
    reader.conf.files.appendonly = Some(false);
    for directive in &all {
        reader.apply(directive)?;
    }
    reader.finish(path, has_peers)
}

/// The state between the directives of a file.
#[derive(Default)]
struct ConfReader<'a> {
    conf: RedisConf,
    /// The names of the ignored directives, each once, in the order of the file.
    ignored: Vec<&'a str>,
    /// The last line of each directive that a later line may override or that depends on others.
    deferred: BTreeMap<&'a str, (&'a Directive, DirectiveKind)>,
    default_user: Option<(&'a Directive, DefaultUser)>,
}

impl<'a> ConfReader<'a> {
    fn apply(&mut self, directive: &'a Directive) -> Result<(), ConfigError> {
        match classify(&directive.name) {
            Some(DirectiveKind::Setting(name)) => self.apply_setting(name, directive)?,
            Some(DirectiveKind::Translated(name, translate)) => {
                if let Some(text) =
                    translate(directive.value()?).map_err(|why| directive.error(why))?
                {
                    self.set(name, text, directive.source());
                }
            }
            Some(DirectiveKind::DataFile) => self.apply_data_file(directive)?,
            Some(DirectiveKind::User) => match DefaultUser::parse(directive) {
                Some(user) => self.default_user = Some((directive, user)),
                None => self.add_user(directive)?,
            },
            Some(DirectiveKind::Refused(why)) => return Err(directive.error(why)),
            Some(DirectiveKind::Ignored) => self.ignore(directive),
            Some(kind) => {
                // `slaveof` is overridden by a later `replicaof no one`.
                let name = if directive.name == "slaveof" { "replicaof" } else { &directive.name };
                self.deferred.insert(name, (directive, kind));
            }
            None => return Err(unknown(directive)),
        }
        Ok(())
    }

    fn apply_setting(&mut self, name: &str, directive: &Directive) -> Result<(), ConfigError> {
        let text = match name {
            "bind" => directives::bind_list(&directive.args),
            // Each line sets one class of clients.
            "client-output-buffer-limit" if directive.args.len() != 1 => {
                let earlier = self.conf.settings.get(name).map(|given| &given.text);
                let earlier = earlier.filter(|text| text.contains(' '));
                earlier.into_iter().chain(&directive.args).cloned().collect::<Vec<_>>().join(" ")
            }
            _ => directive.value()?.to_owned(),
        };
        self.set(name, text, directive.source());
        Ok(())
    }

    fn apply_data_file(&mut self, directive: &'a Directive) -> Result<(), ConfigError> {
        let (files, value) = (&mut self.conf.files, directive.value()?);
        let file_name = || match value.is_empty() || value.contains('/') || value == ".." {
            true => Err(directive.error("must be a file name, not a path")),
            false => Ok(value.to_owned()),
        };
        match &*directive.name {
            "dbfilename" => files.dbfilename = file_name()?,
            "appenddirname" => files.appenddirname = file_name()?,
            "appendfilename" => files.appendfilename = file_name()?,
            "appendonly" => {
                let is_on = super::parse::yes_no(value);
                files.appendonly =
                    Some(is_on.map_err(|why| directive.error(&why.startup_message))?);
            }
            _ => {
                let dir = files.dir.take().unwrap_or_default().join(value);
                files.dir = Some(dir.clone());
                self.set("data-dir", dir.display().to_string(), directive.source());
            }
        }
        Ok(())
    }

    fn add_user(&mut self, directive: &Directive) -> Result<(), ConfigError> {
        let earlier = self.conf.settings.remove("acl-users").map(|given| given.text + "\n");
        let lines = earlier.unwrap_or_default() + &users::acl_line(directive)?;
        self.set("acl-users", lines, directive.source());
        Ok(())
    }

    fn set(&mut self, name: &str, text: String, origin: SettingSource) {
        let descriptor = find_setting(name).expect("the name of a setting");
        self.conf.settings.insert(descriptor.name, GivenSetting { descriptor, text, origin });
    }

    fn ignore(&mut self, directive: &'a Directive) {
        if !self.ignored.contains(&&*directive.name) {
            self.ignored.push(&directive.name);
        }
    }

    fn finish(mut self, path: &Path, has_peers: bool) -> Result<RedisConf, ConfigError> {
        for (directive, kind) in std::mem::take(&mut self.deferred).into_values() {
            match kind {
                _ if directive.name == "cluster-enabled" && directives::is_off(&directive.args) => {
                    self.set(&directive.name, "no".to_owned(), directive.source());
                }
                _ if directives::is_off(&directive.args) => self.ignore(directive),
                DirectiveKind::Switch(why) => return Err(directive.error(why)),
                DirectiveKind::Replication(why) if !has_peers => return Err(directive.error(why)),
                DirectiveKind::Enables(name) => {
                    self.set(name, directive.value()?.to_owned(), directive.source());
                }
                DirectiveKind::Remarked(what) => {
                    let remark =
                        format!("{}: {} is ignored: {what}", path.display(), directive.name);
                    self.conf.remarks.push(remark);
                }
                _ => self.ignore(directive),
            }
        }
        if let Some((directive, user)) = self.default_user.take() {
            let requirepass = self.conf.settings.get("requirepass").map(|given| &*given.text);
            let channels = self.conf.settings.get("acl-pubsub-default");
            let lacks_channels = channels
                .is_some_and(|it| it.text.eq_ignore_ascii_case("resetchannels"))
                && !users::grants_all_channels(directive);
            match user.password(requirepass) {
                _ if lacks_channels => self.add_user(directive)?,
                Ok(Some(password)) => self.set("requirepass", password, directive.source()),
                Ok(None) => {}
                Err(()) => self.add_user(directive)?,
            }
        }
        for (name, text) in REDIS_DEFAULTS {
            if !self.conf.settings.contains_key(name) {
                self.set(name, text.to_owned(), SettingSource::Default);
            }
        }
        let dir = self.conf.files.dir.clone().unwrap_or_default();
        for (name, given) in &mut self.conf.settings {
            if PATH_SETTINGS.contains(name) && !given.text.is_empty() {
                given.text = dir.join(&given.text).display().to_string();
            }
        }
        if !self.ignored.is_empty() {
            let (path, names) = (path.display(), self.ignored.join(", "));
            self.conf
                .remarks
                .push(format!("{path}: these directives have no effect here: {names}"));
        }
        Ok(self.conf)
    }
}

/// The error for an unknown directive. It may be a password that has slipped onto a line of its
/// own, so it is quoted only if it has the form of a directive.
fn unknown(directive: &Directive) -> ConfigError {
    let name = &directive.name;
    let is_plain = name.len() <= 64 && name.bytes().all(|c| c.is_ascii_lowercase() || c == b'-');
    let why = match is_plain && !directive.args.is_empty() {
        false if !name.is_ascii() => {
            "the directive has a non-ASCII character, such as a pasted space: retype it".to_owned()
        }
        false => "this is not a directive of Redis or a setting of Kvorum".to_owned(),
        true => {
            let hint = suggest(name).map(|meant| format!("; did you mean {}?", meant.name));
            let hint = hint.unwrap_or_default();
            format!("{name} is not a directive of Redis or a setting of Kvorum{hint}")
        }
    };
    ConfigError::Line(directive.path.to_path_buf(), directive.line, why)
}

#[cfg(test)]
mod tests;
