//! The seeded mix of operations that each client of a fault test or simulation runs. A `Recorder`
//! sends them, and adds them to the *history* that the checkers verify afterwards.
//!
//! Each key prefix has two kinds of keys. A *register* is one of a few keys that the clients
//! contend for. The *set* has more keys, each of which is written less often. A test can have
//! several *rounds*, each with its own keys and history.

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, index};
use tokio_util::sync::CancellationToken;

use super::{KEY_PREFIXES, Recorder, WriteRequest, round_key};
use crate::history::{KeySpan, KeyState, Mutation, Outcome};

/// The registers under each prefix. Only the first two are deleted or get a TTL, so the checkers
/// know the state of the others exactly even without a watch.
const REGISTERS: [&str; 4] = ["cache", "lease", "register", "value"];

const REGISTER_COUNT: usize = KEY_PREFIXES.len() * REGISTERS.len();

/// Time for which one register is hot and receives half of the traffic, in microseconds.
const HOT_KEY_MICROS: u64 = 200_000;

/// TTLs in seconds. The long one outlives the run, even on a skewed clock.
const TTLS: [Option<u64>; 4] = [None, Some(1), Some(1), Some(3_600)];

/// Number of keys in each prefix's set. They change rarely, so their TTLs have time to expire.
const SET_KEYS: u64 = 24;

pub(super) struct Worker {
    pub(super) recorder: Recorder,
    pub(super) rng: StdRng,
    pub(super) round: u64,
    /// The revisions of this client's writes.
    pub(super) revisions: Vec<u64>,
}

impl Worker {
    /// Runs operations until `stop` is cancelled.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let (key, is_removable) = self.choose_key();
            match self.rng.random_range(0..100) {
                0..20 => drop(self.recorder.get(&key).await),
                20..23 => drop(self.recorder.scan_serializable(KeySpan::of_key(&key)).await),
                23..25 => {
                    // Scan the keys that start with the first half of `key`.
                    let to = format!("{}~", &key[..key.len() / 2]);
                    let span = KeySpan::new(&key[..key.len() / 2], &to);
                    self.recorder.scan_serializable(span).await;
                }
                25..28 => self.write_and_read_locally().await,
                28..80 => self.write_key(key, is_removable).await,
                80..88 => self.transact().await,
                88..93 => {
                    let keys = self.choose_registers().map(|(key, _)| key);
                    self.recorder.get_many(keys.into()).await;
                }
                93..95 => {
                    if let Some(revision) = self.old_revision() {
                        self.recorder.get_at(&key, revision).await;
                    }
                }
                95..97 => self.check_count().await,
                97 => self.recorder.key_history(&key).await,
                _ => self.scan().await,
            }
            self.recorder.think().await;
        }
    }

    /// Returns a register's key, and true if it may be deleted or get a TTL.
    fn register(&self, number: usize) -> (String, bool) {
        let prefix = number % KEY_PREFIXES.len();
        let name = number / KEY_PREFIXES.len();
        (
            round_key(KEY_PREFIXES[prefix], REGISTERS[name], self.round, 0),
            name < 2,
        )
    }

    fn choose_key(&mut self) -> (String, bool) {
        let number = self.rng.random_range(0..REGISTER_COUNT);
        match self.rng.random_range(0..4) {
            // A quarter each for any register and for a key of a set, and half for the hot
            // register.
            0 => self.register(number),
            1 => {
                let prefix = KEY_PREFIXES[number % KEY_PREFIXES.len()];
                (
                    round_key(
                        prefix,
                        "set",
                        self.round,
                        self.rng.random_range(0..SET_KEYS),
                    ),
                    true,
                )
            }
            _ => {
                let period = self.recorder.shared.now() / HOT_KEY_MICROS;
                // The stride puts consecutive hot keys in different ranges.
                self.register(period as usize * 7 % REGISTER_COUNT)
            }
        }
    }

    fn choose_registers(&mut self) -> [(String, bool); 3] {
        let numbers = index::sample(&mut self.rng, REGISTER_COUNT, 3);
        [0, 1, 2].map(|position| self.register(numbers.index(position)))
    }

    /// Returns the revision of an earlier write, or the one just before it.
    fn old_revision(&mut self) -> Option<u64> {
        let revision = self.revisions.choose(&mut self.rng)?;
        Some(revision - self.rng.random_range(0..2))
    }

    /// Half of the time, reads `key` and returns the condition that it is unchanged.
    async fn condition(&mut self, key: &str) -> Option<(String, KeyState)> {
        if self.rng.random_bool(0.5) {
            return None;
        }
        let record = self.recorder.get(key).await?;
        Some((key.to_owned(), record.map(|record| record.revision)))
    }

    async fn write_key(&mut self, key: String, is_removable: bool) {
        let condition = self.condition(&key).await;
        // A delete cannot be conditional on absence.
        let may_delete = is_removable && !matches!(condition, Some((_, None)));
        let mutation = if may_delete && self.rng.random_bool(0.3) {
            Mutation::Delete
        } else {
            let ttl = TTLS[self.rng.random_range(0..TTLS.len())].filter(|_| is_removable);
            Mutation::Put(self.recorder.unique_value(), ttl)
        };
        self.write(condition, vec![(key, mutation)], None).await;
    }

    /// Writes two registers, usually in different ranges. May also read a third one, and depend on
    /// any key. A condition on a key that is not written exposes write skew.
    async fn transact(&mut self) {
        let [(first, _), (second, is_removable), (third, _)] = self.choose_registers();
        let (checked, _) = self.choose_key();
        let condition = self.condition(&checked).await;
        let put = Mutation::Put(self.recorder.unique_value(), None);
        let other = if is_removable && self.rng.random_bool(0.5) {
            Mutation::Delete
        } else {
            put.clone()
        };
        let get = self.rng.random_bool(0.5).then_some(third);
        self.write(condition, vec![(first, put), (second, other)], get)
            .await;
    }

    /// Writes one or two registers, and reads them and a third on the nearest replicas.
    async fn write_and_read_locally(&mut self) {
        let [first, second, other] = self.choose_registers().map(|(key, _)| key);
        let keys = &[first.as_str(), second.as_str()][..self.rng.random_range(1..=2)];
        self.recorder.write_and_read_locally(keys, &other).await;
    }

    async fn write(
        &mut self,
        condition: Option<(String, KeyState)>,
        mutations: Vec<(String, Mutation)>,
        get: Option<String>,
    ) {
        let request = WriteRequest {
            conditions: Vec::from_iter(condition),
            mutations,
            gets: Vec::from_iter(get),
            is_idempotent: self.rng.random_bool(0.5),
        };
        if let Outcome::Applied(revision) = self.recorder.write(request).await {
            self.revisions.push(revision);
        }
    }

    async fn scan(&mut self) {
        let (span, revision) = self.choose_snapshot();
        let reverse = self.rng.random_bool(0.3);
        self.recorder.scan(span, reverse, revision).await;
    }

    async fn check_count(&mut self) {
        let (span, revision) = self.choose_snapshot();
        self.recorder.check_count(span, revision).await;
    }

    /// Chooses one key prefix, several, or the whole key space, now or at an old revision.
    fn choose_snapshot(&mut self) -> (KeySpan, Option<u64>) {
        let first = self.rng.random_range(0..KEY_PREFIXES.len());
        let span = match self.rng.random_range(0..6) {
            0 => KeySpan::default(),
            1 => KeySpan::new(KEY_PREFIXES[first], "z"),
            _ => KeySpan::new(
                KEY_PREFIXES[first],
                KEY_PREFIXES.get(first + 1).unwrap_or(&"z"),
            ),
        };
        let revision = self.old_revision().filter(|_| self.rng.random_bool(0.5));
        (span, revision)
    }
}
