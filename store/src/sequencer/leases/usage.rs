//! Totals over all leases, and each principal's share of their limits.

use std::collections::BTreeMap;

use holdfast_common::fair_share;
use holdfast_common::proto::lease::LeaseState;
use holdfast_common::types::principal::PrincipalId;

use super::spans;
use crate::fsm::leases::LeaseRow;

/// Maximum number of leases. Each takes about 300 bytes of the leader's memory.
pub(super) const MAX_LEASES: usize = 400_000;

/// Total [size](spans::size) of the spans of all leases from which registrations are widened.
const MAX_SPAN_BYTES: usize = 64 << 20;

/// An amount of the limited resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub leases: usize,
    pub span_bytes: usize,
}

/// Totals over a set of leases.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub total: Amount,
    pub open: usize,
    pub checkpoints: usize,
    by_owner: BTreeMap<PrincipalId, Amount>,
}

impl Usage {
    /// Returns how much more `owner` may take.
    pub(super) fn available(&self, owner: PrincipalId) -> Amount {
        let held = self.by_owner.get(&owner).copied().unwrap_or_default();
        let available = |limit, of: fn(Amount) -> usize| {
            fair_share::available(owner, limit, of(self.total), of(held))
        };
        Amount {
            leases: available(MAX_LEASES, |amount| amount.leases),
            span_bytes: available(MAX_SPAN_BYTES, |amount| amount.span_bytes),
        }
    }

    /// Accounts for a change to one lease.
    pub(super) fn replace(&mut self, old: Option<&LeaseRow>, new: Option<&LeaseRow>) {
        if let Some(row) = new {
            self.count(row, usize::saturating_add);
        }
        if let Some(row) = old {
            self.count(row, usize::saturating_sub);
        }
    }

    fn count(&mut self, row: &LeaseRow, op: fn(usize, usize) -> usize) {
        self.open = op(self.open, (row.state == LeaseState::Open).into());
        let has_checkpoint = row.checkpoint_ms.is_some() && !row.is_paused();
        self.checkpoints = op(self.checkpoints, has_checkpoint.into());
        let bytes = spans::size(&row.spans);
        let held = self.by_owner.entry(row.owner).or_default();
        for amount in [&mut self.total, &mut *held] {
            amount.leases = op(amount.leases, 1);
            amount.span_bytes = op(amount.span_bytes, bytes);
        }
        if held.leases == 0 {
            self.by_owner.remove(&row.owner);
        }
    }
}
