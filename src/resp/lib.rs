//! The Redis protocol, RESP2 and RESP3 (sans-I/O): request scanner, reply encoder, reply values and
//! reply decoder.

pub mod decode;
pub mod double;
pub mod inline;
pub mod reply;
pub mod scanner;
pub mod value;
