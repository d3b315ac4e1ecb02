//! `kvorum setup`: writes the files of a new deployment. It starts and contacts no node.
//!
//! ```text
//!  DIR/password            for clients
//!  DIR/ca.crt, ca.key      the authority, with --tls
//!  DIR/n1/kvorum.toml      all that goes to /etc/kvorum on the first machine
//!  DIR/n1/ca.crt, node.crt, node.key
//! ```
//!
//! Invariant: it writes only into a directory that it has created, so no secret is ever replaced.

mod certificates;
mod deployment;
mod instructions;
mod settings_file;

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use kvorum_config::secret::random_hex;
use kvorum_ring::contract::ConsistencyLevel;
use kvorum_runtime::host::{ask, ask_yes_no, print_error, print_line};
use kvorum_transfer::about;

use super::EXIT_USAGE;
use certificates::Authority;
use deployment::{Deployment, Purpose, parse_nodes};
use settings_file::settings_file;

const SECRET_DIGITS: usize = 64;

const AFTER_HELP: &str = "Purposes:
  programs  Programs that were written for one Redis, such as queues, locks and sessions. The level
            is linear: no failure grants a lock twice or applies half a script.
  cache     Values that can be computed again. The level is eventual, and full memory evicts keys.
  sharded   More data or writes than one machine takes, as with Redis Cluster. The level is eventual.

On a terminal it asks for what is missing. It prints how to install the files and how to connect.

Example:
  kvorum setup --for programs --tls 10.0.0.1 10.0.0.2 10.0.0.3";

/// The command-line definition of `kvorum setup`.
pub(super) fn setup_command() -> Command {
    let option = |name, value, help| Arg::new(name).long(name).value_name(value).help(help);
    Command::new("setup")
        .about("Write the settings, secrets and certificates of a new cluster")
        .after_help(AFTER_HELP)
        .arg(Arg::new("node").value_name("NODE").num_args(0..).help(
            "Each machine as HOST or HOST:PORT, as nodes and clients reach it; options as in \
             `kvorum server --members`",
        ))
        .arg(
            option("for", "PURPOSE", "What the store is for; see below")
                .value_parser(Purpose::ALL.map(Purpose::name))
                .ignore_case(true),
        )
        .arg(
            // The id `tls` marks a tool that connects.
            Arg::new("certificates").long("tls").action(ArgAction::SetTrue).help(
                "Make an authority and a certificate for each node, and accept only TLS clients",
            ),
        )
        .arg(
            option("level", "LEVEL", "Another consistency level than that of the purpose")
                .value_parser(["eventual", "quorum", "linear"])
                .ignore_case(true),
        )
        .arg(
            option("dir", "DIR", "The directory to create for the files")
                .value_parser(value_parser!(PathBuf))
                .default_value("kvorum-setup"),
        )
}

/// Runs `kvorum setup`.
pub(super) fn run_setup(flags: &ArgMatches) -> ExitCode {
    let dir: &PathBuf = flags.get_one("dir").expect("it has a default");
    let deployment = match read_deployment(flags) {
        Ok(deployment) => deployment,
        Err(why) => {
            print_error(format_args!(
                "kvorum: {why}\nNothing was written. See kvorum setup --help"
            ));
            return ExitCode::from(EXIT_USAGE);
        }
    };
    if let Err(why) = files_of(&deployment).and_then(|files| write_new_dir(dir, &files)) {
        print_error(format_args!("kvorum: {why}\nNothing was written."));
        return ExitCode::FAILURE;
    }
    if let Some(warning) = deployment.warning() {
        print_error(format_args!("kvorum: warning: {warning}"));
    }
    // A closed output is no failure, since the files are there.
    let _ = print_line(instructions::instructions(&deployment, dir));
    ExitCode::SUCCESS
}

/// Takes each choice from its flag, or else from the terminal.
fn read_deployment(flags: &ArgMatches) -> Result<Deployment, String> {
    let nodes = flags.get_many::<String>("node").map(|all| Vec::from_iter(all.cloned()).join(" "));
    let purpose = flags.get_one::<String>("for").cloned();
    let is_complete = nodes.is_some() && purpose.is_some();
    let question = "Which machines will run it? Give their addresses, separated by spaces:";
    let members = answer(nodes, question, "the machines' addresses are missing", parse_nodes)?;
    let question = "What is it for: programs that were written for one Redis, a cache, or a \
                    sharded cluster? [programs/cache/sharded]";
    let purpose = answer(purpose, question, "--for is missing", Purpose::parse)?;
    let has_tls =
        flags.get_flag("certificates") || !is_complete && ask_yes_no("Shall clients use TLS?");
    let level = flags.get_one::<String>("level");
    let level = level.and_then(|name| ConsistencyLevel::from_name(name.to_lowercase().as_bytes()));
    Ok(Deployment { members, purpose, level: level.unwrap_or(purpose.level()), has_tls })
}

/// Parses what was `given`, or else asks until the answer is valid.
fn answer<T>(
    given: Option<String>,
    question: &str,
    missing: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, String> {
    if let Some(text) = given {
        return parse(&text);
    }
    loop {
        match parse(&ask(question).ok_or(missing)?) {
            Ok(value) => return Ok(value),
            Err(why) => print_error(why),
        }
    }
}

/// Each file's path within the directory, and its text.
fn files_of(deployment: &Deployment) -> io::Result<Vec<(PathBuf, String)>> {
    let (secret, password) = (random_hex(SECRET_DIGITS)?, random_hex(SECRET_DIGITS)?);
    let authority = deployment.has_tls.then(Authority::new).transpose()?;
    let mut files = vec![("password".into(), format!("{password}\n"))];
    if let Some(authority) = &authority {
        files.push(("ca.crt".into(), authority.certificate()));
        files.push(("ca.key".into(), authority.key()));
    }
    for member in &deployment.members {
        let dir = PathBuf::from(member.node.to_string());
        let settings = settings_file(deployment, member, &secret, &password);
        files.push((dir.join("kvorum.toml"), settings));
        if let Some(authority) = &authority {
            let (certificate, key) = authority.issue(&member.host)?;
            files.push((dir.join("ca.crt"), authority.certificate()));
            files.extend([(dir.join("node.crt"), certificate), (dir.join("node.key"), key)]);
        }
    }
    Ok(files)
}

/// Creates `dir` with all `files`, which only their owner may read, or leaves nothing.
fn write_new_dir(dir: &Path, files: &[(PathBuf, String)]) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir).map_err(|why| match why.kind() {
        ErrorKind::AlreadyExists => io::Error::other(format!(
            "{} exists, and may have the secrets of a running cluster; name another with --dir",
            dir.display()
        )),
        _ => about(dir.display(), why),
    })?;
    let write = |(name, text): &(PathBuf, String)| {
        let path = dir.join(name);
        DirBuilder::new().mode(0o700).recursive(true).create(path.parent().unwrap_or(dir))?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
            .map_err(|why| about(path.display(), why))
    };
    files.iter().try_for_each(write).inspect_err(|_| _ = fs::remove_dir_all(dir))
}

#[cfg(test)]
mod tests;
