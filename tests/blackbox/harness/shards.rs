//! Level `linear` in the layout `spread`. The usual clients now span groups, a bank has accounts in
//! all of them, and backups count as reads. After each round no lock may remain.

use std::time::Duration;

use fastrand::Rng;

use super::Plan;
use super::conditions::Conditions;
use super::linear::Setup;
use super::schedule::DEGRADATION;

/// One in this many runs is of a degraded cluster.
const DEGRADED_ODDS: u8 = 8;

/// A plan that starts no further round after `duration`.
pub(crate) fn draw_plan(setup: Setup, seed: u64, duration: Duration) -> Plan {
    let mut rng = Rng::with_seed(seed).fork();
    let conditions = (setup.growth == 0 && !setup.has_blobs && rng.u8(..DEGRADED_ODDS) == 0)
        .then(|| Conditions { round_trip: Duration::ZERO, ..Conditions::draw(&mut rng) });
    Plan { conditions, opening: Vec::from_iter(conditions.and(rng.choice(DEGRADATION))), duration }
}
