//! Waits until the nodes have noticed a fault, so that a test does not race their failure detectors.

use std::time::Duration;

use super::client::{Client, Value};
use super::cluster::Cluster;
use super::poll::until;

const NOTICED_WITHIN: Duration = Duration::from_secs(30);

/// A node that is silent for so long has a fault of its own.
const REPLY_WITHIN: Duration = Duration::from_secs(5);

impl Cluster {
    /// Waits until none of `observers` takes one of `lost` to be up. A node that is stopped, frozen
    /// or does not give its status has no opinion.
    pub(super) fn await_noticed(&self, observers: &[usize], lost: &[usize]) {
        for &observer in observers.iter().filter(|&&node| self.is_running(node)) {
            until(&format!("n{observer} notices the loss of {lost:?}"), NOTICED_WITHIN, || {
                let up = self.members_up_at(observer).unwrap_or_default();
                match lost.iter().find(|node| up.contains(&format!("n{node}"))) {
                    Some(node) => Err(format!("n{node} is up")),
                    None => Ok(()),
                }
            });
        }
    }

    fn members_up_at(&self, observer: usize) -> Option<Vec<String>> {
        let mut client = Client::connect_within(self.address(observer), REPLY_WITHIN).ok()?;
        if let Some(password) = &self.options.password {
            client.call(&["AUTH", password]).ok()?;
        }
        let Value::Array(members) = client.run("KV.STATUS").ok()? else { return None };
        let is_up = |member: &&Value| matches!(field(member, "state"), Some("up" | "skewed"));
        Some(
            members.iter().filter(is_up).filter_map(|it| Some(field(it, "node")?.into())).collect(),
        )
    }
}

fn field<'a>(member: &'a Value, name: &str) -> Option<&'a str> {
    let Value::Array(fields) = member else { return None };
    let (pairs, _) = fields.as_chunks();
    let [_, value] = pairs.iter().find(|[it, _]| it.last_string() == Some(name.as_bytes()))?;
    str::from_utf8(value.last_string()?).ok()
}
