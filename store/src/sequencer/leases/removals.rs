//! The leases that this leader has removed recently. Performs no I/O.
//!
//! Each grant has a *nonce*, by which the leader recognizes its duplicates, but only while the
//! lease exists. Without this list, a late duplicate would bring back a lease that has ended.
//!
//! A *version* counts the batches that the lease service has committed. Each grant carries a
//! version that its sender knew before the first attempt. Its lease cannot have existed at that
//! version, so only later removals matter. If the list has lost some of those, the grant may be a
//! duplicate.

use std::collections::{BTreeSet, VecDeque};

use holdfast_common::env::table_limit;

/// Maximum number of removals in the list.
pub(super) const MAX_REMOVALS: usize = 16_384;

/// The nonce of each removed lease, and the version that removed it.
#[derive(Default)]
pub(super) struct RecentRemovals {
    by_age: VecDeque<(u64, u64)>,
    by_nonce: BTreeSet<(u64, u64)>,
    /// Removals up to this version may be missing.
    incomplete_through: u64,
}

impl RecentRemovals {
    /// Creates the list for the removals after `version`.
    pub(super) fn after(version: u64) -> Self {
        Self {
            incomplete_through: version,
            ..Self::default()
        }
    }

    /// Records a removal, and evicts the oldest one if the list is full.
    pub(super) fn push(&mut self, nonce: u64, version: u64) {
        self.by_age.push_back((nonce, version));
        self.by_nonce.insert((nonce, version));
        if self.by_age.len() > table_limit(MAX_REMOVALS, 2)
            && let Some(oldest @ (_, version)) = self.by_age.pop_front()
        {
            self.by_nonce.remove(&oldest);
            self.incomplete_through = version;
        }
    }

    /// Returns true if a lease with this nonce may have been removed after `version`.
    pub(super) fn may_include(&self, nonce: u64, version: u64) -> bool {
        let later = (nonce, version.saturating_add(1))..=(nonce, u64::MAX);
        version < self.incomplete_through || self.by_nonce.range(later).next().is_some()
    }
}
