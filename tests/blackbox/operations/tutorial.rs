//! Runs the commands of `docs/tutorial.md` in a shell, and compares what they print.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use regex::Regex;

use crate::support::dev_cluster::DevCluster;
use crate::support::hosts::program;
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

const PAGE: &str = include_str!("../../../docs/tutorial.md");

/// Each command, and a pattern of the lines below it, in which `…` stands for any text.
fn steps() -> Vec<(&'static str, Regex)> {
    let blocks = PAGE.split("```console").skip(1).map(|rest| rest.split("```").next().unwrap());
    let step = |text: &'static str| {
        let mut lines = text.lines();
        let command = lines.next().unwrap();
        let line = |line| format!("^{}$", regex::escape(line).replace('…', ".*"));
        let pattern = lines.map(line).collect::<Vec<_>>().join("(?s:.*)");
        (command, Regex::new(&format!("(?m){pattern}")).unwrap())
    };
    blocks.flat_map(|block| block.split("\n$ ").skip(1)).map(step).collect()
}

fn is_rejection(output: &str) -> bool {
    ["(error) TRYAGAIN", "(error) CLUSTERDOWN"].iter().any(|code| output.starts_with(code))
}

#[test]
fn tutorial_prints_what_the_page_shows() {
    let dir = tempfile::tempdir().unwrap();
    let (dev, _) = DevCluster::start("--nodes 3", &dir.path().join("data"), "");
    let mut shell = Command::new("bash");
    shell.current_dir(&dir).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    // Where qemu-user finds the C library of a program for another architecture.
    shell.envs(std::env::var_os("QEMU_LD_PREFIX").map(|dir| ("QEMU_LD_PREFIX", dir)));
    shell.env("PROGRAM", std::path::absolute(program().get_program()).unwrap());
    shell.env("KVORUM_PORT", dev.ports[0].to_string());
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = shell.stdin.take().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut run = |command: &str| {
        writeln!(input, "{{ {command}; }} 2>&1 </dev/null; echo \"exit $?\"").unwrap();
        let mut output = String::new();
        loop {
            match lines.next().expect("the shell runs") {
                line if line.starts_with("exit ") => return (line == "exit 0", output),
                line => output += &(line + "\n"),
            }
        }
    };
    run(r#"kvorum() { "$PROGRAM" "$@"; }; redis-cli() { command redis-cli --no-raw "$@"; }"#);
    let steps = steps();
    assert!(steps.len() > 15, "{steps:?}");
    for (command, expected) in steps {
        let with_port = |text: String, (port, own): (u16, &u16)| {
            text.replace(&format!("-p {port}"), &format!("-p {own}"))
        };
        let command = (6379..).zip(&dev.ports).fold(command.to_owned(), with_port);
        // A reader takes some seconds for each step, and repeats one that was rejected.
        let is_a_look = command.ends_with("status") || command.ends_with("divergence");
        until(&command, WITHIN, || match run(&command) {
            (is_ok, output) if (is_ok || is_a_look) && expected.is_match(&output) => Ok(()),
            (_, output) if is_a_look || is_rejection(&output) => Err(output),
            (_, output) => panic!("{command} has printed:\n{output}"),
        });
    }
    drop(input);
    shell.wait().unwrap();
    dev.terminate();
}
