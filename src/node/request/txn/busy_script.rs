//! Long-running scripts: waiting for them, the BUSY error, and SCRIPT KILL.
//!
//! ```text
//!  n1: SCRIPT KILL ──► kv.scripts kill ──► n2, n3: none runs · killed · has written
//!        ▲ the best answer ◄──────────────────────────┘
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::common::batch::{Batch, TakeReplyTo};
use crate::common::reply_queue::ReplyQueue;
use crate::common::script_cache::{PeerLookup, PeerReplies};
use crate::common::{OwnedRequest, Request, RequestOutcome, VnodeRequest, keys_of, reply_error};
use crate::request::forward::Forwarder;
use crate::request::local::LocalExecutor;
use crate::request::router::Router;
use kvorum_base::id::VnodeId;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{AtomicCommand, FanOutCommand};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::txn::{TxnRequest, TxnStep, specs};
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{Instant, sleep};
use kvorum_storage::store::lock_wait::BusyVnodes;

use super::TxnBody;
use super::declared_keys::declares_all_keys;
use super::script::Scripting;
use crate::request::run_detached;

/// Interval between checks whether a script has released the requested vnodes.
pub(in crate::request) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The error when no script is running for long.
pub const NOT_BUSY_ERROR: &str = "NOTBUSY No scripts in execution right now.";

const UNKILLABLE_ERROR: &str = "UNKILLABLE Sorry the script already executed write commands against the dataset. You can \
                           either wait the script termination or kill the server in a hard way using the SHUTDOWN \
                           NOSAVE command.";

/// The kind of a long-running script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptKind {
    /// Started by EVAL or a related command.
    Script,
    /// Started by FCALL.
    Function,
}

impl ScriptKind {
    /// The BUSY error for other clients.
    fn busy_error(self) -> &'static str {
        match self {
            ScriptKind::Script => {
                "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
            }
            ScriptKind::Function => {
                "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
            }
        }
    }
}

/// A script control request that is sent to all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptControl {
    /// Kill the scripts that have not written.
    Kill(ScriptKind),
    /// Flush the script cache.
    Flush,
    /// Report the long-running function: name, milliseconds and request.
    Report,
}

impl ScriptControl {
    const ALL: [(ScriptControl, &'static str); 4] = [
        (ScriptControl::Kill(ScriptKind::Script), "kill"),
        (ScriptControl::Kill(ScriptKind::Function), "kill-function"),
        (ScriptControl::Flush, "flush"),
        (ScriptControl::Report, "tell"),
    ];
}

/// A long-running script.
#[derive(Debug)]
pub(in crate::request) struct BusyScript {
    pub(in crate::request) since: Instant,
    pub(in crate::request) vnodes: BusyVnodes,
    /// For a function, the request that called it: FCALL, its name, and so on.
    pub(in crate::request) function: Option<Vec<Vec<u8>>>,
    pub(in crate::request) state: Mutex<KillState>,
}

/// Whether a script has written or was killed. Whichever comes first excludes the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::request) enum KillState {
    Killable,
    Written,
    Killed,
}

impl BusyScript {
    /// Records whether the script has written, or is about to. Returns `false` if it was killed.
    pub(in crate::request) fn may_go_on(&self, writes: bool) -> bool {
        let mut state = self.state.lock();
        if *state != KillState::Killed {
            *state = if writes { KillState::Written } else { KillState::Killable };
        }
        *state != KillState::Killed
    }

    fn kind(&self) -> ScriptKind {
        if self.function.is_some() { ScriptKind::Function } else { ScriptKind::Script }
    }
}

/// The long-running scripts on this node.
#[derive(Debug, Default)]
pub(in crate::request) struct BusyScripts {
    all: Mutex<Vec<Arc<BusyScript>>>,
    /// After this many milliseconds, requests for a script's keys get BUSY instead of waiting; 0:
    /// never.
    busy_after_ms: AtomicU64,
}

/// The state of the script that blocks a request.
#[derive(Clone, Copy, Debug)]
pub(in crate::request) struct BusyStatus {
    /// The error for requests that stop waiting.
    pub(in crate::request) error: &'static str,
    /// Whether the script has run past the busy threshold.
    pub(in crate::request) is_past_threshold: bool,
}

impl BusyScripts {
    pub(in crate::request) fn enter(&self, script: &Arc<BusyScript>) {
        self.all.lock().push(script.clone());
    }

    pub(in crate::request) fn leave(&self, script: &Arc<BusyScript>) {
        self.all.lock().retain(|other| !Arc::ptr_eq(other, script));
    }

    /// Finds a long-running script that holds a vnode matching `which`.
    pub(in crate::request) fn find(&self, which: impl Fn(VnodeId) -> bool) -> Option<BusyStatus> {
        self.find_script(|script| script.vnodes.lock().iter().any(|&vnode| which(vnode)))
    }

    fn find_script(&self, is_wanted: impl Fn(&BusyScript) -> bool) -> Option<BusyStatus> {
        let all = self.all.lock();
        let found = all.iter().find(|script| is_wanted(script))?;
        let after = self.busy_after_ms.load(Ordering::Relaxed);
        let is_past_threshold = after > 0 && found.since.elapsed() >= Duration::from_millis(after);
        Some(BusyStatus { error: found.kind().busy_error(), is_past_threshold })
    }

    /// Kills the scripts of this kind that have not written.
    fn kill(&self, kind: ScriptKind) -> Result<(), &'static str> {
        let all = self.all.lock();
        let Some(first) = all.first() else { return Err(NOT_BUSY_ERROR) };
        let mut outcome = Err(UNKILLABLE_ERROR);
        for script in all.iter() {
            match &mut *script.state.lock() {
                KillState::Written => {}
                state if script.kind() == kind => (*state, outcome) = (KillState::Killed, Ok(())),
                _ => outcome = outcome.or(Err(first.kind().busy_error())),
            }
        }
        outcome
    }
}

impl Scripting {
    /// Whether a script has run for so long that other requests get BUSY.
    pub(crate) fn has_busy_script(&self) -> bool {
        self.busy_scripts.find_script(|_| true).is_some_and(|status| status.is_past_threshold)
    }
}

/// Whether a request is a transaction that may lock undeclared keys, or has none. A quorum round of
/// the latter reads vnode 0.
fn needs_turn(request: &Request<'_>, scripting: &Scripting) -> bool {
    matches!(request.spec.run, ExecKind::Atomic(_))
        && (keys_of(request).next().is_none()
            || !declares_all_keys(request, &TxnBody::Request, &scripting.scripts))
}

/// The steps of a transaction that run a script.
static SCRIPT_SPECS: [&Spec; 4] = [&specs::EVAL, &specs::EVAL_RO, &specs::FCALL, &specs::FCALL_RO];

/// Whether a request runs a script, or the code of a library.
pub(in crate::request) fn is_script(request: &Request<'_>) -> bool {
    match request.spec.run {
        ExecKind::Atomic(AtomicCommand::Exec) => request
            .args
            .iter()
            .any(|arg| SCRIPT_SPECS.iter().any(|spec| spec.name.as_bytes() == *arg)),
        ExecKind::Atomic(AtomicCommand::One | AtomicCommand::Watch) => false,
        ExecKind::Atomic(_) => true,
        _ => false,
    }
}

/// A multi-key command with more arguments may take a good part of the request timeout.
const QUICK_ARGUMENTS_MAX: usize = 10_000;

/// Whether another node may work on a request for long without sending anything.
pub(in crate::request) fn may_be_silent(request: &Request<'_>) -> bool {
    let makes = request.spec.flags.has(Flag::BuildsCollection);
    let has_many_keys = request.args.len() > QUICK_ARGUMENTS_MAX && request.is_multi_key();
    makes
        || has_many_keys
        || is_script(request)
        || matches!(request.spec.run, ExecKind::Atomic(AtomicCommand::One))
}

impl Scripting {
    /// Sets the time after which requests for a script's keys get BUSY; zero: never.
    pub fn set_busy_after(&self, after: Duration) {
        self.busy_scripts.busy_after_ms.store(after.as_millis() as u64, Ordering::Relaxed);
    }

    /// Runs a control request on this node and writes the reply.
    pub fn run_script_control(&self, control: ScriptControl, out: &mut Reply) {
        match control {
            ScriptControl::Kill(kind) => match self.busy_scripts.kill(kind) {
                Ok(()) => out.ok(),
                Err(why) => out.error(why),
            },
            ScriptControl::Flush => {
                self.scripts.clear();
                out.ok();
            }
            ScriptControl::Report => {
                let all = self.busy_scripts.all.lock();
                let found = all.iter().find_map(|script| Some((script, script.function.as_ref()?)));
                let Some((script, command)) = found else { return out.null() };
                out.array(1 + command.len());
                out.bulk(script.since.elapsed().as_millis().to_string().as_bytes());
                command.iter().for_each(|control| out.bulk(control));
            }
        }
    }

    /// Whether a forwarded request may stall all messages from its peer: it is a script not known
    /// to be short.
    pub(in crate::request) fn may_take_long(&self, request: &Request<'_>) -> bool {
        use AtomicCommand::{Eval, EvalRo, FCall, FCallRo};
        match request.spec.run {
            ExecKind::Atomic(what @ (Eval | EvalRo | FCall | FCallRo)) => {
                !self.scripts.is_short(what, request.args)
            }
            ExecKind::Atomic(AtomicCommand::Exec) if is_script(request) => {
                let is_long = |step: &TxnStep<'_>| {
                    let TxnStep::Command(args) = *step else { return false };
                    let spec = SCRIPT_SPECS.iter().find(|spec| spec.name.as_bytes() == args[0]);
                    spec.is_some_and(|spec| self.may_take_long(&Request { spec, args, ..*request }))
                };
                TxnRequest::decode(request.args).is_none_or(|txn| txn.steps.iter().any(is_long))
            }
            _ => is_script(request),
        }
    }

    /// Whether a request that has `waited` for a script gets BUSY now. One that `can_time_out`, at
    /// its peer or in a quorum round, gets it before that.
    pub(in crate::request) fn must_refuse(
        &self,
        blocker: BusyStatus,
        can_time_out: bool,
        waited: Duration,
    ) -> bool {
        let wait_max = Duration::from_millis(u64::from(self.request_timeout_ms / 2));
        blocker.is_past_threshold || can_time_out && waited >= wait_max
    }

    /// Waits until no script blocks the request, or returns the BUSY error if that takes too long.
    pub(in crate::request) async fn wait_for_busy_scripts(
        &self,
        blocker: impl Fn() -> Option<BusyStatus>,
        is_forwarded: bool,
    ) -> Option<&'static str> {
        let begun = Instant::now();
        while let Some(blocker) = blocker() {
            if self.must_refuse(blocker, is_forwarded, begun.elapsed()) {
                return Some(blocker.error);
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }
}

impl LocalExecutor {
    /// Whether a long-running script holds the locks of a request; it waits for one that has just
    /// started. For the steps of a quorum round, which cannot be parked.
    #[cold]
    pub(in crate::request) fn is_behind_script(&self, task: VnodeRequest<'_, '_>) -> bool {
        let (VnodeRequest { request, vnode }, store) = (task, &self.engine.store);
        let is_txn = matches!(request.spec.run, ExecKind::Atomic(_));
        self.busy_script_for(request).is_some()
            || needs_turn(request, &self.scripting)
                && store.lock_unless_busy(&self.exclusive_txn).is_none()
            || is_txn && store.is_busy(vnode)
            || self.engine.any_vnode(request, vnode, |vnode| store.is_busy(vnode))
    }

    /// The long-running script that a request must wait for, if any.
    pub(in crate::request) fn find_busy_script(&self, request: &Request<'_>) -> Option<BusyStatus> {
        let (spec, mut keys) = (request.spec, keys_of(request).peekable());
        let has_all_keys =
            matches!(spec.run, ExecKind::Atomic(AtomicCommand::One)) && keys.peek().is_none();
        if has_all_keys || self.role.is_together() && needs_turn(request, &self.scripting) {
            // A script has the turn, or else a vnode that this request may need.
            return self.scripting.busy_scripts.find_script(|_| true);
        }
        let mut vnodes = keys.map(|key| self.role.vnode_of(key));
        vnodes.find_map(|wanted| self.scripting.busy_scripts.find(|vnode| vnode == wanted))
    }
}

impl Forwarder {
    /// Sends a control request to all linked peers. Returns `false` if there are none; otherwise
    /// reserves a position in `replies` that is released when all have answered.
    pub fn broadcast_script_control(
        &self,
        batch: &mut Batch,
        control: ScriptControl,
        collected: &Arc<PeerReplies>,
        replies: &Arc<ReplyQueue>,
    ) -> bool {
        let name = ScriptControl::ALL
            .iter()
            .find(|(other, _)| *other == control)
            .map_or("", |(_, name)| name);
        let args = [specs::SCRIPTS.name.as_bytes(), name.as_bytes()];
        self.broadcast_request(batch, &specs::SCRIPTS, &args, |asked| {
            PeerLookup::collecting(collected.clone(), asked, replies.clone(), replies.reserve())
        })
    }
}

impl Router {
    /// Runs a control request on this node and writes the reply.
    pub fn run_script_control(&self, control: ScriptControl, out: &mut Reply) {
        let scripting = &self.local.scripting;
        if matches!(control, ScriptControl::Kill(_)) && scripting.busy_scripts.all.lock().is_empty()
        {
            self.await_running_scripts();
        }
        scripting.run_script_control(control, out);
    }

    /// Runs a control request from a peer.
    pub(crate) fn run_script_control_for_peer(&self, args: &[&[u8]], out: &mut Reply) {
        let named =
            ScriptControl::ALL.iter().find(|(_, name)| args.get(1) == Some(&name.as_bytes()));
        match named {
            Some(&(control, _)) => self.run_script_control(control, out),
            None => out.error("ERR unknown script control request from a peer"),
        }
    }

    /// Waits until the scripts that hold keys have ended, or one is busy. A script says so only
    /// between its commands, and the first may take seconds.
    fn await_running_scripts(&self) {
        for vnode in self.cluster.vnodes() {
            if self.locator.engine_of(vnode).store.is_busy(vnode) {
                return;
            }
        }
    }

    /// Defers a fan-out request until no long-running script holds any of `vnodes`, or answers BUSY
    /// past the threshold. `None` if it can run now, as DBSIZE can from published counts.
    pub(in crate::request) fn defer_behind_scripts(
        &self,
        request: &Request<'_>,
        kind: FanOutCommand,
        vnodes: &[VnodeId],
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Option<RequestOutcome> {
        if self.local.parked.is_idle() {
            return None;
        }
        let is_counted = |vnode| {
            kind == FanOutCommand::DbSize
                && self.engine.store.exact_count(vnode, request.database).is_some()
        };
        let is_needed = |vnode| vnodes.contains(&vnode) && !is_counted(vnode);
        let blocker = self.local.scripting.busy_scripts.find(is_needed)?;
        if blocker.is_past_threshold {
            return Some(reply_error(out, blocker.error));
        }
        let node = self.executor.upgrade()?;
        let (owned, vnodes, reply_to) = (OwnedRequest::of(request), vnodes.to_vec(), reply_to());
        spawn(async move {
            let blocker =
                || node.local.scripting.busy_scripts.find(|vnode| vnodes.contains(&vnode));
            let busy = node
                .local
                .scripting
                .wait_for_busy_scripts(blocker, reply_to.peer().is_some())
                .await;
            let mut batch = node.batch();
            node.begin(&mut batch);
            run_detached(&mut batch, owned.protocol, reply_to, |batch, out, take| match busy {
                Some(busy) => reply_error(out, busy),
                None => owned.with(|request| {
                    node.router.run_vnode_part(batch, request, kind, &vnodes, out, take)
                }),
            });
            // On failure, the requester is answered at its deadline.
            let _ = node.commit_batch(&mut batch).await;
        });
        Some(RequestOutcome::PENDING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_either_killed_or_writes() {
        let scripts = BusyScripts::default();
        let script = Arc::new(BusyScript {
            since: Instant::now(),
            vnodes: BusyVnodes::default(),
            function: None,
            state: Mutex::new(KillState::Killable),
        });
        scripts.enter(&script);
        assert!(script.may_go_on(true));
        assert_eq!(scripts.kill(ScriptKind::Script), Err(UNKILLABLE_ERROR));
        // The write has changed nothing.
        assert!(script.may_go_on(false));
        assert_eq!(scripts.kill(ScriptKind::Function), Err(ScriptKind::Script.busy_error()));
        assert_eq!(scripts.kill(ScriptKind::Script), Ok(()));
        assert!(!script.may_go_on(true) && !script.may_go_on(false));
    }
}
