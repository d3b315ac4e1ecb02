//! Where the text of a setting comes from: flag, environment, file, in that order.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use clap::ArgMatches;

use super::redaction::{HIDDEN, may_contain_secret};
use super::row::{Row, row};
use super::settings::ROWS;
use super::{environment, file};

/// Who said it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    /// The command line.
    Flag,
    /// The environment.
    Environment,
    /// The file named by `--config`, and the line.
    File(PathBuf, usize),
    /// Nobody.
    Default,
}

/// Why there are no settings. Nothing was started, opened or written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// A value that the setting cannot have.
    Setting {
        /// The setting.
        name: &'static str,
        /// Its value; `***` if it is a secret.
        value: String,
        /// Who said it.
        origin: Source,
        /// What it may be.
        allowed: String,
    },
    /// `--members` is given, but does not tell which of them this node is.
    NodeUnknown {
        /// The address by which it was sought.
        address: String,
    },
    /// An environment variable that is not UTF-8.
    NotText(String),
    /// A file that could not be read, and why.
    Unreadable(PathBuf, String),
    /// A file that is not TOML, and why.
    NotToml(PathBuf, String),
    /// What is wrong in a line of the file.
    Line(PathBuf, usize, String),
    /// An environment variable that is none of ours, and the one that it was meant to be.
    UnknownVariable(String, String),
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigError::Setting { name, value, origin, allowed } => {
                write!(f, "{name} = {value:?} ")?;
                match (origin, row(name)) {
                    (Source::Flag, _) => write!(f, "(flag --{name})")?,
                    (Source::Environment, Some(row)) => {
                        write!(f, "(environment variable {})", row.variable())?;
                    }
                    (Source::File(path, line), _) => {
                        write!(f, "(file {}, line {line})", path.display())?;
                    }
                    _ => f.write_str("(default)")?,
                }
                write!(f, ": {allowed}")
            }
            ConfigError::NodeUnknown { address } => write!(
                f,
                "node-id is not given, and no member is {address}: \
                 say which member this node is with --node-id"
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
                write!(f, "the environment variable {name} is no setting; {meant} is one")
            }
        }
    }
}

impl std::error::Error for ConfigError {}

/// A setting that somebody gave.
#[derive(Clone, PartialEq, Eq)]
pub struct Given {
    /// The setting.
    pub row: &'static Row,
    /// The text as it was given.
    pub text: String,
    /// Who gave it.
    pub origin: Source,
}

impl PartialEq for Row {
    fn eq(&self, other: &Row) -> bool {
        self.name == other.name
    }
}

impl Eq for Row {}

impl fmt::Debug for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {:?} ({:?})", self.row.name, self.shown(), self.origin)
    }
}

impl Given {
    /// The text, unless it is a secret.
    fn shown(&self) -> &str {
        if self.row.secret || may_contain_secret(&self.text) { HIDDEN } else { &self.text }
    }

    /// The error that this value is not `allowed`.
    pub fn refuse(&self, allowed: impl Into<String>) -> ConfigError {
        // The reason may quote parts of the text.
        let allowed = match !self.row.secret && may_contain_secret(&self.text) {
            true => "is not valid, and seems to contain a password or secret".to_owned(),
            false => allowed.into(),
        };
        ConfigError::Setting {
            name: self.row.name,
            value: self.shown().to_owned(),
            origin: self.origin.clone(),
            allowed,
        }
    }
}

/// Everything that was given: the strongest source of each setting has won.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sources {
    given: BTreeMap<&'static str, Given>,
    /// What was said to no effect: one line each, for the log.
    pub remarks: Vec<String>,
}

impl Sources {
    /// What flags, environment and the file that they name say.
    pub fn gather(
        flags: &ArgMatches,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Sources, ConfigError> {
        let mut sources = Sources::default();
        for row in ROWS {
            if let Some(text) = flags.get_one::<String>(row.name) {
                sources.add(row, text.clone(), Source::Flag);
            }
        }
        let environment::Told { settings, remarks } = environment::read(variables)?;
        sources.remarks = remarks;
        for (row, text) in settings {
            sources.add(row, text, Source::Environment);
        }
        if let Some(config) = sources.get("config") {
            let path = PathBuf::from(config.text);
            let entries = file::read(&path)?;
            if entries.is_empty() {
                sources.remarks.push(format!("{} holds no setting", path.display()));
            }
            for file::Entry { row, text, line } in entries {
                sources.add(row, text, Source::File(path.clone(), line));
            }
        }
        Ok(sources)
    }

    /// Settings by name, as if they were flags.
    ///
    /// # Panics
    /// If a name is no setting's.
    pub fn of<'a>(pairs: impl IntoIterator<Item = (&'a str, String)>) -> Sources {
        let mut sources = Sources::default();
        for (name, text) in pairs {
            sources.add(row(name).expect("the name of a setting"), text, Source::Flag);
        }
        sources
    }

    /// What was given for `name`.
    pub fn get(&self, name: &str) -> Option<Given> {
        self.given.get(name).cloned()
    }

    fn add(&mut self, row: &'static Row, text: String, origin: Source) {
        self.given.entry(row.name).or_insert(Given { row, text, origin });
    }
}
