//! The way of a request: from a client to any node, on to the leader, and through a batch of
//! commands that runs concurrently with the state machine.
//!
//! ```text
//!  queued ─► (parked) ─► ticket ··· frames ··· hold ··· released
//! ```
//!
//! Any other event may come at the dots, also a step-down or a reload.

use std::mem;

use smallvec::SmallVec;

use crate::held::{Outcome, Ticket};
use crate::replica::GroupRoute;
use kvorum_base::time::UnixMs;

use super::cluster::{Cluster, EPOCH_MS, Event, Input, NodeIndex, Task, id_of, index_of};
use super::history::Operation;
use super::profile::{Mutant, choose};
use super::store::{Command, CommandKind, Reply, RequestId, pushed};

/// More concurrent requests would make the search for a serial order slow.
const PENDING_PER_NODE_MAX: usize = 5;

/// What the cluster knows of an operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// The node that has it, and the node that has forwarded it there.
    node: NodeIndex,
    forwarder: Option<NodeIndex>,
    /// It must not use an earlier group time, because a reply had used this one before its call.
    time_min: UnixMs,
}

/// Commands that share a ticket.
#[derive(Debug)]
pub(super) struct Batch {
    ticket: Ticket,
    /// The store on which it runs.
    generation: u64,
    replies: SmallVec<(RequestId, Reply), 2>,
    /// The true time at which it ran.
    ran_at: u64,
}

fn index_of_request(id: RequestId) -> usize {
    id as usize - 1
}

impl Cluster {
    fn operation(&mut self, id: RequestId) -> &mut Operation {
        &mut self.history.operations[index_of_request(id)]
    }

    /// The requests that `node` has not answered.
    fn pending(&self, node: NodeIndex) -> impl Iterator<Item = RequestId> {
        let all = self.history.operations.iter().zip(&self.requests);
        all.filter(move |(operation, request)| operation.outcome.is_none() && request.node == node)
            .map(|(operation, _)| operation.command.id)
    }

    /// Whether `node` has not answered a request that was sent before `time`.
    pub(super) fn has_pending_from_before(&self, node: NodeIndex, time: u64) -> bool {
        self.pending(node).any(|id| self.history.operations[index_of_request(id)].called_at < time)
    }

    pub(super) fn submit_request(&mut self) {
        let has_faults = self.has_faults();
        let delay_ms = if has_faults { self.rng.between(1, 14) } else { 10 };
        self.schedule(delay_ms, Event::Client);
        // Most clients go straight to a node that believes that it leads.
        let leaders: SmallVec<NodeIndex, 4> = self.leaders().collect();
        let at = match !leaders.is_empty() && self.rng.percent(75) {
            true => choose(&mut self.rng, &leaders),
            false => self.rng.index(self.nodes.len()),
        };
        let node = &self.nodes[at];
        let is_too_early = self.profile.is_fault_free && self.invariants.leaders.is_empty();
        if node.process.is_none()
            || is_too_early
            || node.paused_until > self.now && self.rng.percent(90)
            || self.pending(at).count() >= PENDING_PER_NODE_MAX
        {
            return;
        }
        let calm = &[CommandKind::Read, CommandKind::GetLock, CommandKind::Push];
        let kind = choose(&mut self.rng, if has_faults { self.profile.commands } else { calm });
        let keys: &[&'static [usize]] = match kind {
            CommandKind::Pop => &[&[0], &[1]],
            _ if has_faults => &[&[0], &[1], &[0, 1]],
            _ => &[&[0, 1]],
        };
        let id = self.requests.len() as u64 + 1;
        let command = Command { id, kind, keys: choose(&mut self.rng, keys) };
        let called_at = self.now;
        let operation =
            Operation { command, called_at, visible_at: None, outcome: None, reply: None };
        self.history.operations.push(operation);
        self.requests.push(Request { node: at, forwarder: None, time_min: self.confirmed_time });
        self.schedule_input(0, at, Input::Request(id));
    }

    /// Routes the requests in a node's queue.
    pub(super) fn dispatch(&mut self, at: NodeIndex) {
        if self.nodes[at].process().queue.is_empty() {
            return;
        }
        let route = self.call(at, |replica, env| replica.route(env.now));
        if route == GroupRoute::Wait {
            return;
        }
        let mut admitted = SmallVec::new();
        for id in mem::take(&mut self.nodes[at].process().queue) {
            let forwarder = self.requests[index_of_request(id)].forwarder;
            match (route, forwarder) {
                // Its client has gone.
                _ if self.operation(id).outcome.is_some() => {}
                (GroupRoute::Serve, _) if self.rng.percent(5) => {
                    self.nodes[at].lane.parked += 1;
                    let delay_ms = self.rng.between(1, 8);
                    self.schedule_task(delay_ms, at, Task::Unpark(id));
                }
                (GroupRoute::Serve, _) => admitted.push((id, Reply::default())),
                (_, Some(forwarder)) => self.forward(id, at, forwarder, true),
                (GroupRoute::Forward(leader), None) => {
                    self.forward(id, at, index_of(leader), false)
                }
                _ => self.answer(id, Outcome::NoEffect, None),
            }
        }
        if !admitted.is_empty() {
            self.start_batch(at, admitted);
        }
    }

    /// Sends a request to the leader, or returns it because this node does not lead.
    fn forward(&mut self, id: RequestId, from: NodeIndex, to: NodeIndex, is_return: bool) {
        if self.cut[from][to] || self.nodes[to].process.is_none() {
            return self.answer(id, Outcome::NoEffect, None);
        }
        self.nodes[to].heard_at = self.now;
        let request = &mut self.requests[index_of_request(id)];
        (request.node, request.forwarder) = (to, (!is_return).then_some(from));
        if is_return {
            self.schedule_input(1, to, Input::NotLeading(from));
        }
        self.schedule_input(1, to, Input::Request(id));
    }

    /// A command has got its cold value.
    pub(super) fn unpark(&mut self, at: NodeIndex, id: RequestId) {
        self.nodes[at].lane.parked -= 1;
        match self.nodes[at].lane.term {
            Some(_) => self.start_batch(at, SmallVec::inline([(id, Reply::default())])),
            None => self.nodes[at].process().queue.push_back(id),
        }
    }

    fn start_batch(&mut self, at: NodeIndex, replies: SmallVec<(RequestId, Reply), 2>) {
        let has_writes = replies.iter().any(|(id, _)| self.operation(*id).command.can_write());
        let node = &mut self.nodes[at];
        let (term, first) = (node.lane.term.expect("commands run"), node.lane.files.last_id());
        let ticket = Ticket { term, first: first.index.next(), time: UnixMs(0), has_writes };
        node.lane.running += 1;
        let batch = Batch { ticket, generation: node.generation, replies, ran_at: 0 };
        let delay_ms = self.work_ms();
        self.schedule_input(delay_ms, at, Input::Execute(batch));
    }

    pub(super) fn execute(&mut self, at: NodeIndex, mut batch: Batch) {
        let clock = self.call(at, |replica, env| {
            UnixMs(env.now.0.saturating_add_signed(replica.clock_offset()))
        });
        let node = &mut self.nodes[at];
        // Otherwise its store has been dropped, and the replies are worthless.
        if batch.generation == node.generation {
            node.lane.time = node.lane.time.max(clock);
            (batch.ticket.time, batch.ran_at) = (node.lane.time, self.now);
            for (id, reply) in &mut batch.replies {
                *reply = self.run_command(at, *id, batch.ticket.time);
            }
        }
        let delay_ms = self.work_ms();
        self.schedule_input(delay_ms, at, Input::Hold(batch));
    }

    fn run_command(&mut self, at: NodeIndex, id: RequestId, time: UnixMs) -> Reply {
        let command = self.operation(id).command;
        let (reply, frames) = self.nodes[at].lane.store.execute(command, time);
        if command.kind == CommandKind::Push {
            for &key in command.keys {
                self.history.lists.insert(pushed(key, reply[key], id), (reply[key], id));
            }
        }
        match (self.mutant, command.kind) {
            (Some(Mutant::EarlyEvents), CommandKind::Push) => {
                self.operation(id).visible_at = Some(self.now);
            }
            (Some(Mutant::UnheldNil), CommandKind::Pop) if frames.is_empty() => {
                self.answer(id, Outcome::Confirmed, Some(reply));
            }
            _ => {}
        }
        for (nth, frame) in frames.into_iter().enumerate() {
            if nth > 0 && self.mutant == Some(Mutant::SplitCommand) {
                self.call(at, |replica, env| replica.flush(env));
            }
            self.nodes[at].lane.write(frame);
        }
        reply
    }

    pub(super) fn hold(&mut self, at: NodeIndex, batch: Batch) {
        let node = &mut self.nodes[at];
        node.lane.running -= usize::from(batch.generation == node.generation);
        self.call(at, |replica, env| replica.hold(batch.ticket, batch, env));
    }

    pub(super) fn release(&mut self, at: NodeIndex, batch: &Batch, outcome: Outcome) {
        let is_confirmed = outcome == Outcome::Confirmed;
        for &(id, reply) in &batch.replies {
            if is_confirmed && self.operation(id).outcome.is_none() {
                let result = self.check_time(id, batch);
                self.require(at, result);
                self.confirmed_time = self.confirmed_time.max(batch.ticket.time);
                self.strike(at, 15);
            }
            self.answer(id, outcome, is_confirmed.then_some(reply));
        }
    }

    /// The group clock never goes back. It is never ahead while a majority of the clocks is right,
    /// so no key expires early.
    fn check_time(&self, id: RequestId, batch: &Batch) -> Result<(), String> {
        let (time, true_ms) = (batch.ticket.time.0, EPOCH_MS + batch.ran_at);
        let time_min = self.requests[index_of_request(id)].time_min.0;
        if time < time_min {
            return Err(format!("turns the group clock back by {} ms", time_min - time));
        }
        if time > true_ms && !self.profile.has_wild_clocks {
            return Err(format!("lets keys expire {} ms early", time - true_ms));
        }
        Ok(())
    }

    fn answer(&mut self, id: RequestId, outcome: Outcome, reply: Option<Reply>) {
        let (now, operation) = (self.now, self.operation(id));
        if operation.outcome.is_some() {
            return;
        }
        (operation.outcome, operation.reply) = (Some(outcome), reply);
        operation.visible_at = operation.visible_at.or(reply.map(|_| now));
        self.trace(|cluster| format!("{:?}", cluster.history.operations[index_of_request(id)]));
        if self.profile.is_fault_free && outcome != Outcome::Confirmed {
            let node = id_of(self.requests[index_of_request(id)].node);
            self.fail(&format!("{node} answers request {id} with {outcome:?} without a fault"));
        }
    }

    /// Closes the connections of a node's clients.
    pub(super) fn drop_requests(&mut self, at: NodeIndex) {
        for id in self.pending(at).collect::<Vec<_>>() {
            self.answer(id, Outcome::Unknown, None);
        }
    }
}
