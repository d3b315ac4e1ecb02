//! The tests of the crate.

mod aggregate;
mod brute_force;
mod expression;
mod fuzz;
mod index;
mod search;
mod store;
mod vector;
