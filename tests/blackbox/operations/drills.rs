//! Drills: each causes a symptom of `docs/recovery.md`, and then runs only the commands that
//! `kvorum status` prints, until the cluster serves with the data that the manual promises.
//!
//! A drill knows what an operator would: which alternatives are open, such as that a machine is
//! gone, and the words to fill in.

use std::fs;
use std::io::Write;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use crate::support::admin::{await_keyspaces_active, create_keyspace, member_spec};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::disk_delay::{DiskDelay, SYNCS};
use crate::support::filler::noise;
use crate::support::hosts::program;
use crate::support::machine::segments;
use crate::support::poll::until;
use crate::support::volume::Volume;

const WITHIN: Duration = Duration::from_secs(120);

/// Each poll starts a process, and makes every node write a report.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const KEYS: usize = 40;

const FEW_VNODES: &str = "--vnodes 16";

/// An operator at one node.
struct Drill {
    cluster: Cluster,
    at: usize,
    /// The commands that have succeeded.
    done: Vec<String>,
}

fn value_of(prefix: &str, nth: usize) -> Vec<u8> {
    [prefix.as_bytes(), &noise(nth as u64, 200)].concat()
}

impl Drill {
    /// Starts a cluster with these keyspaces, and writes keys with each prefix and without one.
    fn start(options: Options, at: usize, keyspaces: &[&str]) -> Drill {
        let nodes = Vec::from_iter(1..=options.nodes);
        let drill = Drill { cluster: Cluster::with(options), at, done: Vec::new() };
        keyspaces.iter().for_each(|words| create_keyspace(&drill.cluster, 1, words));
        await_keyspaces_active(&drill.cluster, &nodes, keyspaces.len() + 1);
        let prefixes = keyspaces.iter().map(|words| words.split(' ').next().unwrap());
        prefixes.chain([""]).for_each(|prefix| drill.write(prefix));
        drill.await_status("no problem at the start", is_solved);
        drill
    }

    fn call(&self, args: &[&[u8]]) -> Value {
        until("the request is served", WITHIN, || match self.cluster.client(self.at).call(args) {
            Ok(Value::Error(why)) => Err(why),
            reply => reply.map_err(|why| why.to_string()),
        })
    }

    fn write(&self, prefix: &str) {
        for nth in 0..KEYS {
            self.call(&[b"SET", format!("{prefix}{nth}").as_bytes(), &value_of(prefix, nth)]);
        }
    }

    /// The keys with `prefix` that have lost their value. It then checks that all can be written.
    fn lost_keys(&self, prefix: &str) -> Vec<usize> {
        let is_lost = |nth: &usize| {
            let value = self.call(&[b"GET", format!("{prefix}{nth}").as_bytes()]);
            assert!(value.is_nil() || value == Value::bulk(value_of(prefix, *nth)), "{value:?}");
            value.is_nil()
        };
        let lost = (0..KEYS).filter(is_lost).collect();
        self.write(prefix);
        lost
    }

    fn assert_complete(&self, prefixes: &[&str]) {
        for prefix in prefixes {
            assert_eq!(self.lost_keys(prefix), [0; 0], "of {prefix:?}, after {:?}", self.done);
        }
    }

    /// Waits until every replica has every key, so that none is lost with a node.
    fn await_replication(&self) {
        until("the replicas are equal", WITHIN, || {
            let reply = self.cluster.client(self.at).run("KV.DIVERGENCE").unwrap().text();
            if reply.contains("\"keys-differing\"\n:0") { Ok(()) } else { Err(reply) }
        });
    }

    fn poll_status(&self) -> (ExitStatus, String) {
        thread::sleep(POLL_INTERVAL);
        self.cluster.tool(self.at, &["status"])
    }

    fn await_status(&self, what: &str, is_wanted: impl Fn(&str) -> bool) -> String {
        until(what, WITHIN, || {
            let (_, status) = self.poll_status();
            if is_wanted(&status) { Ok(status) } else { Err(status) }
        })
    }

    /// Waits until the status says all of this.
    fn await_symptom(&self, texts: &[&str]) -> String {
        self.await_status("the symptom is shown", |status| {
            texts.iter().all(|text| status.contains(text))
        })
    }

    /// Runs the first printed step that has new commands which `choose` accepts, again and again,
    /// until no problem is left. `choose` fills in the words in capitals.
    fn follow(&mut self, choose: impl Fn(&str) -> Option<String>) {
        until("the problems are solved", WITHIN, || {
            let (exit, status) = self.poll_status();
            if exit.success() && is_solved(&status) {
                return Ok(());
            }
            let commands = |step: &str| -> Vec<String> {
                let printed = step.lines().filter_map(|line| line.trim_start().strip_prefix("$ "));
                printed.filter_map(&choose).filter(|one| !self.has_done(one)).collect()
            };
            let next = status.split("\n  - ").map(commands).find(|step| !step.is_empty());
            for command in next.unwrap_or_default() {
                self.run(&command).map_err(|output| format!("{command}: {output}\n{status}"))?;
                self.done.push(command);
            }
            Err(format!("after {:?}:\n{status}", self.done))
        });
    }

    /// A node that is just starting is still unreachable, and may be told another one to join.
    fn has_done(&self, command: &str) -> bool {
        self.done.iter().any(|done| done.split(" --join").next() == command.split(" --join").next())
    }

    /// Follows the commands that contain one of `words`.
    fn follow_only(&mut self, words: &[&str]) {
        self.follow(|line| words.iter().any(|word| line.contains(word)).then(|| line.to_owned()));
    }

    /// Runs a command in a shell. The settings of a node, its `FILE`, are those of the test cluster.
    fn run(&mut self, command: &str) -> Result<(), String> {
        if let Some(rest) = command.strip_prefix("kvorum server --config FILE --node-id ") {
            let words = Vec::from_iter(rest.split(' '));
            let node = words[0].parse().unwrap();
            if self.cluster.is_started(node) {
                self.cluster.terminate(node);
            }
            self.cluster.launch_with(node, &words[1..]);
            return Ok(());
        }
        let mut shell = Command::new("bash");
        shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        shell.env("PROGRAM", program().get_program());
        shell.arg("-c").arg(format!(r#"kvorum() {{ "$PROGRAM" "$@"; }}; {command}"#));
        let output = shell.output().expect("bash starts");
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() { Ok(()) } else { Err(printed) }
    }

    /// Asserts that the commands contained these words, one each, in this order.
    fn assert_done(&self, words: &[&str]) {
        let is_right = self.done.len() == words.len()
            && self.done.iter().zip(words).all(|(command, word)| command.contains(word));
        assert!(is_right, "{:?}", self.done);
    }
}

/// The machine that runs the tests may be short of space or memory, and some drills have or leave one
/// node.
fn is_solved(status: &str) -> bool {
    let is_problem =
        |line: &&str| ["CRITICAL: ", "WARNING: ", "INFO: "].iter().any(|it| line.starts_with(it));
    let is_alone =
        status.lines().filter(|line| line.contains(" 127.0.0.1:") && line.starts_with('│')).count()
            == 1;
    let of_one_node = ["has one copy", "tells clients that it is a Redis Cluster"];
    let is_tolerated = |line: &str| {
        line.contains(" is nearly ") || is_alone && of_one_node.iter().any(|it| line.contains(it))
    };
    let mut problems = status.lines().filter(is_problem).peekable();
    (problems.peek().is_some() || status.ends_with("\nno problems\n")) && problems.all(is_tolerated)
}

fn options(nodes: usize) -> Options {
    Options::new(nodes, 3, 1, 2).together().args(FEW_VNODES)
}

#[test]
fn deleted_data_returns_although_its_restore_breaks_off() {
    let mut drill = Drill::start(options(1), 1, &[]);
    let set = |nth| vec![b"SET".to_vec(), format!("big:{nth}").into_bytes(), noise(nth, 10_000)];
    drill.cluster.client(1).pipeline((0..300).map(set)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    assert!(drill.cluster.tool(1, &["backup", &file]).0.success());
    drill.call(&[b"FLUSHALL"]);

    let (bytes, port) = (fs::read(&file).unwrap(), drill.cluster.address(1).port().to_string());
    let mut restore = program();
    restore.args(["restore", "-", "--port", &port]).stdin(Stdio::piped()).stderr(Stdio::null());
    let mut restore = restore.stdout(Stdio::null()).spawn().unwrap();
    restore.stdin.take().unwrap().write_all(&bytes[..bytes.len() * 2 / 3]).unwrap();
    assert!(!restore.wait().unwrap().success());

    drill.await_symptom(&["CRITICAL: A restore is running, or has broken off."]);
    drill.follow(|line| line.starts_with("kvorum restore -").then(|| format!("{line} <{file}")));
    drill.assert_done(&["kvorum restore"]);
    assert_eq!(drill.call(&[b"DBSIZE"]), Value::Integer(300 + KEYS as i64));
    drill.assert_complete(&[""]);
}

#[test]
fn node_that_lost_its_disk_is_refilled() {
    let mut drill = Drill::start(options(3), 2, &["bank: LEVEL linear"]);
    drill.cluster.kill_and_wipe(1);
    drill.await_symptom(&["WARNING: n1 is unreachable.", "Keys have fewer replicas"]);
    drill.follow_only(&["kvorum server"]);
    drill.assert_done(&["--node-id 1"]);
    drill.cluster.kill(2);
    drill.at = 1;
    drill.assert_complete(&["", "bank:"]);
}

#[test]
fn node_that_is_gone_is_replaced() {
    let mut drill = Drill::start(options(3).joiners(1), 1, &["bank: LEVEL linear"]);
    drill.cluster.kill_and_wipe(3);
    drill.await_symptom(&["n3 is unreachable."]);
    let new = member_spec(&drill.cluster, 4);
    drill.cluster.join();
    drill.follow(|line| {
        let is_possible = line.contains("replace n3") || line.contains("--node-id 4");
        is_possible.then(|| line.replace("n4=HOST:PORT", &new))
    });
    drill.assert_done(&["replace n3 n4=", "--node-id 4"]);
    drill.cluster.kill(1);
    drill.at = 4;
    drill.assert_complete(&["", "bank:"]);
}

#[test]
fn survivor_of_the_voters_continues_alone() {
    let mut drill = Drill::start(options(3), 3, &[]);
    drill.await_replication();
    [1, 2].into_iter().for_each(|node| drill.cluster.kill_and_wipe(node));
    let status = drill.await_symptom(&[
        "The majority of the voters is lost: n1 n2 are unreachable, 2 of 3.",
        "Writes fail in the default keyspace.",
    ]);
    assert!(!status.contains("cluster commit"), "{status}");
    let (_, status) = drill.cluster.tool(3, &["cluster", "status"]);
    assert!(status.contains("$ kvorum cluster abandon n1 n2 --forever"), "{status}");
    let effect = until("the dry run is accepted", WITHIN, || {
        let (exit, output) = drill.cluster.tool(3, &["cluster", "abandon", "n1", "n2"]);
        if exit.success() { Ok(output) } else { Err(output) }
    });
    assert!(effect.contains("falls from N=3 R=1 W=2 to N=1 R=1 W=1"), "{effect}");
    drill.follow_only(&["kvorum cluster"]);
    drill.assert_done(&["abandon n1 n2 --port", "abandon n1 n2 --forever"]);
    drill.await_symptom(&["WARNING: Each key has one copy, although N is 3."]);
    drill.assert_complete(&[""]);
}

#[test]
fn linear_keyspace_continues_from_its_last_replica() {
    let mut drill = Drill::start(options(3), 3, &["bank: LEVEL linear"]);
    until("n3 has the whole log", WITHIN, || {
        let last = |node| {
            let line = drill.cluster.client(node).info("linear", "linear_group0").unwrap();
            line.split(',').find(|field| field.starts_with("last_index=")).map(str::to_owned)
        };
        if last(1) == last(3) && last(2) == last(3) {
            Ok(())
        } else {
            Err(format!("{:?}", last(3)))
        }
    });
    drill.await_replication();
    [1, 2].into_iter().for_each(|node| drill.cluster.kill_and_wipe(node));
    drill.await_symptom(&["The majority of keyspace \"bank:\" (level linear) is lost"]);
    let (exit, effect) = drill.cluster.tool(3, &["cluster", "recover", "--dry-run"]);
    assert!(
        exit.success() && effect.contains("newest log on n3, without asking n1 n2"),
        "{effect}"
    );
    drill.await_symptom(&["Reads and writes fail in keyspace \"bank:\""]);
    drill.follow_only(&["kvorum server", "cluster recover"]);
    drill.assert_done(&["cluster recover", "--node-id 1", "--node-id 2"]);
    drill.assert_complete(&["", "bank:"]);
}

#[test]
fn member_that_never_returns_from_a_power_cut_is_given_up() {
    let options = Options::new(3, 3, 2, 2).args(FEW_VNODES).on_machines().joiners(1);
    let mut drill = Drill::start(options, 1, &[]);
    // The manual promises what was synced.
    let mut client = drill.cluster.client(1);
    drill.await_replication();
    assert_eq!(client.run("SET last write").unwrap(), Value::ok());
    assert_eq!(client.run("WAITAOF 1 2 0").unwrap().error_code(), None);
    (1..=3).for_each(|node| drill.cluster.freeze_unnoticed(node));
    (1..=3).for_each(|node| drill.cluster.cut_power(node));
    [1, 3].into_iter().for_each(|node| drill.cluster.launch(node));
    drill.await_symptom(&["n1 is not ready: it waits for n2", "n3 waits too."]);
    let new = member_spec(&drill.cluster, 4);
    drill.cluster.join();
    drill.follow(|line| {
        let is_possible =
            ["give-up", "replace n2", "--node-id 4"].iter().any(|it| line.contains(it));
        is_possible.then(|| line.replace("n4=HOST:PORT", &new))
    });
    drill.assert_done(&["give-up n2", "replace n2 n4=", "--node-id 4"]);
    drill.assert_complete(&[""]);
}

#[test]
fn full_memory_and_a_reached_disk_limit_are_raised() {
    let mut drill = Drill::start(options(3), 3, &[]);
    let set = |nth| vec!["SET".to_owned(), format!("small:{nth}"), "x".to_owned()];
    drill.cluster.client(1).pipeline((0..5_000).map(set)).unwrap();
    for (setting, limit) in [("maxmemory", "100kb"), ("maxdisk", "200kb")] {
        for node in 1..=3 {
            let set = format!("CONFIG SET {setting} {limit}");
            assert_eq!(drill.cluster.client(node).run(&set).unwrap(), Value::ok());
        }
        let summary = format!("CRITICAL: The data of n1 has reached {setting}");
        drill.await_symptom(&[&summary, "Writes fail in the default keyspace."]);
        assert_eq!(drill.cluster.client(3).run("SET k v").unwrap().error_code(), Some("OOM"));
        drill.follow_only(&[setting]);
        drill.assert_complete(&[""]);
    }
}

#[test]
#[cfg_attr(feature = "portable", ignore = "without reserved space, a full disk closes connections")]
fn full_disk_is_named_and_serves_once_it_has_space() {
    let volume = Volume::mount(40);
    let options = options(1).args(&format!("{FEW_VNODES} --threads 2 --segment-size 1mb"));
    let mut drill = Drill::start(options.data_root(&volume.path()), 1, &[]);
    volume.fill();
    let mut client = drill.cluster.client(1);
    until("writes are rejected", WITHIN, || {
        match client.call(&[&b"SET"[..], b"filler", &noise(1, 500_000)]).unwrap() {
            reply if reply.error_code() == Some("MISCONF") => Ok(()),
            reply => Err(reply.text()),
        }
    });
    drill.await_symptom(&["CRITICAL: ", "n1", "Free or add space", "BGREWRITEAOF"]);
    volume.unfill();
    drill.follow_only(&["BGREWRITEAOF"]);
    drill.assert_complete(&[""]);
}

#[test]
fn stalled_disk_is_replaced() {
    let options = options(3).on_machines().args(&format!("{FEW_VNODES} --disk-stall-timeout 2"));
    let mut drill = Drill::start(options, 2, &[]);
    drill.cluster.machine(1).set_disk_delay(DiskDelay::hang(SYNCS));
    drill.call(&[b"SET", b"needs", b"a sync"]);
    let status =
        drill.await_symptom(&["CRITICAL: The disk of n1 has stalled.", "replace the disk"]);
    assert!(!status.contains("n1 is unreachable"), "{status}");
    drill.cluster.kill_and_wipe(1);
    drill.cluster.machine(1).set_disk_delay(DiskDelay::default());
    drill.follow_only(&["kvorum server"]);
    drill.assert_done(&["--node-id 1"]);
    drill.at = 1;
    drill.assert_complete(&[""]);
}

#[test]
fn damaged_log_serves_all_but_the_damaged_record() {
    let mut drill = Drill::start(options(1), 1, &[]);
    assert!(drill.cluster.terminate(1).success());
    let victim = value_of("", 7);
    for path in segments(&drill.cluster.data_dir(1)) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(victim.len()).position(|window| window == victim) {
            bytes[at + 100] ^= 0x10;
            fs::remove_file(path.with_extension("par")).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
    drill.cluster.launch(1);
    drill.await_symptom(&["CRITICAL: The log of n1 is damaged", "a part of the default keyspace"]);
    drill.follow_only(&["kvorum server"]);
    drill.assert_done(&["--accept-damage yes"]);
    assert_eq!(drill.lost_keys(""), [7]);
}

#[test]
fn lost_home_region_leaves_all_but_the_keys_that_only_it_stored() {
    let keyspaces = ["bank: LEVEL linear", "stock: LEVEL quorum", "user: REGIONS eu"];
    let mut drill = Drill::start(options(6).regions("eu eu eu us us us"), 4, &keyspaces);
    drill.await_replication();
    until("the linear replica in us has the whole log", WITHIN, || {
        let lines = (1..=3).map(|node| drill.cluster.client(node).info("linear", "linear_group0"));
        let lines: Vec<String> = lines.map(Result::unwrap).collect();
        let is_replicated =
            |line: &String| line.contains("role=leader") && line.contains(",lag=0,");
        if lines.iter().any(is_replicated) { Ok(()) } else { Err(format!("{lines:?}")) }
    });
    (1..=3).for_each(|node| drill.cluster.kill_and_wipe(node));
    let status = drill.await_symptom(&[
        "CRITICAL: Region eu is down: n1 n2 n3 are unreachable.\n  Reads and writes fail in \
         keyspace \"bank:\", keyspace \"stock:\", keyspace \"user:\".\n",
        "The majority of the voters is lost",
    ]);
    assert!(!status.contains("cluster commit"), "{status}");
    drill.follow_only(&["kvorum cluster", "kvorum keyspace"]);
    for word in ["abandon n1 n2 n3 --forever", "recover", "region remove eu", "drop user:"] {
        assert!(drill.done.iter().any(|command| command.contains(word)), "{:?}", drill.done);
    }
    drill.assert_complete(&["", "bank:", "stock:"]);
    assert_eq!(drill.lost_keys("user:").len(), KEYS);
}
