//! The settings that CONFIG SET has changed. A node that restarts itself keeps them, since nobody
//! has asked for that restart: it would otherwise lose a password or a memory limit unnoticed.

use super::descriptor::SettingDescriptor;
use super::settings::{SETTINGS, Settings};

/// Settings with their values as text.
#[derive(Default)]
pub struct RuntimeChanges(Vec<(&'static SettingDescriptor, String)>);

impl RuntimeChanges {
    /// Those of `settings`.
    pub fn of(settings: &Settings) -> RuntimeChanges {
        let changed = SETTINGS.iter().filter(|it| settings.set_at_runtime.contains(it.name));
        RuntimeChanges(changed.map(|it| (it, (it.print)(settings))).collect())
    }

    /// Each setting and its value.
    pub fn values(&self) -> &[(&'static SettingDescriptor, String)] {
        &self.0
    }

    /// Makes the same changes in `settings`. `Err` names a setting whose value is invalid.
    pub fn apply(&self, settings: &mut Settings) -> Result<(), &'static str> {
        self.0.iter().try_for_each(|(descriptor, text)| {
            settings.set_at_runtime.insert(descriptor.name);
            (descriptor.read)(settings, text).map_err(|_| descriptor.name)
        })
    }

    /// A TOML table, which has no NUL and so fits an environment variable.
    pub fn encode(&self) -> String {
        let pairs = self.0.iter().map(|(it, text)| (it.name.to_owned(), text.as_str().into()));
        toml::Table::from_iter(pairs).to_string()
    }

    /// The inverse of [`encode`](Self::encode).
    pub fn decode(text: &str) -> Option<RuntimeChanges> {
        let pairs = text.parse::<toml::Table>().ok()?.into_iter().map(|(name, value)| {
            Some((SETTINGS.iter().find(|it| it.name == name)?, value.as_str()?.to_owned()))
        });
        pairs.collect::<Option<_>>().map(RuntimeChanges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::Secret;
    use crate::source::SettingSources;

    #[test]
    fn every_mutable_setting_is_carried_over() {
        let fresh = || Settings::read(&SettingSources::default()).unwrap();
        let mut before = fresh();
        before.set_at_runtime.extend(SETTINGS.iter().filter(|it| it.is_mutable).map(|it| it.name));
        (before.requirepass, before.maxmemory) = (Some(Secret::new("a\0 \"b\"\n")), 8 << 20);
        let (text, mut after) = (RuntimeChanges::of(&before).encode(), fresh());
        assert!(!text.contains('\0'));
        RuntimeChanges::decode(&text).unwrap().apply(&mut after).unwrap();
        assert_eq!((&after.requirepass, after.maxmemory), (&before.requirepass, 8 << 20));
        assert_eq!(RuntimeChanges::of(&after).encode(), text);
    }
}
