//! The Redis protocol, RESP2 and RESP3 (sans-I/O): request scanner, reply encoder, reply values and
//! reply decoder.

pub(crate) mod decode;
pub(crate) mod double;
pub(crate) mod inline;
pub mod reply;
pub mod scanner;
pub(crate) mod value;
