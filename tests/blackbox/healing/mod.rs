//! Failures heal by themselves: splits, deaths, lost disks, and nobody types a command.
//!
//! ```text
//!  sides    both sides of a split go on, and merge when they meet
//!  outages  who does not return after a power cut keeps the others from serving no longer than it must
//!  returns  a node that was away gets what it missed: kept for it, found by comparison, or all
//!  forgotten  what was deleted is remembered until all know of it, and never comes back
//!  moves    writes of a partitioned replica survive a move of its vnodes
//!  seen     who is silent is suspected by the others, and trusted again
//! ```
//!
//! These are the short forms of the stories that `scripts/chaos.sh` tells at length, under load and
//! with packets dropped.

mod forgotten;
mod moves;
mod outages;
mod returns;
mod seen;
mod sides;
mod told;
