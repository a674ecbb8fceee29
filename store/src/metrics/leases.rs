//! Metrics of the lease service.

use std::sync::LazyLock;

use holdfast_common::proto::lease::Op;
use metrics::{Counter, Gauge, counter, gauge};

pub(super) const STATES: [&str; 2] = ["open", "ended"];

pub(super) const OPS: [&str; 10] = [
    "grant",
    "keep_alive",
    "get",
    "keys",
    "list",
    "attach",
    "detach",
    "revoke",
    "remove",
    "claim_ended",
];

struct Handles {
    requests: [Counter; OPS.len()],
    entries: Counter,
    expirations: Counter,
    leases: [Gauge; 2],
    attached_bytes: Gauge,
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    requests: OPS.map(|op| counter!("holdfast_lease_requests_total", "op" => op)),
    entries: counter!("holdfast_lease_log_entries_total"),
    expirations: counter!("holdfast_lease_expirations_total"),
    leases: STATES.map(|state| gauge!("holdfast_leases", "state" => state)),
    attached_bytes: gauge!("holdfast_lease_attached_bytes"),
});

/// Counts a request that reached the leader.
pub(crate) fn record_request(op: &Op) {
    let index = match op {
        Op::Grant { .. } | Op::Restore { .. } => 0,
        Op::KeepAlive => 1,
        Op::Get => 2,
        Op::Keys => 3,
        Op::List(_) => 4,
        Op::Attach(_) => 5,
        Op::Detach { .. } => 6,
        Op::Revoke(_) => 7,
        Op::Remove(_) => 8,
        Op::ClaimEnded(_) => 9,
    };
    HANDLES.requests[index].increment(1);
}

/// Counts a committed entry and the leases that it expired.
pub(crate) fn record_entry(expirations: u64) {
    HANDLES.entries.increment(1);
    HANDLES.expirations.increment(expirations);
}

/// Sets the leader's totals, or zeros on any other store.
pub(crate) fn set_totals(open: usize, ended: usize, attached_bytes: usize) {
    HANDLES.leases[0].set(open as f64);
    HANDLES.leases[1].set(ended as f64);
    HANDLES.attached_bytes.set(attached_bytes as f64);
}
