//! The scripts that this node knows.
//!
//! As in Redis they are in memory only. A node that does not know one asks the others, so a script is unknown
//! only when all nodes that had it were started anew.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::command::row::does::Together;
use crate::script::source::{Digest, Script};
use crate::value::number::plain_integer;

use super::libraries::{AsOf, Known};
use super::replies::{Replies, ReplyBytes};

/// See the head of this file.
#[derive(Debug, Default)]
pub struct Scripts {
    texts: RwLock<HashMap<Digest, Script>>,
    /// Those that have run, and never for long: digests, and behind that of a library its function.
    short: RwLock<HashSet<Word>>,
}

type Word = SmallVec<[u8; 56]>;

/// How long a script has run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) enum Length {
    /// Others need not have waited.
    Short,
    /// It may run for ever the next time.
    Long,
}

/// Most scripts that are remembered as short.
const SHORT_MAX: usize = 10_000;

fn word(digest: &[u8], function: Option<&[u8]>) -> Word {
    let mut word = Word::from_slice(digest);
    word.extend_from_slice(function.unwrap_or_default());
    word
}

impl Scripts {
    /// The script of `text`, which is known from now on.
    ///
    /// # Errors
    /// Its first line is wrong: the error reply's text.
    pub fn learn(&self, text: &[u8]) -> Result<Script, String> {
        if let Some(known) = self.known(&Digest::of(text)) {
            return Ok(known);
        }
        let script = Script::new(Bytes::copy_from_slice(text))?;
        self.texts.write().insert(script.digest, script.clone());
        Ok(script)
    }

    /// The script that is called so.
    pub fn known(&self, digest: &Digest) -> Option<Script> {
        self.texts.read().get(digest).cloned()
    }

    /// Whether the script of this unit has run, and never for long.
    pub(in crate::node) fn is_short(&self, what: Together, args: &[&[u8]]) -> bool {
        let count = args.get(1).and_then(|count| plain_integer(count));
        let place = 2 + count.and_then(|count| usize::try_from(count).ok()).unwrap_or_default();
        let Some([digest, _, name, ..]) = args.get(place..) else { return true };
        let function = matches!(what, Together::FCall | Together::FCallRo).then_some(*name);
        self.short.read().contains(&word(digest, function))
    }

    /// Remembers how long a script has run.
    pub(in crate::node) fn note_length(
        &self,
        digest: &[u8],
        function: Option<&[u8]>,
        length: Length,
    ) {
        let (word, is_short) = (word(digest, function), length == Length::Short);
        if self.short.read().contains(&word) == is_short {
            return;
        }
        let mut short = self.short.write();
        if !is_short {
            short.remove(&word);
            return;
        }
        if short.len() >= SHORT_MAX {
            short.clear();
        }
        short.insert(word);
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.texts.read().len()
    }

    /// Forgets all.
    pub fn forget(&self) {
        self.texts.write().clear();
    }
}

/// What other nodes were asked for on the way to a reply.
#[derive(Debug)]
pub(in crate::node) struct Sought {
    what: What,
    /// How many have not answered.
    left: AtomicUsize,
    replies: Arc<Replies>,
    place: u64,
}

#[derive(Debug)]
enum What {
    /// A script that others may know.
    Script(Arc<Scripts>),
    /// The libraries of functions.
    Libraries(Arc<Known>, AsOf),
    /// Whatever all nodes answer.
    Told(Arc<Heard>),
}

/// What other nodes have answered.
#[derive(Debug, Default)]
pub struct Heard(Mutex<Vec<ReplyBytes>>);

impl Heard {
    /// Their replies, in RESP2.
    pub fn replies(&self) -> Vec<ReplyBytes> {
        self.0.lock().clone()
    }
}

impl Sought {
    pub(in crate::node) fn new(
        scripts: &Arc<Scripts>,
        asked: usize,
        replies: Arc<Replies>,
        place: u64,
    ) -> Sought {
        Sought {
            what: What::Script(scripts.clone()),
            left: AtomicUsize::new(asked),
            replies,
            place,
        }
    }

    pub(in crate::node) fn told(
        heard: Arc<Heard>,
        asked: usize,
        replies: Arc<Replies>,
        place: u64,
    ) -> Sought {
        Sought { what: What::Told(heard), left: AtomicUsize::new(asked), replies, place }
    }

    pub(in crate::node) fn libraries(
        known: Arc<Known>,
        as_of: AsOf,
        replies: Arc<Replies>,
        place: u64,
    ) -> Sought {
        Sought { what: What::Libraries(known, as_of), left: AtomicUsize::new(1), replies, place }
    }

    /// Takes an answer; with the last one, whose turn it is now.
    pub(super) fn hear(&self, reply: &[u8]) -> Option<(Arc<Replies>, u64)> {
        match &self.what {
            What::Libraries(known, as_of) => known.hear(*as_of, reply),
            What::Told(heard) => heard.0.lock().push(ReplyBytes::from_slice(reply)),
            What::Script(scripts) => {
                let head = reply.iter().position(|&byte| byte == b'\n').map_or(0, |end| end + 1);
                let text = reply.strip_suffix(b"\r\n").and_then(|reply| reply.get(head..));
                if let Some(text) = text.filter(|_| reply.first() == Some(&b'$')) {
                    // Whoever knew it had read its first line.
                    let _ = scripts.learn(text);
                }
            }
        }
        let is_last = self.left.fetch_sub(1, Ordering::AcqRel) == 1;
        is_last.then(|| (self.replies.clone(), self.place))
    }
}
