//! Redis functions: FCALL runs a script from a library, and FUNCTION changes the libraries.
//!
//! ```text
//!  FUNCTION LOAD ─► a transaction on the libraries' key: read, change, write the difference
//!  FCALL ─► key changed since it was cached? ─ yes ─► HGETALL ─┐
//!               └ no ───────────────────────────────────────► a transaction with the source
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::function_cache::{LIBRARIES_KEY, LibraryVersion};
use crate::common::reply_queue::ReplyQueue;
use crate::common::script_cache::PeerLookup;
use crate::common::{Request, RequestOutcome, ResolvedCommand, Submitted};
use crate::request::router::Router;
use kvorum_base::hash::Digest;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::{AtomicCommand, Function, SessionCommand};
use kvorum_command::table::{lookup, resolve};
use kvorum_command::txn::ScriptScope;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::database::Database;
use kvorum_runtime::error;
use kvorum_runtime::time::Instant;
use kvorum_script::libraries::FunctionLibraries;
use kvorum_script::library::{FunctionLibrary, parse_library_name};
use kvorum_script::source::ScriptSha;
use kvorum_value::view::{KeyReader, ValueKind};

use super::TxnExecutor;
use super::function_library;
use super::function_repeat::FunctionCommand;
use super::script::{ScriptArgs, Scripting};

/// Time limit for a library's code while it is loaded.
const LOAD_MAX: Duration = Duration::from_millis(500);

/// How long a node without a usable local copy trusts the libraries that it fetched.
const REMOTE_TTL_MS: u64 = 1_000;

const NOT_FOUND: &str = "ERR Function not found";

impl Scripting {
    /// The current version of the libraries, as far as this node can tell.
    fn libraries_as_of(&self, batch: &Batch) -> LibraryVersion {
        let (vnode, routes) = (self.cluster.vnode_of(&LIBRARIES_KEY), &self.cluster.routes);
        let me = routes.me();
        let is_serving =
            routes.is_serving(vnode, me) && routes.reachability(me).is_quorum_eligible();
        if self.cluster.is_default_linear() || !is_serving {
            return LibraryVersion::Remote(batch.monotonic, None);
        }
        // A node without a link to this one does not wait for it to store a change.
        let is_settled =
            self.cluster.is_settled(vnode) && !self.cluster.may_have_second_coordinator(vnode);
        let state = self.engine.store.read_unless_busy(
            vnode,
            batch.now,
            || None,
            |keys| Some(keys.state_digest(&LIBRARIES_KEY)),
        );
        match state {
            Some(state) if is_settled => LibraryVersion::Local(state),
            state => LibraryVersion::Remote(batch.monotonic, state),
        }
    }

    /// Whether the cached libraries are current.
    pub fn has_fresh_libraries(&self, batch: &Batch) -> bool {
        // Only the shard that holds them could reject a call of an outdated one.
        let is_sharded = self.cluster.is_default_linear() && !self.cluster.routes.is_together();
        // At level `quorum`, a copy from other nodes is good only for the call that has read it.
        let is_quorum = !self.cluster.is_default_linear() && self.cluster.quorum().is_strict();
        let remote_ttl_ms = if is_quorum { 0 } else { REMOTE_TTL_MS };
        !is_sharded && self.libraries.is_fresh(self.libraries_as_of(batch), remote_ttl_ms)
    }

    /// The quorum for a change of the libraries: all eligible replicas must store it before the
    /// reply, so that no node calls a replaced function.
    pub fn library_write_override(&self, requested: QuorumOverride) -> QuorumOverride {
        let eligible = self.cluster.routes.route(self.cluster.vnode_of(&LIBRARIES_KEY)).eligible;
        QuorumOverride { w: requested.w.or(Some(eligible.max(1))), ..requested }
    }

    /// The cached libraries, and the text of the error reply if they cannot be read now.
    pub fn libraries(&self) -> (Arc<FunctionLibraries>, Option<Vec<u8>>) {
        self.libraries.last(|texts| self.load_all(texts.iter().cloned()))
    }

    fn load_all(&self, texts: impl Iterator<Item = Bytes>) -> FunctionLibraries {
        let loaded = texts.filter_map(|text| {
            let library = self.load_library(&ScriptSha::of(&text), &text);
            library.inspect_err(|why| error!("cannot load a function library: {why}")).ok()
        });
        let libraries: FunctionLibraries = loaded.collect();
        self.libraries.set_library_count(libraries.iter().len());
        libraries
    }

    /// Compiles the library `text`, or finds it in the cache by `digest`.
    fn load_library(
        &self,
        digest: &ScriptSha,
        text: &[u8],
    ) -> Result<Arc<FunctionLibrary>, String> {
        if let Some(library) = self.libraries.loaded(digest) {
            return Ok(library);
        }
        let text = Bytes::copy_from_slice(text);
        let library =
            self.with_engine(|engine| FunctionLibrary::load(engine, text, &mut load_deadline()))?;
        let library = Arc::new(library);
        self.libraries.insert(&library);
        Ok(library)
    }
}

impl Router {
    /// Reads the libraries into the cache. If peers must be asked, reserves a position in `replies`
    /// that is released when they have answered.
    pub fn fetch_libraries(&self, batch: &mut Batch, replies: &Arc<ReplyQueue>) -> Submitted {
        let as_of = self.local.scripting.libraries_as_of(batch);
        let request = Request {
            spec: lookup(b"hgetall").expect("a known command"),
            args: &[b"hgetall", &LIBRARIES_KEY],
            database: Database::INTERNAL,
            slot: None,
            protocol: Protocol::Resp2,
            quorum_override: QuorumOverride::default(),
            readonly: false,
            touches: true,
            session_tag: None,
        };
        let mut out = Reply::new(Protocol::Resp2);
        let outcome = self.execute(batch, &request, &mut out, &mut || {
            let position = replies.reserve();
            let cache = self.local.scripting.libraries.clone();
            ReplyTo::Lookup(Arc::new(PeerLookup::libraries(
                cache,
                as_of,
                replies.clone(),
                position,
            )))
        });
        if let RequestOutcome::Replied(_) = outcome {
            self.local.scripting.libraries.update(as_of, &out.bytes);
        }
        outcome.into()
    }
}

/// Returns a check of whether code that starts now has exceeded the load time limit.
fn load_deadline() -> impl FnMut() -> bool {
    let begun = Instant::now();
    move || begun.elapsed() > LOAD_MAX
}

/// The only library that a FUNCTION command can change, if it names one.
fn named_library(what: Function, args: &[&[u8]]) -> Option<String> {
    match what {
        Function::Load => parse_library_name(args.last()?).ok(),
        Function::Delete => String::from_utf8(args[2].to_vec()).ok(),
        _ => None,
    }
}

impl TxnExecutor<'_, '_> {
    /// Reads the libraries, whose key this transaction has locked.
    fn libraries(&mut self) -> Result<FunctionLibraries, String> {
        if self.txn.read(&LIBRARIES_KEY).is_none() {
            return Err(
                "ERR the transaction has not locked the function libraries, nothing was done"
                    .to_owned(),
            );
        }
        if let Err(why) = self.txn.load(&LIBRARIES_KEY) {
            return Err(format!("ERR the libraries are on disk and cannot be read: {why}"));
        }
        let state = self.libraries_state();
        let view = self.txn.view(&LIBRARIES_KEY);
        let fields = view.as_ref().and_then(|view| view.collection(ValueKind::Hash).ok());
        // If a library is missing because it failed to load, it is tried again.
        if let Some((written, libraries)) = self.executor.scripting.written_libraries.lock().take()
            && Some(written) == state
            && fields.as_ref().is_some_and(|fields| fields.len() == libraries.iter().len())
        {
            return Ok(libraries);
        }
        let texts = fields.iter().flat_map(|fields| fields.iter());
        let texts = texts.map(|field| Bytes::copy_from_slice(&field.value));
        Ok(self.executor.scripting.load_all(texts))
    }

    /// The state digest of the libraries' key.
    fn libraries_state(&self) -> Option<Digest> {
        Some(self.txn.read(&LIBRARIES_KEY)?.state_digest(&LIBRARIES_KEY))
    }

    /// Whether to run the library that the client's node has sent. If this transaction's group holds
    /// the libraries, that node may have missed a change.
    fn is_current_library(&mut self, text: &[u8]) -> bool {
        let vnode = self.executor.engine.store.vnode_of(&LIBRARIES_KEY);
        let scope = self.executor.scope.as_ref().filter(|_| self.owns_ring);
        if !scope.is_some_and(|scope| scope.spec.vnodes.contains(&vnode.0)) {
            return true;
        }
        if self.txn.read_vnode(vnode).is_none() {
            self.txn.lock_additional(vnode);
        }
        let view = self.txn.load(&LIBRARIES_KEY).ok().and_then(|()| self.txn.view(&LIBRARIES_KEY));
        let fields = view.as_ref().and_then(|view| view.collection(ValueKind::Hash).ok());
        fields.iter().flat_map(|fields| fields.iter()).any(|field| *field.value == *text)
    }

    /// Runs FUNCTION: `kv.function 1 key FUNCTION LOAD …`.
    pub(in crate::request) fn function(&mut self, args: &[&[u8]], out: &mut Reply) {
        let requested = args.get(3..).unwrap_or_default();
        let what = match resolve(requested).map(|spec| spec.run) {
            Ok(ExecKind::Session(SessionCommand::Function(what)))
                if !matches!(what, Function::Kill) =>
            {
                what
            }
            _ => return out.error("ERR malformed internal FUNCTION request, nothing was done"),
        };
        let mut libraries = match self.libraries() {
            Ok(libraries) => libraries,
            Err(why) => return out.error(why),
        };
        let name = named_library(what, requested);
        let affected = |all: &FunctionLibraries| match &name {
            Some(name) => all.subset(name),
            None => all.clone(),
        };
        let (before, mark) = (affected(&libraries), out.bytes.len());
        self.executor.scripting.with_engine(|engine| {
            function_library::run(
                what,
                &mut libraries,
                engine,
                requested,
                &mut load_deadline(),
                out,
            );
        });
        let after = affected(&libraries);
        if let Err(why) = self.store_libraries(&before, &after) {
            out.bytes.truncate(mark);
            return out.error(why);
        }
        *self.executor.scripting.written_libraries.lock() =
            self.libraries_state().map(|state| (state, libraries));
        // At level `linear` only one of two equal commands can be the one that made the change. But
        // shards show several masters, and clients expect each to have libraries of its own.
        if self.executor.scope.as_ref().is_some_and(|group| !group.is_shard()) {
            return;
        }
        let changes = &self.executor.scripting.library_changes;
        let command = FunctionCommand { args: requested, origin: self.origin, now: self.now };
        if out.bytes.get(mark) != Some(&b'-') {
            changes.record(command, [&before, &after], &out.bytes[mark..]);
        } else if let Some(reply) = changes.repeat(command, &before) {
            out.bytes.truncate(mark);
            out.bytes.extend_from_slice(&reply);
        }
    }

    /// Writes the difference between two sets of libraries.
    fn store_libraries(
        &mut self,
        before: &FunctionLibraries,
        after: &FunctionLibraries,
    ) -> Result<(), Vec<u8>> {
        let mut deletes: SmallVec<&[u8], 8> = SmallVec::inline([&b"hdel"[..], &LIBRARIES_KEY[..]]);
        let removed = before.iter().filter(|library| after.digest_of(&library.name).is_none());
        deletes.extend(removed.map(|library| library.name.as_bytes()));
        let mut new: SmallVec<&[u8], 8> = SmallVec::inline([&b"hset"[..], &LIBRARIES_KEY[..]]);
        for library in after.iter().filter(|one| before.digest_of(&one.name) != Some(one.digest)) {
            new.extend([library.name.as_bytes(), &library.text[..]]);
        }
        for args in [new, deletes].iter().filter(|args| args.len() > 2) {
            let mut reply = Reply::new(Protocol::Resp2);
            let spec = resolve(args).expect("a known command");
            self.run(&ResolvedCommand { spec, args, slot: None }, &mut reply);
            if let Some(error) = reply.bytes.strip_prefix(b"-") {
                return Err(error.trim_ascii_end().to_vec());
            }
        }
        Ok(())
    }

    /// Runs a function: `kv.fcall number key … digest text name database databases arg …`.
    pub(in crate::request) fn fcall(
        &mut self,
        what: AtomicCommand,
        args: &[&[u8]],
        out: &mut Reply,
    ) {
        let Some((keys, [digest, text, name, database, scope, args @ ..])) =
            ScriptArgs::split(args)
        else {
            return out.error("ERR malformed internal FCALL request, nothing was done");
        };
        let library = match ScriptSha::parse(digest).filter(|_| self.is_current_library(text)) {
            Some(digest) => self.executor.scripting.load_library(&digest, text),
            // The same transaction may have loaded it.
            None => self.libraries().and_then(|libraries| {
                libraries.with_function(name).cloned().ok_or_else(|| NOT_FOUND.to_owned())
            }),
        };
        let library = match library {
            Ok(library) => library,
            Err(why) => return out.error(why),
        };
        let function = Some(*name);
        let parts =
            ScriptArgs { keys, args, scope: ScriptScope::decode(database, scope), function };
        let length =
            self.run_script(&parts, what == AtomicCommand::FCallRo, |engine, request, host| {
                engine.call(&library, name, request, host, out);
            });
        self.executor.scripting.scripts.record_duration(digest, function, length);
    }
}
