//! A store whose disk does not keep up gives the ranges that are written to away, and is given none.
//!
//! The other two of a range commit without their leader's disk, so at first nobody feels that it is slow. But what the leader has yet to write piles up,
//! and when there is no room for more, all that it leads waits. So a store whose log is behind [tells](crate::health::peer_status) the others, and a moment later hands
//! over what a majority of others can take: those that have not said the same. Where all disks are slow, nothing moves
//! ([ADR 18](../../docs/adr/0018-slow-disk-leader-eviction.md)).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::method;
use holdfast_common::types::ids::StoreId;

use super::peer_status;
use super::peer_status::Complaints;
use crate::host::Host;
use crate::replica::Replica;

/// A disk is slow when something has waited for the log so long,
const SLOW: Duration = Duration::from_secs(1);
/// and then for so many times as long as that went on, within these bounds. A stall is soon forgiven; but a disk that is too slow catches up whenever
/// it is sent snapshots in the place of entries, and is no better for that.
const REMEMBERED: (u32, [Duration; 2]) = (4, [Duration::from_secs(1), Duration::from_secs(60)]);

/// Leaderships leave while something has waited so long,
const TOO_SLOW: Duration = Duration::from_secs(2);
/// once the disk has been slow for so long: others that are as slow have said so by then.
const NOTICE: Duration = Duration::from_secs(1);

/// Time between two complaints.
const TOLD_EVERY: Duration = Duration::from_secs(1);

/// Most leaderships that begin to leave at one look.
const HAND_OVERS: usize = 16;

/// Whose disks are slow.
#[derive(Debug, Default)]
pub(crate) struct SlowDisks {
    here: AtomicBool,
    /// What the other stores say.
    pub elsewhere: Complaints,
}

impl SlowDisks {
    /// Whether this store's is.
    pub(crate) fn is_here(&self) -> bool {
        self.here.load(Ordering::Relaxed)
    }

    /// Whether another store has said that its own is.
    pub(crate) fn is_at(&self, store: StoreId, now: Instant) -> bool {
        self.elsewhere.known(now).contains(&store)
    }
}

/// What is to be done after a look at the log.
#[derive(Debug, Default, PartialEq, Eq)]
struct Verdict {
    /// Whether the disk is slow, if the others are to hear of it now.
    tell: Option<bool>,
    hand_over: bool,
}

/// Judges the disk here, from one look to the next.
#[derive(Debug, Default)]
pub(crate) struct Judge(Option<Spell>);

/// A time in which the disk is slow.
#[derive(Debug)]
struct Spell {
    begun: Instant,
    /// When the log was last behind.
    seen: Instant,
    told: Instant,
}

impl Judge {
    /// `behind`: for how long the oldest write to the log has waited.
    fn look(&mut self, behind: Duration, now: Instant) -> Verdict {
        let Some(spell) = &mut self.0 else {
            self.0 = (behind >= SLOW).then_some(Spell {
                begun: now,
                seen: now,
                told: now,
            });
            return Verdict {
                tell: self.0.is_some().then_some(true),
                hand_over: false,
            };
        };
        if behind >= SLOW {
            spell.seen = now;
        }
        let (times, [least, most]) = REMEMBERED;
        let is_slow = now < spell.seen + (times * (spell.seen - spell.begun)).clamp(least, most);
        let tell = (!is_slow || spell.told + TOLD_EVERY <= now).then_some(is_slow);
        let hand_over = behind >= TOO_SLOW && spell.begun + NOTICE <= now;
        if tell.is_some() {
            spell.told = now;
        }
        if !is_slow {
            self.0 = None;
        }
        Verdict { tell, hand_over }
    }
}

/// Looks at the log, and does what comes of it. To be called a few times a second; `stirring`: the replicas that something was asked of lately.
pub(crate) fn look(host: &Host, judge: &mut Judge, stirring: &[Arc<Replica>], now: Instant) {
    let behind = host.site.dormitory.log.behind_by(now);
    let verdict = judge.look(behind, now);
    if let Some(is_slow) = verdict.tell {
        peer_status::tell(host, method::STORE_SLOW, is_slow, now);
        match (
            host.site.slow_disks.here.swap(is_slow, Ordering::Relaxed),
            is_slow,
        ) {
            (false, true) => tracing::warn!(
                ?behind,
                "the disk does not keep up with the log: other stores are to lead"
            ),
            (true, false) => tracing::info!("the disk keeps up with the log again"),
            _ => {}
        }
    }
    if verdict.hand_over {
        let leaving = stirring
            .iter()
            .filter_map(|replica| Some((replica.clone(), replica.faster_successor()?)));
        for (replica, to) in leaving.take(HAND_OVERS) {
            tokio::spawn(async move {
                let Ok(_slot) = replica.begin_step() else { return };
                // That it has left is mostly heard of too late: the next leader's term has to be written down first.
                if let Err(error) = replica.hand_over(to).await {
                    tracing::debug!(range = %replica.range, %error, "a leadership is not known to have left a slow disk");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    /// What is told, and whether leaderships leave, at looks so many milliseconds from the first, with the log behind by so many.
    fn verdicts<const N: usize>(looks: [(u64, u64); N]) -> [(Option<bool>, bool); N] {
        let (mut judge, begin, ms) = (Judge::default(), clock::now(), Duration::from_millis);
        looks.map(|(at, behind)| {
            let verdict = judge.look(ms(behind), begin + ms(at));
            (verdict.tell, verdict.hand_over)
        })
    }

    #[test]
    fn a_stall_of_a_moment_moves_nothing() {
        assert_eq!(
            verdicts([(0, 999), (200, 1_199), (1_000, 1_999), (1_200, 0)]),
            [
                (None, false),
                (Some(true), false),
                (None, false),
                (Some(true), false)
            ]
        );
    }

    #[test]
    fn others_hear_of_it_before_anything_leaves_and_it_leaves_only_while_the_log_is_behind() {
        assert_eq!(
            verdicts([
                (0, 5_000),
                (800, 5_800),
                (1_000, 6_000),
                (1_200, 2_000),
                (1_400, 1_999)
            ]),
            [
                (Some(true), false),
                (None, false),
                (Some(true), true),
                (None, true),
                (None, false)
            ]
        );
    }

    #[test]
    fn the_longer_a_disk_was_slow_the_longer_it_has_to_keep_up() {
        for (lasts, remembered) in [(0, 1_000), (3_000, 12_000), (600_000, 60_000)] {
            let over = lasts + remembered;
            let [.., before, then, later] = verdicts([
                (0, 1_000),
                (lasts, 1_000),
                (over - 1, 0),
                (over, 0),
                (2 * over, 0),
            ]);
            assert_ne!(before.0, Some(false), "after {lasts} ms");
            assert_eq!((then.0, later.0), (Some(false), None), "after {lasts} ms");
        }
    }
}
