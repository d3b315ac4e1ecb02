//! Configuration errors, which name a setting's value and where it came from.

use std::path::PathBuf;
use std::{fmt, io};

/// Where a setting's value came from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SettingSource {
    /// The command line.
    Flag,
    /// The environment.
    Environment,
    /// The file named by `--config`, and the line.
    File(PathBuf, usize),
    /// The built-in default.
    Default,
}

/// The environment variable of a setting.
pub(super) fn variable_of(name: &str) -> String {
    format!("KVORUM_{}", name.to_uppercase().replace('-', "_"))
}

/// Why the configuration is invalid. Nothing was started, opened or written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// A setting has an invalid value.
    Setting {
        /// The setting.
        name: &'static str,
        /// Its value; `***` if it is a secret.
        value: String,
        /// Where the value came from.
        origin: SettingSource,
        /// What values are allowed.
        allowed: String,
    },
    /// `--members` is given, but it is unclear which member this node is.
    NodeUnknown {
        /// The address that was looked up.
        address: String,
    },
    /// An environment variable that is not UTF-8.
    NotText(String),
    /// A file that could not be read, and why.
    Unreadable(PathBuf, String),
    /// A file that is not TOML, and why.
    NotToml(PathBuf, String),
    /// An error in a line of the file.
    Line(PathBuf, usize, String),
    /// An unknown environment variable, and the one that was probably meant.
    UnknownVariable(String, String),
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigError::Setting { name, value, origin, allowed } => {
                write!(f, "{name} = {value:?} ")?;
                match origin {
                    SettingSource::Flag => write!(f, "(flag --{name})")?,
                    SettingSource::Environment => {
                        write!(f, "(environment variable {})", variable_of(name))?;
                    }
                    SettingSource::File(path, line) => {
                        write!(f, "(file {}, line {line})", path.display())?;
                    }
                    SettingSource::Default => f.write_str("(default)")?,
                }
                write!(f, ": {allowed}")
            }
            ConfigError::NodeUnknown { address } => write!(
                f,
                "node-id is not given, and no member is {address}: set --node-id to this node's \
                 id"
            ),
            ConfigError::NotText(variable) => write!(f, "{variable} is not UTF-8"),
            ConfigError::Unreadable(path, why) => {
                write!(f, "{} cannot be read: {why}", path.display())
            }
            ConfigError::NotToml(path, why) => write!(f, "{} is not TOML: {why}", path.display()),
            ConfigError::Line(path, line, why) => {
                write!(f, "{}, line {line}: {why}", path.display())
            }
            ConfigError::UnknownVariable(name, meant) => {
                write!(f, "the environment variable {name} is not a setting; did you mean {meant}?")
            }
        }
    }
}

impl std::error::Error for ConfigError {}

/// A mistake in the settings, or in a file that they name, which shows only while the node starts.
/// It has the exit code of a [`ConfigError`], because another start would fail in the same way.
#[derive(Debug)]
pub struct SetupError(pub String);

impl SetupError {
    /// Whether `error` wraps an error of this type.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<SetupError>())
    }
}

impl fmt::Display for SetupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SetupError {}

impl From<SetupError> for io::Error {
    fn from(error: SetupError) -> io::Error {
        io::Error::other(error)
    }
}
