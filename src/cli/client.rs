//! A blocking RESP client for the command-line tools, with helpful error messages.

use std::io::{self, ErrorKind};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use kvorum_base::invisible_chars;
use kvorum_config::environment::{CLI_PASSWORD, CLI_USER, cli_variable, port_of};
use kvorum_net::blocking::{BlockingStream, Timeout};
use kvorum_net::resp_connection::RespConnection;
use kvorum_resp::value::RespValue;
use kvorum_runtime::host::{print_error, print_line};
use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;
use kvorum_transfer::connection::map_field;

use super::client_tls;
use super::connection_choice::{
    TLS_OPTIONS, default_address, given, is_password_optional, password, split_host, user,
};

/// Timeout for one reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long and how often a request is repeated after `-TRYAGAIN`, as during a leader election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of a reply.
const REPLY_SIZE_MAX: usize = 1 << 20;

/// How a TLS port's answer to a plain request ends.
pub(super) const REQUIRES_TLS: &str = "requires TLS";

/// A connection to a node, with one request in flight at a time.
pub(crate) struct Client(RespConnection);

impl Client {
    /// Connects without authenticating.
    ///
    /// # Errors
    /// The node is unreachable.
    pub(crate) fn connect_anonymously(host: &str, port: u16) -> io::Result<Client> {
        Client::open(host, port, Timeout::Each(REPLY_TIMEOUT))
            .map_err(|why| explain_timeout(why, REPLY_TIMEOUT))
    }

    /// Connects, and authenticates if there is a user or a password.
    ///
    /// # Errors
    /// The node is unreachable or rejects the password.
    pub(crate) fn connect(host: &str, port: u16) -> io::Result<Client> {
        let mut client = Client::connect_anonymously(host, port)?;
        if let Some(RespValue::Error(text)) =
            client.authenticate().map_err(|why| explain_timeout(why, REPLY_TIMEOUT))?
            && !(is_password_optional() && client.call(&["PING"]).is_ok())
        {
            return Err(io::Error::other(explain_login_error(&text)));
        }
        Ok(client)
    }

    /// Sends AUTH if there is a user or a password, and returns its reply.
    ///
    /// # Errors
    /// The connection failed.
    pub(crate) fn authenticate(&mut self) -> io::Result<Option<RespValue>> {
        match (user(), password().map(|(password, _)| password)) {
            (None, None) => return Ok(None),
            (None, Some(password)) => self.round_trip(&["AUTH", password]),
            (Some(user), password) => {
                self.round_trip(&["AUTH", user, password.unwrap_or_default()])
            }
        }
        .map(Some)
    }

    /// Connects to the first of the host's addresses that answers, without authenticating. A host
    /// that starts with `/` is the path of a Unix socket.
    ///
    /// # Errors
    /// The node is unreachable.
    pub(crate) fn open(host: &str, port: u16, timeout: Timeout) -> io::Result<Client> {
        if host.starts_with('/') {
            return BlockingStream::connect_unix(host, timeout).map(Client::new);
        }
        let connect = |tls| BlockingStream::connect((host, port), tls, timeout).map(Client::new);
        let Some(tls) = client_tls::configured() else { return connect(None) };
        if tls.is_optional {
            // Asked in the clear, because a plain port may never answer a TLS handshake.
            let mut plain = connect(None)?;
            match plain.round_trip(&["PING"])? {
                RespValue::Error(text) if text.ends_with(REQUIRES_TLS.as_bytes()) => {}
                _ => return Ok(plain),
            }
        }
        connect(Some(tls.connector.connection_to(host)?))
    }

    fn new(stream: BlockingStream) -> Client {
        let mut connection = RespConnection::new(stream);
        connection.frames.frame_size_max = REPLY_SIZE_MAX;
        Client(connection)
    }

    /// Extends the reply timeout by `longer`.
    pub(crate) fn with_extra_timeout(mut self, longer: Duration) -> Client {
        self.0.stream().timeout = Timeout::Each(REPLY_TIMEOUT + longer);
        self
    }

    /// Whether the node's address is a loopback address.
    pub(crate) fn is_loopback(&mut self) -> bool {
        self.0.stream().is_local()
    }

    /// Sends a request and returns the reply.
    ///
    /// # Errors
    /// The connection failed, or the reply is an error.
    pub(crate) fn call(&mut self, args: &[&str]) -> io::Result<RespValue> {
        match self.round_trip(args).map_err(|why| explain_timeout(why, REPLY_TIMEOUT))? {
            RespValue::Error(text) => Err(io::Error::other(explain_error(&text))),
            reply => Ok(reply),
        }
    }

    /// Sends a request and returns the reply, even if that is an error.
    ///
    /// # Errors
    /// The connection failed or timed out, or the reply is not RESP.
    pub(crate) fn round_trip(&mut self, args: &[&str]) -> io::Result<RespValue> {
        self.0.send_request(args);
        self.0.receive_reply()
    }
}

/// Sends a request whose reply may take `longer` than others. Retries after `-TRYAGAIN`, which means
/// that nothing was done.
pub(super) fn call_with_retry(
    (host, port): (&str, u16),
    words: &[&str],
    longer: Duration,
) -> io::Result<RespValue> {
    let deadline = Instant::after(RETRY_TIME_MAX);
    loop {
        match Client::connect(host, port)?.with_extra_timeout(longer).call(words) {
            Err(why) if why.to_string().starts_with("TRYAGAIN ") && Instant::now() < deadline => {
                thread::sleep(RETRY_INTERVAL);
            }
            reply => return reply,
        }
    }
}

/// The connection flags of a command that connects to a node, named as in redis-cli.
pub(crate) fn node_args(host_help: &'static str) -> impl Iterator<Item = Arg> {
    let arg = |name: &'static str, help: &str| {
        Arg::new(name).long(name).help(format!("{help} [env: {}]", cli_variable(name)))
    };
    let user = Arg::new("user").long("user").value_name("NAME").env(CLI_USER);
    let port = arg("port", "The node's client port").short('p').value_name("PORT");
    let tls_options = TLS_OPTIONS.map(|(name, value, help)| arg(name, help).value_name(value));
    let tls = [arg("tls", "Connect with TLS").action(ArgAction::SetTrue)].into_iter();
    [
        arg("host", host_help).value_name("HOST[:PORT]").default_value("127.0.0.1"),
        port.env("KVORUM_PORT").value_parser(port_of).default_value("6379"),
        user.help("The ACL user to log in as; its password is taken from KVORUM_CLI_PASSWORD"),
        arg("config", "The node's settings file, for its address, TLS files and password")
            .value_name("FILE"),
    ]
    .into_iter()
    .chain(tls.chain(tls_options).map(|arg| arg.help_heading("TLS")))
    .map(|arg| arg.global(true))
}

/// Makes `-h` name the host instead of the help, if the command has [`node_args`].
pub(super) fn with_short_host(command: Command) -> Command {
    if command.get_arguments().all(|arg| arg.get_id() != "host") {
        return command;
    }
    let help = Arg::new("help").long("help").action(ArgAction::Help).global(true);
    let shorten = |arg: Arg| if arg.get_id() == "host" { arg.short('h') } else { arg };
    command.mut_args(shorten).disable_help_flag(true).arg(help.help("Print help"))
}

/// The host and the port of the node.
pub(crate) fn node_address(flags: &ArgMatches) -> (&str, u16) {
    let (default_host, default_port) = default_address();
    let named = given::<String>(flags, "host").and_then(|text| split_host(text).ok());
    let host = named.map(|(host, _)| host).or(default_host);
    let port = named.and_then(|(_, port)| port).or(given(flags, "port").copied()).or(default_port);
    let host = host.or(flags.get_one("host").map(String::as_str)).expect("it has a default");
    (host, port.or(flags.get_one("port").copied()).expect("it has a default"))
}

/// Prints what a command to the node has reported, or why it has failed.
pub(super) fn conclude((host, port): (&str, u16), report: io::Result<String>) -> ExitCode {
    report.and_then(print_line).map_or_else(|why| fail((host, port), &why), |()| ExitCode::SUCCESS)
}

/// Prints why a command to the node has failed.
pub(super) fn fail((host, port): (&str, u16), why: &io::Error) -> ExitCode {
    print_error(format_args!("kvorum: {host}:{port}: {why}"));
    ExitCode::FAILURE
}

/// Formats an error reply to AUTH, with advice.
fn explain_login_error(reply: &[u8]) -> String {
    let reply = explain_error(reply);
    if !reply.starts_with("WRONGPASS ") {
        return reply;
    }
    let Some((password, variable)) = password() else {
        return format!("{reply} Give the password in {CLI_PASSWORD}.");
    };
    let margin = invisible_chars::describe(password.as_bytes());
    let margin = margin.map_or(String::new(), |margin| format!(", and {margin}"));
    let other_user = match user() {
        None => format!(" If the user default is off, give --user or {CLI_USER}."),
        Some(_) => String::new(),
    };
    format!("{reply} It was taken from {variable}{margin}.{other_user}")
}

/// Formats an error reply, with advice if the node demands a login or TLS, or is none.
pub(super) fn explain_error(reply: &[u8]) -> String {
    let reply = String::from_utf8_lossy(reply);
    match reply.split(' ').next() {
        Some("NOAUTH") => format!("{reply} Give the password in {CLI_PASSWORD}."),
        _ if reply.ends_with(REQUIRES_TLS) => {
            format!("{reply}: use --tls, or for --join give this node --tls-port")
        }
        _ if reply
            .to_ascii_lowercase()
            .replace('`', "'")
            .starts_with("err unknown command 'kv.") =>
        {
            let (error, _arguments) = reply.split_once(',').unwrap_or((&reply, ""));
            format!("{error}: this is not a Kvorum node, or one of an earlier release")
        }
        _ => reply.into_owned(),
    }
}

/// Rewords a timeout, which the system reports as an unavailable resource.
pub(crate) fn explain_timeout(why: io::Error, timeout: Duration) -> io::Error {
    match why.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            let text = format!("no answer within {} s", timeout.as_secs_f32());
            io::Error::new(ErrorKind::TimedOut, text)
        }
        _ => why,
    }
}

/// The count with this name in a reply of names and numbers.
pub(crate) fn count_in(reply: &RespValue, name: &str) -> io::Result<u64> {
    match map_field(reply, name) {
        Some(RespValue::Integer(number)) => Ok((*number).max(0) as u64),
        _ => Err(io::Error::other(format!("unexpected reply: {reply:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_include_advice() {
        let silent = explain_timeout(ErrorKind::WouldBlock.into(), Duration::from_secs(2));
        assert_eq!(silent.to_string(), "no answer within 2 s");
        let locked = explain_error(b"NOAUTH Authentication required.");
        assert!(
            locked.ends_with("required. Give the password in KVORUM_CLI_PASSWORD."),
            "{locked}"
        );
        assert_eq!(explain_error(b"ERR no"), "ERR no");
    }
}
