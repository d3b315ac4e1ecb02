//! Requests with keys in several shards, and level `linear` in the layout `spread`.

mod commands;
mod failures;
mod groups;

use std::time::Duration;

use crate::harness::linear::{SHARDED_SETUPS, run};
use crate::harness::shards::draw_plan;
use crate::support::admin::WITHIN;
use crate::support::client::{Client, Value, text};
use crate::support::cluster::{Cluster, Options};
use crate::support::group_view::GroupView;
use crate::support::poll::until;

use super::seeds::simulate_setups;

/// A cluster of four shards, in which the keys `b`, `c`, `d` and `a` lie in this order.
pub(super) fn sharded(nodes: usize) -> Options {
    Options::new(nodes, 3, 2, 2).args("--level linear --vnodes 4 --uncertain-closes no")
}

pub(super) fn start(options: Options) -> Cluster {
    let cluster = Cluster::with(options);
    until("all shards serve", WITHIN, || match ask(&mut cluster.client(1), "DBSIZE") {
        size if size == ":0" => Ok(()),
        other => Err(other),
    });
    cluster
}

/// A reply on one line.
pub(super) fn show(reply: &Value) -> String {
    match reply {
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(show)).join(" ")),
        Value::Bulk(bytes) => bytes.escape_ascii().to_string(),
        nil if nil.is_nil() => "nil".to_owned(),
        other => other.lines().join(" "),
    }
}

/// Sends commands that are separated by `; ` in one pipeline, and returns the last reply.
pub(super) fn ask(client: &mut Client, commands: &str) -> String {
    let commands: Vec<Vec<&str>> = commands.split("; ").map(|it| it.split(' ').collect()).collect();
    commands.iter().for_each(|command| client.send(command).expect("it is sent"));
    let replies: Vec<Value> = commands.iter().map(|_| client.receive().expect("a reply")).collect();
    show(&replies[replies.len() - 1])
}

fn await_reply(cluster: &Cluster, at: usize, commands: &str, expected: &str) {
    until(commands, WITHIN, || match ask(&mut cluster.client(at), commands) {
        reply if reply == expected => Ok(()),
        reply => Err(reply),
    });
}

fn views(cluster: &Cluster, at: usize) -> Vec<GroupView> {
    let info = text(&cluster.client(at).run("INFO linear").expect("INFO"));
    GroupView::all(at, &info).expect("groups")
}

/// The leader of each group, as a node knows them; 0 for none.
pub(super) fn leaders(cluster: &Cluster, at: usize) -> Vec<usize> {
    views(cluster, at).iter().map(|view| view.text("leader")[1..].parse().unwrap_or(0)).collect()
}

#[test]
fn requests_across_shards_are_strictly_serializable() {
    simulate_setups(&SHARDED_SETUPS, 2, |setup, seed, totals| {
        run(setup, &draw_plan(setup, seed, Duration::from_secs(12)), seed, totals)
    });
}
