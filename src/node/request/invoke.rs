//! Invokes command handlers, and runs read commands. [`super::write`] applies what writes request.
//!
//! A handler changes no data itself, so an invocation that meets a cold key is discarded and
//! repeated once the key is loaded.

use smallvec::SmallVec;

use super::group::slot_locks::wanted_slots;
use super::local::LocalExecutor;
use crate::common::batch::Batch;
use crate::common::hit_stats::CountingViews;
use crate::common::{ColdKeys, Request, VnodeRequest, locked_out};
use kvorum_base::events::EventClass;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::event::{KeyEvents, KeyMutation};
use kvorum_command::spec::fast_path::{FastPath, reply_string};
use kvorum_command::spec::{CommandContext, ExecKind, Spec};
use kvorum_resp::reply::Reply;
use kvorum_storage::store::vnode_read::VnodeRead;
use kvorum_value::view::{KeyReader, KeyView};

/// One call of a command's handler, and the effects that it requests.
pub(super) struct Invocation<'a> {
    spec: &'a Spec,
    args: &'a [&'a [u8]],
    now: UnixMs,
    random: u64,
    pub(super) is_in_script: bool,
    pub(super) mutations: SmallVec<KeyMutation<'a>, 1>,
    /// Keyspace events of keys that are not modified.
    pub(super) events: Vec<(&'a [u8], KeyEvents)>,
}

impl<'a> Invocation<'a> {
    /// For a command that is split by key, `args` is one part.
    #[inline]
    pub(super) fn new(spec: &'a Spec, args: &'a [&'a [u8]], now: UnixMs, random: u64) -> Self {
        Invocation {
            spec,
            args,
            now,
            random,
            is_in_script: false,
            mutations: SmallVec::new(),
            events: Vec::new(),
        }
    }

    /// Calls the handler, which reads `views` and writes its reply.
    #[inline]
    pub(super) fn run(&mut self, views: &dyn KeyReader, reply: &mut Reply) {
        let Invocation { spec, args, now, random, is_in_script, ref mut mutations, ref mut events } =
            *self;
        match spec.run {
            ExecKind::Slot(handler) | ExecKind::PerKey { part: handler, .. } => {
                handler(&mut CommandContext {
                    args,
                    now,
                    random,
                    is_in_script,
                    views,
                    reply,
                    mutations,
                    events,
                })
            }
            _ => reply.error(format!("ERR {} cannot run here", spec.name)),
        }
    }
}

/// Keys that a read did not find, if `keymiss` events are enabled.
pub(super) type AbsentKeys = Vec<Vec<u8>>;

/// A view in which no key exists.
struct NoKeys;

impl KeyReader for NoKeys {
    fn view(&self, _: &[u8]) -> Option<KeyView<'_>> {
        None
    }
}

/// Runs a request as if no key existed, so that its handler validates the arguments.
pub(super) fn run_keyless(batch: &mut Batch, request: &Request<'_>, out: &mut Reply) {
    let mut call = Invocation::new(request.spec, request.args, batch.now, batch.random.u64(..));
    call.run(&NoKeys, out);
    let name = request.spec.name;
    assert!(call.mutations.is_empty(), "{name} must validate its key count before it runs");
}

impl LocalExecutor {
    /// Runs a read that needs no other replica. `Err` lists the cold keys that it needs; no reply
    /// was written.
    pub(super) fn run_read(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        if let (FastPath::Get, [_, key], false) =
            (task.request.spec.fast_path, task.request.args, batch.events.is_enabled())
        {
            let _touch = task.request.touch_guard();
            let get = |keys: &VnodeRead<'_>| {
                self.require_unlocked(|| wanted_slots(task.request)).ok()?;
                Some(reply_string(out, keys.plain_string(key)?))
            };
            if let Some(is_hit) =
                self.engine.store.read_unless_busy(task.vnode, batch.now, || None, get)
            {
                batch.hit_stats.record(is_hit);
                self.engine.require_read_commit(batch, task.request, &[task.vnode]);
                return Ok(());
            }
        }
        let (absent, ()) = self.read_and_observe(batch, task, out, |_| ())?;
        batch.events.emit_misses(&absent);
        Ok(())
    }

    /// Runs a read, and then `observe` under the same lock, so that no write comes in between.
    /// `Err` lists the cold keys that it needs; no reply was written.
    pub(super) fn read_and_observe<T>(
        &self,
        batch: &mut Batch,
        VnodeRequest { request, vnode }: VnodeRequest<'_, '_>,
        out: &mut Reply,
        observe: impl FnOnce(&VnodeRead<'_>) -> T,
    ) -> Result<(AbsentKeys, T), ColdKeys> {
        let (now, random, mark) = (batch.now, batch.random.u64(..), out.bytes.len());
        let records_misses = batch.events.classes.contains(EventClass::Miss);
        let _touch = request.touch_guard();
        let read = self.engine.store.read_unless_busy(vnode, now, locked_out, |keys| {
            self.require_unlocked(|| wanted_slots(request))?;
            let counted = CountingViews::new(keys, batch.hit_stats, records_misses);
            let mut call = Invocation::new(request.spec, request.args, now, random);
            call.run(&counted, out);
            debug_assert!(call.mutations.is_empty(), "{} reads", request.spec.name);
            let cold = keys.missing();
            if !cold.is_empty() {
                out.bytes.truncate(mark);
                return Err(cold);
            }
            batch.hit_stats = counted.stats();
            Ok((counted.missing(), observe(keys)))
        })?;
        self.engine.require_read_commit(batch, request, &[vnode]);
        Ok(read)
    }
}
