//! A real process whose page file is damaged. `src/simulation/rules/damaged_pages.rs` has clusters.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(60);
const FIELDS: u64 = 8_000;

fn check_fields(client: &mut Client) -> Result<(), String> {
    let reads = (0..FIELDS).map(|nth| vec!["HGET".to_owned(), "hash".to_owned(), nth.to_string()]);
    let replies = client.pipeline(reads).map_err(|why| why.to_string())?;
    for (nth, reply) in (0..).zip(replies) {
        match reply {
            Value::Error(why) => return Err(why),
            value => assert!(value == Value::bulk(noise(nth, 1_000)), "field {nth}"),
        }
    }
    Ok(())
}

/// Inverts a byte of the page file at every `step`.
fn damage_pages(process_id: &str, step: usize) {
    let mut links =
        fs::read_dir(format!("/proc/{process_id}/fd")).unwrap().flatten().map(|it| it.path());
    let is_pages =
        |link: &_| fs::read_link(link).is_ok_and(|it| it.to_string_lossy().contains("/pages"));
    let file = File::options()
        .read(true)
        .write(true)
        .open(links.find(is_pages).expect("a page file"))
        .unwrap();
    for offset in (100..file.metadata().unwrap().len()).step_by(step) {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[!byte[0]], offset).unwrap();
    }
}

#[test]
fn process_outlives_a_bad_block_and_a_ruined_page_file() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 2mb"));
    let mut client = cluster.client(1);
    let write = |nth: u64| {
        vec![b"HSET".to_vec(), b"hash".to_vec(), nth.to_string().into(), noise(nth, 1_000)]
    };
    assert!(
        client.pipeline((0..FIELDS).map(write)).unwrap().iter().all(|it| *it == Value::Integer(1))
    );
    let process_id = client.info("server", "process_id").unwrap();

    damage_pages(&process_id, 100_000);
    check_fields(&mut client).expect("no error on the same connection");

    assert_eq!(client.run("CONFIG SET timeout 777").unwrap(), Value::ok());
    damage_pages(&process_id, 1_000);
    assert!(check_fields(&mut client).is_err(), "the node has not restarted");
    let mut client = until("the node serves again", WITHIN, || {
        let mut client = Client::connect(cluster.address(1)).map_err(|why| why.to_string())?;
        check_fields(&mut client).map(|()| client)
    });
    assert_eq!(client.info("server", "process_id").unwrap(), process_id);
    assert!(client.run("CONFIG GET timeout").unwrap().text().contains("777"));
}
