//! The settings that a joining node must share with its cluster. It checks them before it asks to
//! be admitted, because a member whose links are rejected stalls the change that adds it.
//!
//! ```text
//!  cluster name: bytes │ vnodes u16 │ contracts u8 │ { N u8 · R u8 · W u8 } … │ the home, if there are regions
//! ```

use crate::cluster::config_fingerprint::flags_of;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_config::error::SetupError;
use kvorum_config::settings::Settings;
use kvorum_ring::contract::Contract;
use kvorum_ring::region::Home;
use kvorum_ring::topology::{Topology, decode_text};

/// The reply to `KV.JOIN member proof SETTINGS`.
#[derive(Debug)]
pub struct JoinSettings {
    cluster: String,
    vnodes: u16,
    /// The joining node needs one of these. There are two while R or W changes, and none if they
    /// are unknown.
    contracts: Vec<Contract>,
    home: Option<Home>,
}

impl JoinSettings {
    /// The settings of a cluster with this topology and these contracts.
    pub fn new(topology: &Topology, contracts: Vec<Contract>) -> JoinSettings {
        let cluster = topology.cluster().to_owned();
        let home = topology.scope_of(None).map(|scope| scope.home.clone());
        JoinSettings { cluster, vnodes: topology.main_vnodes(), contracts, home }
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_bytes(self.cluster.as_bytes());
        out.put_u16(self.vnodes);
        out.put_u8(self.contracts.len() as u8);
        self.contracts.iter().for_each(|contract| out.put(&contract.to_bytes()));
        self.home.iter().for_each(|home| home.encode(&mut out));
        out
    }

    /// Reads the encoded settings.
    pub fn decode(at: &mut Cursor<'_>) -> Result<JoinSettings, WireError> {
        let (cluster, vnodes) = (decode_text(at)?, at.u16()?);
        let contracts = (0..at.u8()?).map(|_| {
            Contract::from_bytes([at.u8()?, at.u8()?, at.u8()?])
                .ok_or(WireError::Malformed("contract"))
        });
        let contracts = contracts.collect::<Result<_, _>>()?;
        let home = (!at.is_empty()).then(|| Home::decode(at)).transpose()?;
        Ok(JoinSettings { cluster, vnodes, contracts, home })
    }

    /// Checks the settings of a joining node. The error names the flags that it needs.
    pub fn check(&self, own: &Settings) -> Result<(), SetupError> {
        let mut needed = Vec::new();
        if self.cluster != own.cluster {
            needed.push(format!("--cluster {}", self.cluster));
        }
        if self.vnodes != own.vnodes {
            needed.push(format!("--vnodes {}", self.vnodes));
        }
        let mut offered = [own.contract()].into_iter().chain(own.contract_also());
        if let Some(&active) = self.contracts.first()
            && !offered.any(|contract| self.contracts.contains(&contract.capped(active.n())))
        {
            needed.push(format!("--n {} {}", active.n(), flags_of(&[active])));
        }
        if let Some(home) =
            self.home.as_ref().filter(|home| own.home.as_ref().is_some_and(|own| own != *home))
        {
            needed.push(format!("--home {}", home.name()));
        }
        if needed.is_empty() {
            return Ok(());
        }
        let needed = needed.join(" ");
        Err(SetupError(format!("that cluster has {needed}: start this node with the same")))
    }
}
