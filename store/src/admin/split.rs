//! Range split: chooses the split key and proposes the split with the split gate closed.
//!
//! The *split gate* blocks requests for the keys of the right half until the outcome of the split
//! is known. Without it, this leader could serve stale values of keys that the new range has
//! already overwritten on other stores (`docs/internals/split-merge.md`).

use std::sync::Arc;

use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::placement::StepError;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::Descriptor;

use super::{STEP_TIMEOUT, busy, rejected};
use crate::fsm::apply::SplitResult;
use crate::fsm::command::{Command, Split};
use crate::metrics::METRICS;
use crate::replica::Replica;
use crate::storage::engine::EngineSnapshot;
use crate::storage::split_check::{MAX_AUTO_SPLIT_KEY_BYTES, SplitPoint, shortest_separator};
use crate::storage::{engine, keys, split_check};

/// Parameters of a requested split.
#[derive(Clone, Debug)]
pub(crate) struct SplitOrder {
    /// Bounds version that the split starts from.
    pub bounds: u64,
    /// First key of the right range. `None` splits at the middle of the data.
    pub at: Option<Key>,
    /// ID of the right range.
    pub right: RangeId,
    /// Replica IDs of the right range, by store.
    pub replicas: Vec<(StoreId, ReplicaId)>,
}

impl Replica {
    /// Splits the range, unless another step is running, and returns once this replica has applied
    /// the split.
    ///
    /// The split continues if the caller stops waiting. Finding the split key scans the range, and
    /// if every retry restarted that scan, a large range would never split.
    pub(crate) async fn split(self: &Arc<Self>, request: SplitOrder) -> Result<(), StepError> {
        let task = tokio::spawn(self.clone().execute_split(request));
        let result = task.await;
        result.unwrap_or_else(|_| Err(busy("the split was interrupted")))
    }

    async fn execute_split(self: Arc<Self>, request: SplitOrder) -> Result<(), StepError> {
        let _guard = self.begin_step()?;
        let descriptor = self.step_descriptor()?;
        if descriptor.epoch.bounds > request.bounds {
            return self.check_already_split(request.right);
        }

        // The command carries the size estimates, so that all replicas record the same sizes
        // without scanning during apply.
        let point = self.find_split_point(&descriptor, request.at).await?;
        let at = point.at.clone();
        let (size_bytes, keys) = {
            let state = self.shared.read();
            (state.size_bytes, state.keys)
        };
        let (right_size, right_keys) = point.estimate_right(size_bytes, keys);
        let split = Split {
            bounds: request.bounds,
            at: point.at,
            right: request.right,
            replicas: request.replicas,
            right_size,
            right_keys,
        };

        // Without a quorum the outcome can take a long time, and other steps must be able to run
        // meanwhile.
        let proposed = clock::timeout(STEP_TIMEOUT, self.propose_split(split)).await;
        proposed.map_err(|_| busy("the outcome of the split is not known yet"))??;

        METRICS.splits.increment(1);
        tracing::info!(range = %self.range, right = %request.right, %at, "range split");
        Ok(())
    }

    /// Returns the result of a split whose bounds version is stale. If the right range is on this
    /// store, the split is done. Otherwise another change may have superseded it, or it may still
    /// be done: the right range may have moved away, or was never here if this replica learned of
    /// the split through a snapshot. The placement driver can tell, because all stores report to
    /// it.
    fn check_already_split(&self, right: RangeId) -> Result<(), StepError> {
        if self.ctx.ranges.contains(right) {
            return Ok(());
        }
        Err(busy(format!(
            "the bounds have changed and range {right} is not on this store"
        )))
    }

    /// Finds the split key and the sizes on both sides. Scans the whole range on a blocking thread.
    async fn find_split_point(
        &self,
        descriptor: &Descriptor,
        at: Option<Key>,
    ) -> Result<SplitPoint, StepError> {
        let on_engine_error = |error: engine::Error| {
            self.engine_failed(error);
            busy("the store has failed")
        };
        let view = self.ctx.engine.snapshot().await.map_err(on_engine_error)?;
        let span = descriptor.span.clone();
        let point = blocking::run(move || split_point(&view, &span, at.as_ref()));
        let point = point
            .await
            .map_err(|_| busy("the search for a split key was interrupted"))?;
        point
            .map_err(on_engine_error)?
            .ok_or_else(|| rejected("no valid split key inside the range"))
    }

    async fn propose_split(self: &Arc<Self>, split: Split) -> Result<(), StepError> {
        let status = self.leader_status();
        if !status.is_leader {
            return Err(StepError::NotLeader(self.range));
        }

        // Close the gate before proposing. Once the entry commits, the right range can accept
        // writes on other stores, even if this leader has not applied the split.
        let term = status.term;
        if !self
            .split_gate
            .close(term, self.applied_term(), split.at.clone())
        {
            return Err(busy("the outcome of another split is not known yet"));
        }

        let replica = self.clone();
        // Open the gate only on a definite outcome. It must stay closed if the caller stops waiting
        // or no outcome arrives. The proposal is tied to this term, because the gate would not hold
        // in another.
        let open = move || replica.split_gate.open(term);
        let (_, result) = self
            .propose_in_term::<SplitResult>(term, &Command::Split(split), open)
            .await?;
        result.map_err(rejected)
    }
}

/// Returns the split point at `at`, or else at the middle of the data. Scans the whole span.
fn split_point(
    view: &EngineSnapshot,
    span: &Span,
    at: Option<&Key>,
) -> Result<Option<SplitPoint>, engine::Error> {
    if let Some(at) = at {
        return split_check::sizes_at(view, span, at);
    }
    let Some(mut point) = split_check::find_middle(view, span)? else {
        return Ok(None);
    };
    // A split can write thousands of rows that each begin with the new range's start key. So
    // replace a long key with the shortest one that divides the records in the same place.
    if point.at.as_bytes().len() > MAX_AUTO_SPLIT_KEY_BYTES
        && let Some((left, _)) = span.split_at(&point.at)
        && let Some((before, _)) = view.rows(&keys::records(&left)).next_back().transpose()?
        && let Some(before) = keys::user_key(&before)
    {
        point.at = shortest_separator(&before, &point.at);
    }
    Ok(Some(point))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::storage::engine::{Engine, Options, WriteBatch};
    use crate::storage::record::StoredRecord;

    #[tokio::test]
    async fn long_split_key_is_shortened() {
        let dir = TempDir::new().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let mut rows = WriteBatch::default();
        for first in ["a1", "b1", "b2", "c1"] {
            let key = first.to_owned() + &"k".repeat(4_000);
            rows.put(
                keys::record(key.as_bytes()),
                StoredRecord::created_at(1, b"v").into_bytes(),
            );
        }
        engine.write(rows);
        let view = engine.snapshot().await.unwrap();
        let everything = Span::everything();
        let point = split_point(&view, &everything, None).unwrap().unwrap();
        assert_eq!((&point.at, point.left_keys), (&Key::new("b2").unwrap(), 2));
        let explicit = split_point(&view, &everything, Some(&point.at)).unwrap();
        assert_eq!(
            explicit,
            Some(point),
            "the shortened key splits the rows in the same place"
        );
    }
}
