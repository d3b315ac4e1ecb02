//! FUNCTION commands that a cluster client sends to every node.
//!
//! In Redis Cluster each master has its own libraries, so clients repeat FUNCTION LOAD, DELETE and
//! RESTORE on all of them. Here the first changes them for all nodes, and the others would fail
//! with "already exists" or "not found". So the coordinator of the libraries remembers its recent
//! changes. While one is still in effect, the same command succeeds once through each other node.

use std::collections::VecDeque;

use kvorum_base::id::MemberIndex;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_script::libraries::FunctionLibraries;
use kvorum_script::source::ScriptSha;

/// How long a change is remembered. A client asks the nodes one after another.
const REMEMBER_MS: u64 = 10_000;

/// Maximum number of remembered changes.
const CHANGES_MAX: usize = 64;

/// The latest changes of the libraries that this node has coordinated.
#[derive(Debug, Default)]
pub(super) struct RecentLibraryChanges(Mutex<VecDeque<LibraryChange>>);

#[derive(Debug)]
struct LibraryChange {
    command: blake3::Hash,
    at: UnixMs,
    /// The nodes through which the command has succeeded; `None` is this one.
    origins: Vec<Option<MemberIndex>>,
    /// Each library that it changed, with its digest afterwards; `None` if it was deleted.
    results: Vec<(String, Option<ScriptSha>)>,
    reply: Vec<u8>,
}

/// A FUNCTION command of a client.
#[derive(Clone, Copy)]
pub(super) struct FunctionCommand<'a> {
    pub(super) args: &'a [&'a [u8]],
    /// The client's node; `None` is this one.
    pub(super) origin: Option<MemberIndex>,
    pub(super) now: UnixMs,
}

impl FunctionCommand<'_> {
    fn hash(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for arg in self.args {
            hasher.update(&arg.len().to_le_bytes()).update(arg);
        }
        hasher.finalize()
    }
}

impl RecentLibraryChanges {
    /// Remembers a command that has succeeded with `reply`, if it has changed the libraries.
    pub(super) fn record(
        &self,
        command: FunctionCommand<'_>,
        [before, after]: [&FunctionLibraries; 2],
        reply: &[u8],
    ) {
        let names = before.iter().chain(after.iter()).map(|library| &library.name);
        let results: Vec<_> = names
            .filter(|name| before.digest_of(name) != after.digest_of(name))
            .map(|name| (name.clone(), after.digest_of(name)))
            .collect();
        if results.is_empty() {
            return;
        }
        let mut changes = self.0.lock();
        changes.truncate(CHANGES_MAX - 1);
        changes.push_front(LibraryChange {
            command: command.hash(),
            at: command.now,
            origins: vec![command.origin],
            results,
            reply: reply.to_vec(),
        });
    }

    /// The reply for a command that has failed on `libraries`, if it repeats a recent change.
    pub(super) fn repeat(
        &self,
        command: FunctionCommand<'_>,
        libraries: &FunctionLibraries,
    ) -> Option<Vec<u8>> {
        let (mut changes, hash) = (self.0.lock(), command.hash());
        let change = changes.iter_mut().find(|change| change.command == hash)?;
        let is_repeat = command.now.0 < change.at.0 + REMEMBER_MS
            && !change.origins.contains(&command.origin)
            && change.results.iter().all(|(name, digest)| libraries.digest_of(name) == *digest);
        is_repeat.then(|| {
            change.origins.push(command.origin);
            change.reply.clone()
        })
    }
}
