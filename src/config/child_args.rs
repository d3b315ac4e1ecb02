//! Passes settings to a child process: as flags, with secrets as environment variables.

use std::ffi::OsString;

use super::descriptor::find_setting;
use super::secret::Secret;
use super::settings::{SETTINGS, Settings};

impl Settings {
    /// The arguments that start `kvorum` as this node. Secrets go by
    /// [`Settings::server_environment`] instead. File settings are left out, because their contents
    /// are passed.
    pub fn server_arguments(&self) -> Vec<OsString> {
        let mut arguments = vec![OsString::from("server")];
        for descriptor in
            SETTINGS.iter().filter(|descriptor| !descriptor.secret && descriptor.name != "config")
        {
            let text = (descriptor.print)(self);
            // Naming the default layout would bind the cluster to it.
            if !text.is_empty() && (descriptor.name != "layout" || self.is_layout_given) {
                arguments.extend([format!("--{}", descriptor.name).into(), text.into()]);
            }
        }
        arguments
    }

    /// The environment variables that go with [`Settings::server_arguments`].
    pub fn server_environment(&self) -> Vec<(String, String)> {
        let pair = |(name, secret): (&str, &Option<Secret>)| {
            Some((find_setting(name)?.variable(), secret.as_ref()?.reveal().to_owned()))
        };
        self.secrets()
            .into_iter()
            .chain([("acl-users", &self.acl.lines)])
            .filter_map(pair)
            .collect()
    }

    /// All secrets, by setting name.
    pub(super) fn secrets(&self) -> [(&'static str, &Option<Secret>); 4] {
        [
            ("secret", &self.secret),
            ("secret-also", &self.secret_also),
            ("requirepass", &self.requirepass),
            ("sentinel-password", &self.sentinel_password),
        ]
    }
}
