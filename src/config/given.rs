//! A setting as the operator has given it, before it is parsed.

use std::fmt;

use super::descriptor::SettingDescriptor;
use super::error::{ConfigError, SettingSource};
use super::redaction::{HIDDEN, may_contain_secret};

/// A setting's text and its source.
#[derive(Clone, PartialEq, Eq)]
pub struct GivenSetting {
    /// The setting.
    pub descriptor: &'static SettingDescriptor,
    /// The text as it was given.
    pub text: String,
    /// Where it came from.
    pub origin: SettingSource,
}

impl PartialEq for SettingDescriptor {
    fn eq(&self, other: &SettingDescriptor) -> bool {
        self.name == other.name
    }
}

impl Eq for SettingDescriptor {}

impl fmt::Debug for GivenSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {:?} ({:?})", self.descriptor.name, self.redacted(), self.origin)
    }
}

impl GivenSetting {
    /// The text, unless it is a secret.
    fn redacted(&self) -> &str {
        if self.descriptor.secret || may_contain_secret(&self.text) { HIDDEN } else { &self.text }
    }

    /// Builds the error for this value; `allowed` gives the reason.
    pub fn reject(&self, allowed: impl Into<String>) -> ConfigError {
        // The reason may quote parts of the text.
        let allowed = match !self.descriptor.secret && may_contain_secret(&self.text) {
            true => "is not valid, and seems to contain a password or secret".to_owned(),
            false => allowed.into(),
        };
        ConfigError::Setting {
            name: self.descriptor.name,
            value: self.redacted().to_owned(),
            origin: self.origin.clone(),
            allowed,
        }
    }
}
