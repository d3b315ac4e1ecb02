//! A replica whose gap only exchanges can close shows no part of a transaction meanwhile.

use super::*;

/// No node resends it, because later writes have displaced it in the WAL's tail. The replica's data
/// links usually return before the heartbeats, while it still coordinates for its own clients.
#[test]
fn replica_shows_no_part_of_an_mset_from_a_dropped_backlog() {
    simulate(|| {
        for (node, others) in [(3, [1, 2]), (2, [1, 3]), (1, [2, 3])] {
            // With W=1, a node that is far behind does not reject the reads.
            for w in [1, 2] {
                let (cluster, value) =
                    (&start(3, (3, 1, w), "--stream-backlog-size 1mb"), long_value());
                let mut reader = read_only_client(cluster, node);
                begin_slow_repair(cluster, (node, others), &value);
                await_whole(&mut reader, &value);
            }
        }
    });
}

/// Lets `node` miss an MSET of `value` that only exchanges can bring.
fn begin_slow_repair(cluster: &Cluster, (node, others): (usize, [usize; 2]), value: &str) {
    run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
    cluster.partition(&[node], &others);
    settle();
    run(cluster, others[0], &on_keys("MSET", value));
    fill_log(cluster, others[0]);
    cluster.throttle(node, SLOW_RATE);
    cluster.heal();
}

/// Cuts n3 off when it has a part of that MSET.
fn interrupt_repair(cluster: &Cluster, value: &str) {
    let mut watcher = cluster.client(3);
    begin_slow_repair(cluster, (3, [1, 2]), value);
    await_entries(&mut watcher);
    cluster.partition(&[3], &[1, 2]);
}

fn entries_received(node: &mut Client) -> usize {
    node.info("everything", "exchange_entries_received").expect("INFO").parse().unwrap()
}

fn await_entries(node: &mut Client) {
    until("the node has some entries", WITHIN, || match entries_received(node) {
        count @ ..=4 => Err(count.to_string()),
        _ => Ok(()),
    });
}

/// The later write carries the whole state of its key, and overtakes the resent transactions.
#[test]
fn write_after_a_gap_shows_no_part_of_an_earlier_transaction() {
    simulate(|| {
        let args = "--stream-backlog-size 1mb --exchange-rate 1mb";
        let (cluster, value) = (&start(3, EVENTUAL, args), long_value());
        run(cluster, 1, "KV.QUORUM W 3 MSET a old b old");
        cluster.partition(&[3], &[1, 2]);
        settle();
        (0..20).for_each(|nth| drop(run(cluster, 1, &on_keys("MSET", &format!("{value}{nth}")))));
        run(cluster, 1, "MSET a new b new");
        cluster.heal();
        until("the resend has begun", WITHIN, || {
            let count = cluster.client(3).info("everything", "hot_keys").expect("INFO");
            if count.parse::<usize>().unwrap() > KEYS { Ok(()) } else { Err(count) }
        });
        run(cluster, 1, "APPEND b +");
        thread::sleep(Duration::from_millis(300));
        cluster.partition(&[3], &[1, 2]);
        settle();
        let values = ["GET a", "GET b"].map(|get| run(cluster, 3, get));
        assert_eq!(values, ["old", "new+"].map(Value::bulk));
        assert_eq!(try_run(cluster, 3, "MGET a b").error_code(), Some("TRYAGAIN"));
    });
}

/// n1 has writes that reached no other node, so its return changes keys on both.
#[test]
fn transactions_go_on_when_a_node_fails_again_during_its_repair() {
    simulate(|| {
        let (cluster, value) = (&mut start(3, EVENTUAL, ""), long_value());
        cluster.stall(&[1], &[2, 3]);
        let mut writer = cluster.client(1);
        (0..KEYS)
            .for_each(|it| writer.send(&["SET", &it.to_string(), &value]).expect("it is sent"));
        thread::sleep(Duration::from_millis(100));
        cluster.partition(&[1], &[2, 3]);
        cluster.kill(1);
        cluster.heal();
        settle();
        cluster.throttle(1, SLOW_RATE / 4);
        cluster.launch(1);
        [2, 3].into_iter().for_each(|node| await_entries(&mut cluster.client(node)));
        cluster.kill(1);
        settle();
        assert_eq!(try_run(cluster, 2, "MSETNX a 1 b 1"), Value::Integer(1));
    });
}

/// n1 lags in the stream of n2, which has replaced it, and its GET consults n3.
#[test]
fn read_of_one_key_shows_a_returning_coordinator_no_part_of_an_mset() {
    simulate(|| {
        let cluster = &start(3, QUORUM, "");
        run(cluster, 1, "KV.QUORUM W 3 MSET a old b old");
        cluster.partition(&[1], &[2, 3]);
        settle();
        run(cluster, 2, &on_keys("MSET", &long_value()));
        run(cluster, 2, "MSET a new b new");
        cluster.heal();
        cluster.partition(&[1], &[2]);
        let mut reader = cluster.client(1);
        until("n1 has the MSET", WITHIN, || {
            reader.run("GET a").expect("a reply");
            match read_by_script(&mut reader, ["a", "b"]) {
                Value::Array(both) if both[0] != both[1] => panic!("{both:?}"),
                Value::Array(both) if both[0] == Value::bulk("new") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    });
}

#[test]
fn script_at_a_returning_coordinator_sees_no_part_of_a_dropped_backlog() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let (cluster, value) = (&start(3, level, "--stream-backlog-size 1mb"), long_value());
            let script = "local all = {} for nth = 1, ARGV[1] do all[nth] = redis.call('GETRANGE', \
                          (('0'):rep(500) .. nth - 1):sub(-500), 0, 2) end return all";
            let (mut reader, count) = (cluster.client(1), KEYS.to_string());
            begin_slow_repair(cluster, (1, [2, 3]), &value);
            await_value(&value[..3], || {
                reader.call(&["EVAL", script, "0", &count]).expect("a reply")
            });
        }
    });
}

/// The node that is behind comes first among those that are left.
#[test]
fn whole_replica_coordinates_while_another_is_far_behind() {
    simulate(|| {
        for (node, others) in [(1, [2, 3]), (2, [1, 3])] {
            let args = "--stream-backlog-size 1mb";
            // Far more than the repair's window, which a failover's messages have to wait behind.
            let (cluster, value) = (&mut start(3, EVENTUAL, args), super::random_text(60_000));
            let mut watcher = cluster.client(node);
            begin_slow_repair(cluster, (node, others), &value);
            await_entries(&mut watcher);
            if node == 2 {
                cluster.kill(1);
            }
            // The node counts toward W, so a failover needs its answer over the slow link.
            until("n3 serves", WITHIN, || {
                match read_by_script(&mut cluster.client(3), ["a", "b"]) {
                    Value::Error(why) => Err(why),
                    _ => Ok(()),
                }
            });
            let problems = run(cluster, node, "KV.DIAGNOSE").lines().concat();
            assert!(problems.contains(&format!("n{node} is catching up")), "{problems}");
            cluster.throttle(node, 0);
        }
    });
}

/// Only the second move is within the part of the WAL that is resent.
#[test]
fn resent_transaction_shows_the_last_node_no_part_of_an_earlier_one() {
    simulate(|| {
        let (cluster, value) = (&mut start(3, EVENTUAL, "--stream-backlog-size 1mb"), long_value());
        run(cluster, 1, "KV.QUORUM W 3 MSET a 1 b 0 c 0");
        cluster.partition(&[3], &[1, 2]);
        settle();
        for (moved, fillers) in [("MSET a 0 b 1", 40), ("MSET b 0 c 1", 10)] {
            run(cluster, 1, moved);
            (0..fillers).for_each(|_| drop(run(cluster, 1, &on_keys("MSET", &value))));
        }
        cluster.throttle(3, SLOW_RATE * 10);
        cluster.heal();
        let mut reader = read_only_client(cluster, 3);
        until("the second move is resent", WITHIN, || {
            match reader.run("GET c").expect("a reply") {
                value if value == Value::bulk("1") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        settle();
        assert_eq!(read_token(&mut reader), None);
    });
}

#[test]
fn write_after_a_gap_shows_another_region_no_part_of_an_earlier_transaction() {
    simulate(|| {
        let args = "--exchange-interval 0 --stream-backlog-size 1mb --exchange-rate 1mb";
        let (cluster, value) = (&start_home_any(args), long_value());
        run(cluster, 1, "MSET a 1 b 0 c 0");
        settle();
        cluster.partition(&[1, 2, 3], &[4, 5, 6]);
        settle();
        (0..20).for_each(|_| drop(run(cluster, 1, &on_keys("MSET", &value))));
        run(cluster, 1, "MSET a 0 b 1");
        cluster.heal();
        thread::sleep(Duration::from_secs(2));
        run(cluster, 1, "MSET b 0 c 1");
        let mut reader = cluster.client(4);
        until("the last move arrives", WITHIN, || match read_token(&mut reader) {
            Some(2) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    });
}

/// Two regions with the home `eu`, and an MSET of `old` in both.
fn start_with_standby() -> Cluster {
    let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
    let args = format!("--vnodes {VNODES} --uncertain-closes no --stream-backlog-size 1mb");
    let cluster = Cluster::with(options.args(&args));
    run(&cluster, 1, &on_keys("MSET", "old"));
    settle();
    cluster
}

/// One region misses an MSET that is too old to be resent, and is cut off again with a part of it.
fn interrupt_remote_repair(cluster: &Cluster, [source, behind]: [[usize; 3]; 2], has_later: bool) {
    cluster.partition(&source, &behind);
    settle();
    run(cluster, source[0], &on_keys("MSET", &long_value()));
    fill_log(cluster, source[0]);
    if has_later {
        run(cluster, source[0], "MSET a 1 b 1");
    }
    let mut watcher = cluster.client(behind[0]);
    let mut stored = || -> usize {
        watcher.info("memory", "used_memory_dataset").expect("INFO").parse().unwrap()
    };
    let enough = stored() + 4 * long_value().len();
    source.into_iter().for_each(|node| cluster.throttle(node, SLOW_RATE / 2));
    cluster.heal();
    // A count of entries would include those of exchanges that bring nothing new.
    until("the node has some new values", WITHIN, || match stored() {
        size if size < enough => Err(size.to_string()),
        _ => Ok(()),
    });
    cluster.partition(&source, &behind);
    source.into_iter().for_each(|node| cluster.throttle(node, 0));
    settle();
}

#[test]
fn region_that_is_cut_off_during_its_repair_shows_no_part_of_an_mset() {
    simulate(|| {
        for (regions, has_later) in [([EU, US], false), ([US, EU], true)] {
            let (cluster, [source, behind]) = (&start_with_standby(), regions.map(|it| it[0]));
            interrupt_remote_repair(cluster, regions, has_later);
            for mut reader in [cluster.client(behind), read_only_client(cluster, behind + 1)] {
                assert_eq!(read_all(&mut reader).error_code(), Some("TRYAGAIN"));
            }
            assert_eq!(try_run(cluster, behind, "SET a 2"), Value::ok());
            assert_eq!(read_all(&mut cluster.client(source)).error_code(), None);
            cluster.heal();
            await_whole(&mut cluster.client(behind), &long_value());
            await_equal(cluster);
            settle();
            cluster.partition(&EU, &US);
            settle();
            assert_eq!(read_all(&mut cluster.client(behind)).error_code(), None);
        }
    });
}

#[test]
fn interrupted_repair_of_a_region_outlasts_restarts_and_a_lost_disk_until_it_is_given_up() {
    simulate(|| {
        let (cluster, mget) = (&mut start_with_standby(), on_keys("MGET", ""));
        interrupt_remote_repair(cluster, [EU, US], true);
        (1..=6).for_each(|node| cluster.kill(node));
        US.into_iter().for_each(|node| cluster.launch(node));
        for is_wiped in [false, true] {
            if is_wiped {
                cluster.kill_and_wipe(4);
                cluster.launch(4);
            }
            run(cluster, 4, "SET a 2");
            settle();
            assert_eq!(try_run(cluster, 4, &mget).error_code(), Some("TRYAGAIN"));
        }
        let problems = run(cluster, 4, "KV.DIAGNOSE").lines().concat();
        assert!(problems.contains("The repair of n4 was interrupted: n1 n2 n3"), "{problems}");
        EU.into_iter().for_each(|node| drop(run(cluster, 4, &format!("KV.GIVEUP n{node}"))));
        run(cluster, 4, &mget);
    });
}

/// The log is longer than what can be resent, and the home's nodes die one by one.
#[test]
fn region_that_has_kept_up_takes_over_transactions() {
    simulate(|| {
        let cluster = &mut start_with_standby();
        fill_log(cluster, 1);
        await_equal(cluster);
        settle();
        cluster.stall(&[1], &US);
        run(cluster, 1, "SET last 1");
        cluster.partition(&[1], &US);
        cluster.kill(1);
        let mut reader = read_only_client(cluster, 4);
        until("an exchange brings the last write", WITHIN, || {
            let count = reader.info("everything", "hot_keys").expect("INFO");
            if count.parse::<usize>().unwrap() > KEYS + 1 { Ok(()) } else { Err(count) }
        });
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        await_whole(&mut cluster.client(4), "old");
    });
}

#[test]
fn empty_peer_does_not_complete_an_interrupted_repair() {
    simulate(|| {
        for (wiped, intact, returns) in [(1, 2, true), (2, 1, true), (2, 1, false)] {
            let cluster = &mut start(3, EVENTUAL, "--stream-backlog-size 1mb");
            let (value, mget) = (long_value(), on_keys("MGET", ""));
            interrupt_repair(cluster, &value);
            cluster.kill(intact);
            cluster.kill_and_wipe(wiped);
            cluster.heal();
            cluster.launch(wiped);
            for node in [wiped, 3] {
                settle();
                assert_eq!(try_run(cluster, node, &mget).error_code(), Some("TRYAGAIN"));
            }
            if returns {
                cluster.throttle(intact, SLOW_RATE);
                cluster.launch(intact);
                await_whole(&mut cluster.client(3), &value);
            } else {
                run(cluster, 3, &format!("KV.GIVEUP n{intact}"));
                run(cluster, 3, &mget);
            }
        }
    });
}

#[test]
fn replica_that_is_cut_off_during_its_repair_shows_no_part_of_an_mset() {
    simulate(|| {
        for restarts in [false, true] {
            let (cluster, value) =
                (&mut start(3, EVENTUAL, "--stream-backlog-size 1mb"), long_value());
            interrupt_repair(cluster, &value);
            if restarts {
                cluster.kill(3);
                cluster.launch(3);
            }
            settle();
            let values =
                Vec::from_iter((0..KEYS).map(|it| run(cluster, 3, &format!("GET {it:0500}"))));
            assert!(["old", &value].iter().all(|it| values.contains(&Value::bulk(*it))));
            for mut reader in [cluster.client(3), read_only_client(cluster, 3)] {
                assert_eq!(read_all(&mut reader).error_code(), Some("TRYAGAIN"));
            }
            let mut alone = cluster.client(3);
            assert_eq!(alone.run("KV.QUORUM W 1").expect("a reply"), Value::ok());
            for words in ["EVAL_RO return 0", "SORT_RO list GET *"] {
                let reply = alone.run(words).expect("a reply");
                assert_eq!(reply.error_code(), Some("TRYAGAIN"), "{words}");
            }

            let problems = run(cluster, 3, "KV.DIAGNOSE").lines().concat();
            assert!(problems.contains("kvorum give-up n2"), "{problems}");

            // Any replica completes it, and then the node serves alone again.
            cluster.kill(1);
            cluster.heal();
            await_whole(&mut cluster.client(3), &value);
            settle();
            [2, 3].into_iter().for_each(|node| cluster.kill(node));
            cluster.launch(3);
            assert_eq!(common_value(run(cluster, 3, &on_keys("MGET", ""))), Value::bulk(&value));
        }
    });
}

/// `eu` restarts far behind, and `us` dies while it repairs that.
#[test]
fn complete_third_region_serves_at_once_and_completes_the_repair_of_the_home() {
    simulate(|| {
        let options = Options::new(9, 3, 1, 2).together().regions("eu eu eu us us us ap ap ap");
        let args = "--vnodes 8 --exchange-interval 0 --stream-backlog-size 1mb --exchange-rate 1mb";
        let (cluster, value) = (&mut Cluster::with(options.args(args)), long_value());
        EU.into_iter().for_each(|node| cluster.kill(node));
        run(cluster, 4, &on_keys("MSET", &value));
        let ballast = random_text(20_000);
        run_each(cluster, 4, 0..1_000, &format!("SET ballast:# {ballast}"));
        settle();
        EU.into_iter().for_each(|node| cluster.launch(node));
        run(cluster, 1, "PING");
        await_entries(&mut cluster.client(1));
        US.into_iter().for_each(|node| cluster.kill(node));
        let killed_at = Instant::now();
        run(cluster, 8, "SET a 1");
        assert!(killed_at.elapsed().as_secs() < 3, "{:?}", killed_at.elapsed());

        thread::sleep(WITHIN);
        (7..=9).for_each(|node| cluster.kill(node));
        assert_eq!(common_value(run(cluster, 1, &on_keys("MGET", ""))), Value::bulk(&value));
    });
}
