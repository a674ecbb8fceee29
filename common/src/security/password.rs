//! Hashes and checks passwords, off the request threads and at a limited rate. Each listening
//! *port* has its own [`PasswordHasher`], and thus its own queue and limits.
//!
//! Failed logins never lock out a user or an address, because an attacker may share the user's
//! address. Wrong passwords take longer instead.
//!
//! The Argon2id output is the seed of an Ed25519 key, and the cluster stores only the public half.
//! Checking a password thus yields the key that signs the [login](super::login). The stored form
//! can verify logins but not create them, so the cluster needs no signing secret.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use parking_lot::Mutex;
use ring::signature::{Ed25519KeyPair, KeyPair};
use tokio::sync::oneshot;

use super::conn_limiter::host_of;
use crate::env::blocking;
use crate::env::clock::{self, Instant};
use crate::proto::access::Password;

/// Maximum length of a password, in bytes.
pub const MAX_PASSWORD_BYTES: usize = 1024;

/// The cost of a hash, as OWASP recommends. Stored passwords depend on these values.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;

/// Maximum numbers of hashes that are running, and that are waiting to run.
const MAX_RUNNING: usize = 2;
const MAX_WAITING: usize = 1024;

/// Minimum time for which a wrong password counts as running. With `MAX_RUNNING` at once, a port
/// thus checks at most 25 wrong passwords per second.
const MIN_GUESS_TIME: Duration = Duration::from_millis(80);

/// A port responds to `FAILURE_BURST` wrong passwords without this delay, and regains one of those
/// per `FAILURE_DELAY`. Beyond that, each response to a wrong password is delayed by this long. A
/// client that keeps guessing then leaves time for others.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
const FAILURE_BURST: u32 = 10;

/// Maximum number of entries in each table of [`HashQueue`].
const MAX_TRACKED: usize = 16_384;

/// Reason why a password was not hashed or not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// The user does not exist, has no password, or has another one.
    #[error("invalid user name or password")]
    Wrong,
    /// A new password exceeds [`MAX_PASSWORD_BYTES`].
    #[error("a password can have at most {MAX_PASSWORD_BYTES} bytes")]
    TooLong,
    /// The queue is full, or the process is stopping.
    #[error("too many logins are in progress; retry later")]
    Busy,
}

/// Runs the password hashes of one port.
#[derive(Default)]
pub struct PasswordHasher {
    queue: Arc<Mutex<HashQueue>>,
    /// Random keys for the fast hashes that identify guesses and sources in the queue.
    keys: RandomState,
}

impl PasswordHasher {
    /// Hashes a new password.
    ///
    /// # Errors
    /// The password is too long, or the queue is full.
    pub async fn hash(&self, text: String) -> Result<Password, PasswordError> {
        if text.len() > MAX_PASSWORD_BYTES {
            return Err(PasswordError::TooLong);
        }
        let slot = self.slot(Source::default()).await?;
        let salt = clock::random_secret();
        let hashing = blocking::run(move || {
            let _slot = slot;
            derive_key(&text, &salt)?
                .public_key()
                .as_ref()
                .try_into()
                .ok()
        });
        Ok(Password {
            generation: (clock::wall_ms(), clock::random_id()),
            salt,
            public_key: hashing.await.ok().flatten().ok_or(PasswordError::Busy)?,
        })
    }

    /// Checks the password of the user `name`, and returns its signing key. It computes the hash
    /// even without a `stored` password, so that the time does not reveal whether the user exists.
    pub(super) async fn check(
        &self,
        (from, name): (IpAddr, &str),
        text: String,
        stored: Option<Password>,
    ) -> Result<Ed25519KeyPair, PasswordError> {
        let salt = stored.unwrap_or_default().salt;
        let host = host_of(from);
        // A client with an outdated password repeats the same guess. Reject that without another
        // Argon2 hash. A new password has a new salt, so earlier guesses no longer match.
        let guess = self.keys.hash_one((host, name, &text, salt));
        if self.queue.lock().wrong.contains(&guess) {
            return Err(PasswordError::Wrong);
        }
        // The queue serves user names in turn. All names without a password share one turn, or an
        // attacker could get more turns by inventing names.
        let name = stored.map(|_| name);
        let source = [self.keys.hash_one(host), self.keys.hash_one((host, name))];
        let slot = self.slot(source).await?;

        // The task keeps the slot even if the client disconnects. An attacker could otherwise skip
        // `MIN_GUESS_TIME` by disconnecting.
        let checking = tokio::spawn(async move {
            let started = clock::now();
            let key = blocking::run(move || derive_key(&text, &salt))
                .await
                .ok()
                .flatten();
            let key = key
                .filter(|key| stored.is_some_and(|it| key.public_key().as_ref() == it.public_key));
            if key.is_none() {
                clock::sleep_until(started + MIN_GUESS_TIME).await;
                let delay = slot.0.lock().record_failure(guess, clock::now());
                drop(slot);
                clock::sleep(delay).await;
            }
            key.ok_or(PasswordError::Wrong)
        });
        checking.await.unwrap_or(Err(PasswordError::Busy))
    }

    /// Waits until a hash may run.
    async fn slot(&self, source: Source) -> Result<Slot, PasswordError> {
        let (sender, receiver) = oneshot::channel();
        self.queue.lock().push(source, sender);
        start_next(&self.queue);
        receiver.await.or(Err(PasswordError::Busy))
    }
}

fn derive_key(text: &str, salt: &[u8; 16]) -> Option<Ed25519KeyPair> {
    let params = Params::new(MEMORY_KIB, PASSES, 1, None).ok()?;
    let memory = vec![Block::new(); params.block_count()];
    let mut seed = [0; 32];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into_with_memory(text.as_bytes(), salt, &mut seed, memory)
        .ok()?;
    Ed25519KeyPair::from_seed_unchecked(&seed).ok()
}

/// The origin of a request in the queue: a fast hash of the client's address, and one of that
/// address with the user name.
type Source = [u64; 2];

/// The right to run one hash. Dropping it starts the next.
struct Slot(Arc<Mutex<HashQueue>>);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.lock().running -= 1;
        start_next(&self.0);
    }
}

fn start_next(queue: &Arc<Mutex<HashQueue>>) {
    let next = queue.lock().pop();
    if let Some(waiter) = next {
        // If the client has just left, this drops the slot.
        let _ = waiter.send(Slot(queue.clone()));
    }
}

/// The queue of password hashes. Addresses take turns, and so do the user names at one address.
/// Among equals the newest goes first, because under overload the oldest are about to give up.
#[derive(Default)]
struct HashQueue {
    running: usize,
    /// In order of arrival.
    waiting: Vec<(Source, oneshot::Sender<Slot>)>,
    /// The number of hashes that have started, which numbers the turns.
    turn: u64,
    /// The last turn of each part of a [`Source`].
    turns: HashMap<u64, u64>,
    /// The time at which the port has regained all [`FAILURE_BURST`] undelayed failures.
    recovers_at: Option<Instant>,
    /// Wrong guesses. Clients that keep retrying an old password need no hash.
    wrong: HashSet<u64>,
}

impl HashQueue {
    /// Returns the rank of the waiter at `index`. The lowest runs first: the address whose last
    /// turn is longest ago, then the user name, then the newest waiter.
    fn rank(&self, index: usize) -> impl Ord + use<> {
        let last_turns = self.waiting[index]
            .0
            .map(|key| self.turns.get(&key).copied());
        (last_turns, Reverse(index))
    }

    fn push(&mut self, source: Source, waiter: oneshot::Sender<Slot>) {
        self.waiting.retain(|(_, waiter)| !waiter.is_closed());
        self.waiting.push((source, waiter));
        if self.waiting.len() > MAX_WAITING
            && let Some(last) = (0..self.waiting.len()).max_by_key(|index| self.rank(*index))
        {
            self.waiting.remove(last);
        }
    }

    fn pop(&mut self) -> Option<oneshot::Sender<Slot>> {
        if self.running == MAX_RUNNING {
            return None;
        }
        self.waiting.retain(|(_, waiter)| !waiter.is_closed());
        let first = (0..self.waiting.len()).min_by_key(|index| self.rank(*index))?;
        let (source, waiter) = self.waiting.remove(first);

        if self.turns.len() >= MAX_TRACKED {
            self.turns.clear();
        }
        self.turn += 1;
        self.turns.extend(source.map(|key| (key, self.turn)));
        self.running += 1;
        Some(waiter)
    }

    /// Returns the delay before the response to a wrong `guess`.
    fn record_failure(&mut self, guess: u64, now: Instant) -> Duration {
        if self.wrong.len() >= MAX_TRACKED {
            self.wrong.clear();
        }
        self.wrong.insert(guess);

        let recovers_at = self.recovers_at.unwrap_or(now).max(now) + FAILURE_DELAY;
        if recovers_at > now + FAILURE_DELAY * FAILURE_BURST {
            return FAILURE_DELAY;
        }
        self.recovers_at = Some(recovers_at);
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn addresses_and_users_take_turns_and_the_newest_goes_first() {
        let hasher = PasswordHasher::default();
        let mut running =
            Vec::from_iter((0..MAX_RUNNING).map(|_| hasher.slot([1, 10]).now_or_never()));
        let mut waiting = [[2, 20], [1, 11], [1, 10], [1, 10]].map(|it| Box::pin(hasher.slot(it)));
        assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));

        running.pop();
        for next in [0, 1, 3, 2] {
            assert!(
                matches!(waiting[next].as_mut().now_or_never(), Some(Ok(_))),
                "{next}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn guessing_is_slow_and_does_not_exclude_the_right_password() {
        let hasher = PasswordHasher::default();
        let stored = hasher.hash("99".into()).await.ok();
        let attempt = |n: u8| hasher.check(([10, 0, 0, 1].into(), "root"), n.to_string(), stored);
        let started = clock::now();
        let results = futures::future::join_all((0..30).map(attempt)).await;
        assert!(
            results
                .iter()
                .all(|it| matches!(it, Err(PasswordError::Wrong)))
        );
        assert!(clock::now() - started >= 15 * MIN_GUESS_TIME + FAILURE_DELAY);
        assert!(attempt(99).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn retries_of_an_old_password_do_not_block_the_new_one() {
        let hasher = PasswordHasher::default();
        let client = (IpAddr::from([10, 0, 0, 1]), "app");
        let stored = hasher.hash("new".into()).await.ok();
        for _ in 0..30 {
            let result = hasher.check(client, "old".into(), stored).await;
            assert_eq!(result.err(), Some(PasswordError::Wrong));
        }
        assert!(hasher.check(client, "new".into(), stored).await.is_ok());

        let reverted = hasher.hash("old".into()).await.ok();
        assert!(hasher.check(client, "old".into(), reverted).await.is_ok());
    }
}
