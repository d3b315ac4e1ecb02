//! Up to where every replica knows everything, so that nobody need remember what is gone (pure).
//!
//! Time has *edges*, the same for all nodes. Everybody tells everybody two of them:
//!
//! ```text
//!   promised   I write nothing up to here any more          ─► once all have promised an edge, nothing
//!   vouched    all have promised this, and I know of           new comes up to there
//!              nothing up to there that I or anybody         ─► once all have vouched for it, nothing is
//!              else might lack                                  under way up to there: that is the floor
//! ```
//!
//! A promise is told behind all that was written before it, on the same link. So who has heard it, and has the
//! sender's whole stream, lacks nothing that the sender wrote up to there.
//!
//! Nobody leads, and nothing is lost with anybody's word: it is told again at the next edge. What a node
//! has told stands when it is restarted; but the new process has vouched for nothing, and its own floor
//! rises only when it has.
//!
//! One that is away tells nothing, so floors stand where they are until it is back. Of a vnode for which a
//! node cannot vouch (it holds hints, or owes a comparison) it says so; the others' floors rise.
//!
//! Invariant: a floor is at most what each member, this process among them, has vouched for.

use std::collections::BTreeMap;

use crate::base::id::{NodeId, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::base::wire::{Cursor, Put, WireError};

/// How long a node waits for others before it tells again what it has told.
const PATIENCE_MS: u64 = 30_000;

/// What a node tells another.
///
/// Bytes: promised, vouched, yours, 0: u64 each │ a bit for each vnode that is left out, as far as there are any.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Word {
    /// It writes nothing up to here any more.
    pub promised: Hlc,
    /// It vouches for all vnodes up to here.
    pub vouched: Hlc,
    /// What the receiver has promised, as far as it knows: a restart may have made it forget that.
    pub yours: Hlc,
    /// But not for these.
    pub except: Vec<VnodeId>,
}

impl Word {
    /// Appends its bytes.
    pub fn encode(&self, out: &mut impl Put) {
        let moments = [self.promised, self.vouched, self.yours, Hlc::ZERO];
        moments.iter().for_each(|hlc| out.put_u64(hlc.0));
        let last = self.except.iter().map(|vnode| vnode.index() / 8 + 1).max().unwrap_or(0);
        let mut bits = vec![0; last];
        self.except.iter().for_each(|vnode| bits[vnode.index() / 8] |= 1 << (vnode.0 % 8));
        out.put(&bits);
    }

    /// Reads one from all of `bytes`.
    ///
    /// # Errors
    /// It ends too early, or names what cannot be a vnode.
    pub fn decode(bytes: &[u8]) -> Result<Word, WireError> {
        let mut at = Cursor::new(bytes);
        let (promised, vouched) = (Hlc(at.u64()?), Hlc(at.u64()?));
        let (yours, _) = (Hlc(at.u64()?), at.u64()?);
        let bits = at.rest();
        if bits.len() > usize::from(u16::MAX) / 8 {
            return Err(WireError::Malformed("vnodes without a floor"));
        }
        let is_set = |vnode: &usize| bits[vnode / 8] >> (vnode % 8) & 1 == 1;
        let except = (0..bits.len() * 8).filter(is_set).map(|vnode| VnodeId(vnode as u16));
        Ok(Word { promised, vouched, yours, except: except.collect() })
    }
}

/// What a member has told.
#[derive(Clone, Debug)]
struct Told {
    promised: Hlc,
    vouched: Vec<Hlc>,
}

impl Told {
    fn nothing(vnodes: u16) -> Told {
        Told { promised: Hlc::ZERO, vouched: vec![Hlc::ZERO; vnodes.into()] }
    }

    fn vouched_for(&self, vnode: VnodeId) -> Hlc {
        self.vouched.get(vnode.index()).copied().unwrap_or_default()
    }
}

/// What this process has told.
#[derive(Clone, Debug, Default)]
struct Own {
    promised: Hlc,
    /// Since when.
    since: UnixMs,
    vouched: Hlc,
    except: Vec<VnodeId>,
}

/// See the head of this file.
#[derive(Clone, Debug)]
pub struct Floors {
    me: NodeId,
    /// Milliseconds between two edges.
    edge_ms: u64,
    members: BTreeMap<NodeId, Told>,
    own: Own,
}

impl Floors {
    /// A process begins: nobody has told anything.
    pub fn new(
        me: NodeId,
        members: impl IntoIterator<Item = NodeId>,
        vnodes: u16,
        edge_ms: u64,
    ) -> Floors {
        let members = members.into_iter().map(|node| (node, Told::nothing(vnodes))).collect();
        Floors { me, edge_ms, members, own: Own::default() }
    }

    /// These are all members from now on, this node among them: who is new has told nothing, and nobody waits for
    /// who is gone.
    pub fn set_members(&mut self, members: &[NodeId]) {
        let vnodes = self.members[&self.me].vouched.len() as u16;
        self.members.retain(|node, _| members.contains(node));
        for &node in members {
            self.members.entry(node).or_insert_with(|| Told::nothing(vnodes));
        }
    }

    /// There are so many vnodes from now on: nobody has vouched for new ones.
    pub fn set_vnodes(&mut self, vnodes: u16) {
        self.members.values_mut().for_each(|told| told.vouched.resize(vnodes.into(), Hlc::ZERO));
    }

    /// This node comes to hold a vnode. That it had nothing of it to tell vouches for nothing: else its floor would say
    /// that what it does not have yet is gone.
    pub fn begin(&mut self, vnode: VnodeId) {
        if let Some(own) = self.members.get_mut(&self.me) {
            own.vouched[vnode.index()] = Hlc::ZERO;
        }
        // What it has vouched for as one that holds nothing of it stands no more, either.
        if !self.own.except.contains(&vnode) {
            self.own.except.push(vnode);
        }
    }

    /// The edge up to which this node is to write nothing any more, from now on. `wants`: whether it
    /// remembers what it would forget. When all that it wrote before is in its streams, [`Floors::promise`].
    pub fn due(&self, now: UnixMs, wants: bool) -> Option<Hlc> {
        let Own { promised, vouched, since, .. } = self.own;
        let edge = Hlc::at(UnixMs(now.0 - now.0 % self.edge_ms));
        let asked = self.members.values().map(|told| told.promised).max().unwrap_or_default();
        let is_over = vouched == promised || now.0.saturating_sub(since.0) > PATIENCE_MS;
        let wanted = if asked > promised && asked <= edge { asked } else { edge };
        (is_over && wanted > promised && (wants || asked > promised)).then_some(wanted)
    }

    /// Nothing is written up to `edge` any more, and what was is in the streams.
    pub fn promise(&mut self, edge: Hlc, now: UnixMs) {
        (self.own.promised, self.own.since) = (edge, now);
        self.note_own();
    }

    /// Whether all have promised more than this node has vouched for.
    pub fn may_vouch(&self) -> bool {
        let all = self.members.values().map(|told| told.promised).min().unwrap_or_default();
        all > self.own.vouched
    }

    /// Vouches for what can be vouched for: `is_clean` says whether this node knows of nothing of a vnode that it or
    /// anybody else might lack. Whether there is anything new to tell.
    pub fn vouch(&mut self, is_clean: impl Fn(VnodeId) -> bool) -> bool {
        if !self.may_vouch() {
            return false;
        }
        let all = self.members.values().map(|told| told.promised).min().unwrap_or_default();
        let vnodes = self.members[&self.me].vouched.len() as u16;
        let except: Vec<VnodeId> =
            (0..vnodes).map(VnodeId).filter(|vnode| !is_clean(*vnode)).collect();
        if except.len() == usize::from(vnodes) {
            return false;
        }
        (self.own.vouched, self.own.except) = (all, except);
        self.note_own();
        true
    }

    /// Whether nobody waits for anybody's word.
    pub fn is_settled(&self) -> bool {
        let asked = self.members.values().map(|told| told.promised).max().unwrap_or_default();
        asked <= self.own.promised && self.own.vouched == self.own.promised
    }

    fn note_own(&mut self) {
        let word = self.word(self.me);
        self.hear(self.me, &word);
    }

    /// What is to be told to a member.
    pub fn word(&self, to: NodeId) -> Word {
        Word {
            promised: self.own.promised,
            vouched: self.own.vouched,
            yours: self.members.get(&to).map_or(Hlc::ZERO, |told| told.promised),
            except: self.own.except.clone(),
        }
    }

    /// A member tells this.
    pub fn hear(&mut self, from: NodeId, word: &Word) {
        let Some(told) = self.members.get_mut(&from) else { return };
        told.promised = told.promised.max(word.promised);
        for (vnode, vouched) in (0..).map(VnodeId).zip(&mut told.vouched) {
            if word.vouched > *vouched && !word.except.contains(&vnode) {
                *vouched = word.vouched;
            }
        }
    }

    /// The floor of a vnode.
    pub fn floor(&self, vnode: VnodeId) -> Hlc {
        let vouched = self.members.values().map(|told| told.vouched_for(vnode));
        vouched.min().unwrap_or_default()
    }

    /// Who keeps a vnode's floor from rising above `hlc`: who has not promised that, or else not vouched for it.
    /// If nobody has promised that yet, all wait for who is behind the last promise.
    pub fn behind(&self, vnode: VnodeId, hlc: Hlc) -> Vec<NodeId> {
        let asked = self.members.values().map(|told| told.promised).max().unwrap_or_default();
        let those = |told: &dyn Fn(&Told) -> Hlc| -> Vec<NodeId> {
            let is_behind = |at: Hlc| if asked > hlc { at <= hlc } else { at < asked };
            let behind = self.members.iter().filter(|(_, member)| is_behind(told(member)));
            behind.map(|(node, _)| *node).collect()
        };
        let silent = those(&|told| told.promised);
        if silent.is_empty() { those(&|told| told.vouched_for(vnode)) } else { silent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const V: VnodeId = VnodeId(2);
    const NOW: UnixMs = UnixMs(1_050);
    const EDGE: Hlc = Hlc::at(UnixMs(1_000));

    fn all() -> Vec<Floors> {
        NODES.iter().map(|&me| Floors::new(me, NODES, 4, 100)).collect()
    }

    fn promise(floors: &mut Floors, wants: bool) {
        if let Some(edge) = floors.due(NOW, wants) {
            floors.promise(edge, NOW);
        }
    }

    /// Everybody tells everybody, except those who are `away`.
    fn tell(all: &mut [Floors], away: &[usize]) {
        let here = |at: &usize| !away.contains(at);
        for from in (0..all.len()).filter(here) {
            for to in (0..all.len()).filter(here).filter(|to| *to != from) {
                let word = all[from].word(NODES[to]);
                let mut bytes = Vec::new();
                word.encode(&mut bytes);
                assert_eq!(Word::decode(&bytes).as_ref(), Ok(&word));
                all[to].hear(NODES[from], &word);
            }
        }
    }

    /// A promise between its coming and its first comparison repeated what the node had said before.
    #[test]
    fn who_comes_to_hold_a_vnode_has_vouched_for_nothing() {
        let (me, other, vnode) = (NodeId(1), NodeId(2), VnodeId(0));
        let at = |ms: u64| Hlc::at(UnixMs(ms));
        let mut floors = Floors::new(me, [me, other], 1, 10);
        floors.promise(at(10), UnixMs(10));
        floors.hear(other, &Word { promised: at(10), vouched: at(10), ..Word::default() });
        assert!(floors.vouch(|_| true));
        assert_eq!(floors.floor(vnode), at(10));
        floors.begin(vnode);
        floors.promise(at(20), UnixMs(20));
        assert_eq!(floors.floor(vnode), Hlc::ZERO);
        floors.hear(other, &Word { promised: at(20), vouched: at(20), ..Word::default() });
        assert!(floors.vouch(|_| true));
        assert_eq!(floors.floor(vnode), at(20));
    }

    #[test]
    fn a_floor_rises_when_all_have_promised_and_then_vouched() {
        let mut all = all();
        assert_eq!(all[0].due(NOW, false), None, "nobody remembers anything");
        promise(&mut all[0], true);
        assert!(!all[0].vouch(|_| true), "the others may still write below");
        tell(&mut all, &[]);
        all.iter_mut().for_each(|floors| promise(floors, false));
        tell(&mut all, &[]);
        let vouch = |floors: &mut Floors| assert!(floors.vouch(|_| true));
        all[1..].iter_mut().for_each(vouch);
        tell(&mut all, &[]);
        assert_eq!(all.iter().map(|floors| floors.floor(V)).max(), Some(Hlc::ZERO));
        assert_eq!(all[1].behind(V, Hlc::ZERO), [NODES[0]]);
        vouch(&mut all[0]);
        assert_eq!(all[0].floor(V), EDGE);
        tell(&mut all, &[]);
        assert!(all.iter().all(|floors| floors.floor(V) == EDGE && floors.is_settled()));
    }

    #[test]
    fn a_node_that_comes_to_hold_a_vnode_has_no_floor_until_it_vouches_anew() {
        let mut all = all();
        all.iter_mut().for_each(|floors| promise(floors, true));
        tell(&mut all, &[]);
        all.iter_mut().for_each(|floors| assert!(floors.vouch(|_| true)));
        tell(&mut all, &[]);
        all[0].begin(V);
        assert_eq!([all[0].floor(V), all[0].floor(VnodeId(1))], [Hlc::ZERO, EDGE]);
        assert_eq!(all[1].floor(V), EDGE, "it brings back nothing that others forget");
    }

    #[test]
    fn who_comes_is_waited_for_and_who_goes_is_not() {
        let mut all = all();
        all.iter_mut().for_each(|floors| promise(floors, true));
        tell(&mut all, &[2]);
        assert!(!all[0].may_vouch(), "the third has promised nothing");
        all[..2].iter_mut().for_each(|floors| floors.set_members(&NODES[..2]));
        all[..2].iter_mut().for_each(|floors| assert!(floors.vouch(|_| true)));
        tell(&mut all, &[2]);
        assert_eq!(all[0].floor(V), EDGE);
        all[0].set_members(&NODES);
        assert_eq!(all[0].floor(V), Hlc::ZERO, "the new one has vouched for nothing");
        assert_eq!(all[0].behind(V, Hlc::ZERO), [NODES[2]]);
    }

    #[test]
    fn what_cannot_be_vouched_for_stays_and_the_rest_rises() {
        let mut all = all();
        all.iter_mut().for_each(|floors| promise(floors, true));
        tell(&mut all, &[]);
        assert!(!all[0].vouch(|_| false), "nothing is clean");
        for floors in &mut all {
            assert!(floors.vouch(|vnode| vnode != V));
        }
        tell(&mut all, &[]);
        assert!(all.iter().all(|floors| floors.floor(V) == Hlc::ZERO));
        assert!(all.iter().all(|floors| floors.floor(VnodeId(3)) == EDGE));
    }

    #[test]
    fn a_new_process_has_vouched_for_nothing_and_is_reminded_of_its_promise() {
        let mut all = all();
        all.iter_mut().for_each(|floors| promise(floors, true));
        tell(&mut all, &[]);
        all.iter_mut().for_each(|floors| assert!(floors.vouch(|_| true)));
        tell(&mut all, &[2]);
        all[2] = Floors::new(NODES[2], NODES, 4, 100);
        assert_eq!(all[0].word(NODES[2]).yours, EDGE);
        tell(&mut all, &[]);
        assert_eq!(all[2].floor(V), Hlc::ZERO);
        assert_eq!(all[0].floor(V), Hlc::ZERO, "its word was never heard");
    }

    #[test]
    fn who_is_away_is_waited_for() {
        let mut all = all();
        all.iter_mut().for_each(|floors| promise(floors, true));
        tell(&mut all, &[1]);
        assert!(!all[0].vouch(|_| true));
        assert_eq!(all[0].due(UnixMs(NOW.0 + 500), true), None, "one promise at a time");
        assert_eq!(all[0].behind(V, Hlc::ZERO), [NODES[1]]);
        let since = Hlc::at(UnixMs(NOW.0 + 300));
        assert_eq!(all[0].behind(V, since), [NODES[1]], "whatever was removed since");
        let later = UnixMs(NOW.0 + PATIENCE_MS + 200);
        assert!(all[0].due(later, true).is_some());
    }

    #[test]
    fn words_that_are_none_are_refused() {
        assert!(Word::decode(&[0; 31]).is_err());
        assert!(Word::decode(&vec![0xFF; 32 + 9_000]).is_err());
        assert_eq!(Word::decode(&[0; 34]).unwrap().except, []);
    }
}
