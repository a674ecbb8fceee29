//! Entry points for the fuzzer (`fuzz/`): functions and types that no other module exposes
//! publicly.

use std::marker::PhantomData;

use bytes::Bytes;
use holdfast_common::env::identity::{IDENTITY_FILE, Identity};
use holdfast_common::types::key::Span;
use serde::de::DeserializeOwned;

use super::identity::StoreFields;
use crate::fsm::apply::{ApplyOutput, merge};
use crate::fsm::state::RangeState;
use crate::lifecycle::local_state::RecoveryIntent;
use crate::storage::codec;
use crate::storage::corruption::Corruption;

/// Decodes a destroy intent. Returns the span that the replica held, if any.
///
/// # Errors
/// Fails if the record is corrupt.
pub fn destroy_intent(record: Bytes) -> Result<Option<Span>, Corruption> {
    codec::decode(&record, "destroy intent")
}

/// Decodes an unsafe recovery intent.
///
/// # Errors
/// Fails if the record is corrupt.
pub fn recovery_intent(record: Bytes) -> Result<(), Corruption> {
    codec::decode::<RecoveryIntent>(&record, "recovery intent").map(drop)
}

/// Returns the type of an unsafe recovery intent, for its schema.
pub fn recovery_intent_type() -> PhantomData<impl DeserializeOwned> {
    PhantomData::<RecoveryIntent>
}

/// Parses the `IDENTITY` file of a store, and encodes it again.
pub fn identity(text: &[u8]) -> Option<String> {
    let identity = Identity::<StoreFields>::parse(IDENTITY_FILE.as_ref(), text).ok()?;
    serde_json::to_string(&identity).ok()
}

/// Applies the merge of `source` into `state` as the entry `index`.
pub fn commit_merge(
    state: &mut RangeState,
    index: u64,
    source: &RangeState,
) -> Option<ApplyOutput> {
    merge::commit_merge(state, index, source)
}
