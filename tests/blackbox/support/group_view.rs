//! The Raft group of a `linear` keyspace, as `INFO linear` shows it.

use std::collections::BTreeMap;

/// One node's view of a group.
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

    /// Parses all groups in a reply to `INFO linear`.
    pub(crate) fn all(id: usize, info: &str) -> Result<Vec<GroupView>, String> {
        let line_of = |number| {
            info.lines().find_map(|line| line.strip_prefix(&format!("linear_group{number}:")))
        };
        let lines = [line_of(0).unwrap_or_default()].into_iter().chain((1..).map_while(line_of));
        lines.map(|line| GroupView::parse(id, line)).collect()
    }

    /// Whether it has locks or decisions of requests across shards.
    pub(crate) fn has_open_requests(&self) -> bool {
        self.0.get("open").is_some_and(|count| count != "0")
    }

    pub(crate) fn text(&self, field: &str) -> &str {
        self.0.get(field).unwrap_or_else(|| panic!("INFO linear lacks {field}: {self:?}"))
    }

    pub(crate) fn number(&self, field: &str) -> u64 {
        self.text(field).parse().unwrap_or_else(|_| panic!("{field} is no number: {self:?}"))
    }
}
