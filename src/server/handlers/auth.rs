//! HELLO and AUTH: protocol negotiation and client authentication.
//!
//! A client logs in as an ACL user. The Sentinel port has only `default`, with `sentinel-password`.
//! Invariant: the time a rejection takes does not depend on how much of the password was right.

use crate::session::admission::LOADING_ERROR;
use kvorum_base::invisible_chars;
use kvorum_command::acl::user::DEFAULT_USER;
use kvorum_command::spec::parse::is_keyword;
use kvorum_node::access::denial_log::DeniedAccess;
use kvorum_node::request::txn::script::REDIS_VERSION;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::warn;
use kvorum_value::number::parse_strict_integer;

use super::client::{INVALID_NAME, is_valid_name};
use crate::Server;
use crate::identity::ServerIdentity;
use crate::origin::ListenerRole;
use crate::session::Session;

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the \
    default user. Are you sure your configuration is correct?";

const NOT_AUTHENTICATED: &str = "NOAUTH HELLO must be called with the client already \
    authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to \
    authenticate the client and select the RESP protocol version at the same time";

/// AUTH \[user\] password.
pub(crate) fn auth(server: &Server, session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    let has_password = match session.role {
        ListenerRole::Sentinel => session.settings.sentinel_password.is_some(),
        _ => !server.node.access.table().is_default_open() || server.import_gate.is_closed(),
    };
    let login = match args {
        [_, password] if has_password => (DEFAULT_USER, *password),
        [_, _] => return out.error(NO_PASSWORD),
        [_, user, password] => (*user, *password),
        _ => return out.error("ERR syntax error"),
    };
    match authenticate(server, session, ("auth", args[0]), login) {
        Ok(()) => out.ok(),
        Err(why) => out.error(why),
    }
}

/// Logs the session in if the credentials are right. `Err` is the error reply.
fn authenticate(
    server: &Server,
    session: &mut Session,
    command: (&'static str, &[u8]),
    (name, password): (&[u8], &[u8]),
) -> Result<(), &'static str> {
    let (table, settings) = (server.node.access.table(), server.settings());
    let is_sentinel = session.role == ListenerRole::Sentinel;
    let configured = if is_sentinel { &settings.sentinel_password } else { &settings.requirepass };
    let configured = configured.as_ref().map(|secret| secret.reveal().as_bytes());
    let is_internal = match is_sentinel {
        true => configured.is_none_or(|expected| is_password(expected, password)),
        false => server.import_gate.password().is_some_and(|own| is_password(own, password)),
    };
    if is_internal && name == DEFAULT_USER {
        session.log_in_internally();
        return Ok(());
    }
    if !is_sentinel && !table.can_decide(name) {
        return Err(LOADING_ERROR);
    }
    if let Some(user) = table.authenticate(name, password).filter(|_| !is_sentinel) {
        session.log_in(user.clone(), table.clone());
        return Ok(());
    }
    let is_near = |expected: &[u8]| {
        !is_password(expected, password)
            && is_password(invisible_chars::strip(expected), invisible_chars::strip(password))
    };
    if configured.is_some_and(is_near) {
        warn!(
            client = session.client.id,
            "client password rejected: it matches except for surrounding spaces, line breaks or a \
             byte-order mark"
        );
    }
    session.set_last_command(command.0);
    let origin = session.denial_origin(false);
    server.node.access.record_denial(DeniedAccess::login(name, command, origin));
    Err(WRONG_PASSWORD)
}

/// Compares the BLAKE3 digests in constant time, so timing reveals nothing about the password.
fn is_password(expected: &[u8], given: &[u8]) -> bool {
    blake3::hash(expected) == blake3::hash(given)
}

/// The parsed arguments of HELLO.
#[derive(Default)]
struct HelloArgs<'a> {
    protocol: Option<Protocol>,
    login: Option<(&'a [u8], &'a [u8])>,
    name: Option<&'a [u8]>,
}

impl<'a> HelloArgs<'a> {
    fn parse(args: &[&'a [u8]]) -> Result<HelloArgs<'a>, Vec<u8>> {
        let mut hello_args = HelloArgs::default();
        let [_, version, options @ ..] = args else { return Ok(hello_args) };
        hello_args.protocol = Some(match parse_strict_integer(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return Err(b"NOPROTO unsupported protocol version".to_vec()),
            None => {
                return Err(b"ERR Protocol version is not an integer or out of range".to_vec());
            }
        });
        let mut rest = options;
        loop {
            rest = match rest {
                [] => return Ok(hello_args),
                [word, user, password, rest @ ..] if is_keyword(word, "auth") => {
                    hello_args.login = Some((user, password));
                    rest
                }
                [word, name, rest @ ..] if is_keyword(word, "setname") => {
                    if !is_valid_name(name) {
                        return Err(INVALID_NAME.into());
                    }
                    hello_args.name = Some(name);
                    rest
                }
                [word, ..] => {
                    return Err([b"ERR Syntax error in HELLO option '", *word, b"'"].concat());
                }
            };
        }
    }
}

/// HELLO [version [AUTH user password] [SETNAME name]]. Takes effect entirely or not at all.
pub(crate) fn hello(server: &Server, session: &mut Session, args: &[&[u8]], out: &mut Reply) {
    let hello_args = match HelloArgs::parse(args) {
        Ok(hello_args) => hello_args,
        Err(text) => return out.error(text),
    };
    if let Some(Err(why)) =
        hello_args.login.map(|login| authenticate(server, session, ("hello", args[0]), login))
    {
        return out.error(why);
    }
    if !session.login.is_logged_in() {
        return out.error(NOT_AUTHENTICATED);
    }
    let identity = ServerIdentity::of(server, &session.client);
    let (mode, role) = (identity.mode_name(), identity.role_name());
    let mut attributes = session.client.attributes.lock();
    if let Some(name) = hello_args.name {
        attributes.name = String::from_utf8_lossy(name).into_owned();
    }
    if let Some(protocol) = hello_args.protocol {
        session.replies.take_pushes(&mut out.bytes);
        session.replies.set_protocol(protocol);
        session.protocol = protocol;
    }
    let version = if session.protocol == Protocol::Resp3 { 3 } else { 2 };
    attributes.protocol = version;
    out.protocol = session.protocol;
    out.map(6 + usize::from(role.is_some()));
    let text = |out: &mut Reply, name: &str, value: &str| {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    };
    text(out, "server", "redis");
    text(out, "version", REDIS_VERSION);
    out.bulk(b"proto");
    out.integer(i64::from(version));
    out.bulk(b"id");
    out.integer(session.client.id as i64);
    text(out, "mode", mode);
    if let Some(role) = role {
        text(out, "role", role);
    }
    out.bulk(b"modules");
    super::info::write_module_list(out);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(args: &[&str]) -> String {
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        match HelloArgs::parse(&args) {
            Ok(_) => "granted".to_owned(),
            Err(text) => String::from_utf8(text).expect("UTF-8"),
        }
    }

    #[test]
    fn hello_arguments_are_parsed_as_in_redis() {
        for (args, expected) in [
            (&["hello"][..], "granted"),
            (&["hello", "3", "SetName", "a", "AUTH", "u", "p"], "granted"),
            (&["hello", "3", "auth", "setname", "auth"], "granted"),
            (&["hello", "4"], "NOPROTO unsupported protocol version"),
            (&["hello", "x"], "ERR Protocol version is not an integer or out of range"),
            (
                &["hello", "auth", "u", "p"],
                "ERR Protocol version is not an integer or out of range",
            ),
            (&["hello", "3", "auth", "u"], "ERR Syntax error in HELLO option 'auth'"),
            (&["hello", "2", "setname"], "ERR Syntax error in HELLO option 'setname'"),
            (
                &["hello", "2", "setname", "a b"],
                "ERR Client names cannot contain spaces, newlines or special characters.",
            ),
        ] {
            assert_eq!(refused(args), expected, "{args:?}");
        }
    }

    #[test]
    fn only_the_whole_password_is_the_password() {
        assert!(is_password(b"secret", b"secret"));
        for guess in [&b""[..], b"secre", b"secret ", b"Secret"] {
            assert!(!is_password(b"secret", guess));
        }
    }
}
