//! Passwords and secrets that cannot be printed by accident.

use std::fmt;
use std::path::Path;

use super::encoding::read_text;
use super::parse::InvalidValue;
use super::tls::files::provider;

/// A password or shared secret. Neither `Debug` nor `Display` shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Hides `text`.
    pub fn new(text: impl Into<String>) -> Secret {
        Secret(text.into())
    }

    /// The secret text, to compare or hash. Never log it.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Parses the cluster's secret.
pub(super) fn secret(text: &str) -> Result<Secret, String> {
    match text {
        "" => Err("must not be empty".to_owned()),
        text => Ok(Secret::new(text)),
    }
}

/// Parses the second secret used during a rotation. An empty one stands for a cluster without a
/// secret.
pub(super) fn secret_also(text: &str) -> Result<Secret, String> {
    Ok(Secret::new(text))
}

/// Reads the setting `name` from `file`. Fails if the setting was also given directly.
pub(super) fn read_secret_file(
    file: &str,
    name: &str,
    field: &mut Option<Secret>,
    secret: fn(&str) -> Result<Secret, String>,
) -> Result<(), InvalidValue> {
    if field.is_some() {
        return Err(format!("cannot be given together with {name}").into());
    }
    let text =
        read_text(Path::new(file)).map_err(|why| format!("must be a readable file: {why}"))?;
    *field = Some(secret(text.trim_end_matches(['\r', '\n']))?);
    Ok(())
}

/// This many hexadecimal digits from the system's random source.
pub fn random_hex(digits: usize) -> std::io::Result<String> {
    let mut bytes = vec![0; digits];
    provider()
        .secure_random
        .fill(&mut bytes)
        .map_err(|_| std::io::Error::other("the system's random source failed"))?;
    Ok(bytes.iter().map(|byte| char::from(b"0123456789abcdef"[usize::from(byte % 16)])).collect())
}
