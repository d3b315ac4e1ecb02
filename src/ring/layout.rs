//! The layout of a ring: sharded over all nodes (`spread`), or with a single coordinator
//! (`together`).
//!
//! ```text
//!  spread     vnode 0: a b c    vnode 1: b c a    vnode 2: c a b …    all coordinate
//!  together   vnode 0: a b c    vnode 1: a b c    vnode 2: a b c …    a, then b, then c
//! ```
//!
//! With `together`, one transaction can change any keys, and the ring is on N nodes however many
//! members there are. With up to N members the layout changes without moving data. A keyspace can
//! have its own layout in any cluster ([`super::keyspace_ring`]).

use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// What `spread` means for a program written for one Redis, for plans, status and logs.
pub const SPREAD_RESTRICTS: &str = "transactions, scripts and commands such as RENAME or LMOVE \
    answer CROSSSLOT unless their keys share a {hash tag}";

/// The command by which an operator gives up `together`.
pub const SPREAD_COMMAND: &str = "kvorum cluster commit layout spread";

/// How coordination is distributed over the nodes of a ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Layout {
    /// Sharded, like Redis Cluster: each vnode has its own replica order.
    #[default]
    Spread,
    /// A single coordinator, like standalone Redis: all vnodes have the same replica order.
    Together,
}

impl Layout {
    /// All layouts.
    pub const ALL: [Layout; 2] = [Layout::Spread, Layout::Together];

    /// Its name, as users see it.
    pub const fn name(self) -> &'static str {
        match self {
            Layout::Spread => "spread",
            Layout::Together => "together",
        }
    }

    /// Parses a layout name, ignoring case.
    pub fn from_name(name: &str) -> Option<Layout> {
        Layout::ALL.into_iter().find(|layout| layout.name().eq_ignore_ascii_case(name))
    }
}

/// Appends a recorded layout: 0 none, 1 `spread`, 2 `together`.
pub fn encode_layout(layout: Option<Layout>, out: &mut impl WireWrite) {
    out.put_u8(match layout {
        None => 0,
        Some(Layout::Spread) => 1,
        Some(Layout::Together) => 2,
    });
}

/// Reads what [`encode_layout`] wrote.
///
/// # Errors
/// The byte is missing or unknown.
pub fn decode_layout(cursor: &mut Cursor<'_>) -> Result<Option<Layout>, WireError> {
    match cursor.u8()? {
        0 => Ok(None),
        1 => Ok(Some(Layout::Spread)),
        2 => Ok(Some(Layout::Together)),
        _ => Err(WireError::Malformed("layout")),
    }
}
