//! Request entry point of a replica: applies the [`admission`] checks and builds `NotLeader`
//! redirects.

use holdfast_common::proto::kv::{self, LeaderHint, TargetRange};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;

use super::Replica;
use super::admission::{self, AdmissionError};
use crate::fsm::applied_state::AppliedState;
use crate::fsm::state::MergeState;
use crate::fsm::transactions::LockTable;
use crate::hibernation::replica::wake;

impl Replica {
    /// Returns the `NotLeader` error for a client that needs the leader. If the leader has failed,
    /// also moves this range's election ahead of ranges with no waiting clients.
    pub(crate) fn redirect(&self) -> kv::Error {
        wake::expedite(self);
        self.not_leader()
    }

    /// Builds a `NotLeader` error with the leader hint and the range descriptor.
    pub(crate) fn not_leader(&self) -> kv::Error {
        let Some(descriptor) = self.descriptor() else {
            return kv::Error::NotReady("the replica is waiting for its first snapshot".to_owned());
        };
        let leader = self
            .leader()
            .filter(|leader| *leader != self.id)
            .and_then(|leader| {
                let store = descriptor.replica(leader)?.store;
                Some(LeaderHint {
                    replica: leader,
                    store,
                    address: self
                        .ctx
                        .addresses
                        .get(store)
                        .map(|address| address.to_string()),
                })
            });
        kv::Error::NotLeader {
            leader,
            descriptor: Box::new((*descriptor).clone()),
        }
    }

    /// Checks that this replica may serve a read or write of `key` now. Returns the range's locks,
    /// if it has any.
    pub(crate) fn admit_key(
        &self,
        target: TargetRange,
        key: &[u8],
    ) -> Result<Option<LockTable>, kv::Error> {
        // Check the split gate before the bounds. A split changes the bounds and then opens the
        // gate. In the other order, a request could see the old bounds and then the open gate, and
        // be served for a key that has moved.
        let is_splitting = self.split_gate.blocks_key(key, || self.applied_term());
        self.admit(target, key, is_splitting, |descriptor, view| {
            admission::check_key(descriptor, target, key)?;
            Ok(view.has_locks.then(|| view.locks.clone()))
        })
    }

    /// Checks that this replica may serve a scan of `span` now.
    pub(crate) fn admit_span(&self, target: TargetRange, span: &Span) -> Result<(), kv::Error> {
        let is_splitting = self.split_gate.blocks_span(span, || self.applied_term());
        self.admit(target, span.start(), is_splitting, |descriptor, _| {
            admission::check_span(descriptor, target, span)
        })
    }

    /// Admits a request that starts at `key` if `check` accepts it and no split or merge blocks it.
    fn admit<T>(
        &self,
        target: TargetRange,
        key: &[u8],
        is_splitting: bool,
        check: impl FnOnce(&Descriptor, &AppliedState) -> Result<T, AdmissionError>,
    ) -> Result<T, kv::Error> {
        let view = self.shared.read();
        let Some(descriptor) = &view.descriptor else {
            return Err(kv::Error::NoSuchRange);
        };

        // This range is being merged into its neighbor, which may already serve these keys even if
        // this leader has its lease. A request with another bounds version skips this check, and
        // gets `StaleEpoch` below.
        if view.merge != MergeState::Normal && target.bounds == descriptor.epoch.bounds {
            return Err(kv::Error::NotReady("the range is being merged".to_owned()));
        }
        let admitted = check(descriptor, &view);
        drop(view);

        match admitted {
            Ok(_) if is_splitting => Err(self.to_kv_error(AdmissionError::Splitting, key)),
            admitted => admitted.map_err(|error| self.to_kv_error(error, key)),
        }
    }

    fn to_kv_error(&self, error: AdmissionError, key: &[u8]) -> kv::Error {
        match error {
            AdmissionError::StaleEpoch => kv::Error::StaleEpoch {
                current: self.ctx.ranges.descriptors_for(self.range, key),
            },
            AdmissionError::OutOfRange => kv::Error::Invalid(
                "the request is outside the bounds of the target range".to_owned(),
            ),
            AdmissionError::Splitting => kv::Error::NotReady("the range is being split".to_owned()),
        }
    }
}
