//! A range's replicated in-memory state: everything that apply reads and updates besides the rows.
//!
//! Apart from `identity`, it is identical on all replicas that have applied the same entries.

use std::sync::Arc;

use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::idempotency::IdempotencyTable;
use super::sequencer::SequencerState;
use super::sessions::SessionTable;
use super::transactions::TxnTable;

/// Identifies a replica by range, replica and store ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaIdentity {
    /// The range ID.
    pub range: RangeId,
    /// The replica ID.
    pub replica: ReplicaId,
    /// The store that hosts the replica.
    pub store: StoreId,
}

/// A range's replicated state as of the last applied entry.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeState {
    /// The replica that owns this copy of the state.
    pub identity: ReplicaIdentity,
    /// The highest *stamp* of any entry applied while the range was not frozen for a merge. An
    /// entry's stamp is the cluster version that was active on its leader. This field alone selects
    /// the apply rules and the row formats (`docs/internals/upgrades.md`).
    pub version: ClusterVersion,
    /// The range's span, epoch and members.
    pub descriptor: Arc<Descriptor>,
    /// The highest revision of any applied entry.
    pub last_revision: Revision,
    /// Size of keys and records, in bytes. A split only estimates the size of each half, until a
    /// *recount* has scanned the range (`worker::recount`).
    pub size_bytes: u64,
    /// Number of keys. A split estimates it too.
    pub keys: u64,
    /// The fields that version 0.5 has added.
    pub extension: Extension,
    /// Outcomes of recent writes, for deduplicating router retries.
    pub sessions: SessionTable,
    /// Progress of a merge into the left neighbor.
    pub merge: MergeState,
    /// Idempotency keys of recent writes, for deduplicating client retries.
    pub idempotency: IdempotencyTable,
    /// Locks and commit decisions of in-flight cross-range transactions.
    pub transactions: TxnTable,
    /// The sequencer's state. `None` for a user range.
    pub sequencer: Option<Arc<SequencerState>>,
}

/// The part of a range's state that version 0.5 has added. It keeps its default value while the
/// range is at an earlier version, whose stored form of the state has no place for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// True if a recount has confirmed the size and both key counts. A split resets it.
    pub is_size_exact: bool,
    /// Number of the range's rows in the indexes of keys with a TTL or a lease. Installing a
    /// snapshot sorts them in memory, so a range must split before it has too many. After a split
    /// it starts at zero, and is a lower bound until the recount.
    pub indexed_keys: u64,
    /// Index of the last entry whose stamp differed from the range's version before it. Once the
    /// log is truncated up to here, nothing of an earlier version remains in it.
    pub version_index: u64,
}

/// Progress of merging a range into its left neighbor (`docs/internals/split-merge.md`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MergeState {
    /// No merge is in progress.
    #[default]
    Normal,
    /// The merge is prepared: the range serves no requests, but can still be unfrozen.
    Frozen {
        /// Log index of the freeze entry.
        freeze_index: u64,
    },
    /// The merge can no longer be rolled back; the left neighbor will commit it.
    Yielded {
        /// Log index of the freeze entry.
        freeze_index: u64,
    },
}

impl RangeState {
    /// Returns the state of a replica whose range has never been written.
    pub fn empty(descriptor: Descriptor, replica: ReplicaId, store: StoreId) -> Self {
        let sequencer = SequencerState::initial(&descriptor.span, descriptor.epoch);
        Self {
            identity: ReplicaIdentity {
                range: descriptor.id,
                replica,
                store,
            },
            version: ClusterVersion::V0_3,
            descriptor: Arc::new(descriptor),
            last_revision: Revision::ZERO,
            size_bytes: 0,
            keys: 0,
            extension: Extension::default(),
            sessions: SessionTable::default(),
            merge: MergeState::Normal,
            idempotency: IdempotencyTable::default(),
            transactions: TxnTable::default(),
            sequencer,
        }
    }

    /// Sets [`Extension::version_index`], if the range's version has that field.
    pub(super) fn record_version_change(&mut self, index: u64) {
        if self.version >= ClusterVersion::V0_5 {
            self.extension.version_index = index;
        }
    }

    /// Checks the state's invariants. An error indicates a bug or corruption.
    pub fn validate(&self) -> Result<(), String> {
        let descriptor = &self.descriptor;
        if descriptor.id != self.identity.range {
            return Err(format!(
                "descriptor of range {} found in the state of range {}",
                descriptor.id, self.identity.range
            ));
        }
        if !descriptor.replicas.is_sorted_by(|a, b| a.id < b.id) {
            return Err("replicas are not ordered by ID".into());
        }
        self.idempotency.validate(&descriptor.span)?;
        self.transactions.validate(&descriptor.span)?;
        self.sessions.validate()
    }
}
