//! Limits on external input. They are checked where the input enters the system, and inner layers
//! rely on them.

use std::time::Duration;

/// Maximum length of a user key, in bytes. The minimum is one byte.
pub const MAX_KEY_BYTES: usize = 4096;

/// Maximum length of a value, in bytes.
pub const MAX_VALUE_BYTES: usize = 8 * 1024 * 1024;

/// Maximum total size of the commands in one Raft entry, in bytes. A larger write gets an entry of
/// its own.
pub const MAX_ENTRY_BYTES: usize = 1024 * 1024;

/// Maximum number of writes in one Raft entry.
pub const MAX_ENTRY_WRITES: usize = 1024;

/// Maximum length of an idempotency key in bytes, including the part that the router adds.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 256;

/// Maximum number of operations in a batch.
pub const MAX_BATCH_OPS: usize = 1_024;

/// Upper bound of the router's `limits.max_txn_ops`.
pub const MAX_TXN_OPS: usize = 10_000;

/// Maximum total number of conditions and actions in a transaction.
pub const MAX_TXN_ITEMS: usize = 3 * MAX_TXN_OPS;

/// Maximum number of actions that a transaction may commit under *span locks*, which lock whole
/// intervals of keys. One action can delete any number of keys.
pub const MAX_SPAN_TXN_WRITES: usize = 100_000;

/// Maximum number of span locks of one transaction in one range.
pub const MAX_LOCK_SPANS: usize = 64;

/// Maximum TTL of a lease in seconds, as in etcd. The minimum is 1.
pub const MAX_LEASE_TTL_SECONDS: u64 = 9_000_000_000;

/// Maximum total size of the keys and values in a transaction, in bytes. Also limits how much it
/// may read.
pub const MAX_TXN_BYTES: usize = MAX_VALUE_BYTES;

/// Maximum total size of the keys and values in one scan page between router and store, in bytes.
pub const MAX_SCAN_PAGE_BYTES: usize = 1024 * 1024;

/// Maximum number of rows in one scan page between router and store.
pub const MAX_SCAN_PAGE_ROWS: usize = 10_000;

/// Maximum number of rows that a client may request in one scan.
pub const MAX_SCAN_LIMIT: usize = 1_000_000;

/// Number of rows that a scan returns if the client sets no limit.
pub const DEFAULT_SCAN_LIMIT: usize = 1_000;

/// Maximum timeout that a client may set for an operation.
pub const MAX_DEADLINE: Duration = Duration::from_secs(60);

/// Timeout of an operation if the client sets none.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);

/// Default of a store's maximum election timeout, which is also its leader lease. A range is
/// without a leader for up to about twice as long: one lease, and then one election.
pub const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(750);

/// Defines a threshold counted in log entries, with a separate value for simulation runs, which are
/// short.
pub const fn log_entries(entries: u64, simulated: u64) -> LogEntryCount {
    LogEntryCount { entries, simulated }
}

/// A threshold counted in log entries. See [`log_entries`].
#[derive(Clone, Copy, Debug)]
pub struct LogEntryCount {
    entries: u64,
    #[cfg_attr(not(feature = "simulation"), expect(dead_code))]
    simulated: u64,
}

impl LogEntryCount {
    /// Returns the threshold: the simulation value in a simulation, otherwise the production value.
    pub fn get(self) -> u64 {
        #[cfg(feature = "simulation")]
        if crate::testing::simulation::is_active() {
            return self.simulated;
        }
        self.entries
    }
}
