//! Lua scripts: a unit whose commands are known only while it runs.
//!
//! ```text
//!  unit holds its keys ─► Lua ─► redis.call ─► the same steps as of a transaction
//!                          └ runs for long: this thread's other tasks go on elsewhere, who wants the same
//!                            keys is parked, later answered BUSY, and SCRIPT KILL may end it
//! ```

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::command::key::database::{Renamed, index};
use crate::command::row::does::{Connection, Info, Own, Pubsub, Together};
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Run, Spec};
use crate::command::table::refusal::Refusal as Unfit;
use crate::command::table::resolve;
use crate::command::unit::rows;
use crate::node::engine;
use crate::node::task::batch::Batch;
use crate::node::task::replies::Replies;
use crate::node::task::scripts::{Length, Sought};
use crate::resp::reply::Reply;
use crate::ring::database::{Database, name_of};
use crate::script::calls::{Access, Called, Calls, Level, Pulse, Refusal};
use crate::script::engine::{Engine, Options, Request};
use crate::script::flags::Circumstances;
use crate::script::source::{Digest, Script};
use crate::value::number::plain_integer;

use super::Requests;
use super::long::Long;
use super::unit::Steps;

/// What clients are told of the version.
const VERSION: &str = "7.2.0";

/// Most bytes that the Lua of one thread may hold.
const MEMORY_MAX: usize = 256 << 20;

/// A script that runs so long runs for long.
const LONG: Duration = Duration::from_millis(20);

/// So often a script that runs for long lets others count what it holds: some look at one vnode after the other.
const REST_EVERY: Duration = Duration::from_millis(1);

/// Another thread has taken over by then, however busy the machine is.
const TAKEN_WITHIN: Duration = Duration::from_secs(1);

thread_local! {
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

impl Requests {
    /// Lends this thread's Lua.
    pub(super) fn with_engine<T>(&self, act: impl FnOnce(&mut Engine) -> T) -> T {
        let memory_max = self.engine.share(MEMORY_MAX);
        ENGINE.with_borrow_mut(|engine| {
            if engine.as_ref().is_none_or(|engine| engine.memory_max() != memory_max) {
                *engine = Some(Engine::new(Options { memory_max, version: VERSION.to_owned() }));
            }
            act(engine.as_mut().expect("made above"))
        })
    }

    /// Compiles a script, or answers the error reply's text.
    ///
    /// # Errors
    /// It is no Lua.
    pub fn check_script(&self, script: &Script) -> Result<(), String> {
        self.with_engine(|engine| engine.check(script))
    }

    /// Asks the other nodes for a script. `false`: there is nobody to ask. Else a place among `replies` is
    /// taken, and passed when all have answered.
    pub fn seek_script(&self, batch: &mut Batch, digest: Digest, replies: &Arc<Replies>) -> bool {
        let digest = digest.text();
        let args = [rows::SCRIPT.name.as_bytes(), digest.as_bytes()];
        self.ask_others(batch, &rows::SCRIPT, &args, |asked| {
            Sought::new(&self.scripts, asked, replies.clone(), replies.reserve())
        })
    }

    /// Answers a node that seeks a script.
    pub(in crate::node) fn tell_script(&self, args: &[&[u8]], out: &mut Reply) {
        let digest = args.get(1).and_then(|digest| Digest::parse(digest));
        match digest.and_then(|digest| self.scripts.known(&digest)) {
            Some(script) => out.bulk(&script.text),
            None => out.null(),
        }
    }
}

/// Who answers a script's commands.
struct Host<'h, 'r, 'u> {
    steps: &'h mut Steps<'r, 'u>,
    /// The one that is chosen, and how many there are.
    database: Database,
    databases: u16,
    begun: Instant,
    /// What it was called with.
    parts: &'h Parts<'h>,
    long: Option<Arc<Long>>,
    /// When others could last count what is held.
    rested: Instant,
}

/// What a script is given, as its unit brings it.
pub(super) struct Parts<'a> {
    /// As they are stored.
    pub(super) keys: &'a [&'a [u8]],
    pub(super) args: &'a [&'a [u8]],
    /// The chosen one, and how many there are.
    pub(super) databases: [&'a [u8]; 2],
    /// The name of a function.
    pub(super) function: Option<&'a [u8]>,
}

/// Words of a request.
type Words<'a> = &'a [&'a [u8]];

impl Parts<'_> {
    /// The keys of a script's unit, and what is behind them.
    pub(super) fn split<'a>(args: Words<'a>) -> Option<(Words<'a>, Words<'a>)> {
        let count = std::str::from_utf8(args[1]).ok().and_then(|count| count.parse().ok())?;
        args[2..].split_at_checked(count)
    }

    /// The request by which a client calls the function.
    fn request(&self) -> Option<Vec<Vec<u8>>> {
        let count = self.keys.len().to_string();
        let head = [b"fcall", self.function?, count.as_bytes()];
        let keys = self.keys.iter().map(|key| name_of(key));
        Some(
            head.into_iter()
                .chain(keys)
                .chain(self.args.iter().copied())
                .map(<[u8]>::to_vec)
                .collect(),
        )
    }
}

impl Steps<'_, '_> {
    /// Runs a script, a function or FUNCTION.
    pub(super) fn play_one(&mut self, what: Together, args: &[&[u8]], out: &mut Reply) {
        match what {
            Together::Eval | Together::EvalRo => self.eval(what, args, out),
            Together::FCall | Together::FCallRo => self.fcall(what, args, out),
            Together::Function => self.function(args, out),
            Together::Exec | Together::One | Together::Watch => {
                out.error("ERR a unit inside a unit, nothing was done");
            }
        }
    }

    /// Runs a script: `kv.eval number key … digest text database databases arg …`.
    fn eval(&mut self, what: Together, args: &[&[u8]], out: &mut Reply) {
        let Some((keys, [digest, text, database, databases, args @ ..])) = Parts::split(args)
        else {
            return out.error("ERR this is no script, nothing was done");
        };
        let known = Digest::parse(digest).and_then(|digest| self.requests.scripts.known(&digest));
        let script = match known.map_or_else(|| self.requests.scripts.learn(text), Ok) {
            Ok(script) => script,
            Err(why) => return out.error(why),
        };
        let parts = Parts { keys, args, databases: [database, databases], function: None };
        let length = self.play(&parts, what == Together::EvalRo, |engine, request, host| {
            engine.eval(&script, request, host, out);
        });
        self.requests.scripts.note_length(digest, None, length);
    }

    /// Has `run` run a script with these parts.
    pub(super) fn play(
        &mut self,
        parts: &Parts<'_>,
        is_read_only: bool,
        run: impl FnOnce(&mut Engine, &Request<'_>, &mut dyn Calls),
    ) -> Length {
        let requests = self.requests;
        let _holding = requests.engine.store.hold();
        let number =
            |text: &[u8]| plain_integer(text).and_then(|number| u16::try_from(number).ok());
        let now = Circumstances { is_read_only, is_cluster: !self.has_all, is_full: self.is_full };
        let random = self.random.u64(..);
        let keys: SmallVec<[&[u8]; 8]> = parts.keys.iter().map(|key| name_of(key)).collect();
        let [database, databases] = parts.databases.map(number);
        let database = Database(database.unwrap_or_default() as u8);
        let databases = databases.unwrap_or(1);
        let begun = Instant::now();
        let mut host =
            Host { steps: self, database, databases, begun, parts, long: None, rested: begun };
        let request = Request { keys: &keys, args: parts.args, now, random };
        requests.with_engine(|engine| run(engine, &request, &mut host));
        if begun.elapsed() < LONG { Length::Short } else { Length::Long }
    }
}

impl Host<'_, '_, '_> {
    /// Notes that this takes long, and waits until another thread has taken the runtime's other tasks: one
    /// of them says so.
    fn go_long(&mut self) -> Arc<Long> {
        let requests = self.steps.requests;
        let long = Arc::new(Long {
            since: self.begun,
            vnodes: Mutex::new(self.steps.unit.vnodes().collect()),
            function: self.parts.request(),
            has_written: AtomicBool::new(false),
            is_killed: AtomicBool::new(false),
        });
        requests.running.enter(&long);
        requests.cold.hold();
        let (taken, is_taken) = channel();
        tokio::spawn(async move { taken.send(()) });
        tokio::task::block_in_place(|| is_taken.recv_timeout(TAKEN_WITHIN).ok());
        self.long = Some(long.clone());
        long
    }

    /// Tells others what this holds by now, if it has run for long.
    fn tell_holding(&self) {
        if let Some(long) = &self.long {
            *long.vnodes.lock() = self.steps.unit.vnodes().collect();
        }
    }

    fn run(&mut self, spec: &'static Spec, args: &[&[u8]], reply: &mut Reply) -> Called {
        match spec.run {
            Run::Slot(_) | Run::Each { .. } => {
                let homes = self.steps.requests.cluster.homes();
                let renamed = match Renamed::of(spec, args, self.database, self.databases, homes) {
                    Ok(renamed) => renamed,
                    Err(fault) => return Called::Refused(Refusal::Other(fault.line())),
                };
                let args = renamed.put(args);
                if let Err(why) = self.steps.reach(spec, &args) {
                    return Called::Refused(Refusal::Other(why.into()));
                }
                self.tell_holding();
                if spec.flags.has(Flag::Readonly) {
                    let keys = spec.keys_of(&args).into_iter().flatten().map(|place| args[place]);
                    self.steps.requests.channels.note_script_reads(self.steps.notices, keys);
                }
                self.steps.run(spec, &args, reply);
            }
            Run::Everywhere(whole) => {
                let strictest = self.steps.requests.cluster.strictest();
                if spec.flags.has(Flag::Write)
                    && let Err(why) = self.steps.check_contract(strictest)
                {
                    return Called::Refused(Refusal::Other(why.into()));
                }
                let database = [self.database.0];
                let mut args: SmallVec<[&[u8]; 8]> = args.iter().copied().collect();
                args.push(&database);
                self.steps.whole(whole, &args, reply);
                self.tell_holding();
            }
            Run::Session(Own::Pubsub(_)) => self.steps.run(spec, args, reply),
            Run::Session(Own::Connection(Connection::Ping)) => match args.get(1) {
                Some(text) => reply.bulk(text),
                None => reply.simple("PONG"),
            },
            Run::Session(Own::Connection(Connection::Echo)) => reply.bulk(args[1]),
            Run::Session(Own::Connection(Connection::Select)) => {
                match index(args[1], self.databases) {
                    Ok(database) => self.database = database,
                    Err(fault) => return Called::Refused(Refusal::Other(fault.line())),
                }
                reply.ok();
            }
            Run::Session(Own::Info(Info::Time)) => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                reply.array(2);
                reply.bulk(now.as_secs().to_string().as_bytes());
                reply.bulk(now.subsec_micros().to_string().as_bytes());
            }
            _ => {
                let why = format!("ERR {} is not supported in scripts", spec.name.to_uppercase());
                return Called::Refused(Refusal::Other(why.into()));
            }
        }
        Called::Replied
    }
}

impl Drop for Host<'_, '_, '_> {
    fn drop(&mut self) {
        if let Some(long) = &self.long {
            let requests = self.steps.requests;
            requests.running.leave(long);
            requests.cold.release();
        }
    }
}

impl Calls for Host<'_, '_, '_> {
    fn call(&mut self, args: &[&[u8]], access: Access, reply: &mut Reply) -> Called {
        let spec = match resolve(args) {
            Ok(spec) => spec,
            Err(Unfit::Arity(_)) => return Called::Refused(Refusal::Arity),
            Err(_) => return Called::Refused(Refusal::Unknown),
        };
        if spec.flags.has(Flag::Noscript) {
            return Called::Refused(Refusal::NotInScripts);
        }
        if self.long.is_some() && self.rested.elapsed() > REST_EVERY {
            self.steps.unit.rest();
            self.rested = Instant::now();
        }
        let speaks =
            matches!(spec.run, Run::Session(Own::Pubsub(Pubsub::Publish | Pubsub::SPublish)));
        if (speaks || spec.flags.has(Flag::Write)) && access == Access::ReadOnly {
            return Called::Refused(Refusal::Writes);
        }
        if spec.flags.has(Flag::Denyoom) && self.steps.is_full {
            return Called::Refused(Refusal::Other(engine::Refusal::Oom.to_string().into()));
        }
        let called = self.run(spec, args, reply);
        let is_hidden = spec.flags.has(Flag::Admin) || spec.flags.has(Flag::SkipMonitor);
        if matches!(called, Called::Replied) && !is_hidden {
            self.steps.requests.channels.show_called(self.steps.asks, self.database, args);
        }
        called
    }

    fn pulse(&mut self) -> Pulse {
        let long = match &self.long {
            Some(long) => long.clone(),
            None if self.begun.elapsed() < LONG => return Pulse::GoOn,
            None => self.go_long(),
        };
        self.steps.unit.rest();
        let has_written = self.steps.has_written();
        long.has_written.store(has_written, Ordering::Release);
        match long.is_killed.load(Ordering::Acquire) && !has_written {
            true => Pulse::Kill,
            false => Pulse::GoOn,
        }
    }

    fn may_call(&mut self, args: &[&[u8]]) -> Option<bool> {
        resolve(args).ok().map(|_| true)
    }

    fn log(&mut self, level: Level, text: &[u8]) {
        let text = String::from_utf8_lossy(text);
        match level {
            Level::Debug | Level::Verbose => tracing::debug!("a script says: {text}"),
            Level::Notice => tracing::info!("a script says: {text}"),
            Level::Warning => tracing::warn!("a script says: {text}"),
        }
    }
}
