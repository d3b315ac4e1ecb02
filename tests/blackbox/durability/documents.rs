//! JSON documents that exceed memory, from small ones to those that are edited off-lock.

use std::time::Duration;

use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const KEYS: usize = 240;

fn document(nth: usize, count: usize) -> String {
    let mut rng = fastrand::Rng::with_seed(nth as u64);
    let text = String::from_iter((0..[300, 5_000, 200_000][nth % 3]).map(|_| rng.alphanumeric()));
    format!(r#"{{"count":{count},"text":"{text}"}}"#)
}

#[test]
fn cold_documents_are_edited_in_pipelines_and_survive_a_kill() {
    for options in [Options::new(1, 1, 1, 1), Options::new(3, 3, 2, 2).together()] {
        let last = options.nodes;
        let mut cluster = Cluster::with(options.args("--maxmemory 8mb"));
        let mut client = cluster.client(last);
        for nth in 0..KEYS {
            let reply = client.call(&["JSON.SET", &nth.to_string(), "$", &document(nth, 0)]);
            assert_eq!(reply.unwrap(), Value::ok());
        }
        until("documents are on disk", Duration::from_secs(30), || {
            let used: usize = client.info("memory", "used_memory").unwrap().parse().unwrap();
            if used <= 9 << 20 { Ok(()) } else { Err(format!("{used} bytes")) }
        });
        for key in (0..KEYS).map(|nth| nth.to_string()) {
            let add = vec!["JSON.NUMINCRBY", &key, "count", "1"];
            let replies = client.pipeline([add.clone(), vec!["JSON.GET", &key, "count"], add]);
            assert_eq!(replies.unwrap(), ["1", "1", "2"].map(Value::bulk));
        }
        cluster.kill(1);
        cluster.restart(1);
        cluster.await_settled();
        let mut client = cluster.client(1);
        for nth in 0..KEYS {
            let reply = client.run(&format!("JSON.GET {nth}")).unwrap();
            assert!(reply == Value::bulk(document(nth, 2)), "{nth}: {:.99}", reply.text());
        }
    }
}
