//! Splitting a range: where, and safely.

use std::sync::Arc;

use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::placement::StepError;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::Descriptor;

use super::STEP_TIMEOUT;
use crate::fsm::apply::SplitAnswer;
use crate::fsm::command::{Command, Split};
use crate::metrics;
use crate::replica::Replica;
use crate::storage::engine::View;
use crate::storage::split_check::Middle;
use crate::storage::{engine, keys, split_check};

/// Longest key at which a range is cut as it is, unless that very one was asked for; bytes.
///
/// What tens of thousands of clients are done with may have to be written down in a part, each time behind the whole key at which that begins
/// ([`Tokens::split_off`](crate::fsm::idempotency::Tokens::split_off)): with keys of 4 KiB more than a hundred megabytes, in one entry.
pub(crate) const SHORT_BYTES: usize = 256;

/// A split that is asked for.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    /// The bounds version that it starts from.
    pub bounds: u64,
    /// The first key of the right part; none for the middle of the data.
    pub at: Option<Key>,
    /// The id of the right part.
    pub right: RangeId,
    /// Replica ids of the right part, by store.
    pub replicas: Vec<(StoreId, ReplicaId)>,
    /// Whether the store decided it without the driver.
    pub alone: bool,
}

impl Replica {
    /// Splits the range, unless another step is under way, and returns when this replica has applied the split.
    ///
    /// It goes on when nobody waits for it any more: the cut is found by reading the range, and if that were begun again and again, a large
    /// range would never be split.
    pub(crate) async fn split(self: &Arc<Self>, order: Order) -> Result<(), StepError> {
        let splitting = tokio::spawn(self.clone().carry_out_split(order));
        let ended = splitting.await;
        ended.unwrap_or_else(|_| Err(StepError::Busy("the split was interrupted".to_owned())))
    }

    async fn carry_out_split(self: Arc<Self>, order: Order) -> Result<(), StepError> {
        let _slot = self.begin_step()?;
        let descriptor = self.descriptor().ok_or(StepError::NoSuchRange(self.range))?;
        if descriptor.epoch.bounds > order.bounds {
            return self.outgrown(order.right);
        }
        let middle = self.find_cut(&descriptor, order.at).await?;
        let (at, alone) = (middle.at.clone(), order.alone);
        let (size_bytes, keys) = {
            let counted = self.shared.read();
            (counted.size_bytes, counted.keys)
        };
        let (right_size, right_keys) = middle.right_of(size_bytes, keys);
        let split = Split {
            bounds: order.bounds,
            at: middle.at,
            right: order.right,
            replicas: order.replicas,
            right_size,
            right_keys,
        };
        // Without a majority the outcome may be long in coming, and other steps must be possible meanwhile.
        match clock::timeout(STEP_TIMEOUT, self.propose_split(split)).await {
            Ok(proposed) => proposed?,
            Err(_) => return Err(StepError::Busy("its outcome is not known yet".to_owned())),
        }
        metrics::split(alone);
        tracing::info!(range = %self.range, right = %order.right, %at, alone, "the range was split");
        Ok(())
    }

    /// The answer to a split from bounds that the range has no more. If its right part is here, it is done. Else another change may
    /// have overtaken it, but it may as well be done: the right part may have left this store since, or never have been here, if this
    /// replica has the split from a snapshot. The driver can tell, since it hears from all stores.
    fn outgrown(&self, right: RangeId) -> Result<(), StepError> {
        if self.site.ranges.has(right) {
            return Ok(());
        }
        Err(StepError::Busy(format!(
            "the bounds have changed, and range {right} is not here"
        )))
    }

    /// The cut, with what lies on both sides of it. Reads all of the range, on a thread that may block.
    async fn find_cut(&self, descriptor: &Descriptor, at: Option<Key>) -> Result<Middle, StepError> {
        let failed = |error: engine::Error| {
            self.engine_failed(error);
            StepError::Busy("the store has failed".to_owned())
        };
        let view = self.site.engine.view().await.map_err(failed)?;
        let span = descriptor.span.clone();
        let found = blocking::run(move || cut(&view, &span, at.as_ref()));
        let found = found
            .await
            .map_err(|_| StepError::Busy("looking for the cut was interrupted".to_owned()))?;
        found
            .map_err(failed)?
            .ok_or_else(|| StepError::Refused("there is no such cut inside the range".to_owned()))
    }

    async fn propose_split(self: &Arc<Self>, split: Split) -> Result<(), StepError> {
        let standing = self.standing();
        if !standing.leads {
            return Err(StepError::NotLeader(self.range));
        }
        let term = standing.term;
        if !self.fence.raise(term, self.applied_term(), split.at.clone()) {
            return Err(StepError::Busy(
                "the outcome of another split is not known yet".to_owned(),
            ));
        }
        let replica = self.clone();
        // Lowered only then: when nobody waits any more, or no outcome comes, the fence must stand on. In another term it
        // would not hold.
        let lower = move || replica.fence.lower(term);
        let (_, answer) = self
            .propose_in::<SplitAnswer>(term, &Command::Split(split), lower)
            .await?;
        answer.map_err(|refused| StepError::Refused(refused.to_string()))
    }
}

/// The cut at a key, or else in the middle, with what lies on both sides of it. Reads all of the span.
fn cut(view: &View, span: &Span, at: Option<&Key>) -> Result<Option<Middle>, engine::Error> {
    if let Some(at) = at {
        return split_check::sizes_at(view, span, at);
    }
    let Some(mut found) = split_check::middle(view, span)? else {
        return Ok(None);
    };
    if found.at.as_bytes().len() > SHORT_BYTES
        && let Some((left, _)) = span.split_at(&found.at)
        && let Some((before, _)) = view.rows(&keys::records(&left)).next_back().transpose()?
        && let Some(before) = keys::user_key(&before)
    {
        found.at = first_behind(&before, &found.at);
    }
    Ok(Some(found))
}

/// The shortest beginning of `key` that lies behind `before`, which is smaller than `key`.
pub(crate) fn first_behind(before: &[u8], key: &Key) -> Key {
    let bytes = key.as_bytes();
    let shared = before.iter().zip(bytes).take_while(|(one, other)| one == other);
    let length = bytes.len().min(shared.count() + 1);
    Key::new(bytes.slice(..length)).unwrap_or_else(|_| key.clone())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tempfile::TempDir;

    use super::*;
    use crate::storage::engine::{Batch, Engine, Options};

    #[tokio::test]
    async fn a_range_of_long_keys_is_cut_at_a_short_one() {
        let dir = TempDir::new().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let mut rows = Batch::default();
        for first in ["a1", "b1", "b2", "c1"] {
            let key = first.to_owned() + &"k".repeat(4_000);
            rows.put(keys::record(key.as_bytes()), Bytes::from_static(b"v"));
        }
        engine.write(rows);
        let (view, everything) = (engine.view().await.unwrap(), Span::everything());
        let found = cut(&view, &everything, None).unwrap().unwrap();
        assert_eq!((&found.at, found.left_keys), (&Key::new("b2").unwrap(), 2));
        let there = cut(&view, &everything, Some(&found.at)).unwrap();
        assert_eq!(there, Some(found), "the same rows lie on both sides");
    }

    #[test]
    fn a_beginning_is_behind_the_row_before() {
        for (before, key, short) in [("", "k", "k"), ("k", "kkk", "kk"), ("k1", "k2x", "k2")] {
            let first = first_behind(before.as_bytes(), &Key::new(key).unwrap());
            assert_eq!(first, Key::new(short).unwrap());
            assert!(first.as_bytes()[..] > *before.as_bytes());
        }
    }
}
