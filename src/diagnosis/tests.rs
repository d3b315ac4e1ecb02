//! The diagnosis of clusters that are described by hand. The drills run it on real ones.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_membership::usage::{MemberUsage, ResourceUsage};
use kvorum_ring::member::Member;
use kvorum_ring::topology::groups::GroupId;

use super::diagnose;
use super::facts::{
    ChangeFacts, ClusterFacts, GroupFacts, KeyspaceFacts, MemberFacts, Presence, RegionFacts,
};
use super::health_report::{
    GroupReport, HealthReport, KeyspaceRejection, RejectionCause, VoterState,
};
use super::problem::{ProblemKind, Severity};

fn nodes(ids: &[u16]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// A healthy cluster with a member for each word of `regions`, seen from the last one. Its first
/// three members vote, and are the replicas of the default keyspace and of `bank:`.
fn cluster(regions: &str) -> ClusterFacts {
    let member = |(id, region): (u16, &str)| {
        let member = Member { region: region.to_owned(), ..Member::new(NodeId(id), "h", id) };
        MemberFacts {
            address: member.endpoints().for_clients(),
            member,
            presence: Presence::Serving,
            is_disk_stalled: false,
            is_disk_unreadable: false,
            is_log_failing: false,
            is_clock_skewed: false,
            lag_ms: 0,
            usage: MemberUsage::default(),
            report: Some(HealthReport::default()),
        }
    };
    let members: Vec<MemberFacts> = (1..).zip(regions.split(' ')).map(member).collect();
    let names: BTreeSet<&str> = regions.split(' ').filter(|name| *name != "default").collect();
    let keyspace = |prefix: &str| KeyspaceFacts {
        prefix: prefix.into(),
        first_prefix: prefix.into(),
        vnodes: 4,
        replicas: nodes(&[1, 2, 3]),
        ..KeyspaceFacts::default()
    };
    ClusterFacts {
        me: NodeId(members.len() as u16),
        members,
        voters: nodes(&[1, 2, 3]),
        replication_factor: 3,
        regions: names.iter().map(|name| RegionFacts { name: (*name).into(), lag_ms: 0 }).collect(),
        keyspaces: vec![keyspace(""), keyspace("bank:")],
        ..ClusterFacts::default()
    }
}

fn three() -> ClusterFacts {
    cluster("default default default")
}

fn lose(facts: &mut ClusterFacts, ids: &[usize]) {
    for id in ids {
        let member = &mut facts.members[id - 1];
        (member.presence, member.report) = (Presence::Unreachable, None);
    }
}

fn report(facts: &mut ClusterFacts, id: usize) -> &mut HealthReport {
    facts.members[id - 1].report.as_mut().unwrap()
}

/// Leaves `bank:` without a leader, with these states of the replicas that report.
fn unseat_leader(facts: &mut ClusterFacts, states: &[(usize, VoterState)]) {
    let (id, voters) = (GroupId(7), nodes(&[1, 2, 3]));
    facts.keyspaces[1].uncoordinated = 4;
    facts.leaderless_groups =
        vec![GroupFacts { id, prefix: "bank:".into(), planned: voters.clone() }];
    for &(node, state) in states {
        report(facts, node).leaderless_groups =
            vec![GroupReport { id, state, voters: voters.clone() }];
    }
}

fn kinds(facts: &ClusterFacts) -> Vec<ProblemKind> {
    diagnose(facts).iter().map(|problem| problem.kind).collect()
}

fn commands(facts: &ClusterFacts) -> Vec<String> {
    let steps = diagnose(facts).into_iter().flat_map(|problem| problem.steps);
    steps.flat_map(|step| step.commands).collect()
}

#[test]
fn healthy_cluster_has_no_problem() {
    assert_eq!(diagnose(&three()), []);
}

#[test]
fn node_of_a_systemd_unit_is_started_by_it_with_settings_for_the_flags() {
    let mut facts = three();
    report(&mut facts, 3).systemd_unit = Some("kvorum".to_owned());
    lose(&mut facts, &[2]);
    let step = &diagnose(&facts)[0].steps[0];
    assert_eq!(step.commands, ["sudo systemctl start kvorum  # on n2"]);
    assert!(step.text.contains("`join = \"h:1,h:3\"`"), "{}", step.text);

    let mut facts = three();
    report(&mut facts, 3).systemd_unit = Some("kvorum".to_owned());
    report(&mut facts, 1).damaged_vnodes = 1;
    assert_eq!(commands(&facts), ["kvorum server --config FILE --node-id 1 --accept-damage yes"]);
    report(&mut facts, 1).systemd_unit = Some("store@1".to_owned());
    let step = &diagnose(&facts)[0].steps[1];
    assert!(step.commands[0].contains("store@1") && step.commands[0].ends_with("# on n1"));
    assert!(step.text.contains("`accept-damage = \"yes\"`"), "{}", step.text);
}

#[test]
fn lost_node_is_removed_only_if_enough_remain() {
    let mut facts = three();
    lose(&mut facts, &[2]);
    assert_eq!(diagnose(&facts)[0].severity, Severity::Warning);
    let start = "kvorum server --config FILE --node-id 2 --join h:1";
    assert_eq!(commands(&facts), [start, "kvorum cluster commit replace n2 n4=HOST:PORT"]);
    let mut facts = cluster("eu eu eu eu");
    lose(&mut facts, &[2]);
    let replace = "kvorum cluster commit replace n2 'n5=HOST:PORT;region=eu'";
    assert_eq!(commands(&facts), [start, replace, "kvorum cluster commit remove n2"]);
}

#[test]
fn lost_region_with_most_voters_gets_no_command_that_needs_them() {
    let mut facts = cluster("eu eu us us");
    lose(&mut facts, &[1, 2]);
    unseat_leader(&mut facts, &[(3, VoterState::Ready)]);
    use ProblemKind::{GroupLost, RegionDown, VotersLost};
    assert_eq!(kinds(&facts), [RegionDown, VotersLost, GroupLost]);
    assert_eq!(diagnose(&facts)[0].effects, ["Reads and writes fail in keyspace \"bank:\"."]);
    let abandon = "kvorum cluster abandon n1 n2";
    let expected = [abandon, &format!("{abandon} --forever"), "kvorum cluster recover"];
    assert_eq!(commands(&facts), expected);
}

#[test]
fn lost_region_with_few_voters_is_removed() {
    let mut facts = cluster("eu us us");
    lose(&mut facts, &[1]);
    assert_eq!(commands(&facts), ["kvorum cluster commit region remove eu"]);
    facts.change = Some(ChangeFacts { leaving: nodes(&[1]), ..ChangeFacts::default() });
    assert_eq!((kinds(&facts), commands(&facts)), (vec![ProblemKind::Change], vec![]));
}

#[test]
fn recovery_is_advised_only_when_no_election_can_succeed() {
    use VoterState::{Loading, LostData, Ready};
    for (lost, states, expected) in [
        (&[1][..], [(2, Ready), (3, Ready)], ProblemKind::Election),
        (&[1], [(2, LostData), (3, Loading)], ProblemKind::Election),
        (&[], [(2, LostData), (3, Ready)], ProblemKind::Election),
        (&[1], [(2, LostData), (3, Ready)], ProblemKind::GroupLost),
        (&[], [(2, LostData), (3, LostData)], ProblemKind::GroupLost),
    ] {
        let mut facts = three();
        lose(&mut facts, lost);
        unseat_leader(&mut facts, &states);
        assert!(kinds(&facts).contains(&expected), "{states:?}");
        let is_advised = commands(&facts).iter().any(|command| command.ends_with("recover"));
        assert_eq!(is_advised, expected == ProblemKind::GroupLost, "{states:?}");
    }
}

#[test]
fn isolated_node_gives_no_advice_about_the_others() {
    let mut facts = three();
    lose(&mut facts, &[1, 2]);
    facts.isolation = Some("is no longer a member of its cluster".to_owned());
    assert_eq!((kinds(&facts), commands(&facts)), (vec![ProblemKind::NotReady], vec![]));
}

#[test]
fn stalled_disk_is_not_given_up_while_another_replica_is_missing() {
    let mut facts = three();
    lose(&mut facts, &[1]);
    (facts.members[0].presence, facts.members[0].is_disk_stalled) =
        (Presence::HeartbeatsOnly, true);
    assert_eq!(commands(&facts), ["kvorum server --config FILE --node-id 1 --join h:2"]);
    lose(&mut facts, &[2]);
    assert_eq!(commands(&facts), ["kvorum server --config FILE --node-id 2 --join h:3"]);
}

#[test]
fn outage_without_a_known_cause_is_still_reported() {
    let mut facts = three();
    let cause = RejectionCause::TooFewReplicas;
    report(&mut facts, 1).rejections =
        vec![KeyspaceRejection { prefix: Vec::new(), cause, includes_reads: false, vnodes: 1 }];
    assert_eq!(diagnose(&facts)[0].effects, ["Writes fail in a part of the default keyspace."]);
}

#[test]
fn maxdisk_is_raised_on_the_replica_that_has_reached_it() {
    let mut facts = three();
    let cause = RejectionCause::Maxdisk;
    report(&mut facts, 1).rejections =
        vec![KeyspaceRejection { prefix: Vec::new(), cause, includes_reads: false, vnodes: 4 }];
    for (node, limit) in [(1, 100 << 20), (2, 10 << 20)] {
        report(&mut facts, node).maxdisk = limit;
        facts.members[node - 1].usage.disk = ResourceUsage { used: 9 << 20, limit };
    }
    assert_eq!(kinds(&facts), [ProblemKind::LimitReached]);
    assert_eq!(commands(&facts), ["redis-cli -h h -p 2 CONFIG SET maxdisk 20mb"]);
}

#[test]
fn index_that_was_freed_for_lack_of_memory_is_reported() {
    let mut facts = three();
    report(&mut facts, 2).freed_indexes = 1;
    assert_eq!(kinds(&facts), [ProblemKind::LimitReached]);
}

#[test]
fn indexes_that_stop_the_writes_are_named() {
    let mut facts = three();
    let (cause, own) = (RejectionCause::Maxmemory, report(&mut facts, 1));
    own.rejections =
        vec![KeyspaceRejection { prefix: Vec::new(), cause, includes_reads: false, vnodes: 4 }];
    (own.maxmemory, own.index_bytes) = (10 << 20, 6 << 20);
    assert_eq!(commands(&facts).last().unwrap(), "redis-cli -h h -p 1 FT._LIST");
}

#[test]
fn member_without_a_report_is_not_taken_for_healthy() {
    let mut facts = three();
    facts.members[0].report = None;
    assert_eq!(kinds(&facts), [ProblemKind::NoReport]);
}

#[test]
fn restore_marker_cannot_make_the_operator_run_another_command() {
    for (written, shown) in [
        ("kvorum restore '/b/a b' --prefix cart:", "kvorum restore '/b/a b' --prefix cart:"),
        ("kvorum import SOURCE; id", "kvorum import SOURCE"),
        ("kvorum restore x; id", "kvorum restore FILE"),
        ("kvorum cluster recover", "kvorum restore FILE"),
    ] {
        let mut facts = three();
        report(&mut facts, 1).restores = vec![written.to_owned()];
        assert_eq!(commands(&facts)[0], shown);
    }
}

#[test]
fn giving_a_restore_up_deletes_its_incomplete_key_first() {
    let mut facts = three();
    report(&mut facts, 1).restores = vec!["kvorum restore -".to_owned()];
    report(&mut facts, 1).incomplete_keys = vec![(2, b"a;\0b".to_vec())];
    report(&mut facts, 1).marked_databases = [2].into();
    let all = commands(&facts);
    let deletion = r#" -n 2 --quoted-input KV.RESTORE '"a;\x00b"' 0 RAW PXAT 1"#;
    assert!(all[1].ends_with(deletion) && all[2].contains(" -n 2 DEL kvorum:"), "{all:?}");
}

#[test]
fn problems_are_sorted_worst_first() {
    let mut facts = three();
    facts.change = Some(ChangeFacts::default());
    facts.keyspaces[1].prefix = "lock:*".into();
    report(&mut facts, 3).damaged_vnodes = 1;
    use ProblemKind::{Change, LogDamaged, PatternPrefix};
    assert_eq!(kinds(&facts), [LogDamaged, PatternPrefix, Change]);
}

#[test]
fn fewer_members_than_n_are_a_warning_once_there_were_peers() {
    let severities = |facts: &ClusterFacts| {
        Vec::from_iter(diagnose(facts).iter().map(|problem| (problem.kind, problem.severity)))
    };
    let mut facts = ClusterFacts { voters: nodes(&[1]), ..cluster("default") };
    assert_eq!(severities(&facts), [(ProblemKind::FewCopies, Severity::Info)]);
    facts.has_had_peers = true;
    assert_eq!(severities(&facts), [(ProblemKind::FewCopies, Severity::Warning)]);
    facts.replication_factor = 1;
    assert_eq!(severities(&facts), []);
    let mut facts = three();
    facts.members[0].member.weight = 0;
    assert_eq!(diagnose(&facts)[0].summary, "Each key has 2 copies, although N is 3.");
}

#[test]
fn follower_is_late_only_if_no_member_knows_a_recent_round() {
    let mut facts = three();
    report(&mut facts, 1).round_ages_s = [Some(3_000), Some(601)];
    assert_eq!(kinds(&facts), [], "the others know that both have ended");
    report(&mut facts, 3).round_ages_s = [Some(3_000), Some(700)];
    assert_eq!(kinds(&facts), [ProblemKind::FollowerBehind; 2]);
    report(&mut facts, 2).round_ages_s = [Some(5), None];
    let summaries = Vec::from_iter(diagnose(&facts).into_iter().map(|it| it.summary));
    assert_eq!(summaries, ["`kvorum export --follow` has stored no round for 10 minutes."]);
}

#[test]
fn unsafe_settings_name_their_members() {
    let mut facts = three();
    (report(&mut facts, 1).is_client_port_open, report(&mut facts, 3).is_client_port_open) =
        (true, true);
    report(&mut facts, 2).is_peer_port_open = true;
    report(&mut facts, 2).redis_dump = Some("/a b/dump.rdb".to_owned());
    report(&mut facts, 3).release = Some("0.4.0".to_owned());
    report(&mut facts, 3).looks_like_cluster = true;
    report(&mut facts, 3).upgrade_holders = nodes(&[3]);
    let expected = [
        "n1 n3 accept clients from other machines without a password.",
        "n2 accepts any machine as a peer.",
        "Redis's '/a b/dump.rdb' on n2 is outdated.",
        "The members run different releases: 0.3.0 on n1 n2, 0.4.0 on n3.",
        "n3 holds the upgrade open.",
    ];
    assert_eq!(Vec::from_iter(diagnose(&facts).into_iter().map(|it| it.summary)), expected);
    facts.members.drain(..2);
    (facts.voters, facts.replication_factor) = (nodes(&[3]), 1);
    assert_eq!(
        kinds(&facts),
        [ProblemKind::OpenPort, ProblemKind::UpgradeHeld, ProblemKind::LooksLikeCluster]
    );
}
