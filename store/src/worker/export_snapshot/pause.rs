//! Pauses writes on every range that a store leads, and captures an engine snapshot during the
//! pause.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{ExportSnapshotError, MAX_WRITE_PAUSE};
use holdfast_common::proto::kv::TargetRange;
use holdfast_common::types::key::Span;

use super::reader::{CapturedSnapshot, ExportRange};
use crate::context::StoreContext;
use crate::replica::Replica;
use crate::replica::read::lease::{LeaderStatus, LeaseState};
use crate::replica::write::barrier::WriteBarrier;
use crate::storage::engine::Engine;

/// Timeout for confirming leadership with a quorum, and for applying in-flight writes. The rest of
/// the pause is left for the other stores.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of ranges that confirm leadership concurrently.
const MAX_CONCURRENT_CONFIRMATIONS: usize = 256;

/// The ranges that a store leads, in key order, with writes paused until this is dropped.
pub(super) struct PausedRanges {
    ranges: Vec<PausedRange>,
    /// The latest time at which the pause must end.
    pub(super) deadline: Instant,
}

/// A range whose writes are paused.
struct PausedRange {
    /// The leader's term.
    term: u64,
    /// The range and its bounds version when it was paused.
    target: TargetRange,
    span: Span,
    writes: WriteBarrier,
}

impl PausedRanges {
    /// Pauses writes on those replicas that are leaders, and waits until their proposals are
    /// applied. Skips ranges with a split, merge or leader transfer in progress.
    ///
    /// # Errors
    /// Fails if the in-flight writes are not applied in time.
    pub(super) async fn pause(replicas: Vec<Arc<Replica>>) -> Result<Self, ExportSnapshotError> {
        // Confirm before pausing anything, since it may take a round trip.
        let leaders = confirm_leaders(replicas).await;
        let deadline = clock::now() + MAX_WRITE_PAUSE;
        let paused: Vec<_> = leaders.into_iter().map(WriteBarrier::new).collect();
        let draining = async {
            for writes in &paused {
                writes.wait_drained().await;
            }
        };
        if clock::timeout(STEP_TIMEOUT, draining).await.is_err() {
            return Err(aborted("timed out waiting for in-flight writes"));
        }
        let mut ranges: Vec<_> = paused.into_iter().filter_map(PausedRange::new).collect();
        ranges.sort_by(|one, other| one.span.start().cmp(other.span.start()));
        Ok(Self { ranges, deadline })
    }

    /// Returns the paused spans, with adjacent ones coalesced.
    pub(super) fn spans(&self) -> Vec<Span> {
        coalesce_spans(self.ranges.iter().map(|range| &range.span))
    }

    /// Captures the engine snapshot and resumes writes.
    ///
    /// # Errors
    /// Fails if a range may have been written before the snapshot was open.
    pub(super) async fn capture(
        self,
        engine: &Engine,
    ) -> Result<CapturedSnapshot, ExportSnapshotError> {
        let replicas: Vec<_> = self.ranges.iter().map(PausedRange::replica).collect();
        let count = replicas.len();
        let opening = async {
            // The engine reports its own failure.
            let snapshot = engine
                .snapshot()
                .await
                .map_err(|_| ExportSnapshotError::NotFound)?;
            // Confirm after opening the snapshot: a replica that still leads now also led then.
            let still_leader = confirm_leaders(replicas).await.len() == count;
            Ok::<_, ExportSnapshotError>((snapshot, still_leader))
        };
        let opened = clock::timeout_at(self.deadline, opening).await;
        let (snapshot, still_leader) = opened.map_err(|_| aborted("the write pause expired"))??;
        let parts: Option<Vec<_>> = self.ranges.iter().map(PausedRange::validate).collect();
        match parts.filter(|_| still_leader) {
            Some(parts) => Ok(CapturedSnapshot::new(engine.clone(), snapshot, parts)),
            None => Err(aborted("a range's leader or bounds changed")),
        }
    }
}

impl PausedRange {
    /// Returns `None` if the range cannot be paused now.
    fn new(writes: WriteBarrier) -> Option<Self> {
        let replica = writes.replica();
        // Read the term before the bounds: by then the leader has applied all bounds changes from
        // earlier terms.
        let term = replica.leader_status().term;
        let descriptor = replica.descriptor()?;
        let range = Self {
            term,
            target: TargetRange {
                range: replica.range,
                bounds: descriptor.epoch.bounds,
            },
            span: descriptor.span.clone(),
            writes,
        };
        range.validate().is_some().then_some(range)
    }

    fn replica(&self) -> Arc<Replica> {
        self.writes.replica().clone()
    }

    /// Returns the range's part of the snapshot if the leader still leads in the same term and
    /// serves the whole span with the same bounds.
    fn validate(&self) -> Option<ExportRange> {
        let replica = self.writes.replica();
        if replica.is_stopped() || !is_stable_leader(&replica.leader_status(), self.term) {
            return None;
        }
        let last_revision_ms = replica.admit_span(self.target, &self.span).ok()?;
        Some(ExportRange {
            span: self.span.clone(),
            now_ms: StoreContext::expiry_now_ms(last_revision_ms),
        })
    }
}

/// Returns true if a replica leads in `term`, has applied all writes acknowledged in earlier terms,
/// and is not transferring leadership.
fn is_stable_leader(status: &LeaderStatus, term: u64) -> bool {
    let leads = status.is_leader && status.term == term;
    leads && status.applied_term == Some(term) && status.revoked_term < term
}

/// Returns the replicas that are still leaders, as shown by their lease or else by a quorum.
async fn confirm_leaders(replicas: Vec<Arc<Replica>>) -> Vec<Arc<Replica>> {
    let (mut confirmed_leaders, mut unconfirmed) = (Vec::new(), Vec::new());
    for replica in replicas {
        match replica.lease() {
            LeaseState::Valid => confirmed_leaders.push(replica),
            // Usually a hibernated range without recent reads.
            LeaseState::Expired => unconfirmed.push(replica),
            LeaseState::NotLeader => {}
        }
    }
    let confirmations = stream::iter(unconfirmed).map(|replica| async move {
        let confirmed = clock::timeout(STEP_TIMEOUT, replica.read_index()).await;
        matches!(confirmed, Ok(Ok(()))).then_some(replica)
    });
    let confirmed: Vec<_> = confirmations
        .buffer_unordered(MAX_CONCURRENT_CONFIRMATIONS)
        .collect()
        .await;
    confirmed_leaders.extend(confirmed.into_iter().flatten());
    confirmed_leaders
}

/// Coalesces adjacent spans. The input must be sorted.
fn coalesce_spans<'a>(spans: impl Iterator<Item = &'a Span>) -> Vec<Span> {
    let mut joined: Vec<Span> = Vec::new();
    for span in spans {
        let extended = joined.last().and_then(|last| last.join(span));
        if extended.is_some() {
            joined.pop();
        }
        joined.push(extended.unwrap_or_else(|| span.clone()));
    }
    joined
}

fn aborted(reason: &str) -> ExportSnapshotError {
    ExportSnapshotError::Interrupted(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::read::lease::VoterStatus;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    #[test]
    fn adjacent_spans_are_coalesced() {
        let paused = [span("", "b"), span("b", "c"), span("d", "e"), span("e", "")];
        assert_eq!(
            coalesce_spans(paused.iter()),
            [span("", "c"), span("d", "")]
        );
        assert_eq!(
            coalesce_spans([Span::everything()].iter()),
            [Span::everything()]
        );
        assert!(coalesce_spans([].iter()).is_empty());
    }

    #[test]
    fn leader_is_stable_only_within_the_same_term() {
        let leader = LeaderStatus {
            term: 4,
            is_leader: true,
            voter_status: VoterStatus::OneOfMany,
            applied_term: Some(4),
            quorum_ack_age: None,
            revoked_term: 3,
        };
        let with = |change: fn(&mut LeaderStatus)| {
            let mut status = leader;
            change(&mut status);
            is_stable_leader(&status, 4)
        };
        assert!(with(|_| {}));
        assert!(!with(|status| status.is_leader = false));
        assert!(!with(|status| status.applied_term = Some(3)));
        assert!(!with(|status| status.revoked_term = 4));
        assert!(!with(|status| status.revoked_term = u64::MAX));
        // Re-elected: another replica may have led in between.
        assert!(!with(|status| {
            status.term = 6;
            status.applied_term = Some(6);
        }));
    }
}
