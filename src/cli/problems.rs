//! Fetches the cluster's problems with `KV.DIAGNOSE`, and prints them for the tools. The rules are
//! in [`kvorum_diagnosis`].

use std::io;

use clap::ArgMatches;
use clap::parser::ValueSource;
use serde_json::{Value, json};

use kvorum_diagnosis::problem::ProblemKind;
use kvorum_diagnosis::wording::shell_word;
use kvorum_resp::value::RespValue;
use kvorum_transfer::connection::map_field;

use super::client::{Client, node_address, node_args};
use super::client_tls;
use super::connection_choice::password;

/// The problems in a node's reply, worst first.
#[derive(Default)]
pub(super) struct ProblemList(Vec<RespValue>);

impl ProblemList {
    /// # Errors
    /// The node runs an earlier release, denies the command to this user, or does not answer.
    pub(super) fn fetch(client: &mut Client) -> io::Result<ProblemList> {
        match client.call(&["KV.DIAGNOSE"])? {
            RespValue::Array(problems) => Ok(ProblemList(problems)),
            _ => Err(io::Error::other("unexpected reply to KV.DIAGNOSE")),
        }
    }

    /// The problems, for a tool that only adds them to its own output; none on failure.
    pub(super) fn fetch_or_empty(flags: &ArgMatches) -> ProblemList {
        let (host, port) = node_address(flags);
        let client = Client::connect(host, port);
        client.and_then(|mut client| ProblemList::fetch(&mut client)).unwrap_or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The summary of the first problem of this kind.
    pub(super) fn summary_of(&self, kind: ProblemKind) -> Option<String> {
        let problem = self.0.iter().find(|problem| text(problem, "kind") == kind.name())?;
        Some(text(problem, "summary"))
    }

    pub(super) fn without(mut self, kind: ProblemKind) -> ProblemList {
        self.0.retain(|problem| text(problem, "kind") != kind.name());
        self
    }

    /// Those for which a change of members may wait.
    pub(super) fn blocking_changes(mut self) -> ProblemList {
        self.0.retain(|problem| is_set(problem, "blocks-change"));
        self
    }

    /// What tells one list from another, without the figures that change all the time.
    pub(super) fn identity(&self) -> Vec<(String, Vec<String>)> {
        let commands = |problem| {
            items(problem, "steps").iter().flat_map(|step| texts(step, "commands")).collect()
        };
        self.0.iter().map(|problem| (text(problem, "kind"), commands(problem))).collect()
    }

    /// A paragraph for each problem, each after an empty line. A command follows `$ `, and has the
    /// connection flags that this tool was given, so that it reaches the same cluster.
    pub(super) fn render(&self, flags: &ArgMatches) -> String {
        let (mut lines, connection) = (Vec::new(), connection_flags(flags));
        for problem in &self.0 {
            let severity = text(problem, "severity").to_uppercase();
            lines.push(format!("\n{severity}: {}", text(problem, "summary")));
            lines.extend(texts(problem, "effects").map(|effect| format!("  {effect}")));
            for step in items(problem, "steps") {
                lines.push(format!("  - {}", text(step, "text")));
                lines.extend(texts(step, "commands").map(|command| {
                    let is_tool =
                        command.starts_with("kvorum ") && !command.starts_with("kvorum server ");
                    format!("      $ {command}{}", if is_tool { &connection[..] } else { "" })
                }));
            }
        }
        let is_secured = client_tls::configured().is_some() || password().is_some();
        if is_secured && lines.iter().any(|line| line.contains("$ redis-cli ")) {
            lines.push("\nGive redis-cli the cluster's login and TLS options too.".to_owned());
        }
        lines.join("\n")
    }

    /// The fields of the reply, as a JSON array of objects.
    pub(super) fn to_json(&self) -> Value {
        let outage = |outage: &RespValue| {
            let [reads, partial] = ["reads", "partial"].map(|name| is_set(outage, name));
            json!({ "prefix": text(outage, "prefix"), "reads": reads, "partial": partial })
        };
        let step = |step: &RespValue| json!({ "text": text(step, "text"), "commands": Vec::from_iter(texts(step, "commands")) });
        let object = |problem: &RespValue| {
            json!({
                "severity": text(problem, "severity"),
                "kind": text(problem, "kind"),
                "summary": text(problem, "summary"),
                "effects": Vec::from_iter(texts(problem, "effects")),
                "outages": Vec::from_iter(items(problem, "outages").iter().map(outage)),
                "blocks-change": is_set(problem, "blocks-change"),
                "steps": Vec::from_iter(items(problem, "steps").iter().map(step)),
            })
        };
        self.0.iter().map(object).collect()
    }
}

fn lossy(value: &RespValue) -> String {
    String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into_owned()
}

fn text(map: &RespValue, name: &str) -> String {
    map_field(map, name).map(lossy).unwrap_or_default()
}

fn is_set(map: &RespValue, name: &str) -> bool {
    map_field(map, name) == Some(&RespValue::Integer(1))
}

fn items<'a>(map: &'a RespValue, name: &str) -> &'a [RespValue] {
    map_field(map, name).and_then(RespValue::as_items).unwrap_or_default()
}

fn texts<'a>(map: &'a RespValue, name: &str) -> impl Iterator<Item = String> + use<'a> {
    items(map, name).iter().map(lossy)
}

/// The connection flags on this tool's command line, each after a space. None holds a password.
fn connection_flags(flags: &ArgMatches) -> String {
    let mut words = String::new();
    for arg in node_args("") {
        let (id, Some(long)) = (arg.get_id().as_str(), arg.get_long()) else { continue };
        if flags.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        words += &format!(" --{long}");
        let values = flags.get_raw(id).filter(|_| arg.get_action().takes_values());
        for value in values.into_iter().flatten() {
            words += &format!(" {}", shell_word(value.as_encoded_bytes()));
        }
    }
    words
}
