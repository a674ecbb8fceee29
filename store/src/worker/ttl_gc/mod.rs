//! TTL GC: deletes expired records from disk.
//!
//! Readers treat an expired record as absent, but its row stays until the key is written or deleted
//! again, which never happens for single-use keys such as sessions. The range's leader therefore
//! [scans](scan) the range periodically and proposes a delete for each expired row, conditional on
//! the key being absent. The condition holds at apply time unless the key was rewritten in the
//! meantime. Like all expiry, it is evaluated at the entry's timestamp, so every replica deletes
//! the same rows.
//!
//! A range is scanned only if it may contain an expired record ([`expiry`](crate::fsm::expiry)), so
//! a range without TTLs is scanned once per leader. A store scans one range at a time
//! ([`TtlGcScheduler`]), under a rate limit. Neither the scan nor the deletes wake a hibernated
//! range.
//!
//! Watchers get the expiry event when the record is deleted, so watched ranges are collected
//! promptly.
//!
//! Applying any entry also drops expired [idempotency keys](crate::fsm::idempotency). On an idle
//! range, TTL GC proposes empty entries for that purpose.

mod chunk;
mod scan;
mod scheduler;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::ids::RangeId;
use tokio_util::sync::CancellationToken;

use self::scan::TtlGcScan;
use self::scheduler::{GcCandidate, TtlGcScheduler};
use crate::fsm::expiry::NEVER;
use crate::host::Host;

/// Time that a record must have been expired before it is deleted. A clock that is ahead by less
/// deletes nothing that other nodes still read.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Grace period for watched ranges. A clock that is further ahead deletes records early, but no
/// earlier than any write by the same leader would: a record that has expired at an entry's
/// timestamp is gone for all readers from then on.
const WATCHED_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Pause between polls for due ranges, and between scans.
const PAUSE: Duration = Duration::from_secs(1);

/// Interval and rate limit of TTL GC.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TtlGcConfig {
    /// Minimum time between scans of a range, which backs off while scans delete nothing. For a
    /// watched range it is the maximum instead, and the actual delay is usually much shorter.
    /// `None` disables TTL GC.
    pub(crate) interval: Option<Duration>,
    /// Maximum bytes of rows scanned per second.
    pub(crate) bytes_per_second: u64,
}

impl TtlGcConfig {
    /// Returns how long a record must have been expired before it is deleted, in milliseconds.
    fn grace_period_ms(&self, is_watched: bool) -> u64 {
        let grace_period = if is_watched {
            WATCHED_GRACE_PERIOD
        } else {
            GRACE_PERIOD
        };
        let grace_period = self
            .interval
            .map_or(grace_period, |interval| grace_period.min(interval));
        u64::try_from(grace_period.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Scans ranges one at a time until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, config: TtlGcConfig, shutdown: CancellationToken) {
    let Some(interval) = config.interval else {
        return;
    };
    let pause = PAUSE.min(interval / 4);
    let mut scheduler = TtlGcScheduler::new(interval);
    loop {
        let started = clock::now();
        if let Some(range) = scheduler.next(&candidates(&host, &config), started, clock::wall_ms())
        {
            let removed = scan_range(&host, range, &config, &shutdown).await;
            scheduler.record_scan(range, started, clock::now(), removed);
        }
        if shutdown
            .run_until_cancelled(clock::sleep(pause))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Returns the ranges that this store leads.
fn candidates(host: &Host, config: &TtlGcConfig) -> Vec<GcCandidate> {
    let replicas = host.replicas();
    let leaders = replicas
        .iter()
        .filter(|replica| replica.is_leader())
        .map(|replica| {
            let earliest_expiry_ms = replica.shared.first_expiry().get();
            let is_watched = replica.shared.feed().is_enabled();
            let idempotency_expiry_ms =
                replica.shared.read().idempotency_expiry_ms.unwrap_or(NEVER);
            let records_due_ms =
                earliest_expiry_ms.saturating_add(config.grace_period_ms(is_watched));
            GcCandidate {
                range: replica.range,
                due_ms: records_due_ms
                    .min(idempotency_expiry_ms.saturating_add(config.grace_period_ms(false))),
                is_watched,
            }
        });
    leaders.collect()
}

/// Returns the number of records deleted, or `None` if the scan ended early.
async fn scan_range(
    host: &Host,
    range: RangeId,
    config: &TtlGcConfig,
    shutdown: &CancellationToken,
) -> Option<usize> {
    let replica = host.replica(range)?;
    let scan = TtlGcScan {
        replica: &replica,
        config,
        is_watched: replica.shared.feed().is_enabled(),
        shutdown,
    };
    match scan.run().await {
        Ok(removed) => {
            tracing::debug!(%range, removed, "TTL GC scan finished");
            Some(removed)
        }
        Err(error) => {
            tracing::debug!(%range, %error, "TTL GC scan ended early");
            None
        }
    }
}
