//! Room that removals make, on a store that is short of it.
//!
//! What is removed, or left behind by a replica that went, stays on disk until tables are merged, and they are merged as more is written. A store
//! that refuses puts would wait for that in vain. So it goes round its tables itself: what is in memory is written out, which lets journals go,
//! too, and every table that has much in it which is dead is written anew without that. One at a time, so that it takes no more room for
//! a while than what is left of one table: where little is free, it comes back bit by bit.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::clock::{self, Instant};
use tokio_util::sync::CancellationToken;

use crate::engine;
use crate::host::Host;
use crate::site::Site;

/// Time between two looks at whether a round is due.
const INTERVAL: Duration = Duration::from_secs(2);

/// Time between two looks at whether a memtable is written out.
const PAUSE: Duration = Duration::from_millis(50);

/// Runs of tables that may wait for room to be merged when another is written out: short of those with which the store takes no writes, not even
/// removals.
const WAITING_RUNS: usize = 12;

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
    /// That has begun since the last round: what was overwritten until then is dead, too.
    is_new: bool,
    last: Option<Round>,
}

/// A round that is over.
#[derive(Debug)]
struct Round {
    /// What was seen before it.
    seen: Seen,
    ended: Instant,
    /// Without what it waited for.
    took: Duration,
}

impl Rounds {
    /// Whether a round is due: when puts begin to be refused, and as long as they are whenever something was removed. A store that was
    /// short once is gone round later, too, each time that a quarter of it was removed.
    fn is_due(&mut self, seen: Seen, now: Instant) -> bool {
        self.is_new |= seen.refuses && !self.refused;
        self.refused = seen.refuses;
        let Some(last) = &self.last else {
            return self.is_new;
        };
        let removed = if self.is_new {
            1.0
        } else {
            seen.removed_since(&last.seen)
        };
        // As long as the last one took, and longer for less than a sixty-fourth: all tables are read.
        let rest = last.took.as_secs_f64() / (64.0 * removed).min(1.0);
        let rested = now.saturating_duration_since(last.ended).as_secs_f64();
        (seen.refuses || removed > 0.25) && rested >= rest
    }

    /// Notes a round that is over.
    fn ended(&mut self, seen: Seen, took: Duration, now: Instant) {
        self.is_new = false;
        self.last = Some(Round {
            seen,
            ended: now,
            took,
        });
    }
}

/// Whether a table is to be written anew, by the bytes of its rows that are dead and of those that are not: for a quarter of it, and where
/// there is twice the room that the rest takes.
fn is_worthwhile(dead: u64, alive: u64, free: u64) -> bool {
    dead > 0 && dead >= alive / 3 && alive <= free / 2
}

/// Goes round the tables whenever that is due, until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let site = &host.site;
    let mut ticks = clock::every(INTERVAL);
    let mut rounds = Rounds::default();
    while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
        let seen = look(&host);
        let is_due = rounds.is_due(seen, clock::now()) && site.engine.pressure().l0_runs < WAITING_RUNS;
        let done = if is_due {
            let took = go_round(site, &shutdown).await;
            took.map(|took| rounds.ended(seen, took, clock::now()))
        } else if seen.refuses {
            // Views that were open during the last round kept its tables.
            site.engine.forget_unread().await
        } else {
            continue;
        };
        if done.is_err() {
            return; // The engine has told those who end the process.
        }
    }
}

fn look(host: &Host) -> Seen {
    let replicas = host.replicas();
    let sizes = replicas.iter().map(|replica| replica.shared.read().size_bytes);
    Seen {
        refuses: host.site.disk.refuses_puts(),
        removed: host.site.engine.removed(),
        rows: host.site.engine.rows(),
        alive: sizes.sum(),
    }
}

/// Once over all tables, the oldest first: what newer ones have to say of them is still there then. How long that took, without what it
/// waited for: room for what is in memory, and views.
async fn go_round(site: &Site, shutdown: &CancellationToken) -> Result<Duration, engine::Error> {
    let engine = &site.engine;
    engine.write_out().await?;
    while engine.pressure().sealed_memtables > 0 {
        if shutdown.run_until_cancelled(clock::sleep(PAUSE)).await.is_none() {
            return Ok(Duration::ZERO);
        }
        // What only views had that are closed by now may be the room that it waits for.
        engine.forget_unread().await?;
    }
    let (mut renewed, mut took) = (0, Duration::ZERO);
    for table in engine.tables() {
        let (began, disk) = (clock::now(), site.disk.clone());
        let is_worthwhile = move |dead, alive| is_worthwhile(dead, alive, disk.free());
        let is_renewed = engine.renew(table, is_worthwhile).await?;
        renewed += usize::from(is_renewed);
        // Half of the time is for others.
        let mut rest = began.elapsed();
        took += 2 * rest;
        // Views may be open for long, and keep the next one as well: nothing would come back, and each would take what is left of it.
        while shutdown.run_until_cancelled(clock::sleep(rest)).await.is_some() {
            if !is_renewed || !engine.is_kept(table).await? {
                break;
            }
            rest = PAUSE;
        }
        if shutdown.is_cancelled() {
            break;
        }
    }
    tracing::debug!(renewed, "went round the tables for want of room");
    Ok(took)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Seen = Seen {
        refuses: true,
        removed: 1_000,
        rows: 6_400,
        alive: 64_000,
    };

    /// A round that took ten seconds, and when it was over.
    fn after_a_round() -> (Rounds, Instant) {
        let (mut rounds, began) = (Rounds::default(), clock::now());
        assert!(rounds.is_due(SHORT, began));
        let took = Duration::from_secs(10);
        let ended = began + took;
        rounds.ended(SHORT, took, ended);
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
    fn much_that_is_removed_after_a_shortage_is_not_left_for_the_next() {
        let (mut rounds, ended) = after_a_round();
        let later = ended + Duration::from_secs(60);
        let with_room = |rows| Seen {
            refuses: false,
            ..removed(rows)
        };
        assert!(!rounds.is_due(with_room(1_600), later));
        assert!(rounds.is_due(with_room(1_601), later));
        assert!(!rounds.is_due(with_room(0), later));
        assert!(rounds.is_due(SHORT, later), "a new shortage");
    }

    #[test]
    fn a_table_is_written_anew_for_a_quarter_of_it_and_where_there_is_room() {
        assert!(is_worthwhile(100, 300, 600));
        assert!(!is_worthwhile(99, 300, 600));
        assert!(!is_worthwhile(100, 300, 599));
        assert!(is_worthwhile(1, 0, 0), "what is all dead takes no room");
        assert!(!is_worthwhile(0, 0, 600) && !is_worthwhile(0, 2, 600));
    }
}
