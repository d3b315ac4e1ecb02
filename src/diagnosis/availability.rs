//! Problems of missing members: lost nodes and regions, lost majorities, and what waits for them.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_ring::member::{DEFAULT_REGION, DEFAULT_ZONE, Member};

use super::facts::{ClusterFacts, GroupFacts, KeyspaceFacts, MemberFacts, Presence};
use super::health_report::{GroupReport, VoterState};
use super::outage::lacking_replicas;
use super::problem::{KeyspaceOutage, Problem, ProblemKind, Severity};
use super::wording::{keyspace_name, names, shell_word, subject};

const START_AGAIN: &str = "Check the network, or start the node with its own settings. If its \
    disk is lost, its peers refill an empty data directory:";

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> Vec<Problem> {
    let mut down = &facts.nodes(|member| member.presence == Presence::Unreachable) - &facts.foreign;
    down.retain(|node| !facts.keyspace_conflicts.contains_key(node));
    let mut problems = Vec::from_iter(voters_lost(facts));
    problems.extend(awaited_members(facts));
    problems.extend(leaderless_groups(facts));
    if let Some(change) = &facts.change {
        let (joining, leaving) = (&down & &change.joining, &down & &change.leaving);
        down = &(&down - &joining) - &leaving;
        problems.extend((!joining.is_empty()).then(|| joiners_down(facts, &joining)));
        problems.push(running_change(facts, &leaving));
    }
    for region in facts.regions.iter().map(|region| &region.name) {
        let members = facts.nodes(|one| one.member.region == *region);
        let is_silent = members.iter().all(|node| !facts.is_linked(*node));
        if members.is_empty() {
            problems.extend(region_empty(facts, region));
        } else if is_silent && !members.is_disjoint(&down) {
            problems.push(region_down(facts, region, &(&members & &down)));
            down = &down - &members;
        }
    }
    problems.extend((!down.is_empty()).then(|| members_down(facts, &down)));
    let stranded = facts.keyspaces.iter().filter(|keyspace| keyspace.replicas.is_empty());
    problems.extend(stranded.map(|keyspace| keyspace_stranded(facts, keyspace)));
    problems
}

/// The outages of the keyspaces that have a replica among `nodes`.
pub(super) fn outages_without(
    facts: &ClusterFacts,
    nodes: &BTreeSet<NodeId>,
) -> Vec<KeyspaceOutage> {
    lacking_replicas(facts, &|keyspace| !keyspace.replicas.is_disjoint(nodes))
}

fn missing_voters(facts: &ClusterFacts) -> BTreeSet<NodeId> {
    facts.voters.iter().copied().filter(|voter| !facts.is_linked(*voter)).collect()
}

fn has_voter_majority(facts: &ClusterFacts) -> bool {
    facts.voters.is_empty() || 2 * missing_voters(facts).len() < facts.voters.len()
}

/// Whether the metadata group can commit: it has its majority, and no voter waits for a member.
fn can_commit(facts: &ClusterFacts) -> bool {
    has_voter_majority(facts) && awaited_members(facts).is_none()
}

fn voters_lost(facts: &ClusterFacts) -> Option<Problem> {
    if has_voter_majority(facts) {
        return None;
    }
    let missing = missing_voters(facts);
    let summary = format!(
        "The majority of the voters is lost: {} unreachable, {} of {}.",
        subject(&missing, "is", "are"),
        missing.len(),
        facts.voters.len()
    );
    let problem = Problem::new(ProblemKind::VotersLost, Severity::Critical, summary)
        .effect("Members, keyspaces and users cannot be changed.")
        .advice("Bring them back if you can.");
    // A member that is heard cannot be abandoned.
    if facts.members.iter().any(|member| member.presence == Presence::HeartbeatsOnly) {
        return Some(problem);
    }
    let lost = names(&facts.nodes(|member| !member.is_linked()));
    Some(problem.step(
        format!(
            "If {lost} will never return, make sure that none still runs, and continue without \
             them. Writes that only they had are lost. Save what is left first, with `kvorum backup \
             FILE --allow-stale`. The first command only shows the effect:"
        ),
        ["", " --forever"].map(|flag| format!("kvorum cluster abandon {lost}{flag}")),
    ))
}

fn awaited_members(facts: &ClusterFacts) -> Option<Problem> {
    let gone = facts.nodes(|member| member.presence == Presence::Unreachable);
    let waiting = || facts.reports().filter(|(_, report)| !report.awaited.is_disjoint(&gone));
    let (first, report) = waiting().min_by_key(|(member, _)| member.node() != facts.me)?;
    let awaited: BTreeSet<NodeId> = waiting().flat_map(|(_, one)| &one.awaited & &gone).collect();
    let (node, list) = (first.node(), names(&awaited));
    let summary = match &report.unready {
        Some(why) => format!("{node} is not ready: it {why}."),
        None => {
            format!("{node} does not vote: it waits for {list}, which may have newer metadata.")
        }
    };
    let mut problem = Problem::new(ProblemKind::AwaitedMember, Severity::Critical, summary);
    let mut all: BTreeSet<NodeId> = waiting().map(|(member, _)| member.node()).collect();
    problem = problem.stopping(outages_without(facts, &all));
    all.remove(&node);
    if !all.is_empty() {
        problem = problem.effect(format!("{} too.", subject(&all, "waits", "wait")));
    }
    Some(problem.advice(format!("Bring back {list} if you can.")).step(
        format!("Otherwise stop waiting. The last writes are lost if only {list} had them:"),
        awaited.iter().map(|node| format!("kvorum give-up {node}")),
    ))
}

/// Why a group elects no leader.
#[derive(Default)]
struct VoterCensus {
    voters: usize,
    unreachable: BTreeSet<NodeId>,
    without_data: BTreeSet<NodeId>,
    loading: BTreeSet<NodeId>,
}

impl VoterCensus {
    /// A voter that has sent no report counts as able to vote, so that no guess leads to a recovery.
    fn take(facts: &ClusterFacts, group: &GroupFacts) -> VoterCensus {
        let reports: Vec<(NodeId, &GroupReport)> = facts
            .reports()
            .flat_map(|(member, all)| all.leaderless_groups.iter().map(|one| (member.node(), one)))
            .filter(|(_, report)| report.id == group.id)
            .collect();
        let known = reports.iter().map(|(_, report)| &report.voters).find(|all| !all.is_empty());
        let voters = known.unwrap_or(&group.planned);
        let in_state = |state| -> BTreeSet<NodeId> {
            reports.iter().filter(|(_, one)| one.state == state).map(|(node, _)| *node).collect()
        };
        VoterCensus {
            voters: voters.len(),
            unreachable: voters.iter().copied().filter(|node| !facts.is_linked(*node)).collect(),
            without_data: &in_state(VoterState::LostData) & voters,
            loading: in_state(VoterState::Loading),
        }
    }

    /// A recovery is rejected while a replica is loading.
    fn needs_recovery(&self) -> bool {
        let missing = self.unreachable.len() + self.without_data.len();
        self.loading.is_empty() && 2 * missing >= self.voters
    }
}

fn leaderless_groups(facts: &ClusterFacts) -> Vec<Problem> {
    let groups = facts.leaderless_groups.iter().filter(|group| !group.planned.is_empty());
    let (lost, electing): (Vec<_>, Vec<_>) = groups
        .map(|group| (group, VoterCensus::take(facts, group)))
        .partition(|(_, census)| census.needs_recovery());
    let mut problems = Vec::new();
    if !lost.is_empty() {
        problems.push(groups_lost(facts, &lost));
    }
    if !electing.is_empty() {
        let loading = union(&electing, |census| &census.loading);
        let (name, outages) = describe_groups(facts, &electing);
        let summary = format!("There is no leader in {name}.");
        let problem = Problem::new(ProblemKind::Election, Severity::Critical, summary);
        problems.push(
            problem.stopping(outages).advice(match loading.is_empty() {
                true => {
                    "An election takes seconds. If this lasts, see INFO linear on the replicas."
                        .to_owned()
                }
                false => format!("Wait: {} still loading.", subject(&loading, "is", "are")),
            }),
        );
    }
    problems
}

fn union(
    groups: &[(&GroupFacts, VoterCensus)],
    part: fn(&VoterCensus) -> &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    groups.iter().flat_map(|(_, census)| part(census)).copied().collect()
}

/// The names of the groups' keyspaces, and their outages.
fn describe_groups(
    facts: &ClusterFacts,
    groups: &[(&GroupFacts, VoterCensus)],
) -> (String, Vec<KeyspaceOutage>) {
    let prefixes: BTreeSet<&[u8]> = groups.iter().map(|(group, _)| &group.prefix[..]).collect();
    let names: Vec<String> = prefixes.iter().map(|prefix| keyspace_name(prefix)).collect();
    let outages = lacking_replicas(facts, &|one| prefixes.contains(&one.first_prefix[..]));
    (format!("{} (level linear)", names.join(", ")), outages)
}

fn groups_lost(facts: &ClusterFacts, groups: &[(&GroupFacts, VoterCensus)]) -> Problem {
    let (name, outages) = describe_groups(facts, groups);
    let unreachable = union(groups, |census| &census.unreachable);
    let without_data = union(groups, |census| &census.without_data);
    let causes = [
        (!unreachable.is_empty()).then(|| subject(&unreachable, "is", "are") + " unreachable"),
        (!without_data.is_empty()).then(|| names(&without_data) + " may have lost data"),
    ];
    let causes = causes.into_iter().flatten().collect::<Vec<_>>().join(", and ");
    let summary = format!("The majority of {name} is lost: {causes}.");
    let mut problem =
        Problem::new(ProblemKind::GroupLost, Severity::Critical, summary).stopping(outages);
    if facts.change.is_some() {
        problem = problem.effect("The running change of members waits for it.");
    }
    if unreachable.iter().any(|node| facts.member(*node).is_some()) {
        problem = problem.advice("Start every replica that still has its data.");
    }
    if without_data.len() > 1 {
        problem = problem.advice(
            "If replicas have served apart, as before a merge, stop those whose writes you give up.",
        );
    }
    for (group, _) in groups.iter().filter(|(_, one)| one.voters == 1 && one.unreachable.is_empty())
    {
        problem = problem.advice(format!(
            "If the only replica's log was damaged, restore a backup to an empty node. Or keep its \
             intact records: stop the node, rename linear/{}/old-TIME to log, and start it with --accept-damage yes.",
            group.id.0
        ));
    }
    problem.step(
        "Make sure that no missing replica still runs, and save what is left with `kvorum backup \
         FILE --allow-stale`. Then `kvorum cluster recover` continues from the newest reachable log. \
         Acknowledged writes that this log lacks are lost:",
        ["kvorum cluster recover".to_owned()],
    )
}

fn joiners_down(facts: &ClusterFacts, nodes: &BTreeSet<NodeId>) -> Problem {
    let summary =
        format!("The running change waits: the new {} unreachable.", subject(nodes, "is", "are"));
    let start =
        "Start the node on its machine. Only its first start takes an empty data directory:";
    let problem = Problem::new(ProblemKind::JoinerDown, Severity::Warning, summary).start_step(
        facts,
        start,
        &Vec::from_iter(nodes.iter().copied()),
    );
    match has_voter_majority(facts) {
        true => problem.step("Or roll the change back:", ["kvorum cluster abort".to_owned()]),
        false => problem,
    }
}

/// `lost` are the unreachable members that it removes.
fn running_change(facts: &ClusterFacts, lost: &BTreeSet<NodeId>) -> Problem {
    let summary = match lost.is_empty() {
        true => "A change of members is running.".to_owned(),
        false => format!("A change of members is running, and removes the lost {}.", names(lost)),
    };
    let problem = Problem::new(ProblemKind::Change, Severity::Info, summary)
        .stopping(outages_without(facts, lost))
        .advice("`kvorum cluster status --watch` shows its progress.");
    match lost.is_empty() {
        true => problem,
        false => problem.advice(format!(
            "If it stalls, start {} with its data. To give that data up, run `kvorum cluster \
             abort`, and remove it again.",
            names(lost)
        )),
    }
}

fn region_down(facts: &ClusterFacts, region: &str, members: &BTreeSet<NodeId>) -> Problem {
    let summary =
        format!("Region {region} is down: {} unreachable.", subject(members, "is", "are"));
    let problem = Problem::new(ProblemKind::RegionDown, Severity::Warning, summary)
        .stopping(outages_without(facts, members))
        .advice("Check its nodes and the link to it. It catches up by itself when it returns.");
    match (has_voter_majority(facts), can_commit(facts)) {
        (false, _) => Problem { severity: Severity::Critical, ..problem }
            .advice("If it is lost for good, first abandon its members, as shown below."),
        (true, false) => problem,
        (true, true) => problem.step(
            "If it is lost for good, make sure that none of its nodes still runs, and remove it. \
             Writes that only it had are lost:",
            [format!("kvorum cluster commit region remove {region}")],
        ),
    }
}

fn region_empty(facts: &ClusterFacts, region: &str) -> Option<Problem> {
    if facts.change.as_ref().is_some_and(|change| change.leaving_regions.contains(region)) {
        return None;
    }
    let is_home = |keyspace: &KeyspaceFacts| keyspace.home.as_deref() == Some(region);
    let (severity, summary) = match facts.keyspaces.iter().any(is_home) {
        true => (Severity::Warning, format!("Region {region} is a home, but has no member.")),
        false => (Severity::Info, format!("Region {region} has no member.")),
    };
    let problem = Problem::new(ProblemKind::RegionEmpty, severity, summary)
        .advice(format!("Let nodes join with --region {region}."));
    Some(match can_commit(facts) {
        true => problem.step(
            "Or remove it. The next region becomes the home of its keyspaces:",
            [format!("kvorum cluster commit region remove {region}")],
        ),
        false => problem,
    })
}

fn members_down(facts: &ClusterFacts, nodes: &BTreeSet<NodeId>) -> Problem {
    let summary = format!("{} unreachable.", subject(nodes, "is", "are"));
    let mut problem = Problem::new(ProblemKind::MemberDown, Severity::Warning, summary)
        .stopping(outages_without(facts, nodes));
    let loss = match problem.outages.is_empty() {
        true => {
            problem = problem.effect("Keys have fewer replicas meanwhile.");
            ""
        }
        false => " Writes that no other replica has are lost.",
    };
    problem = problem.start_step(facts, START_AGAIN, &Vec::from_iter(nodes.iter().copied()));
    if !can_commit(facts) {
        return problem;
    }
    let lost = || nodes.iter().filter_map(|node| facts.member(*node));
    let highest = facts.members.iter().map(|member| member.node().0).max().unwrap_or(0);
    let replace = lost().zip((highest..=u16::MAX).skip(1)).map(|(old, id)| {
        let new = shell_word(successor(&old.member, NodeId(id)).as_bytes());
        format!("kvorum cluster commit replace {} {new}", old.node())
    });
    problem = problem.step(
        format!("Replace a node that is gone for good.{loss} HOST:PORT is the new node's address:"),
        replace,
    );
    let is_redundant = |old: &MemberFacts| {
        let is_peer = |one: &MemberFacts| one.member.region == old.member.region && one.is_linked();
        facts.nodes(|one| is_peer(one) && one.member.weight > 0).len() >= facts.replication_factor
    };
    match lost().all(is_redundant) {
        true => problem.step(
            "Or continue with fewer nodes:",
            [format!("kvorum cluster commit remove {}", names(nodes))],
        ),
        false => problem,
    }
}

/// The description of a new member `node` in the place of `old`.
fn successor(old: &Member, node: NodeId) -> String {
    let options = [
        (old.region != DEFAULT_REGION).then(|| format!(";region={}", old.region)),
        (old.zone != DEFAULT_ZONE).then(|| format!(";zone={}", old.zone)),
        (old.weight != 1).then(|| format!(";weight={}", old.weight)),
    ];
    format!("{node}=HOST:PORT{}", options.into_iter().flatten().collect::<String>())
}

fn keyspace_stranded(facts: &ClusterFacts, keyspace: &KeyspaceFacts) -> Problem {
    let name = keyspace_name(&keyspace.prefix);
    let summary = format!("No member is left in the REGIONS of {name}, so its keys are lost.");
    let problem = Problem::new(ProblemKind::KeyspaceStranded, Severity::Critical, summary)
        .stopping(lacking_replicas(facts, &|other| other.prefix == keyspace.prefix));
    // Dropping it moves its prefix to another ring, which needs every member.
    match facts.change.is_none() && facts.members.iter().all(MemberFacts::is_linked) {
        true => problem.step(
            "Drop it. New keys with its prefix may then be stored in any region, and a backup \
             can bring the old ones back:",
            [format!("kvorum keyspace drop {}", shell_word(&keyspace.prefix))],
        ),
        false => problem.advice("It can be dropped once all members serve and no change runs."),
    }
}
