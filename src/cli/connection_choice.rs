//! Chooses how a tool connects and logs in, from flags, variables and the node's settings file.
//!
//! A flag overrides its `KVORUM_CLI_*` variable, which overrides the node's settings file. The flag
//! `--config` names a node, so no variable overrides that one's address. Of several nodes in
//! `KVORUM_CLI_HOST`, the first that is up is used.

use std::sync::OnceLock;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;

use kvorum_config::environment::{CLI_PASSWORD, cli_variable, read_cli_variable};
use kvorum_config::node_contact::NodeContact;
use kvorum_config::parse::{self, yes_no};
use kvorum_config::secret::Secret;
use kvorum_config::tls::connector::TlsConnector;
use kvorum_net::blocking::{BlockingStream, Timeout};

use super::client_tls;

/// redis-cli's variable. It may be meant for another server, so a node need not accept it.
pub(super) const REDIS_PASSWORD: &str = "REDISCLI_AUTH";

/// The flags that imply TLS: name, value and help.
pub(super) const TLS_OPTIONS: [(&str, &str, &str); 4] = [
    ("cacert", "FILE", "The authorities to trust, instead of the system's"),
    ("cert", "FILE", "The client certificate"),
    ("key", "FILE", "Its private key"),
    ("sni", "NAME", "The name that the node's certificate must have, if not --host"),
];

/// How long each of several nodes in `KVORUM_CLI_HOST` is tried.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// What holds for all connections of a tool.
#[derive(Default)]
struct ConnectionChoice {
    /// The address, where the flags name none.
    host: Option<String>,
    port: Option<u16>,
    user: Option<String>,
    /// With where it was found.
    password: Option<(Secret, String)>,
}

static CHOICE: OnceLock<ConnectionChoice> = OnceLock::new();

/// The value of a flag, if it is on the command line.
pub(super) fn given<'a, T: Clone + Send + Sync + 'static>(
    flags: &'a ArgMatches,
    name: &str,
) -> Option<&'a T> {
    flags.get_one(name).filter(|_| flags.value_source(name) == Some(ValueSource::CommandLine))
}

/// Splits `HOST`, `HOST:PORT`, `[IPV6]` or `[IPV6]:PORT`. A bare IPv6 address or a path has no port.
pub(super) fn split_host(text: &str) -> Result<(&str, Option<u16>), String> {
    let (host, port) = match text.rsplit_once(':') {
        _ if text.starts_with('/') => return Ok((text, None)),
        // It is not printed, since it may have a password.
        _ if text.contains(['/', '@']) => return Err("must be HOST or HOST:PORT, not a URL".into()),
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            (host, Some(parse::port(port).map_err(|why| format!("has a port that {why}"))?))
        }
        _ => (text, None),
    };
    Ok((host.trim_start_matches('[').trim_end_matches(']'), port))
}

fn accepts_connections(host: &str, port: u16) -> bool {
    BlockingStream::connect((host, port), None, Timeout::Each(CONNECT_TIME_MAX)).is_ok()
}

/// The host and the port that the variables or the settings file name.
pub(super) fn default_address() -> (Option<&'static str>, Option<u16>) {
    CHOICE.get().map_or((None, None), |choice| (choice.host.as_deref(), choice.port))
}

/// Applies the [connection flags](super::client::node_args), if `subcommand` has them.
///
/// # Errors
/// What is wrong with a flag, a variable or the settings file.
pub(super) fn configure(subcommand: &str, flags: &ArgMatches) -> Result<(), String> {
    if !matches!(flags.try_get_one::<bool>("tls"), Ok(Some(_))) {
        return Ok(());
    }
    let text =
        |name: &str| given::<String>(flags, name).cloned().or_else(|| read_cli_variable(name));
    let invalid = |name: &str, why: String| format!("{} {why}", cli_variable(name));
    let named = given::<String>(flags, "host").map(|text| split_host(text)).transpose();
    if let Some((_, Some(port))) = named.map_err(|why| format!("--host {why}"))?
        && given(flags, "port").is_some_and(|other: &u16| *other != port)
    {
        return Err("--host and --port name different ports".into());
    }
    let has_tls_flag =
        flags.get_flag("tls") || TLS_OPTIONS.iter().any(|it| flags.contains_id(it.0));
    let wants_tls = match read_cli_variable("tls") {
        _ if has_tls_flag => Some(true),
        Some(text) => Some(yes_no(&text).map_err(|why| invalid("tls", why.startup_message))?),
        None => TLS_OPTIONS.iter().any(|it| text(it.0).is_some()).then_some(true),
    };
    let config = text("config");
    let contact = config.as_ref().map(|path| NodeContact::read(path, wants_tls)).transpose();
    let contact = contact.map_err(|why| why.to_string())?;

    let of_node = contact.as_ref().and_then(|contact| contact.tls.clone());
    if let Some(mut settings) = of_node.or((wants_tls == Some(true)).then(Default::default)) {
        if let Some(file) = text("cacert") {
            (settings.ca_cert_file, settings.ca_cert_dir) = (Some(file.into()), None);
        }
        if let (cert @ Some(_), key) | (cert, key @ Some(_)) = (text("cert"), text("key")) {
            (settings.client_cert_file, settings.client_key_file) =
                (cert.map(Into::into), key.map(Into::into));
        }
        client_tls::enable_for_tool(TlsConnector { settings, server_name: text("sni") });
    }

    let user = flags.get_one::<String>("user").filter(|user| !user.is_empty()).cloned();
    let mut choice = ConnectionChoice { user, ..ConnectionChoice::default() };
    let mut of_file = None;
    if let Some(NodeContact { host, port, password, .. }) = contact {
        (choice.host, choice.port) = (Some(host), Some(port));
        of_file = password.filter(|_| choice.user.as_ref().is_none_or(|user| user == "default"));
    }
    let address_variable =
        |name| read_cli_variable(name).filter(|_| given::<String>(flags, "config").is_none());
    if let Some(text) = address_variable("port") {
        choice.port = Some(parse::port(&text).map_err(|why| invalid("port", why))?);
    }
    if let Some(text) =
        address_variable("host").filter(|_| given::<String>(flags, "host").is_none())
    {
        let nodes =
            text.split(',').map(|one| split_host(one.trim())).collect::<Result<Vec<_>, _>>();
        let nodes = nodes.map_err(|why| invalid("host", why))?;
        let given_port = given(flags, "port").copied();
        let default_port =
            choice.port.or(flags.get_one("port").copied()).expect("it has a default");
        let is_up = |&&(host, port): &&(&str, Option<u16>)| {
            nodes.len() == 1
                || accepts_connections(host, given_port.or(port).unwrap_or(default_port))
        };
        let &(host, port) = nodes.iter().find(is_up).unwrap_or(&nodes[0]);
        (choice.host, choice.port) = (Some(host.to_owned()), port.or(choice.port));
    }
    let of_variable = |name: &str| {
        let password = std::env::var(name).ok().filter(|password| !password.is_empty())?;
        Some((Secret::new(password), name.to_owned()))
    };
    choice.password = of_variable(CLI_PASSWORD)
        .or_else(|| of_variable("KVORUM_REQUIREPASS"))
        .or(of_file.zip(config))
        // For an import it is the password of the source.
        .or_else(|| of_variable(REDIS_PASSWORD).filter(|_| subcommand != "import"));
    CHOICE.get_or_init(|| choice);
    Ok(())
}

/// The ACL user to log in as, if not the default one.
pub(super) fn user() -> Option<&'static str> {
    CHOICE.get()?.user.as_deref()
}

/// The client password, and the variable or file that it is from.
pub(super) fn password() -> Option<(&'static str, &'static str)> {
    let (password, origin) = CHOICE.get()?.password.as_ref()?;
    Some((password.reveal(), origin))
}

/// Whether the tool tries without its password if the node rejects that.
pub(super) fn is_password_optional() -> bool {
    user().is_none() && password().is_some_and(|(_, origin)| origin == REDIS_PASSWORD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_may_have_a_port() {
        for (text, host, port) in [
            ("a", "a", None),
            ("10.0.0.1:7000", "10.0.0.1", Some(7_000)),
            ("::1", "::1", None),
            ("fe80::1:7000", "fe80::1:7000", None),
            ("[::1]", "::1", None),
            ("[::1]:7000", "::1", Some(7_000)),
            ("/run/a:1", "/run/a:1", None),
        ] {
            assert_eq!(split_host(text), Ok((host, port)));
        }
        for text in ["a:", "a:0", "a:x", "redis://a:7000", "user:hush@a"] {
            assert!(split_host(text).is_err_and(|why| !why.contains("hush")), "{text}");
        }
    }
}
