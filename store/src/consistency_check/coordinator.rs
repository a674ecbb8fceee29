//! The leader's side of a consistency check: proposes it, collects the checksums and reports the
//! result.
//!
//! The leader proposes a *check entry*. Each replica that applies it takes an engine snapshot, and
//! hashes that in the background. Replicas with different checksums have *diverged*.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::consistency_check::{
    CheckOutcome, CheckReport, ChecksumRequest, ChecksumResponse, ChecksumStatus,
    ReplicaCheckResult, ReplicaChecksum,
};
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Error as NetError;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::verdict::compare_checksums;
use crate::consistency_check::state::{MAX_SNAPSHOTS, stopping_reason};
use crate::fsm::command::Command;
use crate::fsm::state::MergeState;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::replica::Replica;

/// Timeout of one RPC.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval, before jitter, for polling a replica whose checksum is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time after which an unresponsive store is no longer polled.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for committing the check entry. Without a quorum the proposal could hang forever and
/// block the checks of other ranges.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for a replica's checksum, on top of the hashing time at the rate limit.
const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(20);

/// A store hashes one snapshot at a time. This bounds the number that are queued before this
/// range's.
const MAX_QUEUED_AHEAD: u64 = MAX_SNAPSHOTS as u64;

/// One replica's checksum, and true if its store has recorded a divergence of the range.
type ChecksumPollResult = (Result<ReplicaChecksum, String>, bool);

impl Host {
    /// Runs a consistency check on a range that this store leads, and notifies the affected stores.
    ///
    /// # Errors
    /// Fails if this store is not the leader or the range cannot be checked right now.
    pub(crate) async fn check_consistency(
        self: &Arc<Self>,
        range: RangeId,
    ) -> Result<CheckReport, StepError> {
        let result = self.try_check_consistency(range).await;
        METRICS.record_consistency_check(result.as_ref().ok().map(|report| &report.outcome));
        result
    }

    async fn try_check_consistency(
        self: &Arc<Self>,
        range: RangeId,
    ) -> Result<CheckReport, StepError> {
        let replica = self.replica(range).ok_or(StepError::NoSuchRange(range))?;
        let checker = &self.ctx.consistency_checks;
        let busy = |reason: String| StepError::Busy(reason);
        let permit = checker
            .stopped
            .run_until_cancelled(checker.check_slots.acquire());
        let Some(Ok(_permit)) = permit.await else {
            return Err(busy(stopping_reason()));
        };

        // Each store drops old history on its own schedule, so compare only the history that all
        // still have. No store drops any above the sequencer's compact revision. If the sequencer
        // is unavailable, use this store's GC revision, because all stores then stop at about the
        // same one. Start one revision later, because a manual compaction erases part of the
        // changes at the compact revision itself.
        let bounds = self.ctx.sequencer.current(clock::now() + RPC_TIMEOUT).await;
        let gc_revision = self.ctx.engine.gc_revision();
        let history_from = bounds.map_or(gc_revision, |bounds| bounds.compact.max(gc_revision));
        let history_from = history_from.next();

        if !replica.is_leader() {
            return Err(StepError::NotLeader(range));
        }
        if replica.shared.merge_state() != MergeState::Normal {
            return Err(busy("the range is being merged".to_owned()));
        }

        let term = replica.leader_status().term;
        let check_id = clock::random_id();
        let command = Command::ConsistencyCheck {
            check_id,
            history_from,
        };
        let proposed = clock::timeout(
            PROPOSE_TIMEOUT,
            replica.propose_in_term::<()>(term, &command, || {}),
        );
        let Ok(proposed) = proposed.await else {
            return Err(busy(
                "timed out waiting for a quorum to commit the consistency check".to_owned(),
            ));
        };
        let (index, ()) = proposed?;

        let descriptor = replica.descriptor().ok_or(StepError::NoSuchRange(range))?;
        let collecting = self.collect_checksums(&replica, &descriptor, check_id, index);
        let Some(polled) = checker.stopped.run_until_cancelled(collecting).await else {
            return Err(busy(stopping_reason()));
        };
        Ok(self
            .finish_check(range, check_id, index, &descriptor, polled)
            .await)
    }

    /// Returns each replica's checksum at the check entry, or the reason why it is unavailable.
    async fn collect_checksums(
        &self,
        replica: &Replica,
        range: &Descriptor,
        check_id: u64,
        index: u64,
    ) -> Vec<ChecksumPollResult> {
        let rate = self.ctx.consistency_checks.config.bytes_per_second.max(1);
        let bytes = replica.shared.read().size_bytes + replica.shared.history_bytes(range);
        // Allow for this range, for those queued before it, and for one more as a margin. All are
        // assumed to have the same size.
        let hash_seconds = bytes.saturating_mul(2 + MAX_QUEUED_AHEAD) / rate;
        let deadline = clock::now() + CHECKSUM_TIMEOUT + Duration::from_secs(hash_seconds);
        let requests = range.replicas.iter().map(|member| {
            let request = ChecksumRequest {
                range: range.id,
                replica: member.id,
                check_id,
                index,
            };
            self.poll_checksum(member.store, request, deadline)
        });
        join_all(requests).await
    }

    /// Polls a replica until it returns a final status or a timeout expires.
    async fn poll_checksum(
        &self,
        store: StoreId,
        request: ChecksumRequest,
        deadline: Instant,
    ) -> ChecksumPollResult {
        let mut last_response = clock::now();
        loop {
            let response = if store == self.ctx.store {
                Ok(self.checksum_status(&request))
            } else {
                self.request_checksum(store, &request).await
            };

            match response {
                Ok(response) => match response.status {
                    ChecksumStatus::Ready(sum) => return (Ok(sum), response.has_divergence),
                    ChecksumStatus::Unavailable(reason) => {
                        return (Err(reason), response.has_divergence);
                    }
                    ChecksumStatus::Pending => last_response = clock::now(),
                },
                Err(error) if last_response.elapsed() > UNREACHABLE_TIMEOUT => {
                    return (Err(error.to_string()), false);
                }
                Err(_) => {}
            }

            if clock::now() >= deadline {
                return (Err("timed out waiting for the checksum".to_owned()), false);
            }
            clock::sleep(clock::jittered(POLL_INTERVAL)).await;
        }
    }

    async fn request_checksum(
        &self,
        store: StoreId,
        request: &ChecksumRequest,
    ) -> Result<ChecksumResponse, NetError> {
        let unreachable = |reason: &str| NetError::Unreachable {
            addr: format!("store {store}", store = self.ctx.addresses.label(store)).into(),
            reason: reason.into(),
        };
        let peer = self.ctx.peer(store);
        let peer = peer.ok_or_else(|| unreachable("store address is unknown"))?;
        let body = proto::encode(request);
        let deadline = clock::now() + RPC_TIMEOUT;
        let response = peer.call(method::STORE_CHECKSUM, body, deadline).await?;
        proto::decode(&response).map_err(|error| unreachable(&error.to_string()))
    }

    /// Returns the local replica's checksum status for a check.
    pub(crate) fn checksum_status(&self, request: &ChecksumRequest) -> ChecksumResponse {
        // Read the applied index before the status. Apply records a check's status before it
        // advances that index, so a status that is still missing past the check entry is lost.
        let replica = self.find(request.range, request.replica);
        let applied = replica.map(|it| it.shared.read().applied.map_or(0, |id| id.index));
        let checker = &self.ctx.consistency_checks;
        let cached = checker
            .results
            .lock()
            .get(request.replica, request.check_id);

        let status = cached.unwrap_or_else(|| match applied {
            None => ChecksumStatus::Unavailable("replica not found on this store".to_owned()),
            Some(applied) if applied < request.index => ChecksumStatus::Pending,
            Some(_) => ChecksumStatus::Unavailable(
                "the store restarted or the replica installed a Raft snapshot after the check \
                 entry"
                    .to_owned(),
            ),
        });
        ChecksumResponse {
            status,
            has_divergence: checker.divergences.lock().contains(request.range),
        }
    }

    /// Compares the checksums, records the report and broadcasts it if necessary.
    async fn finish_check(
        &self,
        range: RangeId,
        check_id: u64,
        index: u64,
        descriptor: &Descriptor,
        polled: Vec<ChecksumPollResult>,
    ) -> CheckReport {
        let has_divergence = polled.iter().any(|(_, has_divergence)| *has_divergence);
        let replicas: Vec<ReplicaCheckResult> = descriptor
            .replicas
            .iter()
            .zip(polled)
            .map(|(member, (checksum, _))| ReplicaCheckResult {
                replica: member.id,
                store: member.store,
                checksum,
            })
            .collect();
        let report = CheckReport {
            range,
            check_id,
            index,
            outcome: compare_checksums(&replicas),
            replicas,
        };

        // The other stores need the report only to record a divergence or to clear one.
        let should_broadcast = match report.outcome {
            CheckOutcome::Diverged { .. } => true,
            CheckOutcome::Consistent => has_divergence,
            CheckOutcome::Inconclusive => false,
        };
        self.record_check_report(&report);
        if should_broadcast {
            self.broadcast_check_report(&report).await;
        }
        report
    }

    /// Records the report of a check coordinated by this or another store.
    pub(crate) fn record_check_report(&self, report: &CheckReport) {
        let is_new = self
            .ctx
            .consistency_checks
            .divergences
            .lock()
            .record(report);
        if is_new {
            METRICS.divergences.increment(1);
            tracing::error!(
                range = %report.range,
                index = report.index,
                suspects = ?suspects(report),
                replicas = %DisplayChecksums(report),
                "consistency check failed: replicas have diverged; see HoldfastReplicasDiverged in \
                 docs/operations/runbook.md"
            );
            self.ctx.dirty_ranges.mark(report.range);
        }
        // Called for its side effects: it drops obsolete reports and updates the gauge.
        let _ = self.diverged_ranges();
    }

    /// Sends the report to the range's other stores, best effort.
    async fn broadcast_check_report(&self, report: &CheckReport) {
        let local_store = self.ctx.store;
        let others = report
            .replicas
            .iter()
            .filter(|other| other.store != local_store);
        let delivery = others.map(|other| async move {
            let Some(peer) = self.ctx.peer(other.store) else {
                return;
            };
            let body = proto::encode(report);
            let deadline = clock::now() + RPC_TIMEOUT;
            let delivery = peer.call(method::STORE_CHECK_REPORT, body, deadline).await;
            if let Err(error) = delivery {
                let store = self.ctx.addresses.label(other.store);
                tracing::warn!(%store, %error, "failed to send the consistency check \
                    report to a store");
            }
        });
        join_all(delivery).await;
    }

    /// Returns the reports of local ranges whose replicas are known to be still diverged.
    pub(crate) fn diverged_ranges(&self) -> Vec<CheckReport> {
        let mut divergences = self.ctx.consistency_checks.divergences.lock();
        divergences.retain(|range| self.replica(range)?.descriptor());
        METRICS.divergent_ranges.set(divergences.len() as f64);
        divergences.to_vec()
    }
}

fn suspects(report: &CheckReport) -> &[ReplicaId] {
    match &report.outcome {
        CheckOutcome::Diverged { suspects } => suspects,
        CheckOutcome::Consistent | CheckOutcome::Inconclusive => &[],
    }
}

/// Formats each replica's checksum for the log.
struct DisplayChecksums<'a>(&'a CheckReport);

impl std::fmt::Display for DisplayChecksums<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, member) in self.0.replicas.iter().enumerate() {
            let separator = if index > 0 { ", " } else { "" };
            let replica = member.replica;
            let store = member.store;
            write!(f, "{separator}replica {replica} on store ID {store}: ")?;
            match &member.checksum {
                Ok(sum) => write!(
                    f,
                    "checksum {:032x}, {} rows, {} bytes at index {}, term {}",
                    sum.checksum, sum.rows, sum.bytes, sum.applied.index, sum.applied.term
                )?,
                Err(reason) => write!(f, "unknown ({reason})")?,
            }
        }
        Ok(())
    }
}
