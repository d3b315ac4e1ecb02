//! A home is serial: it moves, and returns after an absence, while the link between the regions is
//! seconds behind. Every reply is judged ([`serial`], [`announcements`]), not only the final state.
//!
//! A region that fails loses its lag for the time being, and both sides of a cut serve. So a round's
//! clients start once the home is gone, and those of a home that is cut off have their own keys.

mod announcements;
mod serial;

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::platform::{Cut, thread};
use crate::support::client::{Value, pairs, text};
use crate::support::filler::noise;

use super::nodes::{Launch, Nodes};
use super::{PREFIX, StopOnDrop, Totals, WITHIN, eventually};

use serial::SerialKeys;

/// The bytes per second of each connection between regions, while they lag.
const SLOW_RATE: u64 = 150_000;

/// The errors of a change whose earlier attempt took effect without an answer.
const ALREADY_DONE: [&str; 3] = ["nothing would change", "there is no region", "already exists"];

/// How a cluster is configured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HomeSetup {
    regions: usize,
    region_size: usize,
    layout: &'static str,
    is_quorum: bool,
    /// Whether the keys are in a keyspace with a home of its own.
    has_keyspace: bool,
}

const PLAIN: HomeSetup = HomeSetup {
    regions: 2,
    region_size: 3,
    layout: "together",
    is_quorum: false,
    has_keyspace: false,
};

pub(crate) const SETUPS: [HomeSetup; 7] = [
    PLAIN,
    HomeSetup { region_size: 4, layout: "spread", ..PLAIN },
    HomeSetup { regions: 3, region_size: 2, ..PLAIN },
    HomeSetup { has_keyspace: true, ..PLAIN },
    HomeSetup { regions: 3, region_size: 2, layout: "spread", is_quorum: true, ..PLAIN },
    HomeSetup { regions: 3, layout: "spread", ..PLAIN },
    HomeSetup { regions: 3, region_size: 1, ..PLAIN },
];

impl fmt::Display for HomeSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = if self.is_quorum { "quorum" } else { "eventual" };
        let level = if self.has_keyspace { "keyspace" } else { level };
        write!(f, "home-{level}-{}-{}x{}", self.layout, self.regions, self.region_size)
    }
}

/// What happens to the home in one round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HomeEvent {
    /// An operator moves it.
    Move,
    /// An operator moves it, and one of its nodes is killed with its backlog.
    MoveAndKill,
    /// It becomes `any`, writes are announced, and it becomes another region.
    Share,
    /// It is cut off, and its links return one by one.
    Cut,
    /// It is killed, and restarts before its links are back.
    Restart,
    Freeze,
    Wipe,
    /// It is killed, and its nodes return one by one.
    Trickle,
    /// An operator removes its region. This ends a run.
    Removal,
}

/// Every event once, in an order that the seed decides.
pub(crate) fn draw_events(setup: HomeSetup, seed: u64) -> Vec<HomeEvent> {
    use HomeEvent::{Cut, Freeze, Move, Removal, Restart, Share, Trickle, Wipe};
    let mut events = vec![Move, Cut, Restart, Freeze, Wipe, Trickle];
    events.push(if setup.is_quorum { Move } else { Share });
    events.extend((setup.region_size > 2).then_some(HomeEvent::MoveAndKill));
    Rng::with_seed(seed).shuffle(&mut events);
    events.extend((!setup.is_quorum).then_some(Removal));
    events
}

/// One cluster. If it fails, its logs and data directories are kept.
pub(crate) fn run(
    setup: HomeSetup,
    events: &[HomeEvent],
    seed: u64,
    totals: &Totals,
) -> Result<(), String> {
    let mut rng = Rng::with_seed(seed);
    // The smaller backlog is dropped in most rounds.
    let (r, backlog) = (1 + u8::from(setup.is_quorum), ["1mb", "64mb"][rng.usize(..2)]);
    let flags =
        format!("--n 3 --r {r} --w 2 --layout {} --stream-backlog-size {backlog}", setup.layout);
    let (size, regions) = (setup.regions * setup.region_size, setup.regions);
    let nodes =
        Nodes::new(Launch { size, regions, flags, threads_seed: seed, ..Launch::default() });
    let mut run = HomeRun { setup, nodes, rng, home: usize::from(setup.has_keyspace) };
    let outcome = run.start().and_then(|()| {
        events.iter().enumerate().try_for_each(|(number, &event)| {
            let name = format!("{number}-{event:?}");
            run.nodes.log(&format!("round {name}"));
            let judged = run.round(&name, event).map_err(|why| format!("round {name}: {why}"))?;
            println!("{setup}, seed {seed}, round {name}: {judged} replies judged");
            totals.add("replies judged", judged);
            totals.add("rounds", 1);
            run.nodes.check_logs()
        })
    });
    outcome.map_err(|why| format!("{why}\nlogs and data: {}", run.nodes.keep(Vec::new()).display()))
}

struct HomeRun {
    setup: HomeSetup,
    nodes: Nodes,
    rng: Rng,
    home: usize,
}

impl HomeRun {
    fn start(&mut self) -> Result<(), String> {
        self.nodes.start()?;
        if self.setup.has_keyspace {
            self.commit(&format!("KV.KEYSPACE CREATE {PREFIX} HOME r{}", self.home))?;
        }
        Ok(())
    }

    /// The nodes of a region. The first members have been dealt out in turn.
    fn members(&self, region: usize) -> Vec<usize> {
        self.nodes.region_of(region + 1)
    }

    fn commit(&self, command: &str) -> Result<(), String> {
        eventually(command, WITHIN, || match self.nodes.request(self.home + 1, command) {
            Err(why) if ALREADY_DONE.iter().any(|it| why.contains(it)) => Ok(()),
            reply => reply.map(drop),
        })
    }

    fn set_home(&self, home: &str) -> Result<(), String> {
        match self.setup.has_keyspace {
            true => self.commit(&format!("KV.KEYSPACE ALTER {PREFIX} HOME {home}")),
            false => self.commit(&format!("KV.CLUSTER COMMIT HOME {home}")),
        }
    }

    fn move_home(&mut self) -> Result<(), String> {
        self.home = (self.home + self.rng.usize(1..self.setup.regions)) % self.setup.regions;
        self.set_home(&format!("r{}", self.home))
    }

    /// Waits until each node of `at` names coordinators `among` these nodes.
    fn await_coordinators(
        &self,
        keys: &SerialKeys,
        at: &[usize],
        among: &[usize],
    ) -> Result<(), String> {
        let check = |id: usize, key: &String| {
            let name =
                text(&pairs(&self.nodes.request(id, &format!("KV.EXPLAIN {key}"))?)["coordinator"]);
            let is_among = among.iter().any(|id| name == format!("n{id}"));
            if is_among { Ok(()) } else { Err(format!("n{id} names {name:?}")) }
        };
        eventually(&format!("one of {among:?} coordinates"), WITHIN, || {
            at.iter().try_for_each(|&id| keys.counters().iter().try_for_each(|key| check(id, key)))
        })
    }

    /// Makes the link fast, and waits until it has delivered everything.
    fn settle(&mut self) -> Result<(), String> {
        self.nodes.testbed.set_wan_rate(None);
        self.nodes.await_state("no stream lags", |nodes| {
            nodes.check_membership()?;
            nodes.ids().into_iter().try_for_each(|id| {
                let info = text(&nodes.request(id, "INFO everything")?);
                let lags = |line: &&str| {
                    line.starts_with("member_") && !line.contains(",lag=0,")
                        || line.strip_prefix("streams_with_gap:").is_some_and(|count| count != "0")
                };
                info.lines().find(lags).map_or(Ok(()), |line| Err(format!("n{id}: {line}")))
            })
        })
    }

    /// Slows the link down, and writes at a node what takes it several seconds.
    fn build_lag(&self, at: usize, mut rng: Rng) -> Result<(), String> {
        self.nodes.testbed.set_wan_rate(Some(SLOW_RATE));
        let count = rng.usize(45..90);
        let set = |nth| {
            let key = format!("{PREFIX}ballast:{nth}");
            vec![b"SET".to_vec(), key.into(), noise(rng.u64(..), 20_000)]
        };
        // Pipelines outrun the link on a busy machine too. At level `quorum` they wait for it.
        let depth = if self.setup.is_quorum { 1 } else { 15 };
        (0..count).map(set).collect::<Vec<_>>().chunks(depth).try_for_each(|sets| {
            eventually("writes are taken", WITHIN, || {
                match self.nodes.connect(at)?.pipeline(sets.to_vec()) {
                    Ok(replies) if replies.iter().all(|reply| *reply == Value::ok()) => Ok(()),
                    replies => Err(format!("n{at}: {replies:?}")),
                }
            })
        })
    }

    fn cut(&mut self, one: &[usize], other: &[usize], how: Cut) {
        let edges = one.iter().flat_map(|&a| other.iter().flat_map(move |&b| [(a, b), (b, a)]));
        self.nodes.cut(&edges.collect(), how);
    }

    /// Runs `body` while each of the nodes `at` has a client, and then until all have been served.
    fn under_load(
        &mut self,
        keys: &SerialKeys,
        at: &[usize],
        body: &mut dyn FnMut(&mut HomeRun) -> Result<(), String>,
    ) -> Result<(), String> {
        let is_over = &AtomicBool::new(false);
        let outcome = thread::scope(|scope| {
            let _stop = StopOnDrop(is_over);
            for node in self.nodes.client_addresses().into_iter().filter(|it| at.contains(&it.0)) {
                let rng = self.rng.fork();
                scope.spawn(move || keys.run_client(node, rng, is_over));
            }
            body(self)?;
            let goals: Vec<_> = at.iter().map(|&id| (id, keys.replies_at(id) + 10)).collect();
            eventually("every client is served", WITHIN, || {
                let waiting = goals.iter().find(|(id, goal)| keys.replies_at(*id) < *goal);
                let waiting = waiting.filter(|_| keys.verdict().is_ok());
                waiting.map_or(Ok(()), |(id, _)| Err(format!("n{id}")))
            })
        });
        keys.verdict().and(outcome)
    }

    /// Returns the number of judged replies.
    fn round(&mut self, name: &str, event: HomeEvent) -> Result<u64, String> {
        let (all, home) = (self.nodes.ids(), self.members(self.home));
        let away: Vec<usize> = all.iter().copied().filter(|id| !home.contains(id)).collect();
        let (keys, cut_off) =
            (SerialKeys::new(name.to_owned()), SerialKeys::new(format!("{name}:home")));
        let (lag, mut announced) = (self.rng.fork(), 0);
        self.settle()?;
        self.await_coordinators(&keys, &all, &home)?;
        match event {
            HomeEvent::Move => self.under_load(&keys, &all, &mut |run| {
                run.build_lag(home[0], lag.clone())?;
                run.move_home()?;
                run.await_coordinators(&keys, &all, &run.members(run.home))
            })?,
            HomeEvent::MoveAndKill => {
                self.under_load(&keys, &all[self.setup.regions..], &mut |run| {
                    run.build_lag(home[1], lag.clone())?;
                    run.move_home()?;
                    run.nodes.stop(home[0], Signal::KILL)?;
                    run.await_coordinators(&keys, &away, &run.members(run.home))?;
                    run.nodes.launch(home[0])?;
                    run.nodes.await_ready()
                })?
            }
            HomeEvent::Removal => {
                self.under_load(&keys, &away, &mut |run| {
                    run.build_lag(home[0], lag.clone())?;
                    let removed = std::mem::replace(&mut run.home, away[0] - 1);
                    let change = format!("REGION REMOVE r{removed}");
                    run.commit(&format!("KV.CLUSTER COMMIT {change}"))?;
                    eventually("the region has left", WITHIN, || {
                        let status = run.nodes.request(away[0], "KV.CLUSTER STATUS")?.text();
                        if status.contains(&format!("\"n{} ", home[0])) {
                            Err(status)
                        } else {
                            Ok(())
                        }
                    })
                })?;
                return keys.verdict();
            }
            HomeEvent::Share => announced = self.share(name, &keys, (&home, &away))?,
            _ => {
                self.take_away(event, &home, &away)?;
                self.await_coordinators(&keys, &away, &away)?;
                let has_clients = event == HomeEvent::Cut && self.rng.bool();
                self.under_load(&cut_off, if has_clients { &home } else { &[] }, &mut |run| {
                    run.under_load(&keys, &away, &mut |run| {
                        run.build_lag(away[0], lag.clone())?;
                        run.bring_back(event, &home, &away)?;
                        run.await_coordinators(&keys, &all, &home)?;
                        run.nodes.await_ready()
                    })
                })?;
            }
        }
        self.under_load(&keys, &all, &mut |_| Ok(()))?;
        Ok(announced + keys.verdict()? + cut_off.verdict()?)
    }

    /// One region at a time has clients, so the keys stay serial throughout.
    fn share(
        &mut self,
        name: &str,
        keys: &SerialKeys,
        (home, away): (&[usize], &[usize]),
    ) -> Result<u64, String> {
        let [writer, reader] = [home, away].map(|ids| ids[self.rng.usize(..ids.len())]);
        let (beside, lag) = (self.nodes.region_of(reader), self.rng.fork());
        self.under_load(keys, &beside, &mut |run| {
            run.build_lag(writer, lag.clone())?;
            run.set_home("any")?;
            run.await_coordinators(keys, &beside, &beside)
        })?;
        self.settle()?;
        let delay = || self.build_lag(writer, lag.clone().fork());
        let announced = announcements::check(&self.nodes, name, (writer, reader), delay)?;
        self.under_load(keys, home, &mut |run| {
            run.build_lag(writer, lag.clone())?;
            run.move_home()?;
            run.await_coordinators(keys, &run.nodes.ids(), &run.members(run.home))
        })?;
        Ok(announced)
    }

    fn take_away(
        &mut self,
        event: HomeEvent,
        home: &[usize],
        away: &[usize],
    ) -> Result<(), String> {
        if matches!(event, HomeEvent::Cut | HomeEvent::Restart) {
            let how = [Cut::Reset, Cut::Stall][self.rng.usize(..2)];
            self.cut(home, away, how);
        }
        for &id in home {
            match event {
                HomeEvent::Cut => {}
                HomeEvent::Freeze => self.nodes.signal(id, Signal::STOP),
                _ => self.nodes.stop(id, Signal::KILL)?,
            }
            if event == HomeEvent::Wipe {
                self.nodes.wipe(id);
            }
        }
        Ok(())
    }

    fn bring_back(
        &mut self,
        event: HomeEvent,
        home: &[usize],
        away: &[usize],
    ) -> Result<(), String> {
        let mut order = home.to_vec();
        self.rng.shuffle(&mut order);
        for &id in &order {
            match event {
                HomeEvent::Cut => {}
                HomeEvent::Freeze => self.nodes.signal(id, Signal::CONT),
                _ => self.nodes.launch(id)?,
            }
            if event == HomeEvent::Trickle {
                thread::sleep(Duration::from_millis(self.rng.u64(..8_000)));
            }
        }
        if matches!(event, HomeEvent::Cut | HomeEvent::Restart) {
            thread::sleep(Duration::from_secs(3));
            let (one, other) = (&order[..1], &[away[self.rng.usize(..away.len())]]);
            self.nodes.heal();
            match self.rng.usize(..3) {
                0 => return Ok(()),
                1 => self.cut(one, away, Cut::Reset),
                _ => self.cut(home, other, Cut::Reset),
            }
            thread::sleep(Duration::from_millis(self.rng.u64(..15_000)));
            self.nodes.heal();
        }
        Ok(())
    }
}
