//! The Raft group of a `linear` keyspace, as `INFO linear` shows it.

use std::collections::BTreeMap;

/// One node's view of the cluster's only group.
#[derive(Debug)]
pub(crate) struct GroupView(BTreeMap<String, String>);

impl GroupView {
    /// Parses the field `linear_group0` of node `id`.
    pub(crate) fn parse(id: usize, line: &str) -> Result<GroupView, String> {
        if line.is_empty() {
            return Err(format!("n{id} knows no linear group"));
        }
        let fields = line.split(',').filter_map(|field| field.split_once('='));
        Ok(GroupView(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    pub(crate) fn text(&self, field: &str) -> &str {
        self.0.get(field).unwrap_or_else(|| panic!("INFO linear lacks {field}: {self:?}"))
    }

    pub(crate) fn number(&self, field: &str) -> u64 {
        self.text(field).parse().unwrap_or_else(|_| panic!("{field} is no number: {self:?}"))
    }
}
