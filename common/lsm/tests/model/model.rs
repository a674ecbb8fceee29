//! A deterministic sequence of operations, and the rows that each prefix of it leaves.
//!
//! An *operation* is one commit or ingestion, determined by the seed and its number. So the model
//! can compute the expected rows after a crash from the last number that the database has.
//!
//! The keys `k…` are put and deleted at random. A *history row* `h…` is written once and never
//! deleted. It becomes *garbage* after `HISTORY` operations, and the database's filter may then
//! drop it at any time.

use std::collections::BTreeMap;
use std::ops::Bound::Unbounded;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_lsm::{KeyspaceId, Snapshot};
use rand::prelude::*;

pub(crate) const ROWS: KeyspaceId = 0;
pub(crate) const BLOBS: KeyspaceId = 1;
pub(crate) const LOG: KeyspaceId = 2;
pub(crate) const KEYSPACES: usize = 3;

/// Each operation writes its number to this row of the keyspaces that it changes.
const NUMBER_KEY: &str = "a";

const KEYS: u64 = 6_000;

/// Operations after which a history row is garbage.
const HISTORY: u64 = 100;

/// Puts and deletes, by keyspace and key.
pub(crate) type Writes = BTreeMap<(KeyspaceId, Bytes), Option<Value>>;

/// The number of the operation that wrote a value, and its length.
#[derive(Clone, Copy)]
pub(crate) struct Value(u64, usize);

impl Value {
    /// Returns the number, followed by incompressible bytes that depend on it and on `key`.
    pub(crate) fn bytes(self, key: &[u8]) -> Bytes {
        let mut bytes = vec![0; 8 + self.1];
        SmallRng::seed_from_u64(xxhash_rust::xxh3::xxh3_64_with_seed(key, self.0))
            .fill(&mut bytes[..]);
        bytes[..8].copy_from_slice(&self.0.to_be_bytes());
        bytes.into()
    }
}

pub(crate) struct Operation {
    pub(crate) writes: Writes,
    /// The writes are in one keyspace, and are ingested instead of committed.
    pub(crate) is_ingestion: bool,
}

impl Operation {
    pub(crate) fn new(seed: u64, number: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed << 32 | number);
        let mut writes = Writes::new();
        let mut write = |keyspace, key: String, len: Option<usize>| {
            writes.insert((keyspace, key.into()), len.map(|len| Value(number, len)));
            writes.insert((keyspace, NUMBER_KEY.into()), Some(Value(number, 0)));
        };
        // Every second key is the immediate successor of another. Space reclamation ends a
        // rewritten SST with a padding tombstone, and these keys check that it hides no real row.
        let key = |index: u64| format!("k{:04}{}", index / 2, "\0".repeat(index as usize % 2));
        let keyspace = rng.random_range(ROWS..=BLOBS);
        let start = rng.random_range(0..KEYS);

        // 8 % of the operations write a span of keys, and 2 % delete a larger one, which leaves
        // whole SSTs dead. The others write scattered keys, so that the levels overlap.
        let kind = rng.random_range(0..100);
        match kind {
            0..8 => (start..start + 300).for_each(|index| {
                let len = rng.random_bool(0.9).then(|| rng.random_range(0..400));
                write(keyspace, key(index), len);
            }),
            8..10 => (start..start + 900).for_each(|index| write(keyspace, key(index), None)),
            _ => {
                for keyspace in [ROWS, BLOBS, ROWS, BLOBS] {
                    let len = rng.random_bool(0.7).then(|| rng.random_range(0..1_000));
                    write(keyspace, key(rng.random_range(0..KEYS)), len);
                }
                for keyspace in [ROWS, LOG] {
                    write(keyspace, format!("h{number:08}"), Some(500));
                }
            }
        }
        Self {
            writes,
            is_ingestion: kind < 3,
        }
    }
}

/// Returns true for a history row that has expired once operation `number` is durable.
pub(crate) fn is_garbage(key: &[u8], number: u64) -> bool {
    let written = key.strip_prefix(b"h").map(str::from_utf8);
    let written = written.and_then(|digits| digits.ok()?.parse::<u64>().ok());
    written.is_some_and(|written| written + HISTORY < number)
}

/// Returns the number of the last operation that changed a keyspace, or 0.
pub(crate) fn last_number(snapshot: &dyn Snapshot) -> u64 {
    let row = snapshot.get(NUMBER_KEY.as_bytes()).expect("read");
    row.map_or(0, |row| {
        u64::from_be_bytes(row[..].try_into().expect("a number"))
    })
}

/// The rows of one keyspace.
pub(crate) struct Model {
    seed: u64,
    keyspace: KeyspaceId,
    number: u64,
    rows: BTreeMap<Bytes, Option<Value>>,
}

impl Model {
    pub(crate) fn new(seed: u64, keyspace: KeyspaceId) -> Self {
        Self {
            seed,
            keyspace,
            number: 0,
            rows: BTreeMap::new(),
        }
    }

    /// Requires all ways of reading `snapshot` to return the rows after operation `number`.
    pub(crate) fn check(&mut self, snapshot: &dyn Snapshot, number: u64) {
        let keyspace = self.keyspace;
        assert!(
            number >= self.number,
            "keyspace {keyspace} went back to {number}"
        );
        while self.number < number {
            self.number += 1;
            let writes = Operation::new(self.seed, self.number).writes.into_iter();
            let own = writes.filter(|((written, _), _)| *written == keyspace);
            self.rows.extend(own.map(|((_, key), value)| (key, value)));
        }

        let get = |key: &Bytes| Some((key.clone(), snapshot.get(key).expect("read")?));
        let gets = self.rows.keys().filter_map(get).collect();
        let range = snapshot.range((Unbounded, Unbounded));
        let range = range.map(|pair| pair.expect("read")).collect();
        let scan = snapshot.scan((Unbounded, Unbounded), true);
        let scan = scan.map(|key| key.expect("read"));
        let scan = scan.filter_map(|key| Some((key.key, key.value?))).collect();

        // Rows that became garbage during those reads may be missing.
        let newest = number.max(crate::DURABLE.load(Ordering::SeqCst));
        self.rows.retain(|key, _| !is_garbage(key, newest));
        let expected = self
            .rows
            .iter()
            .filter_map(|(key, value)| Some((key, (*value)?.bytes(key))));
        let mut reads: [BTreeMap<Bytes, Bytes>; 3] = [gets, range, scan];
        for (key, value) in expected {
            for (read, found) in reads.iter_mut().enumerate() {
                let is_found = found.remove(key).as_ref() == Some(&value);
                assert!(
                    is_found,
                    "value lost: {key:?}, keyspace {keyspace} at {number}, read {read}"
                );
            }
        }
        for key in reads.iter().flat_map(BTreeMap::keys) {
            let is_garbage = is_garbage(key, newest);
            assert!(
                is_garbage,
                "deleted key returned: {key:?}, keyspace {keyspace} at {number}"
            );
        }
    }
}
