//! Flipped bits and lost sectors in the logs and the page file of one node at a time, together with
//! the other faults.

use std::time::Duration;

use fastrand::Rng;

use crate::platform::thread;
use crate::support::client::{Value, pairs};

use super::conditions::Conditions;
use super::nodes::Nodes;
use super::schedule::Fault;
use super::{Plan, WITHIN, eventually};

/// Half of the plans have limits, so that values are only on disk.
pub(crate) fn draw_plan(seed: u64, duration: Duration) -> Plan {
    let mut rng = Rng::with_seed(seed).fork();
    let conditions = rng.bool().then(|| Conditions::draw(&mut rng));
    Plan { conditions, opening: vec![Fault::Damage; 2], duration }
}

/// Damages some places, and half of the time has the nodes look for that at once.
pub(super) fn begin(nodes: &Nodes, node: usize, rng: &mut Rng) {
    for _ in 0..rng.usize(1..6) {
        nodes.log(&format!("damage n{node}: {}", nodes.testbed.damage(node, rng)));
        thread::sleep(Duration::from_millis(rng.u64(..200)));
    }
    if rng.bool() {
        // The node may be down.
        let _ = nodes.request(node, "KV.REPAIR SCRUB");
    }
}

/// Scrubs until that finds nothing, so that the next round's damage is on one node alone.
pub(super) fn end(nodes: &mut Nodes) -> Result<(), String> {
    let (asked, count) = (nodes.ids()[0], Value::Integer(nodes.ids().len() as i64));
    let status = || {
        let status = pairs(&nodes.request(asked, "KV.REPAIR SCRUB STATUS")?);
        let is_done = status["nodes"] == count && status["running"] == Value::Integer(0);
        let is_readable = status["keys-unreadable"] == Value::Integer(0);
        if is_done && is_readable {
            Ok(status["damage-found"].clone())
        } else {
            Err(format!("{status:?}"))
        }
    };
    eventually("a scrub finds nothing", WITHIN, || {
        let before = status()?;
        nodes.request(asked, "KV.REPAIR SCRUB")?;
        match eventually("the scrub ends", WITHIN, status)? {
            found if found == before => Ok(()),
            found => Err(format!("{found:?} files were damaged")),
        }
    })?;
    nodes.await_ready()
}
