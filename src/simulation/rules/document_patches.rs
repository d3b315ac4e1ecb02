//! Edits of long documents are logged and replicated as patches, and mean the same as whole writes.

use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::platform::{PREVIOUS_RELEASE_ON, thread};
use crate::simulation::seeds::simulate;
use crate::support::admin::create_keyspace;
use crate::support::client::{Client, Value, pairs};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::{EVENTUAL, Level, SETUPS, WITHIN, random_text, run, settle, start};

/// Longer than a patched document stays uncompressed and indexed.
const REST: Duration = Duration::from_secs(15);

fn point() -> Json {
    json!({"at": [fastrand::u32(..), 7], "note": random_text(20), "unit": "truck \"17\""})
}

fn track(points: usize) -> Json {
    json!({"count": 0, "points": Vec::from_iter((0..points).map(|_| point())), "tags": {"a": 1}})
}

/// Changes `model`, and returns the command that does the same to the document at `key`.
fn random_edit(key: &str, model: &mut Json) -> Vec<String> {
    let (new, tag) = (point(), format!("t{}", fastrand::u8(..9)));
    let points = model["points"].as_array_mut().unwrap();
    let at = fastrand::usize(..points.len());
    let (name, path, rest) = match fastrand::u8(..9) {
        0 | 1 => {
            points.push(new.clone());
            ("ARRAPPEND", "$.points".into(), vec![new])
        }
        2 => {
            points.insert(at, new.clone());
            ("ARRINSERT", "$.points".into(), vec![at.into(), new])
        }
        3 => {
            points.remove(at);
            ("ARRPOP", "$.points".into(), vec![at.into()])
        }
        4 => {
            points[at]["note"] = tag.clone().into();
            (
                "SET",
                format!("$.points[?(@.at[*] == {})].note", points[at]["at"][0]),
                vec![tag.into()],
            )
        }
        5 => {
            model["tags"][&tag] = new.clone();
            ("MERGE", "$".into(), vec![json!({"tags": {tag: new}})])
        }
        6 => {
            model["tags"].as_object_mut().unwrap().remove(&tag);
            ("DEL", format!("$.tags.{tag}"), vec![])
        }
        _ => {
            model["count"] = (model["count"].as_u64().unwrap() + 7).into();
            ("NUMINCRBY", "$.count".into(), vec![7.into()])
        }
    };
    [format!("JSON.{name}"), key.into(), path]
        .into_iter()
        .chain(rest.iter().map(Json::to_string))
        .collect()
}

/// Repeats a request for as long as nothing was done.
fn call(client: &mut Client, words: &[String]) -> Value {
    until(&words[0], WITHIN, || match client.call(words).expect("open") {
        reply if reply.is_rejection() => Err(reply.text()),
        Value::Error(why) => panic!("{words:?}: {why}"),
        reply => Ok(reply),
    })
}

fn set(cluster: &Cluster, key: &str, document: &Json) {
    call(
        &mut cluster.client(1),
        &["JSON.SET".into(), key.into(), "$".into(), document.to_string()],
    );
}

fn parsed(reply: &Value) -> Json {
    serde_json::from_slice(reply.last_string().expect("a document")).unwrap()
}

fn number(cluster: &Cluster, node: usize, section: &str, field: &str) -> u64 {
    cluster.client(node).info(section, field).unwrap().parse().unwrap()
}

/// Waits until each node itself has these concurrent documents.
fn await_documents(cluster: &Cluster, nodes: usize, key: &str, expected: &[&Json]) {
    for node in 1..=nodes {
        let mut client = cluster.client(node);
        client.run("READONLY").unwrap();
        until("the replica has the documents", WITHIN, || {
            let fields = pairs(&call(&mut client, &["KV.GET".into(), key.into()]));
            let Value::Array(texts) = &fields["values"] else { panic!("{fields:?}") };
            let are_equal = texts.iter().map(parsed).eq(expected.iter().copied().cloned());
            are_equal.then_some(()).ok_or(format!("n{node} has {} of {key}", texts.len()))
        });
    }
}

#[test]
fn edits_match_the_model_through_restarts_rests_and_spilling() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let mut cluster = level.start(nodes, "--segment-size 1mb --fsync always");
            let mut models = Vec::from_iter((0..4).map(|nth| (format!("track{nth}"), track(200))));
            models.iter().for_each(|(key, model)| set(&cluster, key, model));
            let mut events = [0, 1, 2, 3, 4, 5];
            fastrand::shuffle(&mut events);
            for event in events {
                let mut client = cluster.client(fastrand::usize(1..=nodes));
                for _ in 0..25 {
                    let (key, model) = &mut models[fastrand::usize(..4)];
                    call(&mut client, &random_edit(key, model));
                    let get = ["JSON.GET", key, ".points[-1]"].map(String::from);
                    let last = model["points"].as_array().unwrap().last().unwrap();
                    assert_eq!(&parsed(&call(&mut client, &get)), last, "{nodes} {level:?}");
                }
                let node = fastrand::usize(1..=nodes);
                match event {
                    0 => thread::sleep(REST),
                    1 => _ = run(&cluster, node, "BGREWRITEAOF"),
                    2 => {
                        run(&cluster, node, "CONFIG SET maxmemory 1");
                        until("the documents are cold", WITHIN, || {
                            let hot = number(&cluster, node, "memory", "hot_keys");
                            if hot == 0 { Ok(()) } else { Err(format!("{hot} are not")) }
                        });
                        run(&cluster, node, "CONFIG SET maxmemory 64mb");
                    }
                    3 if nodes > 1 => {
                        cluster.kill(node);
                        settle();
                        let (key, model) = &mut models[0];
                        call(&mut cluster.client(node % 3 + 1), &random_edit(key, model));
                        cluster.restart(node);
                    }
                    _ => {
                        (1..=nodes).for_each(|node| cluster.kill(node));
                        (1..=nodes).for_each(|node| cluster.launch(node));
                        cluster.await_all();
                    }
                }
                settle();
            }
            for (key, model) in &models {
                assert!(parsed(&run(&cluster, nodes, &format!("JSON.GET {key}"))) == *model);
                if level != Level::Linear {
                    await_documents(&cluster, nodes, key, &[model]);
                }
            }
        }
    });
}

/// The most bytes that a node logs for an edit of the document `k`, on average.
fn logged_per_edit(cluster: &Cluster, nodes: usize, model: &mut Json) -> u64 {
    let sizes = || {
        Vec::from_iter((1..=nodes).map(|it| number(cluster, it, "persistence", "aof_current_size")))
    };
    let (before, mut client) = (sizes(), cluster.client(nodes));
    (0..40).for_each(|_| _ = call(&mut client, &random_edit("k", model)));
    thread::sleep(Duration::from_secs(1));
    sizes().iter().zip(before).map(|(after, before)| (after - before) / 40).max().unwrap()
}

#[test]
fn edit_logs_little_and_the_document_is_compressed_once_it_rests() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let (cluster, mut model) = (level.start(nodes, ""), track(2_000));
            set(&cluster, "k", &model);
            settle();
            let (size, coordinator) =
                (model.to_string().len() as u64, level.coordinator(&cluster, nodes));
            let memory = || number(&cluster, coordinator, "memory", "used_memory_dataset");
            let at_rest = memory();
            run(&cluster, coordinator, "JSON.GET k $.count");
            assert!(memory() > at_rest + size, "the open document counts");
            let logged = logged_per_edit(&cluster, nodes, &mut model);
            assert!(logged < 500, "{nodes} {level:?}: {logged}");
            thread::sleep(REST);
            assert!(memory() < at_rest + size / 4, "{} after {at_rest}", memory());
        }
    });
}

#[test]
fn edits_of_compressed_documents_stay_within_the_limits() {
    simulate(|| {
        let document = json!({"count": 0, "lines": vec!["all work and no play"; 10_000]});
        for nodes in [1, 3] {
            for limit in ["--maxmemory 8mb --maxmemory-policy allkeys-lru", "--maxdisk 32mb"] {
                let cluster = Level::Eventual.start(nodes, limit);
                let keys = Vec::from_iter((0..60).map(|nth| format!("k{nth}")));
                keys.iter().for_each(|key| set(&cluster, key, &document));
                settle();
                for key in &keys {
                    let reply = run(&cluster, 1, &format!("JSON.NUMINCRBY {key} .count 1"));
                    assert_eq!(parsed(&reply), 1);
                }
                settle();
                for node in 1..=nodes {
                    assert!(number(&cluster, node, "memory", "used_memory") < 6 << 20, "{limit}");
                    assert_eq!(run(&cluster, node, "DBSIZE"), Value::Integer(60), "{limit}");
                }
            }
        }
    });
}

#[test]
fn document_that_a_repair_brings_uncompressed_is_compressed_later() {
    simulate(|| {
        let mut cluster = start(3, EVENTUAL, "");
        set(&cluster, "k", &json!({"count": 0, "lines": vec!["all work and no play"; 10_000]}));
        cluster.kill_and_wipe(3);
        settle();
        run(&cluster, 1, "JSON.NUMINCRBY k .count 1");
        cluster.restart(3);
        thread::sleep(REST);
        let size = number(&cluster, 3, "memory", "used_memory_dataset");
        assert!((1..20_000).contains(&size), "{size}");
    });
}

#[test]
fn patches_that_move_much_text_make_the_log_grow() {
    simulate(|| {
        let cluster = Level::Eventual.start(1, "");
        set(&cluster, "k", &json!({"log": [], "text": random_text(1_000_000)}));
        settle();
        let logged = || number(&cluster, 1, "persistence", "aof_current_size");
        let before = logged();
        let appends = (0..4_096).map(|_| vec!["JSON.ARRAPPEND", "k", ".log", "1"]);
        cluster.client(1).pipeline(appends).unwrap();
        thread::sleep(Duration::from_secs(2));
        assert!((1_000_000..1_500_000).contains(&(logged() - before)));
    });
}

#[test]
fn concurrent_edits_of_a_long_document_are_siblings() {
    simulate(|| {
        let (cluster, mut left) = (start(3, (3, 1, 1), ""), track(200));
        set(&cluster, "k", &left);
        await_documents(&cluster, 3, "k", &[&left]);
        let mut right = left.clone();
        cluster.partition(&[1], &[2, 3]);
        settle();
        (0..10).for_each(|_| _ = call(&mut cluster.client(1), &random_edit("k", &mut left)));
        (0..10).for_each(|_| _ = call(&mut cluster.client(2), &random_edit("k", &mut right)));
        cluster.heal();
        await_documents(&cluster, 3, "k", &[&left, &right]);
        settle();
        (0..10).for_each(|_| _ = call(&mut cluster.client(3), &random_edit("k", &mut right)));
        await_documents(&cluster, 3, "k", &[&right]);
    });
}

#[test]
fn patches_wait_for_the_last_upgrade_which_is_then_final() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![3]);
        let (mut cluster, mut model) = (start(3, EVENTUAL, ""), track(200));
        set(&cluster, "k", &model);
        assert!(logged_per_edit(&cluster, 3, &mut model) > 4_000);
        cluster.kill(3);
        settle();
        assert!(logged_per_edit(&cluster, 2, &mut model) > 4_000);
        cluster.set_previous_release(3, false);
        cluster.restart(3);
        await_documents(&cluster, 3, "k", &[&model]);
        settle();
        assert!(logged_per_edit(&cluster, 3, &mut model) < 500);
        assert_eq!(count_finished(&cluster), 3);

        cluster.kill_and_wipe(3);
        cluster.set_previous_release(3, true);
        cluster.launch(3);
        settle();
        assert!(cluster.log_text(1).contains("n3 runs 0.3.0, which cannot link with n1"));
        assert_eq!(number(&cluster, 1, "peers", "connected_peers"), 1);
    });
}

fn count_finished(cluster: &Cluster) -> usize {
    let is_finished =
        |&node: &usize| cluster.read_file(node, "life").unwrap().starts_with(b"kvorum-life 5");
    (1..=3).filter(is_finished).count()
}

fn restart_as(cluster: &mut Cluster, node: usize, is_previous: bool) {
    cluster.kill(node);
    cluster.set_previous_release(node, is_previous);
    cluster.restart(node);
    settle();
}

#[test]
fn one_member_holds_an_upgrade_open_until_it_lets_go() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![2, 3]);
        let (mut cluster, mut model) = (start(3, EVENTUAL, ""), track(200));
        set(&cluster, "k", &model);
        assert_eq!(run(&cluster, 1, "CONFIG SET hold-upgrade yes"), Value::ok());
        create_keyspace(&cluster, 1, "l: LEVEL linear");
        // The second round is a rollback of both, and the third their upgrade again.
        for is_previous in [false, true, false] {
            [2, 3].into_iter().for_each(|node| restart_as(&mut cluster, node, is_previous));
            assert!(logged_per_edit(&cluster, 3, &mut model) > 4_000);
            await_documents(&cluster, 3, "k", &[&model]);
            assert_eq!(count_finished(&cluster), 0);
        }
        assert!(run(&cluster, 2, "KV.DIAGNOSE").text().contains("n1 holds the upgrade open"));
        let reply = cluster.client(2).run("KV.KEYSPACE CREATE m: WITH l:").unwrap().text();
        assert!(reply.contains("needs a finished upgrade"), "{reply}");

        let plan = run(&cluster, 2, "KV.CLUSTER PLAN REMOVE n1").text();
        assert!(plan.contains("the upgrade would become final"), "{plan}");

        assert_eq!(run(&cluster, 1, "CONFIG SET hold-upgrade no"), Value::ok());
        settle();
        assert_eq!(count_finished(&cluster), 3);
        assert_eq!(run(&cluster, 1, "CONFIG SET hold-upgrade yes"), Value::ok());
        settle();
        assert!(logged_per_edit(&cluster, 3, &mut model) < 500);
        assert!(!run(&cluster, 2, "KV.DIAGNOSE").text().contains("upgrade"));
    });
}

#[test]
fn member_that_returns_with_a_hold_has_withdrawn_its_consent() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![3]);
        let mut cluster = start(3, EVENTUAL, "");
        set(&cluster, "k", &track(200));
        cluster.kill(1);
        restart_as(&mut cluster, 3, false);
        cluster.add_args(&["--hold-upgrade", "yes"]);
        cluster.restart(1);
        settle();
        assert_eq!(count_finished(&cluster), 0);
    });
}

/// Alone, a node takes the final step at once.
#[test]
fn node_that_has_run_alone_ends_no_hold() {
    simulate(|| {
        PREVIOUS_RELEASE_ON.set(vec![3]);
        let (mut cluster, mut model) = (start(3, EVENTUAL, ""), track(200));
        set(&cluster, "k", &model);
        assert_eq!(run(&cluster, 2, "CONFIG SET hold-upgrade yes"), Value::ok());
        restart_as(&mut cluster, 3, false);
        assert!(cluster.terminate(1).success());
        let life = String::from_utf8(cluster.read_file(1, "life").unwrap()).unwrap();
        let lines = life.split_inclusive('\n').filter(|line| !line.starts_with("check "));
        let life = String::from_iter(lines).replace("kvorum-life 4", "kvorum-life 5");
        cluster.write_file(1, "life", life.as_bytes());
        cluster.restart(1);
        settle();
        assert!(logged_per_edit(&cluster, 3, &mut model) > 4_000);
        assert_eq!(count_finished(&cluster), 1);
        let status = run(&cluster, 3, "KV.DIAGNOSE").text();
        assert!(status.contains("for n1 only with an empty data directory"), "{status}");
    });
}
