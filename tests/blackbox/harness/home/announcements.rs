//! With `HOME any`, a client that learns of another region's write must be able to read it.

use crate::harness::nodes::Nodes;
use crate::harness::{PREFIX, WITHIN, eventually};
use crate::platform::thread;
use crate::support::client::{Client, Value};

use super::serial::last_reply;

const SCRIPT: &str = "redis.call('SET', KEYS[1], 'new') return redis.call('PUBLISH', KEYS[1], '')";

/// Each way to announce a write of `key`: how to listen for it, and how to make it.
fn announcement(nth: usize, key: &str) -> Option<(String, Vec<Vec<&str>>)> {
    let (set, publish) = (vec!["SET", key, "new"], vec!["PUBLISH", key, ""]);
    Some(match nth {
        0 => (format!("SUBSCRIBE {key}"), vec![set, publish]),
        1 => (format!("SSUBSCRIBE {key}"), vec![set, vec!["SPUBLISH", key, ""]]),
        2 => (format!("PSUBSCRIBE {key}*"), vec![vec!["MULTI"], publish, set, vec!["EXEC"]]),
        3 => (format!("SUBSCRIBE {key}"), vec![vec!["EVAL", SCRIPT, "1", key]]),
        4 => (format!("SUBSCRIBE __keyspace@0__:{key}"), vec![set]),
        5 => (format!("CLIENT TRACKING ON BCAST PREFIX {key}"), vec![set]),
        _ => return None,
    })
}

/// Listens at the node `reader`, calls `delay`, and announces writes at `writer` in every way.
/// Returns how many reads were judged.
pub(super) fn check(
    nodes: &Nodes,
    name: &str,
    (writer, reader): (usize, usize),
    delay: impl FnOnce() -> Result<(), String>,
) -> Result<u64, String> {
    let address = nodes.client_addresses().into_iter().find(|it| it.0 == reader).expect("a node").1;
    let connect = || Client::connect_within(address, WITHIN).map_err(|why| why.to_string());
    let keys = (0..).take_while(|&nth| announcement(nth, "").is_some());
    let keys: Vec<String> = keys.map(|nth| format!("{PREFIX}{name}:announced:{nth}")).collect();
    let ways =
        || keys.iter().enumerate().filter_map(|(nth, key)| Some((key, announcement(nth, key)?)));
    nodes.request(writer, "CONFIG SET notify-keyspace-events K$")?;
    thread::scope(|scope| {
        let mut listeners = Vec::new();
        for (key, (listen, _)) in ways() {
            let (mut listener, mut client) = (connect()?, connect()?);
            last_reply(&mut listener, vec![vec!["HELLO", "3"], listen.split(' ').collect()])?;
            listeners.push(scope.spawn(move || {
                let push = listener.receive().map_err(|why| format!("{listen}: {why}"))?;
                let read =
                    || last_reply(&mut client, vec![vec!["GET", key]])?.ok_or("rejected".into());
                match eventually("the read is served", WITHIN, read)? {
                    value if value == Value::bulk("new") => Ok(1),
                    value => Err(format!("n{reader}: {key} is {value:?} after {:?}", push.lines())),
                }
            }));
        }
        delay()?;
        for (key, (_, commands)) in ways() {
            last_reply(&mut nodes.connect(writer)?, commands)?
                .ok_or(format!("{key} was refused"))?;
        }
        listeners.into_iter().map(|listener| listener.join().expect("no client panics")).sum()
    })
}
