//! Where each peer is dialed: where this node was told that it is, and where else it may be by now.
//!
//! ```text
//!  told ──► dialed first ──fails──► elsewhere, as the peer or others say ──found──► that is dialed first from then on
//! ```
//!
//! Whoever answers proves that it is the peer, so a wrong address costs an attempt and nothing else.
//!
//! Invariant: a process that was found where it was told is not looked for elsewhere. Nodes may reach each other by
//! addresses of their own, and a network that is cut is no peer that has moved.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::base::id::NodeId;

/// Most addresses that are kept for a peer beside the first.
const OTHERS_MAX: usize = 4;

/// An address where a peer may be, `host:port`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    /// Who may be there.
    pub node: NodeId,
    /// Where.
    pub at: String,
    /// The run of its process, if that says so itself.
    pub run: Option<u64>,
}

#[derive(Debug, Default)]
struct Page {
    first: String,
    /// The run of its process that was found there last.
    found: Option<u64>,
    /// The newest last.
    others: Vec<(String, Option<u64>)>,
}

/// See the head of this file.
#[derive(Debug, Default)]
pub struct AddressBook(Mutex<BTreeMap<NodeId, Page>>);

impl Page {
    fn note(&mut self, at: String, run: Option<u64>) {
        if at == self.first {
            return;
        }
        let known = self.others.iter().position(|(other, _)| *other == at);
        // Hearsay does not undo what a process has said of itself.
        let said = known.and_then(|nth| self.others.remove(nth).1);
        if self.others.len() == OTHERS_MAX {
            self.others.remove(0);
        }
        self.others.push((at, run.or(said)));
    }

    fn may_be_at(&self, run: Option<u64>) -> bool {
        match run {
            Some(run) => self.found != Some(run),
            None => self.found.is_none(),
        }
    }
}

impl AddressBook {
    /// These are there, as this node is told.
    pub fn tell(&self, members: &BTreeMap<NodeId, String>) {
        let mut pages = self.0.lock();
        for (&node, at) in members {
            let page = pages.entry(node).or_default();
            if page.first != *at {
                let before = std::mem::replace(&mut page.first, at.clone());
                page.others.retain(|(other, _)| other != at);
                page.found = None;
                if !before.is_empty() {
                    page.note(before, None);
                }
            }
        }
    }

    /// A peer may be there. Of strangers nothing is noted.
    pub fn hint(&self, hint: Hint) {
        if let Some(page) = self.0.lock().get_mut(&hint.node) {
            page.note(hint.at, hint.run);
        }
    }

    /// `node` is no member any more.
    pub fn forget(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// Where `node` is dialed first; empty for strangers.
    pub fn first(&self, node: NodeId) -> String {
        self.0.lock().get(&node).map_or(String::new(), |page| page.first.clone())
    }

    /// Where to look for `node`, one after the other. What is heard meanwhile is for the next attempt: it may only have
    /// begun to listen since this one failed.
    pub fn places(&self, node: NodeId) -> Vec<String> {
        let pages = self.0.lock();
        let Some(page) = pages.get(&node) else { return Vec::new() };
        let others = page.others.iter().rev().filter(|(_, run)| page.may_be_at(*run));
        std::iter::once(&page.first).chain(others.map(|(at, _)| at)).cloned().collect()
    }

    /// Whether `node` may still be there, after the places before did not do.
    pub fn may_be_at(&self, node: NodeId, at: &str) -> bool {
        self.places(node).iter().any(|place| place == at)
    }

    /// `node`, in this `run` of its process, has answered there. Whether it is dialed there first only from now on.
    pub fn found(&self, node: NodeId, at: &str, run: u64) -> bool {
        let mut pages = self.0.lock();
        let Some(page) = pages.get_mut(&node) else { return false };
        page.found = Some(run);
        if page.first == at {
            return false;
        }
        page.others.retain(|(other, _)| other != at);
        let before = std::mem::replace(&mut page.first, at.to_owned());
        page.note(before, None);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(3);

    fn book() -> AddressBook {
        let book = AddressBook::default();
        book.tell(&BTreeMap::from([(PEER, "old:1".to_owned())]));
        book
    }

    fn hint(book: &AddressBook, at: &str, run: Option<u64>) {
        book.hint(Hint { node: PEER, at: at.to_owned(), run });
    }

    fn tried(book: &AddressBook) -> Vec<String> {
        book.places(PEER)
    }

    #[test]
    fn a_peer_that_has_moved_is_dialed_where_it_was_found() {
        let book = book();
        hint(&book, "new:1", Some(7));
        assert_eq!(tried(&book), ["old:1", "new:1"]);
        assert!(book.found(PEER, "new:1", 7));
        assert_eq!(
            (tried(&book), book.first(PEER)),
            (vec!["new:1".to_owned()], "new:1".to_owned())
        );
        assert!(!book.found(PEER, "new:1", 8));
        // A later process of it may be anywhere, also where it was first.
        hint(&book, "old:1", Some(9));
        assert_eq!(tried(&book), ["new:1", "old:1"]);
    }

    #[test]
    fn one_that_was_found_where_it_was_told_is_looked_for_nowhere_else() {
        let book = book();
        hint(&book, "inside:1", Some(7));
        hint(&book, "elsewhere:1", None);
        assert!(!book.found(PEER, "old:1", 7));
        assert_eq!(tried(&book), ["old:1"], "the network may be cut");
        assert!(book.may_be_at(PEER, "old:1") && !book.may_be_at(PEER, "inside:1"));
        hint(&book, "inside:1", Some(8));
        assert_eq!(tried(&book), ["old:1", "inside:1"], "it was started anew");
    }

    #[test]
    fn a_peer_is_looked_for_where_it_says_that_it_is_whoever_says_so_too() {
        for runs in [[Some(8), None], [None, Some(8)]] {
            let book = book();
            assert!(!book.found(PEER, "old:1", 7));
            runs.into_iter().for_each(|run| hint(&book, "new:1", run));
            assert_eq!(tried(&book), ["old:1", "new:1"], "{runs:?}");
        }
    }

    #[test]
    fn what_the_node_is_told_anew_comes_first() {
        let book = book();
        assert!(!book.found(PEER, "old:1", 7));
        book.tell(&BTreeMap::from([(PEER, "told:1".to_owned())]));
        assert_eq!(tried(&book), ["told:1", "old:1"]);
        book.forget(PEER);
        hint(&book, "new:1", None);
        assert!(tried(&book).is_empty());
    }

    #[test]
    fn few_addresses_are_kept() {
        let book = book();
        (0..9).for_each(|port| hint(&book, &format!("h:{port}"), None));
        assert_eq!(tried(&book), ["old:1", "h:8", "h:7", "h:6", "h:5"]);
    }
}
