//! `kvorum give-up`: declares a member dead, so that the others stop waiting for it.
//!
//! ```text
//!  KV.GIVEUP n2 ──▶ :number of vnodes that waited for it                   exit 0
//!       └─────────▶ none did, or it is reachable or may be starting        exit 1
//! ```

use std::io;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use kvorum_resp::value::RespValue;

use super::client::{Client, conclude, node_address, node_args};

const AFTER_HELP: &str = "After a power cut, the nodes of a cluster with consistency level `quorum` may have lost their last writes, and wait for every member that may hold them. If such a member never returns, this command declares it dead: writes that only it held are given up, and the other nodes serve again. It is rejected if the member is reachable or may still be starting, or if no node waits for it. If the member returns after all, its data is merged. Until then INFO shows `given_up`.

The client password is read from KVORUM_CLI_PASSWORD.";

/// The command-line definition of `kvorum give-up`.
pub(crate) fn give_up_command() -> Command {
    Command::new("give-up")
        .about("Declare a member dead, so that no node waits for writes that only it may hold")
        .after_help(AFTER_HELP)
        .args(node_args("Host of any other node of the cluster"))
        .arg(Arg::new("node").value_name("NODE").required(true).help("The member, such as n2"))
}

/// Runs `kvorum give-up`.
pub(crate) fn run_give_up(flags: &ArgMatches) -> ExitCode {
    let (host, port) = node_address(flags);
    let node: &String = flags.get_one("node").expect("it is required");
    let node = &format!("n{}", node.trim_start_matches(['n', 'N']));
    let message = Client::connect(host, port)
        .and_then(|mut client| client.call(&["KV.GIVEUP", node]))
        .and_then(|reply| outcome(node, &reply));
    conclude((host, port), message)
}

fn outcome(node: &str, reply: &RespValue) -> io::Result<String> {
    match reply {
        RespValue::Integer(0) => {
            Err(io::Error::other(format!("no node waits for {node}, nothing was done")))
        }
        RespValue::Integer(left) => {
            Ok(format!("{node} is declared dead: {left} vnode replicas no longer wait for it"))
        }
        reply => Err(io::Error::other(format!("unexpected reply: {reply:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn give_up_without_effect_is_an_error() {
        assert!(outcome("n2", &RespValue::Integer(0)).is_err());
        let message = outcome("n2", &RespValue::Integer(512)).unwrap();
        assert_eq!(message, "n2 is declared dead: 512 vnode replicas no longer wait for it");
        assert!(outcome("n2", &RespValue::Null).is_err());
    }

    #[test]
    fn command_definition_is_valid() {
        give_up_command().debug_assert();
    }
}
