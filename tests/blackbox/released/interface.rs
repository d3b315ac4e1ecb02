//! Every flag, command, setting and INFO field of a released version still exists.
//!
//! The lists only grow. When a version is released, `KVORUM_BIN=PROGRAM cargo test --test blackbox
//! note_what_is_offered -- --ignored` writes that program's lists to `target/offered`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{RELEASES, release};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::tool_at;

const COMPATIBILITY_RULE: &str = "What a release offered goes on working. Bring it back, under its old name beside \
                       a new one if need be (docs/internals/development.md)";

/// Fails if anything is missing, and names it.
fn assert_none_missing(list: &str, missing: &[String]) {
    let missing = missing.join("\n  ");
    assert!(
        missing.is_empty(),
        "a released version had these, see {list}:\n  {missing}\n{COMPATIBILITY_RULE}."
    );
}

/// The union of a list's lines over all releases.
fn lines(list: &str) -> BTreeSet<String> {
    let texts = RELEASES.map(|name| fs::read_to_string(release(name).join(list)).expect("a list"));
    texts.iter().flat_map(|text| text.lines()).map(str::to_owned).collect()
}

/// Whether the program accepts a subcommand, or a flag given with its subcommand (`server --port`).
/// An unknown flag is appended, so that the program only prints an error.
fn is_known(words: &str) -> bool {
    const UNKNOWN: &str = "--flag-that-nobody-has";
    let mut args: Vec<&str> = words.split(' ').collect();
    args.push(UNKNOWN);
    let (_, output) = tool_at(&args);
    // A flag that takes a value reports it as missing, because the next argument is a flag.
    output.contains(&format!("unexpected argument '{UNKNOWN}'"))
        || output.contains("a value is required")
}

#[test]
fn every_released_flag_is_accepted() {
    assert!(!is_known("server --colour") && !is_known("serve") && !is_known("log look"));
    let missing: Vec<String> =
        lines("flags.txt").into_iter().filter(|words| !is_known(words)).collect();
    assert_none_missing("flags.txt", &missing);
}

/// A command's arity and the keyword tokens among its arguments.
struct CommandSignature {
    arity: i64,
    tokens: BTreeSet<String>,
}

impl CommandSignature {
    fn parse(line: &str) -> (String, CommandSignature) {
        let mut words = line.split(' ');
        let name = words.next().expect("a name").to_owned();
        let arity = words.next().and_then(|word| word.parse().ok()).expect("a number");
        (name, CommandSignature { arity, tokens: words.map(str::to_owned).collect() })
    }

    /// Whether this accepts everything that `old` accepted.
    fn covers(&self, old: &CommandSignature) -> bool {
        let takes_as_many = match (self.arity, old.arity) {
            (now, then) if then > 0 => now == then || now < 0 && -now <= then,
            (now, then) => now < 0 && now >= then,
        };
        takes_as_many && self.tokens.is_superset(&old.tokens)
    }
}

/// The commands and subcommands that a node has.
fn commands(client: &mut Client) -> BTreeMap<String, CommandSignature> {
    let Value::Map(_) = client.run("HELLO 3").expect("an answer") else { panic!("no RESP3") };
    let mut signatures = BTreeMap::new();
    let Value::Array(rows) = client.run("COMMAND").expect("an answer") else { panic!("no rows") };
    rows.iter().for_each(|row| record_command(row, &mut signatures));
    let Value::Map(docs) = client.run("COMMAND DOCS").expect("an answer") else {
        panic!("no docs")
    };
    docs.iter().for_each(|(name, doc)| record_docs(name, doc, &mut signatures));
    signatures
}

fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.last_string().expect("a string")).into_owned()
}

fn record_command(row: &Value, signatures: &mut BTreeMap<String, CommandSignature>) {
    let Value::Array(row) = row else { panic!("no row: {row:?}") };
    let (Value::Integer(arity), Some(Value::Set(subcommands))) = (&row[1], row.last()) else {
        panic!("a row of another shape: {row:?}");
    };
    signatures.insert(text(&row[0]), CommandSignature { arity: *arity, tokens: BTreeSet::new() });
    subcommands.iter().for_each(|row| record_command(row, signatures));
}

fn record_docs(name: &Value, doc: &Value, signatures: &mut BTreeMap<String, CommandSignature>) {
    let Value::Map(fields) = doc else { panic!("no documentation: {doc:?}") };
    for (field, value) in fields {
        match (text(field).as_str(), value) {
            ("arguments", _) => {
                let signature =
                    signatures.get_mut(&text(name)).expect("what is documented is there");
                record_tokens(value, &mut signature.tokens);
            }
            ("subcommands", Value::Map(docs)) => {
                docs.iter().for_each(|(name, doc)| record_docs(name, doc, signatures));
            }
            _ => {}
        }
    }
}

/// Collects the keyword tokens of arguments, such as `EX`, `NX` and `LIMIT`.
fn record_tokens(arguments: &Value, tokens: &mut BTreeSet<String>) {
    let Value::Array(arguments) = arguments else { return };
    for argument in arguments {
        let Value::Map(fields) = argument else { panic!("no argument: {argument:?}") };
        for (field, value) in fields {
            match text(field).as_str() {
                "token" => drop(tokens.insert(text(value))),
                "arguments" => record_tokens(value, tokens),
                _ => {}
            }
        }
    }
}

/// The settings that CONFIG GET shows, and whether CONFIG SET accepts their current values.
fn settings(client: &mut Client) -> BTreeSet<String> {
    let Value::Array(rows) = client.run("CONFIG GET *").expect("an answer") else {
        panic!("no settings")
    };
    let mut names = BTreeSet::new();
    for row in rows.chunks(2) {
        let [Value::Bulk(name), Value::Bulk(value)] = row else { panic!("no row: {row:?}") };
        let name = String::from_utf8_lossy(name).into_owned();
        let set =
            client.call(&[b"CONFIG", &b"SET"[..], name.as_bytes(), value]).expect("an answer");
        if set == Value::ok() {
            names.insert(format!("set {name}"));
        }
        names.insert(format!("get {name}"));
    }
    names
}

/// The fields of INFO by section, with `n?` for a node's number.
fn fields(client: &mut Client) -> BTreeSet<String> {
    let info = client.run("INFO everything").expect("an answer");
    let info = String::from_utf8_lossy(info.last_string().expect("a text")).into_owned();
    let mut section = String::new();
    let mut fields = BTreeSet::new();
    for line in info.lines().filter(|line| !line.is_empty()) {
        match line.strip_prefix("# ") {
            Some(name) => section = name.to_lowercase(),
            None => {
                let name = line.split(':').next().unwrap_or(line);
                let name = (1..=3)
                    .fold(name.to_owned(), |name, node| name.replace(&format!("_n{node}"), "_n?"));
                fields.insert(format!("{section} {name}"));
            }
        }
    }
    fields
}

/// Three nodes with one key, so that INFO has something to report.
fn three_nodes() -> (Cluster, Client) {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2));
    let mut client = cluster.client(1);
    assert_eq!(client.run("SET key value").expect("an answer"), Value::ok());
    (cluster, client)
}

#[test]
fn every_released_command_setting_and_info_field_exists() {
    let (_cluster, mut client) = three_nodes();
    let (settings, fields) = (settings(&mut client), fields(&mut client));
    let lacks = |list: &str, have: &BTreeSet<String>| {
        let missing: Vec<String> =
            lines(list).into_iter().filter(|line| !have.contains(line)).collect();
        assert_none_missing(list, &missing);
    };
    lacks("config.txt", &settings);
    lacks("info.txt", &fields);
    let commands = commands(&mut client);
    let is_missing = |line: &String| {
        let (name, old) = CommandSignature::parse(line);
        !commands.get(&name).is_some_and(|now| now.covers(&old))
    };
    let missing: Vec<String> = lines("commands.txt").into_iter().filter(is_missing).collect();
    assert_none_missing("commands.txt", &missing);
}

#[test]
fn command_signature_may_grow_but_not_shrink() {
    let covers = |now: &str, old: &str| {
        CommandSignature::parse(now).1.covers(&CommandSignature::parse(old).1)
    };
    assert!(covers("set -3 EX NX", "set -3 NX") && covers("get -1", "get 2"));
    assert!(covers("x -2", "x -3") && covers("x 2", "x 2"));
    assert!(!covers("set -3 EX", "set -3 NX") && !covers("x -4", "x -3") && !covers("x 3", "x -3"));
    assert!(!covers("x 2", "x 3") && !covers("x -4", "x 3"));
}

#[test]
#[ignore = "writes the lists of a new release"]
fn note_what_is_offered() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/offered");
    fs::create_dir_all(&dir).expect("a directory");
    let write_list = |list: &str, lines: Vec<String>| {
        fs::write(dir.join(list), lines.join("\n") + "\n").expect("a list");
    };
    let mut flags = Vec::new();
    record_flags("", &mut flags);
    write_list("flags.txt", flags);
    let (_cluster, mut client) = three_nodes();
    write_list("config.txt", settings(&mut client).into_iter().collect());
    // Whether a probe was answered LOADING while the node started is a matter of timing.
    let is_stable = |field: &String| !field.ends_with("errorstat_LOADING");
    write_list("info.txt", fields(&mut client).into_iter().filter(is_stable).collect());
    let line = |(name, signature): (String, CommandSignature)| {
        let words = signature.tokens.iter().map(|word| format!(" {word}")).collect::<String>();
        format!("{name} {}{words}", signature.arity)
    };
    write_list("commands.txt", commands(&mut client).into_iter().map(line).collect());
}

/// Collects the subcommands of `command` and their flags from the help text.
fn record_flags(command: &str, found: &mut Vec<String>) {
    let words = command.split(' ').filter(|word| !word.is_empty()).chain(["--help"]);
    let (_, help) = tool_at(&words.collect::<Vec<_>>());
    let mut is_below_commands = false;
    for line in help.lines() {
        // Continuation lines of a description are indented further.
        let starts_entry = line.len() - line.trim_start().len() < 8;
        let is_flag = starts_entry && line.trim_start().starts_with('-');
        let mut words = line.split([' ', ',', ']']).filter(|word| !word.is_empty());
        match words.next() {
            None => is_below_commands = false,
            Some("Commands:") => is_below_commands = true,
            Some(name) if is_below_commands && starts_entry && name != "help" => {
                let name = format!("{command} {name}").trim().to_owned();
                found.push(name.clone());
                record_flags(&name, found);
            }
            Some(first) if is_flag || line.contains("[alias") => {
                let flags = std::iter::once(first).chain(words).filter(|word| word.len() > 2);
                let is_letter = |letter: char| letter == '-' || letter.is_ascii_lowercase();
                let is_own = |word: &&str| !["--help", "--version"].contains(word);
                let flags =
                    flags.filter(|word| word.starts_with("--") && word.chars().all(is_letter));
                let flags = flags.filter(is_own);
                found.extend(flags.take(1).map(|flag| format!("{command} {flag}")));
            }
            Some(_) => {}
        }
    }
}
