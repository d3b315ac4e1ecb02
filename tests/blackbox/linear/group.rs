//! Starts a cluster at level `linear`, and observes its group through `INFO linear`.

use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::group_view::GroupView;
use crate::support::poll::until;

/// The deadline of everything that must happen, on a machine that is busy with tests.
pub(super) const WITHIN: Duration = Duration::from_secs(60);

/// The nodes of most tests.
pub(super) const ALL: [usize; 3] = [1, 2, 3];

/// A cluster in which every node is a replica. An uncertain write gets an error reply.
pub(super) fn options(nodes: usize, args: &str) -> Options {
    let majority = nodes / 2 + 1;
    let args = format!("--level linear --uncertain-closes no --vnodes 32 {args}");
    Options::new(nodes, nodes, majority, majority).together().args(&args)
}

/// Starts a cluster, and returns it with its leader.
pub(super) fn start(options: Options) -> (Cluster, usize) {
    let nodes: Vec<usize> = (1..=options.nodes).collect();
    let cluster = Cluster::with(options);
    let leader = await_health(&cluster, &nodes);
    (cluster, leader)
}

/// The other two of [`ALL`].
pub(super) fn others(node: usize) -> [usize; 2] {
    [node % 3 + 1, (node + 1) % 3 + 1]
}

impl GroupView {
    pub(super) fn of(cluster: &Cluster, node: usize) -> Result<GroupView, String> {
        let client = Client::connect(cluster.address(node));
        let line = client.and_then(|mut client| client.info("linear", "linear_group0"));
        GroupView::parse(node, &line.map_err(|why| format!("n{node}: {why}"))?)
    }
}

/// A numeric field of the view of `node`, which must be up.
pub(super) fn number(cluster: &Cluster, node: usize, field: &str) -> u64 {
    GroupView::of(cluster, node).expect("a view").number(field)
}

/// Waits until a field of the view of `node` has this value.
pub(super) fn await_field(cluster: &Cluster, node: usize, field: &str, value: &str) {
    until(&format!("n{node} shows {field}={value}"), WITHIN, || {
        let view = GroupView::of(cluster, node)?;
        if view.text(field) == value { Ok(()) } else { Err(format!("{view:?}")) }
    });
}

/// The one of `nodes` that all of them follow.
fn common_leader(cluster: &Cluster, nodes: &[usize]) -> Result<usize, String> {
    let views = nodes.iter().map(|&node| GroupView::of(cluster, node));
    let views = views.collect::<Result<Vec<_>, _>>()?;
    let leads = |node: &usize| views.iter().all(|view| view.text("leader") == format!("n{node}"));
    nodes.iter().copied().find(leads).ok_or_else(|| format!("{views:?}"))
}

/// Waits until `nodes` follow one of them, and returns it.
pub(super) fn await_leader(cluster: &Cluster, nodes: &[usize]) -> usize {
    until("there is a leader", WITHIN, || common_leader(cluster, nodes))
}

/// Waits until exactly `voters` (ascending) vote, and none is behind or amnesiac. Returns the leader.
pub(super) fn await_health(cluster: &Cluster, voters: &[usize]) -> usize {
    let names = voters.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join("+");
    until("the group is healthy", WITHIN, || {
        let leader = common_leader(cluster, voters)?;
        let committed = GroupView::of(cluster, leader)?.number("commit_index");
        for &node in voters {
            let view = GroupView::of(cluster, node)?;
            let is_healthy = ["leader", "follower"].contains(&view.text("role"))
                && view.text("voters") == names
                && view.number("amnesiac") == 0
                && view.number("last_index") >= committed;
            if !is_healthy {
                return Err(format!("n{node}: {view:?}"));
            }
        }
        Ok(leader)
    })
}

/// A connection that waits for replies as long as any test does.
pub(super) fn connect(cluster: &Cluster, node: usize) -> Client {
    until("the node takes connections", WITHIN, || {
        Client::connect_within(cluster.address(node), WITHIN).map_err(|why| why.to_string())
    })
}

/// Sends a command again for as long as it is rejected without effect.
pub(super) fn call<A: AsRef<[u8]>>(client: &mut Client, args: &[A]) -> Value {
    until("the command is accepted", WITHIN, || match client.call(args).expect("a reply") {
        reply if reply.is_rejection() => Err(format!("{reply:?}")),
        reply => Ok(reply),
    })
}

/// [`call`] on a new connection, with arguments that are separated by spaces.
pub(super) fn run(cluster: &Cluster, node: usize, words: &str) -> Value {
    call(&mut connect(cluster, node), &words.split(' ').collect::<Vec<_>>())
}

/// Writes this much through `node`, to as many keys as hold `live_mebibytes`.
pub(super) fn write(cluster: &Cluster, node: usize, mebibytes: usize, live_mebibytes: usize) {
    const VALUES_PER_MIB: usize = 8;
    let (mut client, value) = (connect(cluster, node), noise(1, (1 << 20) / VALUES_PER_MIB));
    for nth in 0..mebibytes * VALUES_PER_MIB {
        let key = format!("key:{}", nth % (live_mebibytes * VALUES_PER_MIB));
        // An uncertain SET can be repeated.
        until("the write is acknowledged", WITHIN, || {
            match call(&mut client, &[&b"SET"[..], key.as_bytes(), &value]) {
                reply if reply == Value::ok() => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
    }
}

/// Moves the leadership among three healthy voters until `node` has it, so that reads show the data
/// of that replica.
pub(super) fn make_leader(cluster: &mut Cluster, voters: &[usize], node: usize) {
    until(&format!("n{node} leads"), WITHIN, || {
        let leader = await_health(cluster, voters);
        if leader == node {
            return Ok(());
        }
        // The successor is the follower with the longest log.
        let rival = *voters.iter().find(|&&one| one != leader && one != node).expect("three");
        cluster.freeze_unnoticed(rival);
        let replies = ["INCR transfers", "KV.LINEAR TRANSFER"]
            .map(|words| connect(cluster, leader).run(words));
        cluster.resume(rival);
        Err(format!("n{leader}: {replies:?}"))
    });
}

/// Waits until `node` answers a read and a write with `CLUSTERDOWN`. It may serve neither meanwhile.
pub(super) fn await_down(cluster: &Cluster, node: usize) {
    for words in ["GET key", "SET key refused"] {
        until("the node answers CLUSTERDOWN", WITHIN, || {
            let reply = connect(cluster, node).run(words).expect("a reply");
            match reply.error_code() {
                Some("CLUSTERDOWN") => Ok(()),
                Some("TRYAGAIN" | "UNCERTAIN" | "LOADING") => Err(format!("{reply:?}")),
                _ => panic!("n{node} has no majority, but answers {words} with {reply:?}"),
            }
        });
    }
}
