//! Totals over all leases, and each principal's share of their limits.
//!
//! A *principal* is the user to which a lease is charged. Besides the number of leases, the memory
//! of their *spans* is limited. Those are the parts of the key space in which a lease may have
//! keys. A router *registers* a span before it first attaches a key there
//! (`docs/internals/leases.md`).

use std::collections::BTreeMap;

use holdfast_common::fair_share;
use holdfast_common::proto::lease::LeaseState;
use holdfast_common::types::principal::PrincipalId;

use super::spans;
use crate::fsm::leases::LeaseRow;

/// Maximum number of leases. Each takes about 300 bytes of the leader's memory.
pub(super) const MAX_LEASES: usize = 400_000;

/// Limit on the total [size](spans::size) of the spans of all leases. A registration beyond it does
/// not fail, but joins the lease's spans into fewer and wider ones.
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
    /// Number of leases that have not expired or been revoked.
    pub open: usize,
    /// Number of leases whose deadline is in the Raft log. A lease that a restore has paused has no
    /// deadline yet, and does not count.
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

    /// Adds `row` to the totals or subtracts it, depending on `op`.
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
