//! Clusters of all levels in regions that are far apart. A whole region is cut off or killed, on
//! top of the usual clients, faults and checks.

use std::time::Duration;

use fastrand::Rng;

use super::conditions::Conditions;
use super::degraded::AnySetup;
use super::dynamo::Setup;
use super::schedule::{DEGRADATION, REGIONAL};
use super::{Plan, linear};

/// One in this many runs is of a degraded cluster.
const DEGRADED_ODDS: u8 = 6;

pub(crate) fn setups() -> Vec<AnySetup> {
    let home = Setup { nodes: 6, regions: 2, is_together: true, ..Setup::default() };
    let any = Setup { is_home_any: true, ..home };
    let quorum = Setup { is_quorum: true, regions: 3, ..home };
    let dynamo = [
        any,
        home,
        quorum,
        Setup { nodes: 9, regions: 3, ..any },
        Setup { nodes: 8, is_together: false, ..any },
        Setup { nodes: 8, is_together: false, ..home },
        Setup { is_together: false, ..quorum },
    ];
    let linear = linear::REGIONAL_SETUPS.map(AnySetup::Linear);
    dynamo.into_iter().map(AnySetup::Dynamo).chain(linear).collect()
}

/// A plan that starts no further round after `duration`.
pub(crate) fn draw_plan(seed: u64, duration: Duration) -> Plan {
    let mut rng = Rng::with_seed(seed).fork();
    let mut opening = Vec::from_iter(rng.choice(REGIONAL));
    let conditions = (rng.u8(..DEGRADED_ODDS) == 0).then(|| {
        opening.extend(rng.choice(DEGRADATION));
        Conditions { round_trip: Duration::ZERO, ..Conditions::draw(&mut rng) }
    });
    Plan { conditions, opening, duration }
}
