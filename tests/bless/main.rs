//! Verifies the transcripts marked as Redis's replies by replaying them against Redis itself.
//!
//! `scripts/bless.sh` starts the servers and runs this; it is not part of `cargo test`. With
//! `--write`, replies that differ are written into the files, for a person to review and commit.
//! That is also how a transcript is first recorded. Any other argument selects the transcripts
//! whose path contains it.

#[path = "../blackbox/support/client.rs"]
#[allow(dead_code, reason = "the black-box tests use more of it")]
mod client;
#[path = "../blackbox/support/transcript.rs"]
#[allow(dead_code, reason = "the black-box tests use more of it")]
mod transcript;

use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;

use client::{Client, Value};
use transcript::{NodeChoice, Oracle, Transcript};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let addresses: Vec<SocketAddr> = args.iter().filter_map(|arg| arg.parse().ok()).collect();
    let &[plain, cluster] = addresses.as_slice() else {
        eprintln!("usage: bless PLAIN-ADDRESS CLUSTER-ADDRESS [--write] [PART-OF-A-PATH]");
        return ExitCode::from(2);
    };
    let is_writing = args.iter().any(|arg| arg == "--write");
    let part = args[2..].iter().find(|arg| *arg != "--write").map_or("", String::as_str);
    let (mut count, mut differences) = (0, 0);
    // The script transcripts are those that tests/lua replays against the script module.
    for transcript in
        transcript::all().into_iter().chain(transcript::under("tests/lua/transcripts"))
    {
        if !transcript.path.to_string_lossy().contains(part) {
            continue;
        }
        let address = match transcript.oracle {
            Oracle::Unverified => continue,
            Oracle::Redis => plain,
            Oracle::RedisCluster => cluster,
        };
        count += 1;
        prepare(&transcript, address);
        if is_writing {
            transcript.rewrite(&[address], NodeChoice::Fixed(0)).expect("the file can be written");
        } else if let Err(difference) = transcript.replay(&[address], NodeChoice::Fixed(0)) {
            differences += 1;
            eprint!("{difference}");
        }
        undo(&transcript, address);
    }
    println!("bless: {count} transcripts against Redis, {differences} differ");
    if count == 0 {
        eprintln!("bless: no blessed transcript has {part:?} in its path");
        return ExitCode::FAILURE;
    }
    if differences == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn prepare(transcript: &Transcript, address: SocketAddr) {
    call_ok(address, None, &["FLUSHALL"]);
    if let Some(password) = &transcript.password {
        call_ok(address, None, &["CONFIG", "SET", "requirepass", password]);
    }
}

fn undo(transcript: &Transcript, address: SocketAddr) {
    if let Some(password) = &transcript.password {
        call_ok(address, Some(password), &["CONFIG", "SET", "requirepass", ""]);
    }
}

fn call_ok(address: SocketAddr, password: Option<&str>, args: &[&str]) {
    let mut client = Client::connect(address).expect("Redis takes connections");
    if let Some(password) = password {
        assert_eq!(client.call(&["AUTH", password]).expect("an answer"), Value::ok());
    }
    assert_eq!(client.call(args).expect("an answer"), Value::ok(), "{args:?}");
}
