//! Failpoints: crash points and injected faults for tests. They are compiled out unless the
//! `failpoints` feature is enabled.
//!
//! A test can crash a process at any [`CrashPoint`]. In a simulation, the
//! [`CrashInjector`](crate::testing::simulation::crash_points::CrashInjector) decides when. A real
//! process uses the `fail` crate's environment variable: with
//! `FAILPOINTS="step:split-applied=1%return"` it aborts at 1% of splits.

/// Defines [`CrashPoint`] and the failpoint name of each variant.
macro_rules! crash_points {
    ($($(#[$doc:meta])* $step:ident = $name:literal,)*) => {
        /// A crash point: a protocol step that has just completed, after which a test can crash the
        /// process.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum CrashPoint {
            $($(#[$doc])* $step,)*
        }

        #[cfg(feature = "failpoints")]
        impl CrashPoint {
            /// All crash points.
            pub const ALL: &[Self] = &[$(Self::$step,)*];

            /// Returns the name used in `FAILPOINTS`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$step => concat!("step:", $name),)*
                }
            }
        }
    };
}

crash_points! {
    /// A Raft log batch is written but not synced.
    LogWritten = "log-written",
    /// A Raft log batch is synced, but no waiter has been notified.
    LogSynced = "log-synced",
    /// A data batch is written but not synced.
    DataWritten = "data-written",
    /// The data is synced, but no waiter has been notified.
    DataSynced = "data-synced",
    /// An entry is applied, but the proposer has no response yet.
    EntryApplied = "entry-applied",
    /// The store has made way for the child of a split, but nothing of the split is written.
    SplitPrepared = "split-prepared",
    /// A split is written, but the child range has not started.
    SplitApplied = "split-applied",
    /// The child of a split has started but has not campaigned.
    ChildStarted = "child-started",
    /// A merge step (freeze or unfreeze) is applied, but the result has not been reported.
    MergeApplied = "merge-applied",
    /// The source replica of a merge has stopped, and the intent to subsume it, or to replace it
    /// with a snapshot, is recorded.
    MergeCleanupStarted = "merge-cleanup-started",
    /// The target of a merge owns the source's rows, but the source replica is not tombstoned.
    MergeCommitted = "merge-committed",
    /// The source replica of a committed merge is about to be destroyed.
    MergeSourceDestroying = "merge-source-destroying",
    /// A replica's tombstone is written, but none of its rows are deleted.
    DestroyStarted = "destroy-started",
    /// A replica's rows are deleted, but its Raft log is not.
    RowsDeleted = "rows-deleted",
    /// A replica's Raft log is deleted, but the destroy intent remains.
    LogDeleted = "log-deleted",
    /// A replica's creation is recorded, but the replica has not started.
    ReplicaRecorded = "replica-recorded",
    /// The initial state row of a bootstrapped range is written, but the range has not started.
    RangeBootstrapped = "range-bootstrapped",
    /// A snapshot is taken, but the data it covers is not synced.
    SnapshotTaken = "snapshot-taken",
    /// A snapshot is fully received, but none of it is installed.
    SnapshotReceived = "snapshot-received",
    /// A snapshot's rows are in SSTs that no manifest references yet.
    SnapshotStaged = "snapshot-staged",
    /// A snapshot is installed, but its file is not deleted.
    SnapshotInstalled = "snapshot-installed",
    /// A membership change is applied, but the result has not been reported.
    ConfChangeApplied = "conf-change-applied",
    /// A membership change is committed, but the placement driver has not been notified.
    ConfChangeCommitted = "conf-change-committed",
    /// The placement driver has applied a command, but the proposer has no response yet.
    CommandApplied = "command-applied",
    /// The placement driver's snapshot is written, but the log before it is not truncated.
    PlacementSnapshotSaved = "placement-snapshot-saved",
    /// A scheduler's operator has started, but no step has been sent to a store.
    OperatorStarted = "operator-started",
    /// A store has executed an operator step, but the placement driver has not recorded it.
    OperatorStepDone = "operator-step-done",
    /// An operator has advanced by one step, but this has not been reported.
    OperatorAdvanced = "operator-advanced",
    /// A store is registered but has no response yet.
    StoreRegistered = "store-registered",
    /// A store has received its ID but has not written it to its data directory.
    StoreIdAssigned = "store-id-assigned",
    /// A router has locked a transaction's keys in the other ranges but has not requested the
    /// commit.
    KeysLocked = "keys-locked",
    /// A transaction has committed, but its router has not resolved any of its locks.
    TxnDecided = "txn-decided",
    /// All of a transaction's locks are resolved, but its record still exists.
    TxnFinished = "txn-finished",
    /// The placement leader has found that an upgrade can be finalized, but has proposed nothing.
    UpgradeChecked = "upgrade-checked",
    /// The new version is committed as required, but the client has no response yet.
    UpgradeRequired = "upgrade-required",
    /// A member or store has learned a later version state, but has not synced it.
    UpgradeLearned = "upgrade-learned",
    /// A member or store has synced a later version state, but has not reported it.
    UpgradeSynced = "upgrade-synced",
    /// All members and stores have synced the required version, but it is not proposed as active.
    UpgradeAllSynced = "upgrade-all-synced",
    /// The new version is committed as active, but not all members and stores have synced that.
    UpgradeActivated = "upgrade-activated",
}

/// Marks a crash point. Crashes the process if a test has armed it.
#[inline]
pub fn reached(step: CrashPoint) {
    #[cfg(feature = "failpoints")]
    maybe_crash(step);
    #[cfg(not(feature = "failpoints"))]
    let _ = step;
}

#[cfg(feature = "failpoints")]
fn maybe_crash(step: CrashPoint) {
    #[cfg(feature = "simulation")]
    if let Some(current) = crate::testing::simulation::current_machine() {
        return current.world.reached(current.machine, step);
    }
    if fires(step.name()) {
        std::process::abort();
    }
}

/// Returns true if a test injects the fault `name` here. For example,
/// `FAILPOINTS="answer-lost=5%return"` drops 5% of responses.
#[cfg(feature = "failpoints")]
pub fn fires(name: &str) -> bool {
    fail::eval(name, |_| ()).is_some()
}
