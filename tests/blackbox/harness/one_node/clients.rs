//! The client at one node. Any client may take the next step of any story.

use std::io;
use std::iter;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;

use crate::platform::{Instant, thread};
use crate::support::client::{Client, Value, encode};

use super::ledger::{ClientMode, Ledger, Outcome};

/// The mean pause between two pipelines.
const PAUSE_MS: u64 = 300;

/// Longer than the nodes' request timeout.
const TIMEOUT: Duration = Duration::from_secs(4);

/// The size of the random text that `@` stands for.
pub(super) const PADDING_SIZE: usize = 8 << 10;

pub(super) struct Worker<'a> {
    ledger: &'a Ledger,
    node: usize,
    address: SocketAddr,
    client: Option<Client>,
    rng: Rng,
}

impl<'a> Worker<'a> {
    pub(super) fn new(ledger: &'a Ledger, node: usize, address: SocketAddr, rng: Rng) -> Self {
        Worker { ledger, node, address, client: None, rng }
    }

    pub(super) fn run(mut self, is_over: &AtomicBool) {
        while !is_over.load(Ordering::SeqCst) {
            if let Some(mode) = self.begin_pipeline() {
                match mode {
                    _ if !self.connect() => {}
                    ClientMode::Judged => {
                        let stories = self.ledger.take_stories(&mut self.rng);
                        self.take_steps(&stories);
                    }
                    _ => {
                        let key = format!("scratch:{}", self.rng.u8(..));
                        self.exchange(&[format!("SET {key} 1"), format!("DEL {key}")]);
                    }
                }
                self.ledger.rules().in_flight -= 1;
            }
            thread::sleep(Duration::from_millis(self.rng.u64(..2 * PAUSE_MS)));
        }
    }

    fn begin_pipeline(&self) -> Option<ClientMode> {
        let mut rules = self.ledger.rules();
        let mode = rules.modes.get(&self.node).copied().unwrap_or(ClientMode::Judged);
        let is_running = rules.is_running && mode != ClientMode::Stopped;
        rules.in_flight += usize::from(is_running);
        is_running.then_some(mode)
    }

    /// Whether the node answers. A step that goes to a dead connection would end its story.
    pub(super) fn connect(&mut self) -> bool {
        self.client =
            self.client.take().or_else(|| Client::connect_within(self.address, TIMEOUT).ok());
        !self.exchange(&["PING".to_owned()]).is_empty()
    }

    /// Sends the next steps of these stories as one pipeline, and records their outcomes.
    pub(super) fn take_steps(&mut self, stories: &[usize]) {
        let mut commands = Vec::from_iter(stories.iter().map(|&it| self.ledger.command(it)));
        for command in commands.iter_mut().filter(|command| command.ends_with('@')) {
            command.pop();
            command.extend(iter::repeat_with(|| self.rng.alphanumeric()).take(PADDING_SIZE));
        }
        let awaited = self.ledger.rules().awaited_replicas;
        let awaited = awaited.or_else(|| (self.rng.u8(..8) == 0).then_some(1));
        commands.extend(awaited.map(|replicas| format!("WAIT {replicas} 500")));
        let sent_at = Instant::now();
        let replies = self.exchange(&commands);
        let is_confirmed = awaited.is_none_or(|awaited| {
            matches!(replies.get(stories.len()), Some(Value::Integer(count)) if *count >= awaited)
        });
        for (nth, &story) in stories.iter().enumerate() {
            let outcome = match replies.get(nth) {
                Some(reply) if reply.is_rejection() => Outcome::Rejected,
                Some(Value::Error(error)) if !error.starts_with("UNCERTAIN") => {
                    let command = self.ledger.command(story);
                    self.ledger.add_violation(format!("n{}: {command}: {error}", self.node));
                    Outcome::Uncertain
                }
                None | Some(Value::Error(_)) => Outcome::Uncertain,
                Some(_) if !is_confirmed => Outcome::Uncertain,
                Some(reply) => Outcome::Reply(reply.lines().concat()),
            };
            self.ledger.record(story, (self.node, sent_at), &outcome, &mut self.rng);
        }
    }

    /// The replies that arrive before the connection fails.
    fn exchange(&mut self, commands: &[String]) -> Vec<Value> {
        let (mut bytes, mut replies) = (Vec::new(), Vec::new());
        commands.iter().for_each(|words| encode(&Vec::from_iter(words.split(' ')), &mut bytes));
        let exchange = |mut client: Client| -> io::Result<Client> {
            client.send_raw(&bytes)?;
            for _ in commands {
                replies.push(client.receive()?);
            }
            Ok(client)
        };
        self.client = self.client.take().map(exchange).and_then(Result::ok);
        replies
    }
}
