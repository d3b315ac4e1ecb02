//! Membership and topology changes: the metadata Raft driver, the admin commands, applying a
//! new topology to the running node, and the replication of the users.

pub(super) mod abandon;
pub mod apply;
pub mod commands;
pub mod failover;
pub mod join_settings;
pub mod keyspaces;
mod linear;
pub(crate) mod meta_driver;
pub mod prefix_move;
pub mod progress;
pub mod upgrade;
pub(super) mod users;

use std::sync::Arc;

use crate::access::AccessControl;
use crate::cluster::Cluster;
use crate::common::options::Options;
use crate::data_limits::DataLimiter;
use crate::engine::Engine;
use crate::linear::LinearService;
use crate::regions::RegionService;
use crate::repair::RepairService;
use crate::replication::Replication;
use crate::request::Executor;

/// Proposes changes of the members, keyspaces and users, and applies the committed ones.
pub struct TopologyService {
    access: Arc<AccessControl>,
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    linear: Arc<LinearService>,
    repair: Arc<RepairService>,
    regions: Arc<RegionService>,
    limiter: Arc<DataLimiter>,
    /// Applies `hold-upgrade`.
    pub upgrade: Arc<upgrade::UpgradeVote>,
    meta: meta_driver::MetaDriver,
    prefix_search: prefix_move::PrefixSearch,
    users: users::UserReplication,
    /// Held while a topology is applied.
    apply_lock: tokio::sync::Mutex<()>,
}

impl TopologyService {
    pub(super) fn new(
        executor: &Arc<Executor>,
        linear: &Arc<LinearService>,
        repair: &Arc<RepairService>,
        regions: &Arc<RegionService>,
        limiter: &Arc<DataLimiter>,
        options: Options,
    ) -> TopologyService {
        TopologyService {
            access: executor.local.access.clone(),
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            linear: linear.clone(),
            repair: repair.clone(),
            regions: regions.clone(),
            limiter: limiter.clone(),
            upgrade: Arc::new(upgrade::UpgradeVote::new(executor, options.holds_upgrade)),
            meta: meta_driver::MetaDriver::new(options.contract, (options.region, options.zone)),
            prefix_search: Default::default(),
            users: Default::default(),
            apply_lock: Default::default(),
        }
    }
}
