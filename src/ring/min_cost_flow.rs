//! Minimum-cost maximum flow, used by the placement planner.
//!
//! The primal–dual method (Ford and Fulkerson, 1962): find shortest paths by reduced costs
//! (Dijkstra with potentials), augment along the tight arcs, and repeat until the sink is
//! unreachable. Invariant: no arc with residual capacity has a negative reduced cost, so the flow
//! sent so far is the cheapest of its size.
//!
//! Deterministic: the same calls in the same order give the same flow.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A vertex of the graph.
pub(super) type Vertex = usize;

/// Identifies an arc by insertion order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ArcId(usize);

struct FlowArc {
    to: Vertex,
    capacity: u32,
    cost: i64,
}

/// A flow network. Arc `2k + 1` is the reverse of arc `2k`.
pub(super) struct MinCostFlow {
    arcs: Vec<FlowArc>,
    outgoing: Vec<Vec<usize>>,
    potential: Vec<i64>,
}

impl MinCostFlow {
    /// Creates a graph with `vertices` vertices and no arcs.
    pub(super) fn new(vertices: usize) -> MinCostFlow {
        MinCostFlow {
            arcs: Vec::new(),
            outgoing: vec![Vec::new(); vertices],
            potential: vec![0; vertices],
        }
    }

    /// Adds an arc with capacity `capacity` and `cost` ≥ 0 per unit.
    pub(super) fn add_arc(&mut self, tail: Vertex, to: Vertex, capacity: u32, cost: i64) -> ArcId {
        debug_assert!(cost >= 0);
        let id = self.arcs.len();
        self.outgoing[tail].push(id);
        self.arcs.push(FlowArc { to, capacity, cost });
        self.outgoing[to].push(id + 1);
        self.arcs.push(FlowArc { to: tail, capacity: 0, cost: -cost });
        ArcId(id)
    }

    /// The flow through `arc`.
    pub(super) fn units(&self, arc: ArcId) -> u32 {
        self.arcs[arc.0 + 1].capacity
    }

    /// Sends the maximum flow from `source` to `sink` at minimum cost, and returns its size.
    pub(super) fn run(&mut self, source: Vertex, sink: Vertex) -> u64 {
        let mut sent = 0;
        while self.raise_potentials(source, sink) {
            sent += self.send_along_tight_arcs(source, sink);
        }
        sent
    }

    fn reduced_cost(&self, arc: usize) -> i64 {
        let tail = self.arcs[arc ^ 1].to;
        self.arcs[arc].cost + self.potential[tail] - self.potential[self.arcs[arc].to]
    }

    /// Makes the arcs of shortest paths tight (reduced cost zero). Returns `false` if the sink is
    /// unreachable.
    fn raise_potentials(&mut self, source: Vertex, sink: Vertex) -> bool {
        let mut distance = vec![i64::MAX; self.outgoing.len()];
        let mut queue = BinaryHeap::new();
        distance[source] = 0;
        queue.push(Reverse((0, source)));
        while let Some(Reverse((reached, vertex))) = queue.pop() {
            if vertex == sink {
                break;
            }
            if reached > distance[vertex] {
                continue;
            }
            for &arc in &self.outgoing[vertex] {
                let to = self.arcs[arc].to;
                let next = reached + self.reduced_cost(arc);
                if self.arcs[arc].capacity > 0 && next < distance[to] {
                    distance[to] = next;
                    queue.push(Reverse((next, to)));
                }
            }
        }
        let far = distance[sink];
        if far == i64::MAX {
            return false;
        }
        for (potential, distance) in self.potential.iter_mut().zip(distance) {
            *potential += distance.min(far);
        }
        true
    }

    /// Augments depth-first over tight arcs, without revisiting dead ends. Sends at least one unit,
    /// because the search is exhaustive until the first path is found.
    fn send_along_tight_arcs(&mut self, source: Vertex, sink: Vertex) -> u64 {
        let mut next = vec![0usize; self.outgoing.len()];
        let mut on_path = vec![false; self.outgoing.len()];
        let mut path: Vec<usize> = Vec::new();
        let mut sent = 0;
        loop {
            let vertex = path.last().map_or(source, |&arc| self.arcs[arc].to);
            if vertex == sink {
                sent += u64::from(self.push(&path));
                let full = path.iter().position(|&arc| self.arcs[arc].capacity == 0);
                for arc in path.drain(full.expect("the narrowest arc is full")..) {
                    on_path[self.arcs[arc].to] = false;
                }
                continue;
            }
            on_path[vertex] = true;
            if let Some(arc) = self.next_tight(vertex, &mut next, &on_path) {
                path.push(arc);
                continue;
            }
            let Some(arc) = path.pop() else { return sent };
            on_path[vertex] = false;
            next[self.arcs[arc ^ 1].to] += 1;
        }
    }

    fn next_tight(&self, vertex: Vertex, next: &mut [usize], on_path: &[bool]) -> Option<usize> {
        while let Some(&arc) = self.outgoing[vertex].get(next[vertex]) {
            let FlowArc { to, capacity, .. } = self.arcs[arc];
            if capacity > 0 && !on_path[to] && self.reduced_cost(arc) == 0 {
                return Some(arc);
            }
            next[vertex] += 1;
        }
        None
    }

    fn push(&mut self, path: &[usize]) -> u32 {
        let units = path.iter().map(|&arc| self.arcs[arc].capacity).min().unwrap_or(0);
        for &arc in path {
            self.arcs[arc].capacity -= units;
            self.arcs[arc ^ 1].capacity += units;
        }
        units
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A random table of workers and jobs; 9 means the worker cannot do the job.
    fn assignment(costs: &[Vec<i64>]) -> (u64, i64) {
        let (workers, jobs) = (costs.len(), costs[0].len());
        let mut flow = MinCostFlow::new(2 + workers + jobs);
        let mut arcs = Vec::new();
        for worker in 0..workers {
            flow.add_arc(0, 2 + worker, 1, 0);
        }
        for (worker, row) in costs.iter().enumerate() {
            for (job, &cost) in row.iter().enumerate().filter(|(_, cost)| **cost < 9) {
                arcs.push((flow.add_arc(2 + worker, 2 + workers + job, 1, cost), cost));
            }
        }
        for job in 0..jobs {
            flow.add_arc(2 + workers + job, 1, 1, 0);
        }
        let sent = flow.run(0, 1);
        (sent, arcs.iter().map(|&(arc, cost)| i64::from(flow.units(arc)) * cost).sum())
    }

    /// The optimum by exhaustive search: most jobs done, then least cost.
    fn brute_force(costs: &[Vec<i64>], taken: u32) -> (u64, i64) {
        let Some((row, rest)) = costs.split_first() else { return (0, 0) };
        let mut best = brute_force(rest, taken);
        for (job, &cost) in row.iter().enumerate() {
            if cost < 9 && taken & 1 << job == 0 {
                let (done, sum) = brute_force(rest, taken | 1 << job);
                let tried = (done + 1, sum + cost);
                if tried.0 > best.0 || tried.0 == best.0 && tried.1 < best.1 {
                    best = tried;
                }
            }
        }
        best
    }

    proptest! {
        #[test]
        fn flow_matches_brute_force(
            costs in (1usize..6, 1usize..6).prop_flat_map(|(workers, jobs)| {
                proptest::collection::vec(proptest::collection::vec(0i64..10, jobs), workers)
            })
        ) {
            prop_assert_eq!(assignment(&costs), brute_force(&costs, 0));
        }
    }
}
