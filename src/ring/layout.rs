//! Who coordinates where every node holds every key: each a part of them, or one node all of them.
//!
//! ```text
//!  spread     vnode 0: a b c    vnode 1: b c a    vnode 2: c a b …    all coordinate
//!  together   vnode 0: a b c    vnode 1: a b c    vnode 2: a b c …    a does, then b, then c
//! ```
//!
//! Together, any keys can be changed as one unit. The copies lie where they lie in either layout, so a
//! cluster goes from one to the other without moving anything. A keyspace can have a layout of its own in any
//! cluster ([`super::side`]).

/// See the head of this file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Layout {
    /// Each vnode has its own order of replicas.
    #[default]
    Spread,
    /// All vnodes have one.
    Together,
}

impl Layout {
    /// Both.
    pub const ALL: [Layout; 2] = [Layout::Spread, Layout::Together];

    /// Its name, as users see it.
    pub const fn name(self) -> &'static str {
        match self {
            Layout::Spread => "spread",
            Layout::Together => "together",
        }
    }

    /// The one of that name, in any letter case.
    pub fn named(name: &str) -> Option<Layout> {
        Layout::ALL.into_iter().find(|layout| layout.name().eq_ignore_ascii_case(name))
    }
}
