//! Checks a starting node's `--region` and `--home` against its cluster.

use std::io;

use kvorum_config::error::SetupError;
use kvorum_config::settings::Settings;
use kvorum_ring::member::DEFAULT_REGION;
use kvorum_ring::region::{Home, RegionError};
use kvorum_ring::topology::{Topology, TopologyError};
use kvorum_runtime::warn;
use kvorum_storage::node_state;

/// The topology of a cluster that is created with these settings.
pub(super) fn founding_topology(settings: &Settings) -> io::Result<Topology> {
    let is_unnamed = settings.own_member().region == DEFAULT_REGION;
    if settings.region.is_some() && is_unnamed && node_state::read(&settings.data_dir)?.is_none() {
        let why =
            "--region does not tell the other nodes: give every member a ;region=NAME in --members";
        return Err(SetupError(why.to_owned()).into());
    }
    // A stored topology may have regions that the flags know nothing of.
    let is_founding = !node_state::has_topology(&settings.data_dir)?;
    let (members, home) = (settings.members.clone(), settings.home.clone().filter(|_| is_founding));
    let topology =
        Topology::with_home(&settings.cluster, members, settings.vnodes, settings.contract(), home);
    topology.map_err(|why| match why {
        TopologyError::Regions(RegionError::Unknown(name, _)) => {
            SetupError(format!("--home {name}: no member is in that region")).into()
        }
        TopologyError::Regions(why) => SetupError(why.to_string()).into(),
        why => io::Error::other(why),
    })
}

/// Rejects flags that contradict the regions in `topology`, and warns of those that it overrides.
pub(super) fn check_recorded(settings: &Settings, topology: &Topology) -> io::Result<()> {
    let recorded = topology.region_of(settings.node);
    if let Some(region) = &settings.region
        && recorded != region
        && recorded != DEFAULT_REGION
    {
        return Err(SetupError(format!(
            "--region {region}: the cluster has this node in region {recorded}. To move a node, \
             remove it and let it join again"
        ))
        .into());
    }
    let home = topology.scope_of(None).map(|scope| &scope.home);
    let mut contracts = [settings.contract()].into_iter().chain(settings.contract_also());
    if home == Some(&Home::Any) && !contracts.all(|contract| contract.counts_per_region()) {
        return Err(SetupError(RegionError::AnyNeedsEventual.to_string()).into());
    }
    if let Some(wanted) = settings.home.as_ref().filter(|wanted| Some(*wanted) != home) {
        let (wanted, home) = (wanted.name(), home.map_or("not set", Home::name));
        warn!(
            "--home {wanted} is ignored: the cluster's home is {home}; `kvorum cluster commit home \
             {wanted}` changes it"
        );
    }
    Ok(())
}
