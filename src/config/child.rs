//! How one program gives its settings to another: as flags, and secrets as environment variables.

use std::ffi::OsString;

use super::row::row;
use super::secret::Secret;
use super::settings::{ROWS, Settings};

impl Settings {
    /// The flags with which `kvorum` becomes this node. Secrets are not among them: they go by
    /// [`Settings::server_environment`]. Nor are files, for what they hold is.
    pub fn server_arguments(&self) -> Vec<OsString> {
        let mut arguments = vec![OsString::from("server")];
        for row in ROWS.iter().filter(|row| !row.secret && row.name != "config") {
            let text = (row.print)(self);
            // Naming the default layout would bind the cluster to it.
            if !text.is_empty() && (row.name != "layout" || self.is_layout_given) {
                arguments.extend([format!("--{}", row.name).into(), text.into()]);
            }
        }
        arguments
    }

    /// The environment variables that go with [`Settings::server_arguments`].
    pub fn server_environment(&self) -> Vec<(String, String)> {
        let pair = |(name, secret): (&str, &Option<Secret>)| {
            Some((row(name)?.variable(), secret.as_ref()?.reveal().to_owned()))
        };
        self.secrets().into_iter().filter_map(pair).collect()
    }

    /// Everything that must not be seen, by the name of its setting.
    pub(super) fn secrets(&self) -> [(&'static str, &Option<Secret>); 3] {
        [
            ("secret", &self.secret),
            ("secret-also", &self.secret_also),
            ("requirepass", &self.requirepass),
        ]
    }
}
