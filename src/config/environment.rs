//! Reads the `KVORUM_*` environment variables.
//!
//! | a variable that | is |
//! |---|---|
//! | names a setting | read |
//! | names a setting and is empty, as in compose files | ignored; an error for passwords and secrets |
//! | Kubernetes creates for a service called `kvorum` | ignored |
//! | nearly names a setting | an error |
//! | is anything else | logged as a warning |

use std::ffi::OsString;

use super::descriptor::SettingDescriptor;
use super::error::{ConfigError, SettingSource};
use super::given::GivenSetting;
use super::parse::{DEFAULT_PORT, port};
use super::settings::SETTINGS;
use super::suggest::suggest;

/// If set to 1, the node also stops when its standard input closes, so that a child exits when its
/// parent is killed.
pub const STOP_WITH_STDIN: &str = "KVORUM_STOP_WITH_STDIN";

/// `always` colours the log even if it is not written to a terminal, as when it is piped to one.
pub const LOG_COLOR: &str = "KVORUM_LOG_COLOR";

/// The [changes](crate::runtime_changes) that a node passes on when it restarts itself.
pub const RUNTIME_CHANGES: &str = "KVORUM_RUNTIME_CHANGES";

/// The systemd unit that runs this node, which sets it. The status then advises `systemctl`.
pub const SYSTEMD_UNIT: &str = "KVORUM_SYSTEMD_UNIT";

/// The login of the command-line tools. A node that is started in the same shell ignores both.
pub const CLI_USER: &str = "KVORUM_CLI_USER";
/// The password of [`CLI_USER`].
pub const CLI_PASSWORD: &str = "KVORUM_CLI_PASSWORD";

/// The flags of the tools that have a [variable](cli_variable), besides the login.
const CLI_FLAGS: [&str; 8] = ["config", "host", "port", "tls", "cacert", "cert", "key", "sni"];

/// Known variables that are not settings. The last is used by the project's scripts.
const NON_SETTINGS: [&str; 7] = [
    STOP_WITH_STDIN,
    LOG_COLOR,
    RUNTIME_CHANGES,
    SYSTEMD_UNIT,
    CLI_USER,
    CLI_PASSWORD,
    "KVORUM_BIN",
];

const PREFIX: &str = "KVORUM_";

/// The settings and warnings from the environment.
#[derive(Default)]
pub(super) struct EnvironmentSettings {
    pub(super) settings: Vec<(&'static SettingDescriptor, String)>,
    pub(super) warnings: Vec<String>,
}

/// Reads all variables of the environment.
pub(super) fn read(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<EnvironmentSettings, ConfigError> {
    let mut parsed = EnvironmentSettings::default();
    let mut aliases = Vec::new();
    for (name, value) in variables {
        let Ok(name) = name.into_string() else { continue };
        let Some(rest) = strip_prefix(&name) else { continue };
        let descriptor = SETTINGS
            .iter()
            .find(|descriptor| descriptor.variables().any(|variable| variable == name));
        let Some(descriptor) = descriptor else {
            if !NON_SETTINGS.contains(&name.as_str())
                && !CLI_FLAGS.iter().any(|flag| cli_variable(flag) == name)
                && !is_service_link(rest, &value.to_string_lossy())
            {
                parsed.warnings.push(check_unknown(&name, rest)?);
            }
            continue;
        };
        let text = value.into_string().map_err(|_| ConfigError::NotText(name.clone()))?;
        if is_service_link(rest, &text) {
            continue;
        }
        if text.is_empty() {
            if descriptor.is_credential() {
                let given = GivenSetting { descriptor, text, origin: SettingSource::Environment };
                return Err(given.reject("must not be empty; unset it to run without one"));
            }
            continue;
        }
        match name == descriptor.variable() {
            true => parsed.settings.push((descriptor, text)),
            false => aliases.push((descriptor, text)),
        }
    }
    parsed.settings.append(&mut aliases);
    Ok(parsed)
}

/// The name without the prefix, which may be in any case.
fn strip_prefix(name: &str) -> Option<&str> {
    let (prefix, rest) = name.split_at_checked(PREFIX.len())?;
    prefix.eq_ignore_ascii_case(PREFIX).then_some(rest)
}

/// A warning for an unknown variable, or an error if it looks like a misspelt setting.
fn check_unknown(name: &str, rest: &str) -> Result<String, ConfigError> {
    match suggest(rest) {
        Some(descriptor) => {
            Err(ConfigError::UnknownVariable(name.to_owned(), descriptor.variable()))
        }
        None => Ok(format!("the environment variable {name} is not a setting and is ignored")),
    }
}

/// The variable for a connection flag of the command-line tools.
pub fn cli_variable(flag: &str) -> String {
    format!("{PREFIX}CLI_{}", flag.to_uppercase())
}

/// The value of that variable, unless it is empty or Kubernetes has made it.
pub fn read_cli_variable(flag: &str) -> Option<String> {
    debug_assert!(CLI_FLAGS.contains(&flag), "a node would not know it");
    let text = std::env::var(cli_variable(flag)).ok()?;
    (!text.is_empty() && !is_service_link(&flag.to_uppercase(), &text)).then_some(text)
}

/// Parses `KVORUM_PORT` for the command-line tools, by this module's rules.
pub fn port_of(text: &str) -> Result<u16, String> {
    match text.is_empty() || is_service_link("PORT", text) {
        true => Ok(DEFAULT_PORT),
        false => port(text),
    }
}

/// Whether Kubernetes or a Docker link created the variable for a service whose name begins with
/// `kvorum`.
fn is_service_link(rest: &str, value: &str) -> bool {
    let schemes = ["tcp://", "udp://", "sctp://"];
    let of_a_port =
        |(_, port): (&str, &str)| port.starts_with(|first: char| first.is_ascii_digit());
    rest.ends_with("SERVICE_HOST")
        || rest.contains("SERVICE_PORT")
        || rest.split_once("PORT_").is_some_and(of_a_port)
        || rest.ends_with("PORT") && schemes.iter().any(|scheme| value.starts_with(scheme))
}
