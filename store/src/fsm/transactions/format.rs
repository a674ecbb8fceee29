//! On-disk format of locks and commit decisions.
//!
//! A *decision* records that a cross-range transaction has committed. It holds the *remaining
//! actions*, those on keys in other ranges, so that any router can finish them. An action's
//! *position* is its index in the transaction's branch. See `docs/internals/transactions.md`.

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::proto::kv::Action;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use super::{Lock, TxnDecision};
use crate::storage::codec;
use crate::storage::corruption::Corruption;

/// Name of a lock row in corruption errors.
pub(super) const LOCK: &str = "lock";

/// Name of a decision row in corruption errors.
pub(super) const DECISION: &str = "decision";

/// Decodes the lock that is stored under `key`.
pub(crate) fn read_lock(key: &Key, row: Bytes) -> Result<Lock, Corruption> {
    let lock: Lock = codec::decode(&row, LOCK)?;
    if lock.extent(key).start() != key.as_bytes() {
        return Err(Corruption::new(LOCK, "its span does not start at its key"));
    }
    Ok(lock)
}

/// Returns the maximum size of a decision row with these remaining actions, in bytes.
pub(super) fn decision_len(remaining: &[(u32, Action)]) -> usize {
    proto::encoded_len(&(proto::ROW.0, true, Revision::MAX, remaining))
}

/// Encodes a decision. Each action has its position, and a get only unlocks its key.
pub(super) fn encode_decision(
    conditions_met: bool,
    revision: Revision,
    remaining: &[(u32, Action)],
) -> Bytes {
    proto::ROW.encode(&(conditions_met, revision, remaining))
}

/// Decodes a decision and its remaining actions.
pub(crate) fn read_decision(row: Bytes) -> Result<(TxnDecision, Vec<(u32, Action)>), Corruption> {
    let (conditions_met, revision, remaining) = codec::decode(&row, DECISION)?;
    let decision = TxnDecision {
        conditions_met,
        revision,
        bytes: row.len(),
    };
    Ok((decision, remaining))
}
