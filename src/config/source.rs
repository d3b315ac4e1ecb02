//! The sources of a setting's text, in order of precedence: flag, environment, file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use clap::ArgMatches;

use super::descriptor::{SettingDescriptor, find_setting};
use super::encoding::CommentedText;
use super::error::{ConfigError, SettingSource};
use super::given::GivenSetting;
use super::redis_conf::{self, RedisFiles};
use super::settings::SETTINGS;
use super::{environment, file};

/// All given settings, each from its source of highest precedence.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SettingSources {
    given: BTreeMap<&'static str, GivenSetting>,
    /// Warnings about input that has no effect, one log line each.
    pub remarks: Vec<String>,
    pub(super) redis_files: RedisFiles,
}

impl SettingSources {
    /// Collects the settings from the flags, the environment and the file that they name.
    pub fn gather(
        flags: &ArgMatches,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<SettingSources, ConfigError> {
        let mut sources = SettingSources::default();
        for descriptor in SETTINGS {
            if let Some(text) = flags.get_one::<String>(descriptor.name) {
                sources.add(descriptor, text.clone(), SettingSource::Flag);
            }
        }
        let environment::EnvironmentSettings { settings, warnings } = environment::read(variables)?;
        sources.remarks = warnings;
        for (descriptor, text) in settings {
            sources.add(descriptor, text, SettingSource::Environment);
        }
        if let Some(config) = sources.get("config") {
            sources.add_file(Path::new(&config.text))?;
        }
        Ok(sources)
    }

    fn add_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let CommentedText { text, .. } =
            CommentedText::read(path).map_err(|why| ConfigError::Unreadable(path.into(), why))?;
        if redis_conf::is_redis_conf(path, &text) {
            let has_peers = self.get("members").or(self.get("join")).is_some();
            let conf = redis_conf::read(path, &text, has_peers)?;
            for GivenSetting { descriptor, text, origin } in conf.settings.into_values() {
                self.add(descriptor, text, origin);
            }
            self.remarks.extend(conf.remarks);
            self.redis_files = conf.files;
            return Ok(());
        }
        let entries = file::read(path, &text)?;
        if entries.is_empty() {
            self.remarks.push(format!("{} holds no setting", path.display()));
        }
        for file::FileSetting { descriptor, text, line } in entries {
            self.add(descriptor, text, SettingSource::File(path.into(), line));
        }
        Ok(())
    }

    /// Builds sources from names and values, as if they were flags.
    ///
    /// # Panics
    /// If a name is not a setting.
    pub fn of<'a>(pairs: impl IntoIterator<Item = (&'a str, String)>) -> SettingSources {
        let mut sources = SettingSources::default();
        for (name, text) in pairs {
            sources.add(
                find_setting(name).expect("the name of a setting"),
                text,
                SettingSource::Flag,
            );
        }
        sources
    }

    /// What was given for `name`.
    pub fn get(&self, name: &str) -> Option<GivenSetting> {
        self.given.get(name).cloned()
    }

    fn add(&mut self, descriptor: &'static SettingDescriptor, text: String, origin: SettingSource) {
        self.given.entry(descriptor.name).or_insert(GivenSetting { descriptor, text, origin });
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `SettingSources`")]
pub use self::SettingSources as Sources;
