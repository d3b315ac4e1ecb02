//! A minimal RESP server that runs the `script` module behind a socket, as a node does.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use kvorum::command::spec::ExecKind;
use kvorum::command::spec::handler::SessionCommand;
use kvorum::command::table::resolve;
use kvorum::node::request::txn::function_library;
use kvorum::resp::reply::{Protocol, Reply};
use kvorum::resp::scanner::{RequestLimits, RequestScanner};
use kvorum::script::engine::{Options, STACK_SIZE, ScriptEngine, ScriptOutcome, ScriptRequest};
use kvorum::script::flags::RunConditions;
use kvorum::script::host::{CallOutcome, LuaHost, ScriptAccess};
use kvorum::script::libraries::FunctionLibraries;
use kvorum::script::source::{ScriptSha, ScriptSource};

use crate::client::{Client, Value};
use crate::store::Store;

/// State shared by all connections.
#[derive(Default)]
struct SharedState {
    store: Store,
    scripts: HashMap<ScriptSha, Arc<ScriptSource>>,
    libraries: FunctionLibraries,
}

/// Starts a server and returns its address.
pub(crate) fn start() -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
    let address = listener.local_addr().expect("an address");
    let state = Arc::new(Mutex::new(SharedState::default()));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let state = Arc::clone(&state);
            let builder = thread::Builder::new().stack_size(STACK_SIZE);
            builder.spawn(move || serve(stream, &state)).expect("a thread");
        }
    });
    address
}

/// Removes all keys.
pub(crate) fn flush_all(address: SocketAddr) {
    let mut client = Client::connect(address).expect("a connection");
    assert_eq!(client.call(&["FLUSHALL"]).expect("an answer"), Value::ok());
}

fn serve(mut stream: TcpStream, state: &Mutex<SharedState>) {
    let options = Options { memory_max: 64 << 20, version: "7.0.15".to_owned() };
    let mut session =
        Session { engine: ScriptEngine::new(options), reply: Reply::new(Protocol::Resp2) };
    let (mut scanner, mut buffer) = (RequestScanner::new(), Vec::new());
    let mut piece = [0; 64 << 10];
    while let Ok(size @ 1..) = stream.read(&mut piece) {
        buffer.extend_from_slice(&piece[..size]);
        while let Ok(Some(taken)) = scanner.scan(&buffer, &RequestLimits::default()) {
            let arguments = scanner.arguments().slices(&buffer);
            session
                .handle_request(&arguments, &mut state.lock().expect("the lock is not poisoned"));
            drop(arguments);
            buffer.drain(..taken);
        }
        let sent = stream.write_all(&session.reply.bytes);
        session.reply.bytes.clear();
        if sent.is_err() {
            return;
        }
    }
}

struct Session {
    engine: ScriptEngine,
    reply: Reply,
}

impl Session {
    fn handle_request(&mut self, args: &[&[u8]], state: &mut SharedState) {
        let words: Vec<String> =
            args.iter().take(2).map(|arg| String::from_utf8_lossy(arg).to_uppercase()).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["HELLO", "3"] => {
                self.reply.protocol = Protocol::Resp3;
                self.reply.map(0);
            }
            ["FLUSHALL", ..] => {
                state.store = Store::default();
                self.reply.ok();
            }
            ["EVAL" | "EVAL_RO" | "EVALSHA" | "EVALSHA_RO", ..] => self.eval(words[0], args, state),
            ["SCRIPT", "LOAD"] => {
                if let Some(script) = self.script(args[2], state) {
                    self.reply.bulk(script.digest.text().as_bytes());
                }
            }
            ["SCRIPT", "EXISTS"] => {
                self.reply.array(args.len() - 2);
                for digest in &args[2..] {
                    let digest = ScriptSha::parse(digest);
                    let is_there = digest.is_some_and(|digest| state.scripts.contains_key(&digest));
                    self.reply.integer(is_there.into());
                }
            }
            ["SCRIPT", "FLUSH"] => {
                state.scripts.clear();
                self.reply.ok();
            }
            ["FCALL" | "FCALL_RO", ..] => self.fcall(words[0], args, state),
            ["FUNCTION", _] => self.function(args, state),
            _ => {
                let called = state.store.call(args, ScriptAccess::All, &mut self.reply);
                assert_eq!(called, CallOutcome::Replied, "{words:?}");
            }
        }
    }

    /// Compiles `text` and adds it to the script cache.
    fn script(&mut self, text: &[u8], state: &mut SharedState) -> Option<Arc<ScriptSource>> {
        if let Some(script) = state.scripts.get(&ScriptSha::of(text)) {
            return Some(Arc::clone(script));
        }
        let script = ScriptSource::new(text.to_vec().into());
        match script.and_then(|script| self.engine.check(&script).map(|()| Arc::new(script))) {
            Ok(script) => {
                state.scripts.insert(script.digest, Arc::clone(&script));
                Some(script)
            }
            Err(error) => {
                self.reply.error(error);
                None
            }
        }
    }

    fn eval(&mut self, name: &str, args: &[&[u8]], state: &mut SharedState) {
        let script = if name.starts_with("EVALSHA") {
            let known = ScriptSha::parse(args[1]).and_then(|digest| state.scripts.get(&digest));
            if known.is_none() {
                self.reply.error("NOSCRIPT No matching script. Please use EVAL.");
            }
            known.cloned()
        } else {
            self.script(args[1], state)
        };
        let Some(script) = script else { return };
        let request = request(name, args);
        let (engine, reply) = (&mut self.engine, &mut self.reply);
        assert_eq!(engine.eval(&script, &request, &mut state.store, reply), ScriptOutcome::Replied);
    }

    fn fcall(&mut self, name: &str, args: &[&[u8]], state: &mut SharedState) {
        let Some(library) = state.libraries.with_function(args[1]) else {
            return self.reply.error("ERR Function not found");
        };
        let request = request(name, args);
        let (engine, reply) = (&mut self.engine, &mut self.reply);
        let ending = engine.call(library, args[1], &request, &mut state.store, reply);
        assert_eq!(ending, ScriptOutcome::Replied);
    }

    fn function(&mut self, args: &[&[u8]], state: &mut SharedState) {
        let (libraries, engine, reply) = (&mut state.libraries, &mut self.engine, &mut self.reply);
        let what = match resolve(args).map(|spec| spec.run) {
            Ok(ExecKind::Session(SessionCommand::Function(what))) => what,
            other => panic!("{other:?}"),
        };
        function_library::run(what, libraries, engine, args, &mut || false, reply);
    }
}

fn request<'a>(name: &str, args: &'a [&'a [u8]]) -> ScriptRequest<'a> {
    let count: usize = String::from_utf8_lossy(args[2]).parse().expect("a count of keys");
    let (keys, args) = args[3..].split_at(count);
    let now = RunConditions { is_read_only: name.ends_with("_RO"), ..RunConditions::default() };
    ScriptRequest { keys, args, now, random: 1 }
}
