//! Taking what has expired off the disk.
//!
//! A record whose time to live is over is absent to every reader, but its row stays until its key is written or deleted
//! again; and nobody does that to keys that are used once, such as those of sessions. So the leader of a range [passes](scan)
//! over it now and then, and proposes to delete each row that has expired, on the condition that its key is absent: for such a row
//! that holds when the entry is applied, unless the key was written anew meanwhile. It is decided by the entry's own time, like
//! all expiry, so every replica removes the same.
//!
//! A range is passed over only when something in it may have expired ([`FirstExpiry`]): one without such records is looked through once
//! by each leader, and then left alone. One range of a store is passed over at a time ([`Calendar`]), at a bounded pace. Reading its rows
//! wakes no range that sleeps, nor does removing them.
//!
//! Whoever watches keys hears that a record has expired when it is removed. So where somebody does, that is soon.
//!
//! With each entry a range also forgets [clients' names](crate::fsm::idempotency) for writes whose time is over. Where nobody writes any more, a pass makes
//! up for that.

mod chunk;
mod earliest;
mod scan;
mod scheduler;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::ids::RangeId;
use tokio_util::sync::CancellationToken;

use self::earliest::NEVER;
pub(crate) use self::earliest::{FirstExpiry, UNKNOWN, shortest_ttl};
use self::scan::Pass;
pub(crate) use self::scan::is_removal;
use self::scheduler::{Calendar, Led};
use crate::host::Host;

/// For how long a record must have been expired to be removed: a clock that is ahead by less removes nothing that others still read.
const MARGIN: Duration = Duration::from_secs(60);

/// The same where somebody watches. By a clock that is ahead by more, records go early, but no earlier than by any write of the same
/// leader: what has expired by an entry's time is gone for everybody from then on.
const MARGIN_IF_WATCHED: Duration = Duration::from_secs(1);

/// Time between two looks at what is due, and from one pass to the next.
const PAUSE: Duration = Duration::from_secs(1);

/// When, and how fast.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// Least time between two passes over a range; none for never. It grows while they find nothing to remove. Where somebody watches, a
    /// range is left alone for no longer than this, and mostly for much less.
    pub(crate) every: Option<Duration>,
    /// Most bytes of rows that are read a second.
    pub(crate) bytes_per_second: u64,
}

impl Pace {
    /// For how long a record must have been expired to be removed, milliseconds.
    fn margin_ms(&self, is_watched: bool) -> u64 {
        let margin = if is_watched { MARGIN_IF_WATCHED } else { MARGIN };
        let margin = self.every.map_or(margin, |every| margin.min(every));
        u64::try_from(margin.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Passes over ranges in turn until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, pace: Pace, shutdown: CancellationToken) {
    let Some(every) = pace.every else { return };
    let pause = PAUSE.min(every / 4);
    let mut calendar = Calendar::new(every);
    loop {
        let begun = clock::now();
        if let Some(range) = calendar.next(&led(&host, &pace), begun, clock::wall_ms()) {
            let removed = pass_over(&host, range, &pace, &shutdown).await;
            calendar.passed(range, begun, clock::now(), removed);
        }
        if shutdown.run_until_cancelled(clock::sleep(pause)).await.is_none() {
            return;
        }
    }
}

/// The ranges that are led here.
fn led(host: &Host, pace: &Pace) -> Vec<Led> {
    let replicas = host.replicas();
    let led = replicas.iter().filter(|replica| replica.leads()).map(|replica| {
        let first_ms = replica.shared.first_expiry().get();
        let is_watched = replica.shared.feed().is_kept();
        let names_end_ms = replica.shared.read().names_end_ms.unwrap_or(NEVER);
        let records_ms = first_ms.saturating_add(pace.margin_ms(is_watched));
        Led {
            range: replica.range,
            due_ms: records_ms.min(names_end_ms.saturating_add(pace.margin_ms(false))),
            is_watched,
        }
    });
    led.collect()
}

/// How many records were removed; none if the pass ended early.
async fn pass_over(host: &Host, range: RangeId, pace: &Pace, shutdown: &CancellationToken) -> Option<usize> {
    let replica = host.replica(range)?;
    let pass = Pass {
        replica: &replica,
        pace,
        is_watched: replica.shared.feed().is_kept(),
        shutdown,
    };
    match pass.run().await {
        Ok(removed) => {
            tracing::debug!(%range, removed, "what had expired was removed");
            Some(removed)
        }
        Err(error) => {
            tracing::debug!(%range, %error, "what had expired was not, or not all, removed");
            None
        }
    }
}
