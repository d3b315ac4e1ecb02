//! The clusters in which one node fails: all levels, both layouts, and regions. N is 3 and W is 2.

use std::fmt;

use crate::harness::nodes::Launch;

/// How a cluster is configured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) level: &'static str,
    layout: &'static str,
    pub(super) nodes: usize,
    pub(super) regions: usize,
    /// Whether every region coordinates.
    is_home_any: bool,
}

const THREE: Setup =
    Setup { level: "eventual", layout: "together", nodes: 3, regions: 0, is_home_any: false };

pub(super) const SETUPS: [Setup; 11] = [
    THREE,
    Setup { level: "quorum", ..THREE },
    Setup { level: "linear", ..THREE },
    Setup { layout: "spread", ..THREE },
    Setup { nodes: 6, regions: 2, ..THREE },
    Setup { level: "quorum", layout: "spread", nodes: 4, ..THREE },
    Setup { level: "linear", nodes: 3, regions: 3, ..THREE },
    Setup { layout: "spread", nodes: 5, ..THREE },
    Setup { level: "quorum", nodes: 6, regions: 3, ..THREE },
    Setup { level: "linear", layout: "spread", ..THREE },
    Setup { layout: "spread", nodes: 6, regions: 2, is_home_any: true, ..THREE },
];

impl Setup {
    pub(super) fn is_linear(&self) -> bool {
        self.level == "linear"
    }

    /// Whether replicas compare their keys, instead of following a leader's log.
    pub(super) fn has_repair(&self) -> bool {
        !self.is_linear()
    }

    pub(super) fn has_one_coordinator(&self) -> bool {
        self.layout == "together"
    }

    pub(super) fn launch(self, seed: u64) -> Launch {
        let Setup { level, layout, nodes: size, regions, is_home_any } = self;
        let home = if is_home_any { "--home any" } else { "" };
        let flags = format!("--level {level} --layout {layout} {home}");
        Launch {
            size,
            regions,
            flags,
            threads_seed: seed,
            uses_machines: true,
            ..Launch::default()
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = if self.is_home_any { "any" } else { self.level };
        match self.regions {
            0 => write!(f, "{level}-{}-{}", self.layout, self.nodes),
            regions => write!(f, "{level}-{}-{regions}x{}", self.layout, self.nodes / regions),
        }
    }
}
