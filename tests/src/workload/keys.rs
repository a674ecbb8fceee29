//! Key selection for a group of clients.

use std::sync::atomic::{AtomicU64, Ordering};

use rand::Rng;
use rand::rngs::StdRng;

/// The key prefixes. Ranges are split both between and within them.
pub const KEY_PREFIXES: [&str; 5] = ["b", "f", "k", "p", "t"];

/// Average number of operations per key before a group moves to the next generation of keys.
const OPS_PER_KEY: u64 = 250;

/// Number of consecutive operations during which one key is hot and receives half of the group's
/// traffic.
const HOT_KEY_OPS: u64 = 100;

/// The kind of operations performed on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyKind {
    Register,
    CompareAndSet,
    List,
    Counter,
    Set,
    /// A register with deletes and TTLs.
    Ephemeral,
}

const KINDS: [KeyKind; 6] = [
    KeyKind::Register,
    KeyKind::CompareAndSet,
    KeyKind::List,
    KeyKind::Counter,
    KeyKind::Set,
    KeyKind::Ephemeral,
];

/// A group of clients that share keys.
#[derive(Debug)]
pub(super) struct ClientGroup {
    number: usize,
    round: u64,
    op_count: AtomicU64,
}

impl ClientGroup {
    pub(super) fn new(number: usize, round: u64) -> Self {
        Self {
            number,
            round,
            op_count: AtomicU64::new(0),
        }
    }

    /// Chooses the key for the next operation. Half of the time, this is the group's current hot
    /// key.
    pub(super) fn choose(&self, rng: &mut StdRng) -> (KeyKind, String) {
        let key_count = (KEY_PREFIXES.len() * KINDS.len()) as u64;
        let op_count = self.op_count.fetch_add(1, Ordering::Relaxed);
        let generation = op_count / (OPS_PER_KEY * key_count);
        let key = if rng.random_bool(0.5) {
            // The stride puts consecutive hot keys in different ranges.
            op_count / HOT_KEY_OPS * 7 % key_count
        } else {
            rng.random_range(0..key_count)
        } as usize;
        let (prefix, kind) = (
            KEY_PREFIXES[key % KEY_PREFIXES.len()],
            KINDS[key / KEY_PREFIXES.len()],
        );
        let name = match kind {
            KeyKind::Register => "register",
            KeyKind::CompareAndSet => "swap",
            KeyKind::List => "list",
            KeyKind::Counter => "count",
            KeyKind::Set => "set",
            KeyKind::Ephemeral => "fleeting",
        };
        let (group, round) = (self.number, self.round);
        (
            kind,
            format!("{prefix}-{name}-{group}-{round:03}.{generation:03}"),
        )
    }
}

/// Returns the key that is occasionally written in the same transaction as register `key`.
pub(super) fn twin_key(key: &str) -> String {
    format!("{key}.twin")
}

/// Returns a key under `prefix` that no round uses.
pub fn probe_key(prefix: &str) -> String {
    format!("{prefix}-probe-0-000.0")
}

/// Returns the key of a [bank](crate::bank) account under `prefix`. No round uses it.
pub fn account_key(prefix: &str, number: usize) -> String {
    format!("{prefix}-bank-0-000.{number}")
}

/// Returns true if `key` belongs to another round, and therefore to another history.
pub(super) fn is_from_other_round(key: &str, round: u64) -> bool {
    let key_round = key.split('-').nth(3).and_then(|tail| tail.split_once('.'));
    key_round
        .and_then(|(key_round, _)| key_round.parse::<u64>().ok())
        .is_some_and(|key_round| key_round != round)
}
