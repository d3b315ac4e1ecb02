//! Warns before a command that weakens a guarantee or can lose data. Scripts are never asked,
//! because earlier releases ran these commands at once.

use std::io;

use clap::{Arg, ArgAction, ArgMatches};

use kvorum_runtime::host::{confirm, print_error};

/// The flag `--yes`.
pub(super) fn yes_arg() -> Arg {
    let help = "Continue without asking; only a terminal is asked";
    Arg::new("yes").long("yes").action(ArgAction::SetTrue).help(help)
}

/// Asks a question on a terminal, unless `--yes` has answered it.
pub(super) fn prompt(flags: &ArgMatches) -> fn(&str) -> bool {
    if flags.get_flag("yes") { |_| true } else { confirm }
}

/// Prints the warnings, and asks on a terminal whether to continue.
///
/// # Errors
/// The operator has declined.
pub(super) fn warn_and_confirm(flags: &ArgMatches, warnings: &[String]) -> io::Result<()> {
    warnings.iter().for_each(|warning| print_error(format_args!("kvorum: warning: {warning}")));
    match warnings.is_empty() || prompt(flags)("Continue?") {
        true => Ok(()),
        false => Err(io::Error::other("cancelled, nothing was done")),
    }
}
