//! Short transactions and scripts that log long values again keep to the limits of disk and memory.

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::memory_limits::info_field;
use super::{
    EVENTUAL, Level, QUORUM, ROUND_TRIP, WITHIN, random_text, run, run_each, settle, start,
};

const KEYS: usize = 40;
const VALUE_SIZE: usize = 100_000;

/// Runs `commands` for each key, whose number stands in place of `#`, in one transaction.
fn exec_each(cluster: &Cluster, node: usize, commands: &str) -> Value {
    let mut client = cluster.client(node);
    client.run("MULTI").unwrap();
    for nth in 0..KEYS {
        for words in commands.split(';') {
            client.run(&words.replace('#', &nth.to_string())).unwrap();
        }
    }
    client.run("EXEC").expect("a reply")
}

#[test]
fn txn_whose_values_exceed_the_free_space_changes_nothing() {
    simulate(|| {
        for (level, args) in [(EVENTUAL, ""), (QUORUM, "--maxmemory 3mb")] {
            let cluster = &start(3, level, &format!("--segment-size 1mb {args}"));
            let value = random_text(VALUE_SIZE);
            run_each(cluster, 1, 0..KEYS, &format!("SET key:# {value}"));
            run_each(cluster, 1, 0..KEYS, &format!("RPUSH list {value}"));
            run(cluster, 1, &format!("SADD set {value}"));
            run(cluster, 1, "RPUSH ids 0 1");
            settle();
            cluster.set_disk_space(1, Some(2 << 20));
            for commands in [
                "SORT ids GET key:* STORE new:#",
                "EVAL redis.call('copy',unpack(KEYS)) 2 key:0 new;COPY new new:#",
                "RENAME key:# new:#",
                "COPY key:0 new:#",
                "EXPIRE key:# 1000",
                "LMOVE list new LEFT LEFT",
                "SINTERSTORE new:# set set",
                "RENAME key:0 new;RENAME new key:0",
            ] {
                for node in [1, 2] {
                    let reply = exec_each(cluster, node, commands);
                    assert!(reply.text().contains("MISCONF"), "{commands}: {reply:?}");
                }
            }
            let script = "for _, key in ipairs(KEYS) do redis.call('EXPIRE', key, 1000) end";
            let mut eval = vec!["EVAL".to_owned(), script.to_owned(), KEYS.to_string()];
            eval.extend((0..KEYS).map(|nth| format!("key:{nth}")));
            assert_eq!(cluster.client(1).call(&eval).unwrap().error_code(), Some("MISCONF"));

            assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS as i64 + 3));
            assert_eq!(run(cluster, 1, "TTL key:0"), Value::Integer(-1));
            assert_eq!(run(cluster, 1, "GET key:0"), Value::bulk(&value));
            for commands in ["PERSIST key:#", "SDIFFSTORE new set set", "EXPIRE key:# 0"] {
                let reply = exec_each(cluster, 2, commands);
                assert!(matches!(reply, Value::Array(_)), "{commands}: {reply:?}");
            }
            assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(3));
        }
    });
}

/// Its records would fit, but its values could not leave memory again.
#[test]
fn txn_that_edits_more_cold_values_than_the_disk_can_take_is_refused() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "--segment-size 1mb --maxmemory 4mb");
        run_each(cluster, 1, 0..KEYS, &format!("SET key:# {}", random_text(6 * VALUE_SIZE)));
        settle();
        cluster.set_disk_space(1, Some(2 << 20));
        let reply = exec_each(cluster, 1, "APPEND key:# x");
        assert!(reply.text().contains("MISCONF"), "{reply:?}");
        assert_eq!(exec_each(cluster, 1, "SET key:# x"), Value::Array(vec![Value::ok(); KEYS]));
    });
}

/// A script may write 16 MB on each shard, and the disk has space for those of one.
#[test]
fn scripts_across_shards_that_may_exceed_the_free_space_together_are_refused() {
    simulate(|| {
        let args = "--level linear --vnodes 4 --segment-size 1mb --maxmemory 64mb";
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).args(args));
        let script = "EVAL redis.call('SET',KEYS[1],ARGV[1]) 1 key:# v";
        run_each(cluster, 1, 0..KEYS, "SET key:# old");
        (1..=3).for_each(|node| cluster.set_disk_space(node, Some(50 << 20)));
        let reply = exec_each(cluster, 2, script);
        assert!(reply.text().contains("MISCONF"), "{reply:?}");
        assert_eq!(
            exec_each(cluster, 2, "GET key:#"),
            Value::Array(vec![Value::bulk("old"); KEYS])
        );
        (1..=3).for_each(|node| cluster.set_disk_space(node, Some(200 << 20)));
        settle();
        assert!(matches!(exec_each(cluster, 2, script), Value::Array(_)));
    });
}

/// Each shard's part alone would fit.
#[test]
fn txn_across_shards_that_exceeds_the_free_space_is_refused_before_it_is_decided() {
    simulate(|| {
        let args = "--level linear --vnodes 4 --segment-size 1mb --uncertain-closes no";
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).args(args));
        run_each(cluster, 1, 0..KEYS, &format!("SET key:# {}", random_text(VALUE_SIZE)));
        settle();
        (1..=3).for_each(|node| cluster.set_disk_space(node, Some(3 << 20)));
        for commands in [
            "EXPIRE key:# 1000",
            "RENAME key:# new:#",
            "EVAL redis.call('APPEND',KEYS[1],string.rep('x',9e4)) 1 key:#",
        ] {
            let reply = exec_each(cluster, 2, commands);
            assert!(reply.text().contains("MISCONF"), "{commands}: {reply:?}");
        }
        let ttls = exec_each(cluster, 2, "TTL key:#");
        assert_eq!(ttls, Value::Array(vec![Value::Integer(-1); KEYS]));
        let deleted = exec_each(cluster, 2, "EXPIRE key:# 0");
        assert_eq!(deleted, Value::Array(vec![Value::Integer(1); KEYS]));
    });
}

#[test]
fn script_that_rewrites_values_stops_at_its_share_of_maxmemory() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "--maxmemory 64mb");
        for call in ["'EXPIRE', i, 1000", "'RENAME', i, -i"] {
            run_each(cluster, 1, 1..201, &format!("SET # {}", random_text(VALUE_SIZE)));
            let script = format!("for i = 1, 200 do redis.call({call}) end return 'all'");
            let reply = cluster.client(1).call(&["EVAL", &script, "0"]).unwrap();
            assert!(reply.text().contains("has changed too much"), "{call}: {reply:?}");
        }
    });
}

#[test]
fn script_that_meets_a_limit_while_it_moves_elements_is_undone() {
    const ONE_BY_ONE: &str =
        "while true do redis.call('RPUSH', KEYS[2], (redis.call('LPOP', KEYS[1]))) end";
    const AT_ONCE: &str = "return #redis.call('LPOP', KEYS[1], 1000)";
    const CAUGHT: &str = "return redis.pcall('LPOP', KEYS[1], 1000).err and 0";
    simulate(|| {
        for (nodes, level) in [(1, Level::Eventual), (3, Level::Linear)] {
            let cluster = &level.start(nodes, "--maxmemory 64mb");
            let push = format!("RPUSH from #-{}", random_text(VALUE_SIZE));
            let assert_undone = |script: &str, len: i64| {
                let eval = ["EVAL", script, "2", "from", "to"];
                let replies = [
                    cluster.client(nodes).call(&eval).unwrap(),
                    cluster
                        .client(1)
                        .pipeline([vec!["MULTI"], eval.into(), vec!["EXEC"]])
                        .unwrap()
                        .remove(2),
                ];
                assert!(replies.iter().all(|it| it.error_code().is_some()), "{replies:?}");
                assert_eq!(run(cluster, 1, "LLEN from"), Value::Integer(len), "{script}");
                assert_eq!(run(cluster, 1, "EXISTS to"), Value::Integer(0), "{script}");
            };
            run_each(cluster, 1, 0..200, &push);
            [ONE_BY_ONE, AT_ONCE].into_iter().for_each(|script| assert_undone(script, 200));
            run_each(cluster, 1, 0..150, &push);
            assert_undone(CAUGHT, 350);
        }
    });
}

#[test]
fn txn_that_copies_more_than_maxdisk_allows_is_refused() {
    simulate(|| {
        for level in ["", "--level linear"] {
            let cluster = &start(1, (1, 1, 1), &format!("--maxdisk 32mb {level}"));
            run(cluster, 1, &format!("SET key {}", random_text(4 * VALUE_SIZE)));
            let reply = exec_each(cluster, 1, "COPY key new:#");
            assert!(reply.text().contains("'maxdisk'"), "{level}: {reply:?}");
            assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(1));
        }
    });
}

#[test]
fn values_that_a_script_has_edited_on_a_full_disk_are_spilled_once_it_has_space() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "--segment-size 1mb --maxmemory 4mb");
        run_each(cluster, 1, 0..KEYS, &format!("SET # {}", random_text(6 * VALUE_SIZE)));
        // Later changes of the TTL log only that.
        run_each(cluster, 1, 0..KEYS, "EXPIRE # 1000");
        settle();
        cluster.set_disk_space(1, Some(1 << 20));
        let script = format!(
            "redis.call('INCR', 'n') for i = 0, {KEYS} do redis.call('PERSIST', i) end return 1"
        );
        assert_eq!(cluster.client(1).call(&["EVAL", &script, "0"]).unwrap(), Value::Integer(1));
        settle();
        assert!(info_field(cluster, 1, "used_memory") > 10 << 20, "nothing can be spilled");
        cluster.set_disk_space(1, None);
        until("memory returns", WITHIN, || match info_field(cluster, 1, "used_memory") {
            used if used < 5 << 20 => Ok(()),
            used => Err(used.to_string()),
        });
    });
}

#[test]
fn txn_that_reads_cold_values_at_quorum_repairs_nothing() {
    simulate(|| {
        let cluster = &start(3, QUORUM, "--maxmemory 4mb");
        run_each(cluster, 1, 0..KEYS, &format!("SET key:# {}", random_text(6 * VALUE_SIZE)));
        settle();
        assert!(matches!(exec_each(cluster, 1, "GETRANGE key:# 0 1"), Value::Array(_)));
        assert_eq!(info_field(cluster, 1, "read_repairs"), 0);
    });
}

/// Otherwise the group's other clients would wait for all of them.
#[test]
fn pipeline_at_linear_has_only_a_window_of_cold_values_in_flight() {
    simulate(|| {
        let cluster = &start(3, QUORUM, "--level linear --maxmemory 2mb");
        run_each(cluster, 1, 0..100, &format!("SET # {}", random_text(VALUE_SIZE)));
        settle();
        let begun = || info_field(cluster, 3, "total_commands_processed");
        let (mut client, before) = (cluster.client(3), begun());
        cluster.stall(&[1, 2], &[3]);
        (0..100).for_each(|nth| client.send(&["EXPIRE", &nth.to_string(), "999"]).unwrap());
        thread::sleep(ROUND_TRIP);
        assert!((10..50).contains(&(begun() - before)), "{}", begun() - before);
        cluster.heal();
        (0..100).for_each(|_| assert_eq!(client.receive().unwrap(), Value::Integer(1)));
    });
}

/// Otherwise all of them would be admitted before the first has run, and then fill the streams.
#[test]
fn pipeline_at_quorum_begins_only_the_rewrites_that_the_streams_can_take() {
    simulate(|| {
        for words in ["EXPIRE {k}# 999", "COPY {k}# new:#"] {
            let cluster = &start(3, QUORUM, "--maxmemory 4mb");
            run_each(cluster, 1, 0..60, &format!("SET {{k}}# {}", random_text(5 * VALUE_SIZE)));
            settle();
            let begun = || info_field(cluster, 1, "quorum_prechecks");
            let (mut client, before) = (cluster.client(3), begun());
            cluster.stall(&[1], &[2, 3]);
            for words in (0..60).map(|nth| words.replace('#', &nth.to_string())) {
                client.send(&Vec::from_iter(words.split(' '))).unwrap();
            }
            thread::sleep(2 * ROUND_TRIP);
            assert!((1..20).contains(&(begun() - before)), "{words}: {}", begun() - before);
            cluster.heal();
            (0..60).for_each(|_| assert_eq!(client.receive().unwrap(), Value::Integer(1)));
        }
    });
}

/// Its records are short, but a changed value cannot leave memory before the transaction ends.
#[test]
fn txn_that_changes_too_many_cold_values_is_refused_and_a_script_stops() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "--maxmemory 32mb");
        run(cluster, 1, &format!("SET first {}", random_text(70 * VALUE_SIZE)));
        run_each(cluster, 1, 0..KEYS, "COPY first #");
        settle();
        let reply = exec_each(cluster, 1, "SETRANGE # 0 !");
        assert!(reply.text().contains("OOM the transaction would hold"), "{reply:?}");
        assert_ne!(run(cluster, 1, "GETRANGE 0 0 0"), Value::bulk("!"));
        let script = format!("for i = 1, {KEYS} do redis.call('SETRANGE', i - 1, 0, '!') end");
        let reply = cluster.client(1).call(&["EVAL", &script, "0"]).unwrap();
        assert!(reply.text().contains("has changed too much"), "{reply:?}");
    });
}

#[test]
fn script_that_meets_a_limit_is_undone_whatever_it_declares() {
    const EDITS: &str = "redis.call('INCR', 'count') redis.call('SETRANGE', 'long', 7, 'new') \
        redis.call('APPEND', 'long', 'more') redis.call('LPOP', 'queue')";
    const ENDINGS: [&str; 5] = [
        "coroutine.wrap(function() string.rep('x', 1e8) end)()",
        "assert(pcall(string.rep, 'x', 1e8))",
        "return redis.error_reply(select(2, pcall(string.rep, 'x', 1e8)))",
        "for i = 1, 1e9 do redis.call('SET', 'new:' .. i, ARGV[1]) end",
        "local all = {} for i = 1, 1e9 do all[i] = ARGV[1] .. i end",
    ];
    simulate(|| {
        for (nodes, level) in [(1, Level::Eventual), (3, Level::Linear)] {
            let cluster = &level.start(nodes, "--maxmemory 64mb");
            let long = random_text(200_000);
            for write in
                ["SET count 5", "RPUSH queue job", &format!("SET long {long}"), "APPEND long !"]
            {
                run(cluster, 1, write);
            }
            for ending in ENDINGS {
                let eval = ["EVAL", &format!("{EDITS} {ending}"), "0", &long];
                let reply = cluster.client(nodes).call(&eval).unwrap();
                assert!(reply.text().contains("the script was undone"), "{reply:?}");
                let found = ["GET count", "GET long", "DBSIZE"].map(|it| run(cluster, 1, it));
                let expected =
                    [Value::bulk("5"), Value::bulk(format!("{long}!")), Value::Integer(3)];
                assert!(found == expected, "{ending}");
            }
        }
    });
}

/// Runs the commands, which are separated by semicolons, in a MULTI.
fn exec(cluster: &Cluster, node: usize, commands: &str) -> Value {
    let words = ["MULTI"].into_iter().chain(commands.split(';')).chain(["EXEC"]);
    let requests = words.map(|it| Vec::from_iter(it.split(' ')));
    cluster.client(node).pipeline(requests).unwrap().pop().unwrap()
}

#[test]
fn script_that_cannot_reach_a_key_is_undone_unless_it_goes_on() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        run(cluster, 1, "KV.KEYSPACE CREATE done: LEVEL quorum");
        run(cluster, 1, "RPUSH queue job");
        settle();
        for (call, left) in [("call", 1), ("pcall", 0)] {
            let script = format!("redis.{call}('SET', 'done:1', redis.call('LPOP', KEYS[1]))");
            let reply = cluster.client(2).call(&["EVAL", &script, "1", "queue"]).unwrap();
            assert_eq!(reply.text().contains("undone"), left == 1, "{reply:?}");
            assert_eq!(run(cluster, 1, "LLEN queue"), Value::Integer(left));
        }
    });
}

#[test]
fn txn_whose_paths_multiply_their_values_is_undone() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "");
        run_each(cluster, 1, 0..4, &format!("JSON.SET doc:# $ [0{}]", ",0".repeat(549)));
        let value = random_text(100_000);
        let edits = (0..4).map(|nth| format!("JSON.SET doc:{nth} $[*] \"{value}\";"));
        let reply = exec(cluster, 1, &format!("DECR from;{}INCR to", String::from_iter(edits)));
        assert_eq!(reply.error_code(), Some("EXECABORT"));
        assert_eq!(run(cluster, 1, "EXISTS from to"), Value::Integer(0));
    });
}

#[test]
fn txn_across_shards_runs_no_half_of_itself_or_of_a_script() {
    simulate(|| {
        let args = "--level linear --vnodes 4 --maxmemory 64mb";
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).args(args));
        run(cluster, 1, "RPUSH {a}queue job");
        let script = "redis.call('RPUSH',KEYS[1],'x')redis.call('LPOP',KEYS[1])string.rep('x',3e7)";
        let commands = format!(
            "RPUSH {{a}}queue early;EVAL {script} 1 {{a}}queue;RPUSH {{a}}queue late;INCR {{b}}n"
        );
        let reply = exec(cluster, 2, &commands).text();
        assert!(reply.contains("the script was undone"), "{reply}");
        (1..=3).for_each(|node| cluster.kill(node));
        (1..=3).for_each(|node| cluster.launch(node));
        let expected = Value::Array(["job", "early", "late"].map(Value::bulk).into());
        assert_eq!(run(cluster, 3, "LRANGE {a}queue 0 -1"), expected);
        assert_eq!(run(cluster, 3, "GET {b}n"), Value::bulk("1"));

        run_each(cluster, 1, 0..40, &format!("RPUSH {{a}}large #-{}", random_text(VALUE_SIZE)));
        let copies = "COPY {a}large {a}copy REPLACE;".repeat(200);
        let reply = exec(cluster, 2, &format!("{copies}DECR {{a}}n;INCR {{b}}n"));
        assert_eq!(reply.error_code(), Some("EXECABORT"), "{reply:?}");
        assert_eq!(run(cluster, 3, "GET {b}n"), Value::bulk("1"));
    });
}

#[test]
fn txn_across_shards_skips_no_command_that_copies_much() {
    simulate(|| {
        let args = "--level linear --vnodes 4 --maxmemory 64mb";
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).args(args));
        let slots = ["a", "b", "c"].map(|key| run(cluster, 1, &format!("CLUSTER KEYSLOT {key}")));
        assert_eq!(slots, [15_495, 3_300, 7_365].map(Value::Integer), "they are in three shards");
        run_each(cluster, 1, 0..170, &format!("RPUSH {{a}}new #-{}", random_text(VALUE_SIZE)));
        run(cluster, 1, "SET {b}live old");
        let exec = |commands: &str| exec(cluster, 2, commands);
        for commands in ["DEL {b}live;RENAME {a}new {b}live", "COPY {a}new {c}copy;DEL {a}new"] {
            assert_eq!(exec(commands).error_code(), Some("EXECABORT"), "{commands}");
            assert_eq!(run(cluster, 1, "EXISTS {a}new {b}live {c}copy"), Value::Integer(2));
        }
        exec("DEL {b}live;RENAME {a}new {a}next;RENAME {a}next {b}live");
        assert_eq!(run(cluster, 1, "LLEN {b}live"), Value::Integer(170));
    });
}
