//! Simulated clients. Each sends one request to a node, waits for the reply, thinks, and repeats.

use super::frame::RequestOutcome;
use super::history::{ClientOp, ClientRequest};
use super::plan::{COUNTER, FaultProfile, Focus, KEY_USAGES, KEYS, KeyUsage};
use super::run::{Event, Simulation, WARMUP_MS, node_name};

/// A client.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimClient {
    /// The node it is connected to.
    pub(super) home: usize,
    /// The request it waits for.
    pub(super) pending: Option<usize>,
}

/// How long a client without a node waits before it tries another.
const RETRY_MS: u64 = 20;

impl Simulation {
    pub(super) fn plan_clients(&mut self) {
        for client in 0..self.plan.clients {
            let home = self.rng.index(self.plan.nodes);
            self.clients.push(SimClient { home, pending: None });
            let when = WARMUP_MS + self.rng.below(self.plan.think_ms + 1);
            self.schedule_at(when, Event::NextRequest { client });
        }
    }

    pub(super) fn next_request(&mut self, client: usize) {
        if self.history.requests.len() >= self.plan.requests {
            return;
        }
        // The guarantees checked in fault-free runs hold only once the cluster has formed.
        if self.plan.fault_profile == FaultProfile::NoFaults && !self.is_formed() {
            return self.schedule_in(RETRY_MS, Event::NextRequest { client });
        }
        if !self.nodes[self.clients[client].home].alive || self.rng.percent(5) {
            let home = self.rng.index(self.plan.nodes);
            if self.nodes[home].paused || !self.nodes[home].alive {
                return self.schedule_in(RETRY_MS, Event::NextRequest { client });
            }
            self.clients[client].home = home;
        }
        let (key, op) = self.draw_request();
        let request = self.history.requests.len();
        let losses = self.history.counts.losses;
        self.history.requests.push(ClientRequest {
            key,
            op,
            client,
            began: self.now,
            ended: None,
            write: None,
            losses,
        });
        let home = self.clients[client].home;
        self.clients[client].pending = Some(request);
        self.trace(|_| {
            format!("#{request} {op:?} of key {key} by client {client} at {}", node_name(home))
        });
        self.submit(home, request);
    }

    fn draw_request(&mut self) -> (usize, ClientOp) {
        // Contention on one key makes the history check most effective.
        let hot_key = match self.plan.focus {
            Focus::Strict => Some(0),
            Focus::Fallbacks => Some(COUNTER).filter(|_| self.rng.percent(70)),
            Focus::Removals => Some(2),
            _ => None,
        };
        let hot_key = hot_key.filter(|_| self.rng.percent(70));
        let key = hot_key.unwrap_or_else(|| self.rng.index(KEYS));
        let fresh = 1_000 + 1_000 * self.history.requests.len() as i64;
        let amount = self.rng.between(1, 5) as i64;
        let op = match (KEY_USAGES[key], self.rng.below(100)) {
            (KeyUsage::Register, 0..45) => ClientOp::Set(fresh),
            (KeyUsage::Register, 45..50) => ClientOp::SetIfAbsent(fresh),
            (KeyUsage::Counter, 0..70) => ClientOp::Increment(amount),
            (KeyUsage::Cart, 0..35) => ClientOp::Set(fresh),
            (KeyUsage::Cart, 35..60) => ClientOp::Delete,
            (KeyUsage::Register | KeyUsage::Counter | KeyUsage::Cart, _) => ClientOp::Get,
            (KeyUsage::Mixed, 15..25)
                if matches!(self.plan.focus, Focus::Usual | Focus::Watermarks) =>
            {
                ClientOp::SetFor(fresh, self.rng.between(10, 400))
            }
            (KeyUsage::Mixed, 0..25) => ClientOp::Set(fresh),
            (KeyUsage::Mixed, 25..45) => ClientOp::Delete,
            (KeyUsage::Mixed, 45..75) => ClientOp::Increment(amount),
            (KeyUsage::Mixed, 75..80) => ClientOp::SetIfAbsent(fresh),
            (KeyUsage::Mixed, _) => ClientOp::Get,
        };
        (key, op)
    }

    /// A client receives its reply.
    pub(super) fn reply(&mut self, at: usize, request: usize, outcome: RequestOutcome) {
        let client = self.history.requests[request].client;
        if self.clients[client].pending != Some(request) {
            // Its connection is gone.
            return;
        }
        let description = match outcome {
            RequestOutcome::Done(reply) => format!("{:?}", reply.number),
            outcome => format!("{outcome:?}"),
        };
        self.trace(|_| format!("#{request} is answered by {}: {description}", node_name(at)));
        self.end_request(request, outcome);
        self.check_reply(request, outcome);
    }

    fn end_request(&mut self, request: usize, outcome: RequestOutcome) {
        self.history.counts.uncertain += u64::from(outcome == RequestOutcome::Uncertain);
        let client_request = &mut self.history.requests[request];
        client_request.ended = Some((self.now, outcome));
        let (client, key, write) =
            (client_request.client, client_request.key, client_request.write);
        if let (RequestOutcome::Done(_), Some(write)) = (outcome, write) {
            self.history.histories[key].writes[write].acknowledged = true;
        }
        self.clients[client].pending = None;
        let think = self.rng.below(self.plan.think_ms + 1);
        self.schedule_in(think, Event::NextRequest { client });
    }

    /// The node died, so the outcome of its clients' requests is uncertain.
    pub(super) fn disconnect_clients(&mut self, node: usize) {
        for client in 0..self.clients.len() {
            let SimClient { home, pending } = self.clients[client];
            if let Some(request) = pending.filter(|_| home == node) {
                self.end_request(request, RequestOutcome::Uncertain);
            }
        }
    }
}
