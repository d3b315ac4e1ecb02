//! The dependency graph of transactions that read and write unique versions (Adya, 1999). A cycle
//! proves that no serial order explains the replies and respects real time.
//!
//! | an edge leads from | to |
//! |---|---|
//! | an acknowledged request | those sent after its reply, or pipelined behind it on a key |
//! | the writer of a version | its readers |
//! | the readers of a version | the writer of the next one |
//!
//! A transaction that reads a key and then writes it shows which version came next. Such versions
//! form a *chain*, which begins with a blind write or with the absent key. The chains of a key
//! cannot interleave. So if one begins before another ends, all of it precedes the other. That rule
//! adds edges until nothing more follows. Its cost is quadratic in the blind writes of a key.
//!
//! An uncertain request takes part if one of its writes was read, and never has to precede another
//! in real time.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use crate::harness::ledger::Outcome;
use crate::harness::linear::history::{ABSENT, Key, Op, Step, Version};

use super::Anomaly;

pub(crate) fn check(ops: &[Op]) -> Result<(), Anomaly> {
    let versions = Versions::new(ops)?;
    // Vertex i is request i. Further vertices stand for points in time and for the ends of chains.
    let mut graph = Graph { ops, edges: vec![Vec::new(); ops.len()], witnesses: HashMap::new() };
    graph.add_real_time(&versions.committed);
    graph.add_pipeline_order();
    let chains = graph.add_chains(&versions);
    let mut ordered = HashSet::new();
    loop {
        let order = graph.topological_order()?;
        if !graph.order_chains(&chains, &order, &mut ordered) {
            return Ok(());
        }
    }
}

/// Who wrote, read and overwrote each version, among the requests that took effect.
#[derive(Debug, Default)]
struct Versions {
    committed: Vec<usize>,
    writers: HashMap<(Key, Version), usize>,
    readers: BTreeMap<(Key, Version), Vec<usize>>,
    /// The version that replaced a version, where its writer had read that.
    successors: HashMap<(Key, Version), Version>,
    blind_writes: Vec<(Key, Version)>,
}

impl Versions {
    fn new(ops: &[Op]) -> Result<Versions, Anomaly> {
        let mut versions = Versions::default();
        for (index, op) in ops.iter().enumerate() {
            for step in &op.steps {
                if let Step::Write(key, version) = *step
                    && let Some(other) = versions.writers.insert((key, version), index)
                {
                    let summary = format!("two requests both took key {key} to {version}");
                    return Err(Anomaly::new(summary, [&ops[other], op]));
                }
            }
        }
        let mut pending: Vec<usize> =
            (0..ops.len()).rev().filter(|&index| ops[index].is_acknowledged()).collect();
        let mut is_committed: Vec<bool> = ops.iter().map(Op::is_acknowledged).collect();
        while let Some(index) = pending.pop() {
            for writer in versions.commit(ops, index)? {
                if !std::mem::replace(&mut is_committed[writer], true) {
                    pending.push(writer);
                }
            }
        }
        Ok(versions)
    }

    /// Adds a request that took effect. Returns the requests whose writes it read.
    fn commit(&mut self, ops: &[Op], index: usize) -> Result<Vec<usize>, Anomaly> {
        let op = &ops[index];
        self.committed.push(index);
        let (mut sources, mut found, mut current) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for step in &op.steps {
            match *step {
                Step::Write(key, version) => drop(current.insert(key, version)),
                Step::Read(key, version) => match current.insert(key, version) {
                    None => {
                        found.insert(key, version);
                        sources.extend(self.source(ops, op, key, version)?);
                        self.readers.entry((key, version)).or_default().push(index);
                    }
                    Some(before) if before == version => {}
                    Some(before) => {
                        let summary =
                            format!("key {key} went from {before} to {version} inside a request");
                        return Err(Anomaly::new(summary, [op]));
                    }
                },
                _ => unreachable!("{step:?} is no read or write of a version"),
            }
        }
        for (key, version) in current {
            match found.get(&key) {
                None => self.blind_writes.push((key, version)),
                Some(&old) if old == version && self.writers.get(&(key, old)) != Some(&index) => {}
                Some(&old) => {
                    if let Some(other) = self.successors.insert((key, old), version) {
                        let summary = format!("lost update: both replaced {old} in key {key}");
                        return Err(Anomaly::new(summary, [&ops[self.writers[&(key, other)]], op]));
                    }
                }
            }
        }
        Ok(sources)
    }

    /// The request that wrote what `reader` found in a key.
    fn source(
        &self,
        ops: &[Op],
        reader: &Op,
        key: Key,
        version: Version,
    ) -> Result<Option<usize>, Anomaly> {
        if version == ABSENT {
            return Ok(None);
        }
        let Some(&index) = self.writers.get(&(key, version)) else {
            let summary = format!("key {key} held {version}, which no successful request wrote");
            return Err(Anomaly::new(summary, [reader]));
        };
        let writer = &ops[index];
        let is_write_of_key = |step: &&Step| matches!(step, Step::Write(to, _) if *to == key);
        let flaw = if writer.outcome == Outcome::Rejected {
            "a rejected write took effect"
        } else if writer.steps.iter().rfind(is_write_of_key) != Some(&Step::Write(key, version)) {
            "a request saw the middle of another"
        } else {
            return Ok(Some(index));
        };
        Err(Anomaly::new(format!("{flaw}: {version} in key {key}"), [writer, reader]))
    }
}

/// Why one vertex precedes another.
#[derive(Clone, Copy, Debug)]
enum Reason {
    RealTime,
    Pipeline,
    Wrote(Key, Version),
    Overwritten(Key, Version),
}

#[derive(Debug)]
struct Chain {
    key: Key,
    /// The blind write that begins it; `None` for the absent key.
    head: Option<usize>,
    last: Version,
    /// A vertex that follows the writer and all readers of `last`.
    end: usize,
}

#[derive(Debug)]
struct Graph<'a> {
    ops: &'a [Op],
    edges: Vec<Vec<(usize, Reason)>>,
    /// For a blind write, the last request that saw its chain. That is why the chain counts as
    /// newer than others, so reports show it.
    witnesses: HashMap<(usize, Key), usize>,
}

impl Graph<'_> {
    fn add_vertex(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    /// A path of one vertex per reply stands for the quadratic number of real-time edges.
    fn add_real_time(&mut self, committed: &[usize]) {
        let ops = self.ops;
        let mut answered: Vec<usize> =
            (0..ops.len()).filter(|&i| ops[i].is_acknowledged()).collect();
        answered.sort_by_key(|&index| ops[index].answered);
        let first = self.edges.len();
        for &index in &answered {
            let time = self.add_vertex();
            self.edges[index].push((time, Reason::RealTime));
            if time > first {
                self.edges[time - 1].push((time, Reason::RealTime));
            }
        }
        for &index in committed {
            let earlier = answered.partition_point(|&other| ops[other].answered < ops[index].sent);
            if earlier > 0 {
                self.edges[first + earlier - 1].push((index, Reason::RealTime));
            }
        }
    }

    fn add_pipeline_order(&mut self) {
        let mut latest = HashMap::new();
        for (index, op) in self.ops.iter().enumerate().filter(|(_, op)| op.is_acknowledged()) {
            for step in &op.steps {
                if let Step::Read(key, _) | Step::Write(key, _) = *step
                    && let Some(before) = latest.insert((op.connection, key), index)
                    && before != index
                    && self.ops[before].answered >= op.sent
                {
                    self.edges[before].push((index, Reason::Pipeline));
                }
            }
        }
    }

    fn add_chains(&mut self, versions: &Versions) -> Vec<Chain> {
        for (&(key, version), readers) in &versions.readers {
            let writer = versions.writers.get(&(key, version));
            let next = versions.successors.get(&(key, version));
            let overwriter = next.map(|&next| versions.writers[&(key, next)]);
            for &reader in readers {
                if let Some(&writer) = writer {
                    self.edges[writer].push((reader, Reason::Wrote(key, version)));
                }
                if let Some(overwriter) = overwriter.filter(|&index| index != reader) {
                    self.edges[reader].push((overwriter, Reason::Overwritten(key, version)));
                }
            }
        }
        let absent = versions.readers.keys().filter(|(_, version)| *version == ABSENT);
        let chain = |&(key, first): &(Key, Version)| {
            let mut last = first;
            while let Some(&next) = versions.successors.get(&(key, last)) {
                last = next;
            }
            let end = self.add_vertex();
            let readers = versions.readers.get(&(key, last)).into_iter().flatten();
            let tail = readers.chain(versions.writers.get(&(key, last))).copied();
            for index in tail.clone() {
                self.edges[index].push((end, Reason::Overwritten(key, last)));
            }
            let head = versions.writers.get(&(key, first)).copied();
            let witness = tail.max_by_key(|&index| self.ops[index].sent);
            self.witnesses.extend(head.map(|head| (head, key)).zip(witness));
            Chain { key, head, last, end }
        };
        absent.chain(&versions.blind_writes).map(chain).collect()
    }

    /// Orders the pairs of chains that the graph decides and that are not in `ordered` yet. Returns
    /// whether there were any.
    fn order_chains(
        &mut self,
        chains: &[Chain],
        order: &[usize],
        ordered: &mut HashSet<(usize, usize)>,
    ) -> bool {
        // For each vertex, a bit set of the chains whose end it precedes.
        let words = chains.len().div_ceil(64);
        let mut precedes = vec![0_u64; self.edges.len() * words];
        for (nth, chain) in chains.iter().enumerate() {
            precedes[chain.end * words + nth / 64] |= 1 << (nth % 64);
        }
        for &from in order.iter().rev() {
            for &(to, _) in &self.edges[from] {
                (0..words).for_each(|i| precedes[from * words + i] |= precedes[to * words + i]);
            }
        }
        let known = ordered.len();
        for (a, earlier) in chains.iter().enumerate() {
            for (b, later) in chains.iter().enumerate() {
                let Some(head) = later.head.filter(|_| a != b && later.key == earlier.key) else {
                    continue;
                };
                let precedes_end = |vertex| precedes[vertex * words + b / 64] >> (b % 64) & 1 == 1;
                if earlier.head.is_none_or(precedes_end) && ordered.insert((a, b)) {
                    let reason = Reason::Overwritten(earlier.key, earlier.last);
                    self.edges[earlier.end].push((head, reason));
                }
            }
        }
        ordered.len() > known
    }

    fn topological_order(&self) -> Result<Vec<usize>, Anomaly> {
        let mut incoming = vec![0_usize; self.edges.len()];
        self.edges.iter().flatten().for_each(|&(to, _)| incoming[to] += 1);
        let mut order: Vec<usize> = (0..incoming.len()).filter(|&v| incoming[v] == 0).collect();
        let mut done = 0;
        while let Some(&from) = order.get(done) {
            done += 1;
            for &(to, _) in &self.edges[from] {
                incoming[to] -= 1;
                order.extend((incoming[to] == 0).then_some(to));
            }
        }
        if order.len() == self.edges.len() {
            return Ok(order);
        }
        let suspects = (0..self.ops.len()).filter(|&index| incoming[index] > 0);
        let cycle = suspects.filter_map(|index| self.shortest_cycle(index)).min_by_key(Vec::len);
        Err(self.explain(&cycle.expect("every cycle passes through a request")))
    }

    /// The cycle through `start` with the fewest requests, each with the edge that leaves it.
    fn shortest_cycle(&self, start: usize) -> Option<Vec<(usize, Reason)>> {
        let mut parents: Vec<Option<(usize, Reason)>> = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while parents[start].is_none() {
            let from = queue.pop_front()?;
            for &(to, reason) in &self.edges[from] {
                if parents[to].is_none() {
                    parents[to] = Some((from, reason));
                    if to < self.ops.len() { queue.push_back(to) } else { queue.push_front(to) }
                }
            }
        }
        let parent = |&(at, _): &(usize, Reason)| parents[at].filter(|_| at != start);
        let path = std::iter::successors(parents[start], parent);
        let mut cycle: Vec<_> = path.filter(|&(vertex, _)| vertex < self.ops.len()).collect();
        cycle.reverse();
        Some(cycle)
    }

    fn explain(&self, cycle: &[(usize, Reason)]) -> Anomaly {
        let mut evidence = Vec::new();
        for &(index, reason) in cycle {
            evidence.push(self.ops[index].to_string());
            evidence.push(match reason {
                Reason::RealTime => "  was answered before this was sent:".to_owned(),
                Reason::Pipeline => "  was ahead of this in a pipeline:".to_owned(),
                Reason::Wrote(key, version) => format!("  wrote {version} to key {key}, read by:"),
                Reason::Overwritten(key, version) => {
                    format!("  had {version} in key {key}, which is older than the write of:")
                }
            });
        }
        evidence.push("the first request".to_owned());
        for (&(_, reason), &(next, _)) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
            if let Reason::Overwritten(key, version) = reason
                && let Some(&witness) = self.witnesses.get(&(next, key)).filter(|&&w| w != next)
            {
                evidence.push(format!("  the write that replaced {version} still shows in:"));
                evidence.push(self.ops[witness].to_string());
            }
        }
        Anomaly { summary: "a dependency cycle".to_owned(), evidence }
    }
}
