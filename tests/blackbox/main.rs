//! Kvorum as its users meet it: real processes, real sockets, real deaths.
//!
//! One binary, so that all of it is linked once and shares one judgement of how many nodes this
//! machine can run at a time.

mod addresses;
mod blocking;
mod bulk;
mod changes;
mod collections;
mod containers;
mod contracts;
mod databases;
mod deaths;
mod durability;
mod faults;
mod founding;
mod frozen;
mod functions;
mod growth;
mod handoff;
mod handover;
mod healing;
mod hostile_clients;
mod hostile_peers;
mod layout;
mod linearizability;
mod lost;
mod members;
mod membership;
mod notifications;
mod operators;
mod package;
mod passwords;
mod pipelines;
mod pubsub;
mod released;
mod repair;
mod rings;
mod room;
mod rows;
mod scripts;
mod siblings;
mod stages;
mod streams;
mod support;
mod together;
mod tools;
mod tracking;
mod transactions;
mod transcripts;
mod voters;
