//! The router's side of storage quotas. Performs no I/O.
//!
//! Only the placement driver knows how much is stored under a prefix, so it sends two lists to the
//! routers. Both stay in force while it is unavailable.
//!
//! * The prefixes that have reached their quota. Puts that would add data under them are rejected.
//! * The prefixes that have too much history. A client that overwrites the same keys never reaches
//!   its quota, but the old versions would fill the disks. Each such prefix has a *history limit*
//!   in bytes per second, and its puts are *paced*: delayed until that rate has covered the earlier
//!   ones.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::access::{ExceededQuota, HistoryLimit};
use parking_lot::{Mutex, RwLock};

/// How far writes may run ahead of a history limit without a delay.
const BURST: Duration = Duration::from_secs(30);

/// Requests that put at most this many bytes have their own allowance, so that large values do not
/// block the locks and elections under the same prefix.
const SMALL_WRITE_BYTES: usize = 4096;

/// Positions of the two classes of requests.
const SMALL: usize = 0;
const LARGE: usize = 1;

/// A write would have to wait too long for a history limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the keys of rule {rule} have too much history for its quota: overwrite them less often, or \
     raise the quota with `holdfast rule set`"
)]
pub(crate) struct Throttled {
    rule: String,
    /// Time after which the client should retry.
    pub retry_after: Duration,
}

#[derive(Debug)]
struct PacedPrefix {
    limit: HistoryLimit,
    /// When the rate will have covered the writes so far, at the positions [`SMALL`] and [`LARGE`].
    covered_at: Mutex<[Option<Instant>; 2]>,
}

/// The prefixes whose puts are restricted.
#[derive(Debug, Default)]
pub(crate) struct StorageQuotas {
    exceeded: RwLock<Vec<ExceededQuota>>,
    paced: RwLock<Vec<PacedPrefix>>,
}

impl StorageQuotas {
    /// Replaces the quotas that have been reached.
    pub(super) fn set_exceeded(&self, exceeded: Vec<ExceededQuota>) {
        *self.exceeded.write() = exceeded;
    }

    /// Replaces the history limits. A prefix whose rate is unchanged keeps the delay that its
    /// earlier puts have built up.
    pub(super) fn set_history_limits(&self, limits: Vec<HistoryLimit>) {
        let mut paced = self.paced.write();
        let with_debt = |limit: HistoryLimit| {
            let previous = paced.iter().find(|it| it.limit == limit);
            let covered_at = previous.map(|it| *it.covered_at.lock()).unwrap_or_default();
            let covered_at = Mutex::new(covered_at);
            PacedPrefix { limit, covered_at }
        };
        *paced = limits.into_iter().map(with_debt).collect();
    }

    /// Returns the quotas that match `key` and have been reached, shortest prefix first.
    pub(crate) fn exceeded(&self, key: &[u8]) -> Vec<ExceededQuota> {
        let exceeded = self.exceeded.read();
        let matching = exceeded.iter().filter(|it| key.starts_with(&it.prefix));
        matching.cloned().collect()
    }

    /// Returns true if the quota of exactly `prefix` has a history limit.
    ///
    /// At a quota, a transaction may normally add data if it frees as much in other keys. A
    /// concurrent put can recreate a freed record, so the usage can still grow. Under a history
    /// limit, freed space does not count, which ends that growth.
    pub(crate) fn is_limited(&self, prefix: &[u8]) -> bool {
        self.paced.read().iter().any(|it| it.limit.prefix == prefix)
    }

    /// Charges the `puts` of one request, each a key and a size. Returns the request's delay.
    ///
    /// # Errors
    /// The delay would exceed `max_delay`. Nothing was charged.
    pub(crate) fn pace<'a>(
        &self,
        puts: impl Iterator<Item = (&'a [u8], usize)>,
        now: Instant,
        max_delay: Duration,
    ) -> Result<Duration, Throttled> {
        let paced = self.paced.read();
        if paced.is_empty() {
            return Ok(Duration::ZERO);
        }

        // Add up the request's bytes under each paced prefix.
        let mut totals = BTreeMap::<_, usize>::new();
        for (key, bytes) in puts {
            for (index, prefix) in paced.iter().enumerate() {
                if key.starts_with(&prefix.limit.prefix) {
                    *totals.entry(index).or_default() += bytes;
                }
            }
        }

        // Find the longest delay. Keep the locks, so that all prefixes are charged or none. All
        // requests take them in the same order, so they cannot deadlock.
        let mut delay = Duration::ZERO;
        let mut charges = Vec::new();
        for (index, bytes) in totals {
            let PacedPrefix { limit, covered_at } = &paced[index];
            let covered_at = covered_at.lock();
            let class = if bytes > SMALL_WRITE_BYTES {
                LARGE
            } else {
                SMALL
            };
            let start = covered_at[class].map_or(now, |it| it.max(now));
            delay = delay.max((start - now).saturating_sub(BURST));
            if delay > max_delay {
                let (rule, retry_after) = (limit.rule.clone(), delay);
                return Err(Throttled { rule, retry_after });
            }
            let seconds = bytes as f64 / limit.bytes_per_second.max(1) as f64;
            charges.push((covered_at, class, start + Duration::from_secs_f64(seconds)));
        }

        // The request's own bytes delay only the requests after it.
        for (mut covered_at, class, end) in charges {
            covered_at[class] = Some(end);
        }
        Ok(delay)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_writes_slow_neither_small_ones_nor_other_prefixes() {
        let (quotas, start) = (StorageQuotas::default(), clock::now());
        let limits = vec![HistoryLimit {
            rule: "t".into(),
            prefix: "t/".into(),
            bytes_per_second: 1_000,
        }];
        quotas.set_history_limits(limits.clone());
        let put = |key: &str, bytes, second| {
            let now = start + Duration::from_secs(second);
            let puts = [(key.as_bytes(), bytes)].into_iter();
            let paced = quotas.pace(puts, now, Duration::from_secs(2));
            paced
                .map(|it| it.as_secs())
                .map_err(|it| it.retry_after.as_secs())
        };

        assert_eq!(put("t/a", 100_000, 0), Ok(0));
        quotas.set_history_limits(limits);
        assert_eq!(put("t/a", 100_000, 0), Err(70));
        assert_eq!(put("t/lock", 100, 0), Ok(0));
        assert_eq!(put("u/a", 100_000, 0), Ok(0));
        assert_eq!(put("t/a", 100_000, 69), Ok(1));
        quotas.set_history_limits(Vec::new());
        assert_eq!(put("t/a", 100_000, 69), Ok(0));
    }
}
