//! The sessions that other nodes have opened at a leader.

use std::sync::{Arc, Weak};

use kvorum_base::id::MemberIndex;
use kvorum_raft::log::Term;

use super::SessionId;

/// Held while a request of a session runs.
#[derive(Clone, Debug, Default)]
pub struct SessionPermit(Arc<()>);

#[derive(Debug)]
struct OpenSession {
    id: SessionId,
    origin: MemberIndex,
    term: Term,
    permit: SessionPermit,
}

/// The open sessions of a group, at most one per origin, and the closed ones that still run a request.
#[derive(Debug, Default)]
pub struct ServedSessions {
    open: Vec<OpenSession>,
    closing: Vec<(SessionId, Weak<()>)>,
}

impl ServedSessions {
    /// Opens a session in place of the origin's previous one.
    pub fn open(&mut self, origin: MemberIndex, id: SessionId, term: Term) {
        self.close_for(origin);
        self.open.push(OpenSession { id, origin, term, permit: SessionPermit::default() });
    }

    /// The right to run a request of a session in `term`.
    pub fn enter(&self, id: SessionId, term: Term) -> Option<SessionPermit> {
        Some(self.open.iter().find(|it| it.id == id && it.term == term)?.permit.clone())
    }

    /// Closes the session of an origin, as when its link closes.
    pub fn close_for(&mut self, origin: MemberIndex) {
        self.close_where(|session| session.origin == origin);
    }

    /// Closes a session, and returns whether none of its requests is running.
    pub fn close(&mut self, id: SessionId) -> bool {
        self.close_where(|session| session.id == id);
        self.closing.iter().all(|(other, _)| *other != id)
    }

    fn close_where(&mut self, is_wanted: impl FnMut(&mut OpenSession) -> bool) {
        let closed = self.open.extract_if(.., is_wanted);
        self.closing.extend(closed.map(|session| (session.id, Arc::downgrade(&session.permit.0))));
        self.closing.retain(|(_, permits)| permits.strong_count() > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_runs_only_in_an_open_session_and_delays_its_end() {
        let (mut sessions, id) = (ServedSessions::default(), SessionId(7));
        assert!(sessions.enter(id, Term(2)).is_none());
        sessions.open(1, id, Term(2));
        assert!(sessions.enter(id, Term(3)).is_none());
        let running = sessions.enter(id, Term(2)).unwrap();
        sessions.open(1, SessionId(8), Term(2));
        assert!(sessions.enter(id, Term(2)).is_none());
        assert!(!sessions.close(id));
        drop(running);
        assert!(sessions.close(id));
        assert!(sessions.enter(SessionId(8), Term(2)).is_some());
    }
}
