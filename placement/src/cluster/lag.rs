//! Detects voters that do not keep up with their leaders, and lasting holes in the range map.
//! Performs no I/O.
//!
//! A limit on the number of entries by which a voter is behind would be wrong in both directions. A
//! healthy follower of a busy range is always many entries behind, while a follower of a quiet
//! range can be stuck only one entry behind. So lag is measured in time: the tracker notes the
//! leader's last index as the voter's *target*, and the voter is *late* if it takes longer than a
//! timeout to reach it. It then gets the next target.
//!
//! A *hole* is a span that no range in the map covers. One appears briefly when only one half of a
//! split has been reported, so holes get the same timeout.

use std::collections::HashMap;

use holdfast_common::proto::placement::PeerProgress;
use holdfast_common::types::ids::{IdHash, ReplicaId};

use super::view::{ClusterView, Millis};

/// Lower bound on the time that a voter has to catch up, however low `store_suspect_after_ms` is.
const MIN_TIMEOUT_MS: Millis = 5_000;

/// The voters that are behind, and the age of any hole in the range map.
#[derive(Clone, Debug, Default)]
pub(crate) struct LagTracker {
    voters: HashMap<ReplicaId, CatchUp, IdHash>,
    holes_since: Option<Millis>,
}

/// A voter's progress toward the index that its leader had at one time.
#[derive(Clone, Copy, Debug)]
struct CatchUp {
    target_index: u64,
    since: Millis,
    /// True if the voter has been too slow to reach this target or the previous one.
    is_late: bool,
}

impl LagTracker {
    /// Returns the tracker in `view`, updated with the latest reports. Call it periodically.
    pub(crate) fn observe(view: &ClusterView<'_>) -> Self {
        let previous = &view.reports.lag;
        let mut voters = HashMap::default();
        for range in view.state.map.iter_with_system() {
            let leader = view.leader(range.id).map(|leader| leader.replica);
            for voter in range.voters().filter(|voter| Some(voter.id) != leader) {
                // A hibernated leader does not notice that a replica has disappeared.
                let is_present = !view.reports.lacks_replica(voter.store, voter.id);
                let progress = view
                    .progress(range.id, voter.id)
                    .filter(|peer| peer.live && is_present);
                let before = previous.voters.get(&voter.id).copied();
                if let Some(catch_up) = advance(before, progress, view.now, timeout(view)) {
                    voters.insert(voter.id, catch_up);
                }
            }
        }

        let has_holes = !view.state.map.holes().is_empty();
        Self {
            voters,
            holes_since: has_holes.then(|| previous.holes_since.unwrap_or(view.now)),
        }
    }

    /// Returns true if a voter has been missing, unreachable or behind for too long.
    pub(crate) fn is_lagging(&self, voter: ReplicaId) -> bool {
        self.voters.get(&voter).is_some_and(|voter| voter.is_late)
    }

    /// Returns true if the map has had holes for longer than it takes to report a split.
    pub(crate) fn has_lasting_holes(&self, view: &ClusterView<'_>) -> bool {
        self.holes_since
            .is_some_and(|since| view.now.saturating_sub(since) >= timeout(view))
    }
}

/// Returns true while this placement leader is too new to have noticed every lagging voter. The
/// first reports can take one timeout to arrive, and the voter then has another to catch up.
pub(super) fn is_warming_up(view: &ClusterView<'_>) -> bool {
    view.now.saturating_sub(view.leader_since) / 2 < timeout(view)
}

fn timeout(view: &ClusterView<'_>) -> Millis {
    view.state
        .settings
        .store_suspect_after_ms
        .max(MIN_TIMEOUT_MS)
}

/// Returns a voter's next state, or `None` if it has caught up. `progress` is `None` if the voter
/// is missing or unreachable.
fn advance(
    before: Option<CatchUp>,
    progress: Option<PeerProgress>,
    now: Millis,
    timeout: Millis,
) -> Option<CatchUp> {
    let before = before.unwrap_or(CatchUp {
        target_index: 0,
        since: now,
        is_late: false,
    });
    let is_late = now.saturating_sub(before.since) >= timeout;
    match progress.and_then(|peer| Some((peer.match_index, peer.lag_entries?))) {
        Some((_, 0)) => None,
        // It has reached its target, and gets a new one. If it was too slow, it stays late until it
        // reaches a target in time. A voter that is always slow would otherwise look healthy.
        Some((index, lag)) if index >= before.target_index => Some(CatchUp {
            target_index: index.saturating_add(lag),
            since: now,
            is_late,
        }),
        // It is short of its target, or its progress is unknown.
        _ => Some(CatchUp {
            is_late: is_late || before.is_late,
            ..before
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds, out of 30, in which a voter with this match index and lag is late.
    fn late_seconds(position: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
        let mut state = None;
        let is_late = |second: &u64| {
            let (match_index, lag) = position(*second);
            let progress = PeerProgress {
                replica: ReplicaId(1),
                lag_entries: Some(lag),
                match_index,
                live: true,
            };
            state = advance(state, Some(progress), second * 1_000, MIN_TIMEOUT_MS);
            state.is_some_and(|state| state.is_late)
        };
        (0..30).filter(is_late).collect()
    }

    #[test]
    fn lag_is_measured_in_time() {
        let busy = late_seconds(|second| (second * 10_000, 5_000));
        assert!(busy.is_empty(), "{busy:?}");
        let stuck_then_repaired = late_seconds(|second| (7, u64::from(second < 8)));
        assert_eq!(stuck_then_repaired, [5, 6, 7]);
        let ten_seconds_behind = late_seconds(|second| (second * 10, 100));
        assert_eq!(ten_seconds_behind, Vec::from_iter(5..30));
    }
}
