//! CLIENT reaches the clients of other nodes, as a program behind a load balancer needs.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::simulation::shards::{ask, show};
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Options};

const SETTLING_TIME: Duration = Duration::from_secs(10);

fn start(args: &str) -> Cluster {
    let args = format!("--vnodes 8 --layout together {args}");
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args(&args));
    cluster.await_settled();
    cluster
}

/// A client named after its node, and its id.
fn connect(cluster: &Cluster, node: usize) -> (Client, String) {
    let mut client = cluster.client(node);
    let id = ask(&mut client, &format!("CLIENT SETNAME at{node}; CLIENT ID"));
    (client, id[1..].to_owned())
}

fn names(list: &str) -> Vec<&str> {
    list.split(' ').filter_map(|field| field.strip_prefix("name=at")).collect()
}

fn listen(cluster: &Cluster, node: usize) -> (Client, String) {
    let (mut listener, id) = connect(cluster, node);
    ask(&mut listener, "SUBSCRIBE __redis__:invalidate");
    (listener, id)
}

#[test]
fn id_names_one_client_at_any_node() {
    simulate(|| {
        let cluster = &start("");
        let [(mut asking, own), (mut blocked, other), (_third, third)] =
            [1, 2, 3].map(|node| connect(cluster, node));
        let listed = ask(&mut asking, &format!("CLIENT LIST ID {third} {own} {other}"));
        assert_eq!(names(&listed), ["3", "1", "2"]);
        assert_eq!(names(&ask(&mut asking, "CLIENT LIST")), ["1"]);
        blocked.send(&["BLPOP", "jobs", "0"]).unwrap();
        thread::sleep(Duration::from_secs(1));
        for expected in [":1", ":0"] {
            assert_eq!(ask(&mut asking, &format!("CLIENT UNBLOCK {other}")), expected);
            thread::sleep(Duration::from_secs(1));
        }
        assert_eq!(show(&blocked.receive().unwrap()), "nil");
        assert_eq!(ask(&mut asking, &format!("CLIENT KILL ID {other} NAME at3")), ":0");
        assert_eq!(ask(&mut asking, &format!("CLIENT KILL ID {other}")), ":1");
        assert!(blocked.run("PING").is_err());
    });
}

#[test]
fn standalone_cluster_lists_pauses_and_kills_at_all_nodes() {
    simulate(|| {
        let cluster = &mut start("--cluster-enabled no");
        let [(mut first, _), (mut second, _), (mut third, _)] =
            [1, 2, 3].map(|node| connect(cluster, node));
        let listed = ask(&mut second, "CLIENT LIST");
        let mut all = names(&listed);
        all.sort_unstable();
        assert_eq!(all, ["1", "2", "3"]);
        for (commands, is_paused) in [("PING", true), ("CLIENT UNPAUSE", false)] {
            ask(&mut second, &format!("CLIENT PAUSE 2000 WRITE; {commands}"));
            let began = Instant::now();
            assert_eq!(ask(&mut third, "SET key 1"), "+OK");
            assert_eq!(began.elapsed() > Duration::from_secs(1), is_paused);
        }
        assert_eq!(ask(&mut first, "CLIENT KILL NAME at3"), ":1");
        assert!(third.run("PING").is_err());
        cluster.freeze_unnoticed(2);
        assert!(ask(&mut first, "CLIENT KILL NAME at2").contains("UNCERTAIN"));
    });
}

#[test]
fn denied_request_reaches_no_peer() {
    simulate(|| {
        let cluster = &start("");
        let ((mut asking, _), (mut other, id)) = (connect(cluster, 1), connect(cluster, 2));
        ask(&mut asking, "ACL SETUSER guest on nopass +@all -client|kill");
        assert!(ask(&mut asking, &format!("AUTH guest x; CLIENT KILL ID {id}")).contains("NOPERM"));
        assert_eq!(ask(&mut other, "PING"), "+PONG");
    });
}

#[test]
fn invalidations_reach_a_listener_at_another_node() {
    simulate(|| {
        let cluster = &start("");
        for is_queued in [false, true] {
            let ((mut listener, id), mut tracker) = (listen(cluster, 2), cluster.client(3));
            let track = format!("CLIENT TRACKING ON REDIRECT {id}");
            let request = if is_queued { &format!("MULTI; {track}; EXEC") } else { &track };
            assert!(ask(&mut tracker, &format!("HELLO 3; {request}")).contains("+OK"));
            for (write, names) in [("SET key 1", "[key]"), ("FLUSHALL", "nil")] {
                ask(&mut tracker, "GET key");
                ask(&mut cluster.client(1), write);
                let message = show(&listener.receive().unwrap());
                assert_eq!(message, format!("[message __redis__:invalidate {names}]"));
            }
            drop(listener);
            thread::sleep(Duration::from_secs(1));
            assert!(ask(&mut cluster.client(3), &track).contains("does not exist"));
            ask(&mut tracker, "GET key");
            ask(&mut cluster.client(1), "SET key 2");
            assert!(show(&tracker.receive().unwrap()).contains("tracking-redir-broken"));
        }
    });
}

#[test]
fn redirect_over_a_lost_link_flushes_the_cache_and_closes_the_tracker() {
    simulate(|| {
        let cluster = &start("");
        let ((mut listener, id), mut tracker) = (listen(cluster, 2), cluster.client(3));
        ask(&mut tracker, &format!("CLIENT TRACKING ON REDIRECT {id}; GET key"));
        cluster.partition(&[2], &[3]);
        thread::sleep(SETTLING_TIME);
        assert_eq!(show(&listener.receive().unwrap()), "[message __redis__:invalidate nil]");
        assert!(tracker.run("GET key").is_err());
        assert!(ask(&mut cluster.client(3), &format!("CLIENT KILL ID {id}")).contains("UNCERTAIN"));
        // The tracker's node may have noticed the loss after the first flush.
        cluster.heal();
        thread::sleep(SETTLING_TIME);
        assert_eq!(show(&listener.receive().unwrap()), "[message __redis__:invalidate nil]");
    });
}
