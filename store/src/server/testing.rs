//! Entry points for the fuzzer (`fuzz/`): decoders for the store's local records that no other
//! module exposes publicly.

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_raft::identity::{IDENTITY_FILE, Identity};

use super::identity::StoreFields;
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

/// Returns true if `text` is a valid `IDENTITY` file of a store.
pub fn is_identity(text: &[u8]) -> bool {
    Identity::<StoreFields>::parse(IDENTITY_FILE.as_ref(), text).is_ok()
}
