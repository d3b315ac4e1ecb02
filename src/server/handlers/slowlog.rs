//! SLOWLOG GET, LEN and RESET.

use kvorum_command::spec::error::subcommand_syntax_error;
use kvorum_command::spec::handler;
use kvorum_command::spec::parse::parse_i64;
use kvorum_resp::reply::Reply;

use crate::Server;

/// The number of entries that SLOWLOG GET returns by default.
const DEFAULT_COUNT: usize = 10;

/// Runs one of SLOWLOG's subcommands.
pub(crate) fn run(server: &Server, what: handler::Slowlog, args: &[&[u8]], out: &mut Reply) {
    let log = &server.slowlog;
    match (what, &args[2..]) {
        (handler::Slowlog::Len, _) => out.integer(log.len() as i64),
        (handler::Slowlog::Reset, _) => {
            log.clear();
            out.ok();
        }
        (handler::Slowlog::Get, []) => log.get(DEFAULT_COUNT, out),
        (handler::Slowlog::Get, [count]) => match parse_i64(count) {
            Ok(-1) => log.get(usize::MAX, out),
            Ok(count @ 0..) => log.get(usize::try_from(count).unwrap_or(usize::MAX), out),
            _ => out.error("ERR count should be greater than or equal to -1"),
        },
        (handler::Slowlog::Get, _) => out.error(subcommand_syntax_error(args, "SLOWLOG")),
    }
}
