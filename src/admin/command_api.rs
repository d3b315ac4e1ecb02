//! `POST /api/commands`: runs the console's commands in an ordinary client session, so passwords,
//! protected mode and access rules apply to it as to any client.
//!
//! ```text
//!  {"login": ["user", "password"], "commands": [["TYPE", "k"], …]}
//!  [{"value": "string"}, {"error": "NOPERM …"}, …]
//! ```
//!
//! Strings are binary: each character stands for the byte of its code, up to 255. The login is in
//! the body and never in a cookie, so another site cannot make a browser send it.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;

use kvorum_net::stream::Stream;
use kvorum_resp::decode::ReplyDecoder;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;
use kvorum_server::Server;
use kvorum_server::client_registry::CONSOLE_CLIENT_NAME;
use kvorum_server::origin::ConnectionOrigin;

use super::response::{HttpResponse, with_body, with_line};

/// The commands that may be run, by their first words. None changes data or settings.
const ALLOWED: &[&[&str]] = &[
    &["FT._LIST"],
    &["FT.INFO"],
    &["FT.SEARCH"],
    &["GETRANGE"],
    &["HLEN"],
    &["JSON.DEBUG", "MEMORY"],
    &["KV.DIAGNOSE"],
    &["KV.DIVERGENCE"],
    &["KV.EXPLAIN"],
    &["KV.GET"],
    &["KV.KEYSPACE", "LIST"],
    &["KV.REPORT"],
    &["KV.RING"],
    &["KV.STATUS"],
    &["LLEN"],
    &["MEMORY", "USAGE"],
    &["PTTL"],
    &["SCAN"],
    &["SCARD"],
    &["SELECT"],
    &["STRLEN"],
    &["TYPE"],
    &["XLEN"],
    &["ZCARD"],
];

const COMMANDS_MAX: usize = 128;
const BODY_SIZE_MAX: usize = 512 << 10;
const REPLY_SIZE_MAX: usize = 16 << 20;

type Arguments = Vec<Vec<u8>>;

/// A status and its explanation.
type ApiError = (StatusCode, String);

/// A client session, and the digest of the login that it has run.
#[derive(Debug)]
struct ConsoleSession {
    stream: Stream,
    input: BytesMut,
    login: blake3::Hash,
}

/// The API's state for one HTTP connection.
#[derive(Debug)]
pub(super) struct CommandApi {
    origin: ConnectionOrigin,
    has_certificate: bool,
    /// Kept between requests, so that polling does not log in every second.
    session: Mutex<Option<ConsoleSession>>,
}

impl CommandApi {
    pub(super) fn new(origin: ConnectionOrigin, has_certificate: bool) -> CommandApi {
        CommandApi { origin, has_certificate, session: Mutex::default() }
    }

    pub(super) async fn respond(
        &self,
        server: &Arc<Server>,
        request: Request<Incoming>,
    ) -> HttpResponse {
        match self.run(server, request).await {
            Ok(replies) => with_body(StatusCode::OK, "application/json", replies.to_string()),
            Err((status, why)) => with_line(status, &why),
        }
    }

    async fn run(
        &self,
        server: &Arc<Server>,
        request: Request<Incoming>,
    ) -> Result<Value, ApiError> {
        let (login, commands) = read_request(request).await?;
        let forbid = |why: &str| Err((StatusCode::FORBIDDEN, why.to_owned()));
        if self.origin.is_denied(&server.settings(), &server.node.access.table()) {
            return forbid(
                "protected mode: set a password to use the console from another machine",
            );
        }
        if server.requires_client_certificate() && !self.has_certificate {
            return forbid("this node requires a client certificate: see tls-auth-clients");
        }
        if !commands.iter().all(is_allowed) {
            return forbid("the console runs only its own read-only commands");
        }
        let digest = blake3::hash(&encode(&login));
        let mut slot = self.session.lock().await;
        // Taken out, so that a request that fails or is cancelled leaves no reply for the next one.
        let kept = slot.take().filter(|session| session.login == digest);
        let kept = kept.and_then(|mut session| session.is_open().then_some(session));
        let mut session = match kept {
            Some(session) => session,
            None => self.log_in(server, &login, digest).await?,
        };
        let mut replies = Vec::new();
        for command in &commands {
            let mut reply = session.call(command).await.map_err(unavailable)?;
            if command[0].eq_ignore_ascii_case(b"SCAN") {
                self.hide_unreadable_keys(server, &login, &mut reply);
            }
            replies.push(match reply {
                RespValue::Error(line) => json!({ "error": binary_string(&line) }),
                value => json!({ "value": to_json(&value) }),
            });
        }
        *slot = Some(session);
        Ok(replies.into())
    }

    /// As in Redis, SCAN lists every key. The console shows only those that the user may read.
    fn hide_unreadable_keys(&self, server: &Server, login: &[Vec<u8>], reply: &mut RespValue) {
        let RespValue::Array(parts) = reply else { return };
        let [_, RespValue::Array(keys)] = &mut parts[..] else { return };
        let table = server.node.access.table();
        let user = match login.first() {
            Some(name) => table.enabled(name),
            None => {
                let named = self.origin.certificate_user.as_ref();
                named.and_then(|name| table.enabled(name)).or(Some(table.default_user()))
            }
        };
        keys.retain(|key| user.zip(key.as_bytes()).is_some_and(|(user, key)| user.can_read(key)));
    }

    async fn log_in(
        &self,
        server: &Arc<Server>,
        login: &[Vec<u8>],
        digest: blake3::Hash,
    ) -> Result<ConsoleSession, ApiError> {
        let stream = server.connect_in_process(self.origin.clone()).map_err(unavailable)?;
        let mut session = ConsoleSession { stream, input: BytesMut::new(), login: digest };
        let mut hello: Vec<&[u8]> =
            vec![b"HELLO", b"3", b"SETNAME", CONSOLE_CLIENT_NAME.as_bytes()];
        if let [user, password] = login {
            hello.extend([&b"AUTH"[..], user, password]);
        }
        if let RespValue::Error(line) = session.call(&hello).await.map_err(unavailable)? {
            let status = match line.starts_with(b"NOAUTH") || line.starts_with(b"WRONGPASS") {
                true => StatusCode::UNAUTHORIZED,
                false => StatusCode::SERVICE_UNAVAILABLE,
            };
            return Err((status, String::from_utf8_lossy(&line).into_owned()));
        }
        // Looking at a key must not save it from eviction. The user may lack this command.
        session.call(&["CLIENT", "NO-TOUCH", "ON"]).await.map_err(unavailable)?;
        Ok(session)
    }
}

impl ConsoleSession {
    /// False after CLIENT KILL or an idle timeout.
    fn is_open(&mut self) -> bool {
        self.stream.reader.is_silent()
    }

    async fn call(&mut self, command: &[impl AsRef<[u8]>]) -> io::Result<RespValue> {
        // A session that was rejected has closed, and its reason is still to be read.
        let _ = self.stream.writer.write_all(&encode(command)).await;
        let mut decoder = ReplyDecoder::default();
        loop {
            let decoded = decoder.decode(&self.input, Protocol::Resp3).map_err(io::Error::other)?;
            if let Some((value, length)) = decoded {
                self.input.advance(length);
                return Ok(value);
            }
            if self.input.len() > REPLY_SIZE_MAX {
                return Err(io::Error::other("the reply is too large for the console"));
            }
            if self.stream.reader.read_buf(&mut self.input).await? == 0 {
                return Err(io::Error::other("the node has closed the console's session"));
            }
        }
    }
}

fn unavailable(error: io::Error) -> ApiError {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// Returns the login, which is empty or a user and a password, and the commands.
async fn read_request(request: Request<Incoming>) -> Result<(Arguments, Vec<Arguments>), ApiError> {
    // A browser sends this type to another site only with that site's consent.
    if request.headers().get(CONTENT_TYPE).is_none_or(|given| given != "application/json") {
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, "send application/json".to_owned()));
    }
    let body = Limited::new(request.into_body(), BODY_SIZE_MAX).collect().await;
    let body = body.map_err(|why| (StatusCode::BAD_REQUEST, why.to_string()))?.to_bytes();
    let parse = || {
        let body: Value = serde_json::from_slice(&body).ok()?;
        let login = match body.get("login") {
            None | Some(Value::Null) => Vec::new(),
            Some(login) => arguments(login).filter(|login| login.len() == 2)?,
        };
        let commands = body.get("commands")?.as_array().filter(|all| all.len() <= COMMANDS_MAX)?;
        Some((login, commands.iter().map(arguments).collect::<Option<_>>()?))
    };
    parse().ok_or_else(|| (StatusCode::BAD_REQUEST, "the request is malformed".to_owned()))
}

fn arguments(list: &Value) -> Option<Arguments> {
    let bytes = |text: &Value| text.as_str()?.chars().map(|one| u8::try_from(one).ok()).collect();
    list.as_array()?.iter().map(bytes).collect()
}

fn is_allowed(command: &Arguments) -> bool {
    let is_word = |(word, arg): (&&str, &Vec<u8>)| arg.eq_ignore_ascii_case(word.as_bytes());
    ALLOWED
        .iter()
        .any(|words| command.len() >= words.len() && words.iter().zip(command).all(is_word))
}

fn encode(command: &[impl AsRef<[u8]>]) -> BytesMut {
    let mut out = Reply::new(Protocol::Resp2);
    out.array(command.len());
    command.iter().for_each(|arg| out.bulk(arg.as_ref()));
    out.bytes
}

fn binary_string(bytes: &[u8]) -> String {
    bytes.iter().map(|&byte| char::from(byte)).collect()
}

fn to_json(value: &RespValue) -> Value {
    match value {
        RespValue::Bulk(text)
        | RespValue::Simple(text)
        | RespValue::Error(text)
        | RespValue::BigNumber(text)
        | RespValue::Verbatim(text) => binary_string(text).into(),
        RespValue::Integer(number) => (*number).into(),
        RespValue::Double(number) if number.is_finite() => (*number).into(),
        RespValue::Double(number) => number.to_string().into(),
        RespValue::Boolean(truth) => (*truth).into(),
        RespValue::Null => Value::Null,
        RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => {
            items.iter().map(to_json).collect()
        }
        RespValue::Map(fields) => {
            let name = |key: &RespValue| binary_string(key.as_bytes().unwrap_or_default());
            fields.iter().map(|(key, value)| (name(key), to_json(value))).collect()
        }
    }
}
