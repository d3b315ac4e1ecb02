//! A causal context as people read it: `D([n1,3],[n2,1])`, like Dynamo's figure 3.
//!
//! Single dots follow as `+[n1,5]`, and an unknown count is `?`. Several actors of one node are
//! `n1.1`, `n1.2` and so on: by their boot numbers, and then in the order of their writes.

use std::collections::BTreeMap;
use std::fmt;

use kvorum_base::id::{Actor, NodeId};
use kvorum_base::shared_sort::SharedSort;

use super::context::{CausalContext, CountedDot};

impl CausalContext {
    /// The text of the context, given the node of each actor.
    pub fn to_text(&self, node_of: &dyn Fn(Actor) -> NodeId) -> String {
        let mut dots = Vec::from_iter(self.vector().iter().chain(self.cloud()).map(|it| it.dot));
        dots.shared_sort_by_key(|dot| (dot.actor.boot().is_none(), dot.actor.boot(), *dot));
        let (mut labels, mut numbers) = (BTreeMap::new(), BTreeMap::<NodeId, Vec<u32>>::new());
        for actor in dots.into_iter().map(|dot| dot.actor) {
            labels.entry(actor).or_insert_with(|| {
                let node = node_of(actor);
                let taken = numbers.entry(node).or_default();
                let next = taken.last().map_or(1, |last| last + 1);
                let number = actor.boot().map_or(next, |boot| boot.0.into());
                taken.push(number);
                (node, number)
            });
        }
        let pair = |mark: &CountedDot| {
            let (node, number) = labels[&mark.dot.actor];
            let count = if mark.n > 0 { mark.n.to_string() } else { "?".to_owned() };
            match numbers[&node].len() {
                1 => format!("[{node},{count}]"),
                _ => format!("[{node}.{number},{count}]"),
            }
        };
        let mut vector = self.vector().to_vec();
        vector.shared_sort_by_key(|mark| labels[&mark.dot.actor]);
        let vector = format!("D({})", Vec::from_iter(vector.iter().map(pair)).join(","));
        self.cloud().iter().fold(vector, |text, mark| text + "+" + &pair(mark))
    }
}

impl fmt::Display for CausalContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text(&|actor| actor.node(|| None)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::id::Boot;
    use kvorum_base::time::{Dot, Hlc};

    #[test]
    fn drawn_actors_are_numbered_in_the_order_of_their_writes() {
        let (one, two, mut context) = (NodeId(1), NodeId(2), CausalContext::new());
        let numbered = [two, one].map(|node| Actor::new(node, Boot(4)));
        let drawn = [9, 3].map(|random| Actor::drawn(one, random));
        for (n, actor) in (1..).zip([numbered, drawn].concat()) {
            context.merge(&CausalContext::up_to(Dot::new(Hlc(n.into()), actor), n));
        }
        assert_eq!(context.to_string(), "D([n1.4,2],[n1.5,3],[n1.6,4],[n2,1])");
    }
}
