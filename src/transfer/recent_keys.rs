//! Notices that a failover has lost keys which the cluster had acknowledged to a bulk load.
//!
//! At W=1, or when a region is lost, the last writes of a coordinator may have reached no other
//! replica. So after a batch has failed, a sample of the last batches is looked up again.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use kvorum_rdb::file::KeyHeader;
use kvorum_resp::value::RespValue;
use kvorum_runtime::thread::sleep;

use super::describe_key;
use super::target::TargetCluster;

/// The last keys of a batch that stand for it.
const KEYS_PER_BATCH: usize = 4;

/// How many batches are remembered. Half of them may be acknowledged after a failure was noticed.
const BATCHES_MAX: usize = 16;

/// A key whose deadline is nearer may expire before it is looked up.
const TTL_MS_MIN: u64 = 600_000;

/// How often a missing key is looked for, since a new coordinator may not have received it yet.
const LOOKUPS: usize = 50;
const LOOKUP_PAUSE: Duration = Duration::from_millis(100);

/// The last keys that one reading of a batch's replies has found written.
#[derive(Default)]
pub(super) struct BatchSample(VecDeque<KeyHeader>);

impl BatchSample {
    pub(super) fn add(&mut self, key: KeyHeader, now_ms: u64) {
        if key.expire_at.is_none_or(|at| at > now_ms + TTL_MS_MIN) {
            self.0.truncate(KEYS_PER_BATCH - 1);
            self.0.push_front(key);
        }
    }
}

/// Samples of the last batches.
#[derive(Default)]
pub(super) struct RecentKeys {
    samples: VecDeque<BatchSample>,
    /// After a failure, how many more batches are sampled before the keys are looked up.
    check_in: Option<usize>,
    /// The first key that was found missing, as a message names it.
    pub(super) lost: Option<String>,
}

impl RecentKeys {
    /// Records the acknowledged keys of a batch, and whether others of it must be sent again.
    pub(super) fn on_replies(&mut self, sample: BatchSample, has_failed: bool) {
        if !sample.0.is_empty() {
            self.samples.truncate(BATCHES_MAX - 1);
            self.samples.push_front(sample);
            self.check_in = self.check_in.map(|left| left.saturating_sub(1));
        }
        self.check_in = self.check_in.or(has_failed.then_some(BATCHES_MAX / 2));
    }

    /// Looks the keys up if that is due, or if a failure has preceded the last batch.
    pub(super) fn check(&mut self, target: &TargetCluster, is_last: bool) -> io::Result<()> {
        if self.check_in.take_if(|left| *left == 0 || is_last).is_none() || self.lost.is_some() {
            return Ok(());
        }
        let mut lookups = 0;
        for KeyHeader { database, name, .. } in self.samples.iter().flat_map(|it| &it.0) {
            while target.ask_until_answered(*database, &[b"EXISTS", name])? == RespValue::Integer(0)
            {
                lookups += 1;
                if lookups == LOOKUPS {
                    self.lost = Some(describe_key(*database, name));
                    return Ok(());
                }
                sleep(LOOKUP_PAUSE);
            }
        }
        Ok(())
    }
}
