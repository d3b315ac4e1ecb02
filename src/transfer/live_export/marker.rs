//! The hash in database 0 of an export's target, which says what the target holds.
//!
//! ```text
//! cluster, history   the name of the cluster, and the id of its oldest history
//! losses             the losses of keys that nodes have accepted, and that the target shares
//! warnings           why the last round may lack acknowledged writes, a line each
//! state              complete: the keys are those of one round; applying, or none: of several
//! time               the time of the last complete round
//! run, step          which export has written last, and how often
//! ```
//!
//! It is written in a transaction under WATCH. So a late request of a lost connection does nothing,
//! and a target that has lost writes shows an earlier step.

use std::io;

use kvorum_base::restore_marker::EXPORT_MARKER;
use kvorum_net::resp_connection::put_request;
use kvorum_resp::value::RespValue;

use crate::backup::catalog::format_time;
use crate::connection::map_field;
use crate::feed::Setback;
use crate::feed::connection::RoundStart;
use crate::{now_ms, parse_number, printable};

pub(super) const NAME: &[u8] = EXPORT_MARKER.as_bytes();

pub(super) fn is_marker(database: u64, name: &[u8]) -> bool {
    database == 0 && name == NAME
}

/// The hash, as the target has it.
pub(super) struct FoundMarker {
    cluster: Vec<u8>,
    history: Vec<u8>,
    losses: Vec<u8>,
    warnings: Vec<u8>,
    /// The run and the step.
    position: (u64, u64),
}

impl FoundMarker {
    /// Reads a reply to HGETALL.
    pub(super) fn parse(reply: &RespValue) -> Option<FoundMarker> {
        let text = |name| map_field(reply, name)?.as_bytes();
        Some(FoundMarker {
            cluster: text("cluster")?.into(),
            history: text("history")?.into(),
            losses: text("losses")?.into(),
            warnings: text("warnings")?.into(),
            position: (parse_number(text("run")?)?, parse_number(text("step")?)?),
        })
    }

    /// Fails if the cluster may have lost writes, or cannot reach some, that the target has.
    fn check_losses(&self, start: &RoundStart) -> io::Result<()> {
        let first_new = |known: &[u8], all: &[Vec<u8>]| {
            let is_known =
                |one: &&Vec<u8>| known.split(|&byte| byte == b'\n').any(|it| it == **one);
            all.iter().find(|one| !is_known(one)).map(|one| printable(one))
        };
        if let Some(loss) = first_new(&self.losses, &start.losses) {
            return Err(io::Error::other(format!(
                "{} has accepted a loss of keys, and the target may have their last copies. \
                 An export with --replace sets those aside, and goes on",
                loss.split('@').next().unwrap_or_default()
            )));
        }
        first_new(&self.warnings, &start.catalog.warnings).map_or(Ok(()), |warning| {
            let advice = "the target may have them, so it is left as it is until that ends; an \
                          export with --replace overwrites it";
            Err(Setback::Break(format!("{warning}; {advice}")).into())
        })
    }
}

/// What one export has written to the hash (sans-I/O).
#[derive(Default)]
pub(super) struct ExportMarker {
    cluster: Vec<u8>,
    /// Empty before the first base.
    history: Vec<u8>,
    losses: Vec<u8>,
    warnings: Vec<u8>,
    /// A later export has a higher one.
    run: u64,
    sent_step: u64,
    /// Whether the target has ever confirmed a step.
    has_claimed: bool,
    /// The target must show at least this step; `None` when a base begins.
    stored_step: Option<u64>,
}

impl ExportMarker {
    /// Decides whether the base `start` may overwrite a target.
    pub(super) fn admit(
        &mut self,
        found: Option<&FoundMarker>,
        start: &RoundStart,
        (has_data, replaces): (bool, bool),
    ) -> io::Result<()> {
        let is_first = !self.has_claimed;
        if !self.history.is_empty() && !start.history.contains(&self.history) {
            return Err(io::Error::other(
                "the cluster has begun again without its data, so the target is left as it is",
            ));
        }
        match found {
            Some(_) if replaces && is_first => {}
            Some(found) if start.history.contains(&found.history) => found.check_losses(start)?,
            Some(found) => {
                return Err(io::Error::other(format!(
                    "the target has the export of another cluster, or of \"{}\" before it lost \
                     its data; --replace overwrites it",
                    printable(&found.cluster)
                )));
            }
            // Clients may have moved there since.
            None if has_data && !is_first => {
                return Err(io::Error::other(format!(
                    "the target has keys, and has lost the hash {EXPORT_MARKER}, so it is left as \
                     it is; if no client uses it, run the export again with --replace"
                )));
            }
            None if has_data && !replaces => {
                return Err(io::Error::other(format!(
                    "the target has keys or functions, but not the hash {EXPORT_MARKER} of a \
                     running export; --replace overwrites them, and deletes those that the \
                     cluster lacks"
                )));
            }
            None => {}
        }
        if is_first {
            self.run = now_ms().max(found.map_or(0, |it| it.position.0.saturating_add(1)));
        }
        (self.cluster, self.losses) = (start.catalog.cluster.clone(), start.losses.join(&b'\n'));
        self.on_round(start);
        (self.history, self.stored_step) =
            (start.history.first().cloned().unwrap_or_default(), None);
        Ok(())
    }

    /// The next steps write keys of this base or round.
    pub(super) fn on_round(&mut self, start: &RoundStart) {
        self.warnings = start.catalog.warnings.join(&b'\n');
    }

    /// Fails unless the target has all that this export has stored, and nothing of a later one.
    pub(super) fn check(&self, found: Option<&FoundMarker>) -> io::Result<()> {
        let position = found.map(|it| it.position);
        if position.is_some_and(|(run, _)| run > self.run) {
            return Err(io::Error::other("another export has taken over the target"));
        }
        match position < self.stored_step.map(|step| (self.run, step)) {
            true => Err(Setback::Break("the target has lost keys".into()).into()),
            false => Ok(()),
        }
    }

    /// Encodes the next step. `complete_ms` is the time of the round that the target then equals.
    pub(super) fn put_step(&mut self, complete_ms: Option<u64>, out: &mut Vec<u8>) {
        self.sent_step += 1;
        let [run, step] = [self.run, self.sent_step].map(|number| number.to_string());
        let time = complete_ms.map(format_time);
        let state = if time.is_some() { "complete" } else { "applying" };
        let fields: [(&str, &[u8]); 7] = [
            ("cluster", &self.cluster),
            ("history", &self.history),
            ("losses", &self.losses),
            ("warnings", &self.warnings),
            ("run", run.as_bytes()),
            ("step", step.as_bytes()),
            ("state", state.as_bytes()),
        ];
        let fields = fields.into_iter().chain(time.as_ref().map(|time| ("time", time.as_bytes())));
        let mut args: Vec<&[u8]> = vec![b"HSET", NAME];
        args.extend(fields.flat_map(|(name, value)| [name.as_bytes(), value]));
        put_request(out, &args);
    }

    /// The target has confirmed the last step.
    pub(super) fn on_stored(&mut self) {
        (self.stored_step, self.has_claimed) = (Some(self.sent_step), true);
    }
}
