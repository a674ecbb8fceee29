//! What a store reads back of its own small records, beside what other modules decode in public. For those who make up records to see
//! whether one of them does harm (`fuzz/`).

use bytes::Bytes;
use holdfast_common::types::key::Span;

pub use super::identity::is_identity;
use crate::lifecycle::local_state;
use crate::lifecycle::local_state::Succession;
use crate::storage::corruption::Damage;

/// The span that a replica held which is being destroyed, if it held one.
///
/// # Errors
/// The record is damaged.
pub fn intent_to_destroy(record: Bytes) -> Result<Option<Span>, Damage> {
    local_state::read_span(record)
}

/// Which replica takes the place of which.
///
/// # Errors
/// The record is damaged.
pub fn intent_to_recover(record: Bytes) -> Result<Succession, Damage> {
    local_state::read_succession(record)
}
