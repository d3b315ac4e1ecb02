//! Who gives vnodes, who takes them and who leads the change are each killed in each stage of a move.

use std::fs;

use kvorum::base::id::{NodeId, VnodeId};
use kvorum::base::wire::Cursor;
use kvorum::ring::topology::{Stage, Topology};

use crate::members::{WITHIN, await_status, check, commit, status, write};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

/// What stands before the document in the file `topology`: a line, and a checksum.
const HEAD_SIZE: usize = "kvorum-topology 1\n".len() + 4;

#[derive(Clone, Copy, Debug)]
enum Role {
    Gives,
    Takes,
    Leads,
}

/// How far the first vnode is on its way to `taker` by the folder of `node`; `None`: it has not set out.
fn stage_at(cluster: &Cluster, node: usize, taker: usize) -> Option<Stage> {
    let bytes = fs::read(cluster.data_dir(node).join("topology")).expect("a topology");
    let topology = Topology::decode(&mut Cursor::new(&bytes[HEAD_SIZE..])).expect("a whole one");
    let row = topology.placement(VnodeId(0));
    row.names(NodeId(taker as u16)).then_some(row.stage)
}

/// Waits until all know that `giver` holds nothing any more.
pub(crate) fn await_move(cluster: &Cluster, giver: usize) {
    for node in 1..=4 {
        let has_given =
            |line: &str| line.starts_with(&format!("n{giver} ")) && line.contains("holds 0 ");
        await_status(cluster, node, has_given);
        await_status(cluster, node, |line| line == "change none");
    }
}

#[test]
fn a_move_outlives_each_death_in_each_stage() {
    // So few move all at once.
    let cluster = &mut Cluster::with(Options::new(4, 3, 2, 2).args("--vnodes 8"));
    let (mut giver, mut taker, mut round) = (3, 4, 0);
    commit(cluster, 1, "WEIGHT n4 0");
    await_move(cluster, taker);
    write(cluster, 1, round);
    for stage in [Stage::BothReadOld, Stage::BothReadNew, Stage::Stable] {
        for role in [Role::Gives, Role::Takes, Role::Leads] {
            // A stage lasts a quarter of a second. If it was missed, the vnodes move back.
            until("it has died in that stage", WITHIN, || {
                let lines = status(cluster, 1)?;
                let leader =
                    lines.iter().find_map(|line| line.strip_prefix("leader n")?.parse().ok());
                let victim = match role {
                    Role::Gives => giver,
                    Role::Takes => taker,
                    Role::Leads => leader.ok_or("nobody leads")?,
                };
                commit(cluster, 1, &format!("WEIGHT n{giver} 0 WEIGHT n{taker} 1"));
                until("the stage has come", WITHIN, || match stage_at(cluster, victim, taker) {
                    Some(now) if now == stage || now == Stage::Stable => Ok(()),
                    now => Err(format!("{now:?}")),
                });
                cluster.kill(victim);
                let (died_in, other) = (stage_at(cluster, victim, taker), victim % 4 + 1);
                check(cluster, other, round);
                round += 1;
                write(cluster, other, round);
                cluster.restart(victim);
                await_move(cluster, giver);
                check(cluster, taker, round);
                (giver, taker) = (taker, giver);
                if died_in == Some(stage) { Ok(()) } else { Err(format!("{role:?}: {died_in:?}")) }
            });
        }
    }
}
