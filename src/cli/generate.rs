//! `kvorum generate`: shell completions and the manual page, from the command-line definition.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use clap_complete::Shell;
use clap_mangen::Man;

/// The command-line definition of `kvorum generate`.
pub(super) fn generate_command() -> Command {
    let what = Arg::new("what").value_name("WHAT").required(true);
    let page = Arg::new("page").value_name("SUBCOMMAND");
    Command::new("generate")
        .about("Print completions for a shell, or a manual page")
        .after_help(
            "Examples:\n  source <(kvorum generate bash)\n  kvorum generate man server | man -l -",
        )
        .arg(what.value_parser(["bash", "zsh", "fish", "man"]).help("A shell, or man"))
        .arg(page.help("With man: the page of this subcommand"))
}

/// Runs `kvorum generate`. `program` is the definition of the whole command line.
pub(super) fn run_generate(flags: &ArgMatches, program: Command) -> ExitCode {
    let what: &String = flags.get_one("what").expect("it is required");
    let page = flags.get_one::<String>("page").map(String::as_str);
    match render(program, what, page).and_then(|text| io::stdout().write_all(&text)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("kvorum: {why}");
            ExitCode::FAILURE
        }
    }
}

fn render(program: Command, what: &str, page: Option<&str>) -> io::Result<Vec<u8>> {
    let (mut program, mut text) = (program.disable_help_subcommand(true), Vec::new());
    if let Ok(shell) = what.parse::<Shell>() {
        clap_complete::generate(shell, &mut program, "kvorum", &mut text);
        return Ok(text);
    }
    program.build();
    let command = match page {
        None => &program,
        Some(name) => program.find_subcommand(name).ok_or_else(|| {
            io::Error::other(format!("there is no subcommand {name}; see kvorum --help"))
        })?,
    };
    Man::new(command.clone()).render(&mut text).map(|()| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_and_pages_name_the_flags() {
        let text = |what, page| render(crate::command(), what, page).map(String::from_utf8);
        for shell in ["bash", "zsh", "fish"] {
            assert!(text(shell, None).unwrap().unwrap().contains("peer-encryption"), "{shell}");
        }
        assert!(text("man", None).unwrap().unwrap().contains("kvorum\\-server(1)"));
        assert!(text("man", Some("server")).unwrap().unwrap().contains("peer\\-encryption"));
        assert!(text("man", Some("other")).is_err());
    }
}
