//! Setting descriptors, and what is derived from them: the flags and help of `kvorum server`, and
//! the environment variable names.

use clap::{Arg, Command};

use super::error::variable_of;
use super::parse::InvalidValue;
use super::settings::{SETTINGS, Settings};

/// Describes one setting.
#[derive(Debug)]
pub struct SettingDescriptor {
    /// Its name: `--name`, `KVORUM_NAME`, `name = …` in the file, `CONFIG GET name`.
    pub name: &'static str,
    /// An alternative name, accepted wherever the name is.
    pub alias: Option<&'static str>,
    /// Its heading in the help.
    pub group: &'static str,
    /// The placeholder for its value in the help.
    pub value: &'static str,
    /// Its default.
    pub default: SettingDefault,
    /// Its help text.
    pub help: &'static str,
    /// Parses and validates a text, and stores the value.
    pub read: fn(&mut Settings, &str) -> Result<(), InvalidValue>,
    /// Formats the value; empty if it is unset.
    pub print: fn(&Settings) -> String,
    /// Whether `CONFIG SET` can change it at runtime.
    pub is_mutable: bool,
    /// Whether its value must never appear in a log or a flag.
    pub secret: bool,
}

/// The default of a setting.
#[derive(Clone, Copy, Debug)]
pub enum SettingDefault {
    /// A fixed text, parsed like a given value.
    Value(&'static str),
    /// Only a description for the help: the default depends on other settings or on the machine
    /// (see [`super::resolve`]), or there is none.
    Described(&'static str),
}

impl SettingDescriptor {
    /// Its environment variable.
    pub fn variable(&self) -> String {
        variable_of(self.name)
    }

    /// Its name, then its alias.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        std::iter::once(self.name).chain(self.alias)
    }

    /// The environment variables for its name and alias.
    pub fn variables(&self) -> impl Iterator<Item = String> + use<> {
        self.names().map(variable_of)
    }

    /// Whether it configures node-to-node authentication, which is never shown to clients.
    pub(crate) fn is_peer_secret(&self) -> bool {
        self.name.starts_with("secret")
    }

    /// Whether it authenticates clients or nodes, and so must not be unset by accident.
    pub fn is_credential(&self) -> bool {
        self.secret || self.is_peer_secret()
    }

    /// Whether it is a whole number without a unit.
    pub fn is_count(&self) -> bool {
        matches!(self.value, "COUNT" | "SECONDS")
    }

    /// Its default as shown in the help.
    pub(crate) fn default_text(&self) -> &'static str {
        let (SettingDefault::Value(text) | SettingDefault::Described(text)) = self.default;
        text
    }
}

/// Finds a setting by name or alias.
pub fn find_setting(name: &str) -> Option<&'static SettingDescriptor> {
    SETTINGS.iter().find(|descriptor| descriptor.names().any(|known| known == name))
}

const AFTER_HELP: &str = "Each setting may also be given as an environment variable (--peer-port as KVORUM_PEER_PORT) or in
the file named by --config (peer-port = 16379). Flags override the environment, which overrides
the file. SIZE is in bytes, or has a unit: 1k is 1000, 1kb is 1024; likewise m, mb, g, gb.

Example, the first of three nodes on one machine (kvorum dev starts all three):

  M=1=127.0.0.1:6379,2=127.0.0.1:6380,3=127.0.0.1:6381
  KVORUM_SECRET=change-me kvorum server --members $M --port 6379";

/// The command-line definition of `kvorum server`. Values stay texts; [`super::resolve`] parses
/// them.
pub fn server_command() -> Command {
    let arg = |descriptor: &'static SettingDescriptor| {
        Arg::new(descriptor.name)
            .long(descriptor.name)
            .visible_aliases(descriptor.alias)
            .value_name(descriptor.value)
            .help(format!("{} [default: {}]", descriptor.help, descriptor.default_text()))
            .help_heading(descriptor.group)
            .allow_negative_numbers(true)
    };
    Command::new("server")
        .about("Run one node until Ctrl-C or SIGTERM")
        .args(SETTINGS.iter().map(arg))
        .after_help(AFTER_HELP)
}
