//! Lua scripts: transactions whose commands are known only at run time.
//!
//! ```text
//!  transaction locks its keys ─► Lua ─► redis.call ─► the same steps as in EXEC
//!                                 └ runs for long: the thread's other tasks move elsewhere,
//!                                   requests for its keys are parked and later get BUSY,
//!                                   and SCRIPT KILL may end it
//! ```

use std::cell::{OnceCell, RefCell};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use smallvec::SmallVec;

use crate::access::script_denial::ScriptDenial;
use crate::cluster::Cluster;
use crate::common::ResolvedCommand;
use crate::common::batch::Batch;
use crate::common::function_cache::FunctionCache;
use crate::common::publish_batch::PendingMessage;
use crate::common::reply_queue::ReplyQueue;
use crate::common::script_cache::{PeerLookup, ScriptCache, ScriptDuration};
use crate::engine::Engine;
use crate::request::forward::Forwarder;
use kvorum_base::hash::Digest;
use kvorum_command::acl::selector::RuleOptions;
use kvorum_command::acl::user::User;
use kvorum_command::args::blocking::parse_timeout_ms;
use kvorum_command::key::database::{KeyRewrite, is_stored_verbatim, parse_db_index};
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{AtomicCommand, Connection, Info, Pubsub, SessionCommand};
use kvorum_command::spec::parse::parse_i64;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::error::LookupError;
use kvorum_command::table::resolve;
use kvorum_command::txn::{ScriptScope, specs};
use kvorum_resp::reply::Reply;
use kvorum_ring::database::{Database, name_of};
use kvorum_runtime::cpu_timer::CpuTimer;
use kvorum_runtime::host;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;
use kvorum_runtime::{debug, info, warn};
use kvorum_script::engine::{Options, ScriptEngine, ScriptRequest};
use kvorum_script::flags::RunConditions;
use kvorum_script::host::{
    CallOutcome, Interrupt, LuaHost, ScriptAccess, ScriptCallError, ScriptLogLevel,
};
use kvorum_script::libraries::FunctionLibraries;
use kvorum_script::poll_hook::request_poll;
use kvorum_script::source::{ScriptSha, ScriptSource};
use kvorum_value::number::parse_strict_integer;

use super::TxnExecutor;
use super::busy_script::{BusyScript, BusyScripts, KillState};
use super::function_repeat::RecentLibraryChanges;

/// The Redis version reported to scripts and clients, which use it to decide what they may send.
pub const REDIS_VERSION: &str = "7.4.0";

/// Memory limit of one thread's Lua state, in bytes.
const MEMORY_MAX: usize = 256 << 20;

/// A script counts as long-running after this time.
const BUSY_AFTER: Duration = Duration::from_millis(20);

/// How often a long-running script lets other tasks count the keys that it has locked; some of them
/// visit vnodes one at a time.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// The CPU time after which a script polls, however few instructions it has run.
const POLL_TIMER_INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    static ENGINE: RefCell<Option<ScriptEngine>> = const { RefCell::new(None) };
    /// Runs from the thread's first script on, because a system call per script would cost more.
    static POLL_TIMER: OnceCell<Option<CpuTimer>> = const { OnceCell::new() };
}

/// Makes this thread's scripts poll by time too.
#[cold]
#[allow(unsafe_code)]
fn start_poll_timer() -> Option<CpuTimer> {
    // SAFETY: `request_poll` is async-signal-safe, and makes no system call.
    let started = unsafe { CpuTimer::start(POLL_TIMER_INTERVAL, request_poll) };
    let warn = |why: &_| {
        warn!(%why, "cannot start a timer; slow scripts may be late to notice SCRIPT KILL");
    };
    started.inspect_err(warn).ok()
}

/// Produces the text of INFO for the requested sections.
type InfoSource = Box<dyn Fn(&[&[u8]]) -> String + Send + Sync>;

/// A node's scripts and functions: those that are cached, and those that are running for long.
pub struct Scripting {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) request_timeout_ms: u32,
    /// The script cache for EVALSHA.
    pub scripts: Arc<ScriptCache>,
    /// The function library cache for FCALL.
    pub(super) libraries: Arc<FunctionCache>,
    /// The libraries after the last FUNCTION command that ran here, and the state of their key.
    pub(super) written_libraries: Mutex<Option<(Digest, FunctionLibraries)>>,
    pub(super) library_changes: RecentLibraryChanges,
    pub(super) busy_scripts: Arc<BusyScripts>,
    /// Supplied by the server, which is a layer above.
    info: Arc<OnceLock<InfoSource>>,
}

impl Scripting {
    pub(in crate::request) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<Cluster>,
        request_timeout_ms: u32,
    ) -> Scripting {
        Scripting {
            engine: engine.clone(),
            cluster: cluster.clone(),
            request_timeout_ms,
            scripts: Arc::default(),
            libraries: Arc::default(),
            written_libraries: Mutex::default(),
            library_changes: RecentLibraryChanges::default(),
            busy_scripts: Arc::default(),
            info: Arc::default(),
        }
    }

    /// The same caches and running scripts, for the executor of a group.
    pub(in crate::request) fn for_group(&self, engine: &Arc<Engine>) -> Scripting {
        Scripting {
            scripts: self.scripts.clone(),
            libraries: self.libraries.clone(),
            busy_scripts: self.busy_scripts.clone(),
            info: self.info.clone(),
            ..Scripting::new(engine, &self.cluster, self.request_timeout_ms)
        }
    }

    /// Sets how scripts get the text of INFO. Only the first call counts.
    pub fn set_info_source(&self, source: impl Fn(&[&[u8]]) -> String + Send + Sync + 'static) {
        self.info.get_or_init(|| Box::new(source));
    }

    /// Runs `act` with this thread's Lua engine.
    pub(in crate::request) fn with_engine<T>(&self, act: impl FnOnce(&mut ScriptEngine) -> T) -> T {
        let memory_max = self.engine.script_memory_limit(MEMORY_MAX);
        ENGINE.with_borrow_mut(|engine| {
            if engine.as_ref().is_none_or(|engine| engine.memory_max() != memory_max) {
                POLL_TIMER.with(|timer| _ = timer.get_or_init(start_poll_timer));
                *engine = Some(ScriptEngine::new(Options {
                    memory_max,
                    version: REDIS_VERSION.to_owned(),
                }));
            }
            act(engine.as_mut().expect("made above"))
        })
    }

    /// Compiles a script.
    ///
    /// # Errors
    /// It is not valid Lua; the text of the error reply.
    pub fn check_script(&self, script: &ScriptSource) -> Result<(), String> {
        self.with_engine(|engine| engine.check(script))
    }

    /// Answers a peer's request for a script.
    pub(crate) fn reply_with_script(&self, args: &[&[u8]], out: &mut Reply) {
        let digest = args.get(1).and_then(|digest| ScriptSha::parse(digest));
        match digest.and_then(|digest| self.scripts.get(&digest)) {
            Some(script) => out.bulk(&script.text),
            None => out.null(),
        }
    }
}

impl Forwarder {
    /// Asks the linked peers for a script. Returns `false` if there are none; otherwise reserves a
    /// position in `replies` that is released when all have answered.
    pub fn fetch_script(
        &self,
        batch: &mut Batch,
        digest: ScriptSha,
        replies: &Arc<ReplyQueue>,
    ) -> bool {
        let digest = digest.text();
        let args = [specs::SCRIPT.name.as_bytes(), digest.as_bytes()];
        self.broadcast_request(batch, &specs::SCRIPT, &args, |asked| {
            PeerLookup::new(
                &self.local.scripting.scripts,
                asked,
                replies.clone(),
                replies.reserve(),
            )
        })
    }
}

/// Executes the commands that a script calls.
struct ScriptHost<'h, 'r, 'u> {
    txn: &'h mut TxnExecutor<'r, 'u>,
    /// The selected database, and the number of databases.
    database: Database,
    databases: u16,
    /// `None` if the client's user is unrestricted.
    user: Option<Arc<User>>,
    begun: Instant,
    /// The script's keys and arguments.
    parts: &'h ScriptArgs<'h>,
    busy: Option<Arc<BusyScript>>,
    /// When other tasks may next count the locked keys, once it is long-running.
    yield_at: Option<Instant>,
    /// Bytes of the messages that wait for the end of the script.
    published_size: usize,
    /// Why it could not access an undeclared key, which a standalone Redis would allow.
    key_refusal: Option<&'static str>,
}

/// A script's keys and arguments.
pub struct ScriptArgs<'a> {
    /// The keys, by their stored names.
    pub keys: &'a [&'a [u8]],
    /// The script's arguments.
    pub args: &'a [&'a [u8]],
    /// What the script may access.
    pub scope: ScriptScope<'a>,
    /// The function's name, for FCALL.
    pub function: Option<&'a [u8]>,
}

/// The arguments of a request.
type ArgSlice<'a> = &'a [&'a [u8]];

impl ScriptArgs<'_> {
    /// Splits a script's transaction into its keys and the remaining arguments.
    pub(in crate::request) fn split<'a>(
        args: ArgSlice<'a>,
    ) -> Option<(ArgSlice<'a>, ArgSlice<'a>)> {
        args.get(2..)?.split_at_checked(usize::try_from(parse_strict_integer(args[1])?).ok()?)
    }

    /// Reconstructs the client's FCALL request.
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

impl TxnExecutor<'_, '_> {
    /// Runs a script, a function or FUNCTION.
    pub(in crate::request) fn run_scripting_command(
        &mut self,
        what: AtomicCommand,
        args: &[&[u8]],
        out: &mut Reply,
    ) {
        match what {
            AtomicCommand::Eval | AtomicCommand::EvalRo => self.eval(what, args, out),
            AtomicCommand::FCall | AtomicCommand::FCallRo => self.fcall(what, args, out),
            AtomicCommand::Function => self.function(args, out),
            AtomicCommand::Exec | AtomicCommand::One | AtomicCommand::Watch => {
                out.error("ERR nested transaction, nothing was done");
            }
        }
    }

    /// Runs a script: `kv.eval number key … digest text database scope arg …`.
    fn eval(&mut self, what: AtomicCommand, args: &[&[u8]], out: &mut Reply) {
        let Some((keys, [digest, text, database, scope, args @ ..])) = ScriptArgs::split(args)
        else {
            return out.error("ERR malformed internal EVAL request, nothing was done");
        };
        let script = match self.executor.scripting.scripts.get_or_load(digest, text) {
            Ok(script) => script,
            Err(why) => return out.error(why),
        };
        let parts =
            ScriptArgs { keys, args, scope: ScriptScope::decode(database, scope), function: None };
        let length =
            self.run_script(&parts, what == AtomicCommand::EvalRo, |engine, request, host| {
                engine.eval(&script, request, host, out);
            });
        self.executor.scripting.scripts.record_duration(digest, None, length);
    }

    /// Runs the script of a local client.
    #[inline(never)] // Keeps its hot caller short.
    pub(super) fn eval_source(
        &mut self,
        what: AtomicCommand,
        source: &ScriptSource,
        parts: &ScriptArgs<'_>,
        out: &mut Reply,
    ) {
        let length =
            self.run_script(parts, what == AtomicCommand::EvalRo, |engine, request, host| {
                engine.eval(source, request, host, out);
            });
        // That a script is short matters only once a peer forwards it.
        if length == ScriptDuration::Long {
            self.executor.scripting.scripts.record_duration(&source.digest.digits(), None, length);
        }
    }

    /// Sets up the host for a script with these arguments, and calls `run`.
    pub(in crate::request) fn run_script(
        &mut self,
        parts: &ScriptArgs<'_>,
        is_read_only: bool,
        run: impl FnOnce(&mut ScriptEngine, &ScriptRequest<'_>, &mut dyn LuaHost),
    ) -> ScriptDuration {
        let requests = self.executor;
        let now = RunConditions {
            is_read_only,
            is_cluster: !self.owns_ring,
            is_full: self
                .capacity_error
                .as_ref()
                .is_some_and(|it| it.rejected_flag() == Flag::Denyoom),
        };
        let random = self.random.u64(..);
        let keys: SmallVec<&[u8], 8> = parts.keys.iter().map(|key| name_of(key)).collect();
        let ScriptScope { database, databases, user } = parts.scope;
        let user = user.map(|name| self.script_user(name));
        let begun = Instant::now();
        let mut host = ScriptHost {
            txn: self,
            database,
            databases,
            user,
            begun,
            parts,
            busy: None,
            yield_at: None,
            published_size: 0,
            key_refusal: None,
        };
        let request = ScriptRequest { keys: &keys, args: parts.args, now, random };
        requests.scripting.with_engine(|engine| run(engine, &request, &mut host));
        let elapsed = begun.elapsed();
        host.txn.may_be_long |= elapsed >= Duration::from_millis(1);
        if elapsed < BUSY_AFTER { ScriptDuration::Short } else { ScriptDuration::Long }
    }
}

impl ScriptHost<'_, '_, '_> {
    /// Returns `false` if the script was killed. One in a shard's part can be although it `writes`,
    /// since the next leader would run it again.
    fn may_go_on(&mut self, writes: bool) -> bool {
        let may_go_on =
            self.busy.as_ref().is_none_or(|it| it.may_go_on(writes && !self.txn.is_part));
        if !may_go_on && self.txn.is_part {
            self.txn.cut_short("ERR Script killed by user with SCRIPT KILL");
        }
        may_go_on
    }

    /// Registers the script as long-running.
    fn mark_busy(&mut self) {
        let requests = self.txn.executor;
        let busy = Arc::new(BusyScript {
            since: self.begun,
            vnodes: Arc::new(Mutex::new(self.txn.txn.vnodes().collect())),
            function: self.parts.request(),
            state: Mutex::new(match self.txn.has_written() && !self.txn.is_part {
                true => KillState::Written,
                false => KillState::Killable,
            }),
        });
        requests.scripting.busy_scripts.enter(&busy);
        requests.parked.add_busy_script();
        // Last, so that a request that gives up at a lock finds the script to wait for.
        requests.engine.store.add_busy_script(&busy.vnodes);
        self.busy = Some(busy);
    }

    /// Publishes the vnodes locked so far, if the script is long-running.
    fn publish_locked_vnodes(&self) {
        if let Some(busy) = &self.busy {
            *busy.vnodes.lock() = self.txn.txn.vnodes().collect();
        }
    }

    /// Runs a command whose keys are locked.
    #[inline]
    fn run_locked(&mut self, command: &ResolvedCommand<'_>, reply: &mut Reply) {
        let ResolvedCommand { spec, args, .. } = *command;
        if spec.flags.has(Flag::Readonly) {
            let keys = spec.key_positions(args).into_iter().flatten().map(|index| args[index]);
            self.txn.executor.pubsub.record_script_reads(self.txn.write.events, keys);
        }
        self.txn.is_in_script = true;
        self.txn.run(command, reply);
        self.txn.is_in_script = false;
    }

    #[inline]
    fn run(&mut self, spec: &'static Spec, args: &[&[u8]], reply: &mut Reply) -> CallOutcome {
        let placement = self.txn.executor.role.key_placement();
        if spec.has_one_key(args)
            && is_stored_verbatim(self.database, args[1], placement)
            && let slot @ Some(_) = self.txn.declared_slot(args[1])
        {
            self.run_locked(&ResolvedCommand { spec, args, slot }, reply);
            return CallOutcome::Replied;
        }
        self.run_any(spec, args, reply)
    }

    /// Runs a command whose keys may need other names, or locks.
    #[inline(never)] // Common requests skip it.
    fn run_any(&mut self, spec: &'static Spec, args: &[&[u8]], reply: &mut Reply) -> CallOutcome {
        match spec.run {
            ExecKind::Slot(_) | ExecKind::PerKey { .. } => {
                let key_placement = self.txn.executor.role.key_placement();
                let renamed = match KeyRewrite::for_request(
                    spec,
                    args,
                    self.database,
                    self.databases,
                    key_placement,
                ) {
                    Ok(renamed) => renamed,
                    Err(error) => {
                        return CallOutcome::Refused(ScriptCallError::Other(error.line()));
                    }
                };
                let stored = (!renamed.is_empty()).then(|| renamed.apply(args));
                let args = stored.as_deref().unwrap_or(args);
                if let Err(why) = self.txn.lock_undeclared_keys(spec, args) {
                    self.key_refusal = Some(why);
                    return CallOutcome::Refused(ScriptCallError::Other(why.into()));
                }
                self.run_locked(&ResolvedCommand { spec, args, slot: None }, reply);
                self.publish_locked_vnodes();
            }
            ExecKind::FanOut(whole) => {
                if spec.flags.has(Flag::Write)
                    && let Err(why) = self.txn.check_contract(None)
                {
                    return CallOutcome::Refused(ScriptCallError::Other(why.into()));
                }
                let database = [self.database.0];
                let mut args: SmallVec<&[u8], 8> = args.iter().copied().collect();
                args.push(&database);
                self.txn.run_all_keys_command(whole, &args, false, reply);
                self.publish_locked_vnodes();
            }
            ExecKind::Session(SessionCommand::Pubsub(what)) => {
                if matches!(what, Pubsub::Publish | Pubsub::SPublish) {
                    self.published_size +=
                        size_of::<PendingMessage>() + args[1].len() + args[2].len();
                    if self.published_size
                        > 2 * self.txn.executor.engine.script_memory_limit(MEMORY_MAX)
                    {
                        let why = "ERR not enough memory for the messages of this script";
                        self.on_out_of_memory(why);
                        return CallOutcome::Refused(ScriptCallError::Other(why.into()));
                    }
                }
                self.txn.pubsub(what, args, reply);
            }
            ExecKind::Session(SessionCommand::Connection(Connection::Ping)) => match args.get(1) {
                Some(text) => reply.bulk(text),
                None => reply.simple("PONG"),
            },
            ExecKind::Session(SessionCommand::Connection(Connection::Echo)) => reply.bulk(args[1]),
            ExecKind::Session(SessionCommand::Connection(Connection::Select)) => {
                match parse_db_index(args[1], self.databases) {
                    Ok(database) => self.database = database,
                    Err(error) => {
                        return CallOutcome::Refused(ScriptCallError::Other(error.line()));
                    }
                }
                reply.ok();
            }
            ExecKind::Session(SessionCommand::Connection(Connection::Wait)) => {
                match parse_i64(args[1]).and_then(|_| parse_timeout_ms(args[2], self.txn.now)) {
                    // No replica gets a script's writes before it ends.
                    Ok(_) => reply.integer(0),
                    Err(error) => reply.error(error.line()),
                }
            }
            ExecKind::Session(SessionCommand::Info(Info::Info)) => {
                // INFO counts the keys of every vnode, those of this script too.
                self.txn.txn.release_metadata();
                let source = self.txn.executor.scripting.info.get();
                reply.verbatim(&source.map(|source| source(&args[1..])).unwrap_or_default());
            }
            ExecKind::Session(SessionCommand::Info(Info::Time)) => {
                let now = match self.txn.executor.scope {
                    // The clock by which the group's keys expire.
                    Some(_) => Duration::from_millis(self.txn.now.0),
                    None => kvorum_runtime::node_time::now(),
                };
                reply.array(2);
                reply.bulk(now.as_secs().to_string().as_bytes());
                reply.bulk(now.subsec_micros().to_string().as_bytes());
            }
            _ => {
                let why = format!("ERR {} is not supported in scripts", spec.name.to_uppercase());
                return CallOutcome::Refused(ScriptCallError::Other(why.into()));
            }
        }
        CallOutcome::Replied
    }
}

impl Drop for ScriptHost<'_, '_, '_> {
    fn drop(&mut self) {
        if let Some(busy) = &self.busy {
            let requests = self.txn.executor;
            requests.engine.store.remove_busy_script(&busy.vnodes);
            requests.scripting.busy_scripts.leave(busy);
            requests.parked.remove_busy_script();
        }
    }
}

impl LuaHost for ScriptHost<'_, '_, '_> {
    fn call(&mut self, args: &[&[u8]], access: ScriptAccess, reply: &mut Reply) -> CallOutcome {
        let spec = match resolve(args) {
            Ok(spec) => spec,
            Err(LookupError::Arity(_)) => return CallOutcome::Refused(ScriptCallError::Arity),
            Err(_) => return CallOutcome::Refused(ScriptCallError::Unknown),
        };
        if spec.flags.has(Flag::Noscript) {
            return CallOutcome::Refused(ScriptCallError::NotInScripts);
        }
        if let Some(user) = &self.user
            && let Err(line) = self.txn.check_script_call(user, spec, args)
        {
            return CallOutcome::Refused(ScriptCallError::Other(line));
        }
        let publishes = matches!(
            spec.run,
            ExecKind::Session(SessionCommand::Pubsub(Pubsub::Publish | Pubsub::SPublish))
        );
        if (publishes || spec.flags.has(Flag::Write)) && access == ScriptAccess::ReadOnly {
            return CallOutcome::Refused(ScriptCallError::Writes);
        }
        if let Some(why) = self.txn.refuse_for_capacity(spec, access) {
            return CallOutcome::Refused(ScriptCallError::Other(why.into()));
        }
        if spec.flags.has(Flag::Write) && !self.may_go_on(true) {
            return CallOutcome::Killed;
        }
        let called = self.run(spec, args, reply);
        let is_hidden = spec.flags.has(Flag::Admin) || spec.flags.has(Flag::SkipMonitor);
        if matches!(called, CallOutcome::Replied) && !is_hidden {
            self.txn.executor.pubsub.trace_script_call(self.txn.origin, self.database, args);
        }
        called
    }

    fn pulse(&mut self) -> Interrupt {
        let now = Instant::now();
        if now >= self.yield_at.unwrap_or_else(|| self.begun + BUSY_AFTER) {
            if self.busy.is_none() {
                self.mark_busy();
            }
            self.txn.txn.release_metadata();
            self.txn.relieve_runtime(Duration::ZERO);
            self.yield_at = Some(now + YIELD_INTERVAL);
        }
        match self.may_go_on(self.txn.has_written()) {
            true => Interrupt::Continue,
            false => Interrupt::Kill,
        }
    }

    fn on_out_of_memory(&mut self, why: &str) {
        if self.txn.has_written() {
            self.txn.cut_short(why);
        }
    }

    fn on_failed(&mut self) {
        if let Some(why) = self.key_refusal.filter(|_| self.txn.has_written()) {
            self.txn.cut_short(why);
        }
    }

    fn cpu_time(&mut self) -> Duration {
        host::thread_cpu_time()
    }

    fn may_call(&mut self, args: &[&[u8]]) -> Option<bool> {
        let spec = resolve(args).ok()?;
        Some(self.user.as_ref().is_none_or(|user| user.check(spec, args).is_ok()))
    }

    fn log(&mut self, level: ScriptLogLevel, text: &[u8]) {
        let text = String::from_utf8_lossy(text);
        match level {
            ScriptLogLevel::Debug | ScriptLogLevel::Verbose => {
                debug!("script log: {text}")
            }
            ScriptLogLevel::Notice => info!("script log: {text}"),
            ScriptLogLevel::Warning => warn!("script log: {text}"),
        }
    }
}

/// The user of a running script, whose permissions every command of the script needs.
///
/// The client's node sends only the name. The coordinator has the same users, and an unknown name
/// may do nothing.
impl TxnExecutor<'_, '_> {
    /// The user `name` as this node knows it.
    pub(super) fn script_user(&self, name: &[u8]) -> Arc<User> {
        let known = self.executor.access.table().find(name).cloned();
        known.unwrap_or_else(|| Arc::new(User::new(name, RuleOptions::default())))
    }

    /// Checks a command that a script of `user` calls, and logs a denial on the client's node.
    ///
    /// # Errors
    /// The error for the script.
    pub(super) fn check_script_call(
        &self,
        user: &User,
        spec: &Spec,
        args: &[&[u8]],
    ) -> Result<(), Vec<u8>> {
        let Err(denial) = user.check(spec, args) else { return Ok(()) };
        let (executor, events) = (self.executor, &self.write.events);
        let denied = ScriptDenial::new(denial, &user.name, spec, args);
        let report = |request| executor.pubsub.report_script_denial(request, &denied.encode());
        if !events.forwarded.is_some_and(report) {
            let node = executor.role.node(self.origin);
            let client = events.session.as_deref().filter(|_| events.forwarded.is_none());
            executor.access.record_denial(denied.of_client(client, node));
        }
        Err(denial.line_in_script(&user.name, spec))
    }
}
