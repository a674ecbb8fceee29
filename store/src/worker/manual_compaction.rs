//! Frees disk space on a store that rejects puts.
//!
//! Deleted rows stay on disk until a compaction reaches them, and only writes trigger compactions.
//! A store that rejects puts therefore compacts its Raft log and all of its data itself. The data
//! compaction needs free space for a copy of the live rows. Without that space an operator has to
//! grow the disk or replace the store; see `docs/operations/runbook.md`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// Time between two looks at whether a round is due.
const INTERVAL: Duration = Duration::from_secs(2);

/// Minimum delay before a round that ran out of space is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// What there is to go by.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// Puts are refused.
    refuses: bool,
    /// Records removed since the process began, those of replicas that went among them.
    removed: u64,
    /// Rows on disk and in memory, dead ones too.
    rows: u64,
    /// Bytes of the records that the ranges here have.
    alive: u64,
    /// The file system has space for a copy of those records.
    fits: bool,
}

impl Seen {
    /// What part of the store was removed since then: of its rows, or of its bytes if that is more.
    fn removed_since(&self, then: &Self) -> f64 {
        let part = |removed: u64, of: u64| removed as f64 / of.max(1) as f64;
        let rows = part(self.removed - then.removed, self.rows);
        rows.max(part(then.alive.saturating_sub(self.alive), then.alive))
    }
}

/// When to go round the tables.
#[derive(Debug, Default)]
struct Rounds {
    /// Puts were refused at the last look.
    refused: bool,
    /// The live rows fitted into the free space at the last look.
    fitted: bool,
    /// Since the last round, puts started to be rejected or the live rows started to fit.
    is_new: bool,
    last: Option<Round>,
}

/// A round that is over.
#[derive(Debug)]
struct Round {
    /// What was seen before it.
    seen: Seen,
    ended: Instant,
    took: Duration,
    /// The data was compacted.
    succeeded: bool,
}

impl Rounds {
    /// True if a round is due: when the store starts to reject puts, and after deletes for as long
    /// as it does. A round delays other compactions, so none starts while puts are accepted.
    fn is_due(&mut self, seen: Seen, now: Instant) -> bool {
        self.is_new |= !self.refused || (seen.fits && !self.fitted);
        (self.refused, self.fitted) = (seen.refuses, seen.fits);
        if !seen.refuses {
            return false;
        }
        let Some(last) = &self.last else {
            return self.is_new;
        };
        let removed = if self.is_new {
            1.0
        } else {
            seen.removed_since(&last.seen)
        };
        // A round rewrites all SSTs, so rest as long as the last one took, and longer if less than
        // 1/64 of the store was deleted.
        let rest = last.took.as_secs_f64() / (64.0 * removed).min(1.0);
        let rested = now.saturating_duration_since(last.ended).as_secs_f64();
        let retry = RETRY_DELAY.max(8 * last.took).as_secs_f64();
        rested >= rest || (seen.fits && !last.succeeded && rested >= retry)
    }

    /// Notes a round that is over.
    fn ended(&mut self, seen: Seen, took: Duration, succeeded: bool, now: Instant) {
        self.is_new = false;
        self.last = Some(Round {
            seen,
            ended: now,
            took,
            succeeded,
        });
    }
}

/// Runs a round whenever one is due, until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let reclaiming = async {
        let mut ticks = clock::every(INTERVAL);
        let mut rounds = Rounds::default();
        loop {
            ticks.tick().await;
            let (seen, started) = (look(&host), clock::now());
            if rounds.is_due(seen, started) {
                let succeeded = reclaim(&host, seen).await;
                rounds.ended(seen, started.elapsed(), succeeded, clock::now());
            }
        }
    };
    shutdown.run_until_cancelled(reclaiming).await;
}

fn look(host: &Host) -> Seen {
    let replicas = host.replicas();
    let sizes = replicas.iter().map(|replica| replica.shared.read().size_bytes);
    let alive: u64 = sizes.sum();
    let stats = host.site.engine.stats();
    // SSTs are compressed, so their size can be the tighter bound on the compaction's output.
    let on_disk = stats.tables.iter().map(|table| table.bytes).sum();
    Seen {
        refuses: host.site.disk.refuses_puts(),
        removed: host.site.engine.removed(),
        rows: stats.entries,
        alive,
        fits: alive.min(on_disk) < host.site.disk.free(),
    }
}

/// Runs one round and returns true if the data was compacted. The log goes first: it is small, and
/// the data compaction can use the space that it frees.
async fn reclaim(host: &Host, seen: Seen) -> bool {
    host.log.reclaim_space().await;
    let succeeded = seen.fits && host.site.engine.reclaim_space().await;
    if !succeeded {
        tracing::warn!(
            live_bytes = seen.alive,
            free_bytes = host.site.disk.free(),
            "too little free space to compact the data; grow the disk or replace the store"
        );
    }
    succeeded
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Seen = Seen {
        refuses: true,
        removed: 1_000,
        rows: 6_400,
        alive: 64_000,
        fits: true,
    };

    /// A round that took ten seconds, and when it was over.
    fn after_a_round() -> (Rounds, Instant) {
        let (mut rounds, began) = (Rounds::default(), clock::now());
        assert!(rounds.is_due(SHORT, began));
        let took = Duration::from_secs(10);
        let ended = began + took;
        rounds.ended(SHORT, took, true, ended);
        (rounds, ended)
    }

    fn removed(rows: u64) -> Seen {
        Seen {
            removed: SHORT.removed + rows,
            ..SHORT
        }
    }

    #[test]
    fn a_store_that_was_never_short_leaves_its_tables_to_merges() {
        let seen = Seen {
            refuses: false,
            ..SHORT
        };
        assert!(!Rounds::default().is_due(seen, clock::now()));
    }

    #[test]
    fn a_short_store_goes_round_again_for_what_was_removed_and_the_less_that_is_the_later() {
        let (mut rounds, ended) = after_a_round();
        let fewer_bytes = Seen {
            alive: 1_000,
            ..SHORT
        };
        for (seen, rest) in [(removed(100), 10), (removed(50), 20), (fewer_bytes, 10)] {
            assert!(!rounds.is_due(seen, ended + Duration::from_secs(rest - 1)));
            assert!(rounds.is_due(seen, ended + Duration::from_secs(rest)));
        }
        assert!(!rounds.is_due(SHORT, ended + Duration::from_secs(1_000_000)));
    }

    #[test]
    fn a_round_that_ran_out_of_space_is_repeated() {
        let (mut rounds, ended) = after_a_round();
        rounds.ended(SHORT, Duration::from_secs(1), false, ended);
        assert!(!rounds.is_due(SHORT, ended + RETRY_DELAY / 2));
        assert!(rounds.is_due(SHORT, ended + RETRY_DELAY));
    }

    #[test]
    fn a_round_is_due_for_a_new_shortage_and_when_the_live_rows_start_to_fit() {
        for (refuses, fits) in [(false, true), (true, false)] {
            let (mut rounds, ended) = after_a_round();
            let later = ended + Duration::from_secs(60);
            assert!(!rounds.is_due(
                Seen {
                    refuses,
                    fits,
                    ..SHORT
                },
                later
            ));
            assert!(rounds.is_due(SHORT, later));
        }
    }
}
