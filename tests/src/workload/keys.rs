//! The keys of the workloads.
//!
//! A workload runs in *rounds*. Each round uses its own keys, so that its *history*, the recorded
//! operations on those keys, can be checked by itself.

/// The key prefixes. Ranges are split both between and within them.
pub const KEY_PREFIXES: [&str; 5] = ["b", "f", "k", "p", "t"];

/// The text that only the keys of [bank](crate::bank) accounts contain.
pub(crate) const ACCOUNT_MARKER: &str = "-bank-";

/// Returns the text that only the keys of `round` contain.
pub(super) fn round_marker(round: u64) -> String {
    format!("-{round:03}.")
}

/// Returns a key that belongs to the history of `round`.
pub fn round_key(prefix: &str, name: &str, round: u64, number: u64) -> String {
    format!("{prefix}-{name}{}{number}", round_marker(round))
}

/// Returns a key under `prefix` for checks that the cluster is available. It belongs to no history.
pub fn probe_key(prefix: &str) -> String {
    format!("{prefix}-probe")
}

/// Returns the key of a [bank](crate::bank) account under `prefix`.
pub fn account_key(prefix: &str, number: usize) -> String {
    format!("{prefix}{ACCOUNT_MARKER}{number}")
}
