//! Hashes and checks passwords, off the request threads and with a rate limit on failures.
//!
//! The Argon2id output is the seed of an Ed25519 key, and the cluster stores only the public half.
//! Checking a password thus yields the key that signs the [login](super::login). The stored form
//! can verify logins but not create them, so the cluster needs no signing secret.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use parking_lot::Mutex;
use ring::signature::{Ed25519KeyPair, KeyPair};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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
const MAX_WAITING: usize = 4096;

/// Number of queues over which user names are spread.
const QUEUES: usize = 1024;

/// The failures that one address may cause for one user name, and for all names: a burst, and then
/// one per interval.
const NAME_LIMIT: (u32, Duration) = (10, Duration::from_secs(1));
const ADDRESS_LIMIT: (u32, Duration) = (100, Duration::from_millis(200));

/// Maximum number of entries in each table of [`Failures`].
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
    /// The client's address has exceeded a limit on failures.
    #[error("too many failed logins from this address; retry in a second")]
    TooManyFailures,
    /// The queue is full, or the process is stopping.
    #[error("too many logins are in progress; retry later")]
    Busy,
}

/// Runs the password hashes of one process.
pub struct PasswordHasher {
    running: Arc<Semaphore>,
    waiting: Semaphore,
    /// Only the head of each queue waits for `running`. The first queue is for new passwords.
    queues: Vec<Arc<Semaphore>>,
    failures: Arc<Mutex<Failures>>,
}

impl Default for PasswordHasher {
    fn default() -> Self {
        Self {
            running: Arc::new(Semaphore::new(MAX_RUNNING)),
            waiting: Semaphore::new(MAX_WAITING),
            queues: (0..=QUEUES).map(|_| Arc::new(Semaphore::new(1))).collect(),
            failures: Arc::default(),
        }
    }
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
        let slot = self.slot(0).await?;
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

    /// Checks the password of the user `name`, and returns its signing key. It takes as long
    /// without a `stored` password.
    pub(super) async fn check(
        &self,
        (from, name): (IpAddr, &str),
        text: String,
        stored: Option<Password>,
    ) -> Result<Ed25519KeyPair, PasswordError> {
        let salt = stored.unwrap_or_default().salt;
        let source = self.failures.lock().source(from, name, (&text, salt));

        // The second check counts the failures of the attempts that were ahead in the queue.
        self.failures.lock().check(source, clock::now())?;
        let name_hash = self.failures.lock().hasher.hash_one(name);
        let slot = self.slot(1 + name_hash as usize % QUEUES).await?;
        self.failures.lock().check(source, clock::now())?;

        // The task keeps the slot and records the result even if the client disconnects.
        let failures = self.failures.clone();
        let now = clock::now();
        let checking = blocking::run(move || {
            let _slot = slot;
            let key = derive_key(&text, &salt)
                .filter(|key| stored.is_some_and(|it| key.public_key().as_ref() == it.public_key));
            failures.lock().record(source, key.is_some(), now);
            key.ok_or(PasswordError::Wrong)
        });
        checking.await.unwrap_or(Err(PasswordError::Busy))
    }

    /// Waits until a hash may run. The queues take turns, and each leaves as many places free as it
    /// uses, so that one user's logins cannot keep the others out.
    async fn slot(&self, queue: usize) -> Result<OwnedSemaphorePermit, PasswordError> {
        let queue = self.queues[queue].clone();
        if Arc::strong_count(&queue) > self.waiting.available_permits() {
            return Err(PasswordError::Busy);
        }
        let _waiting = self.waiting.try_acquire().or(Err(PasswordError::Busy))?;
        let _head = queue.acquire().await.or(Err(PasswordError::Busy))?;
        self.running
            .clone()
            .acquire_owned()
            .await
            .or(Err(PasswordError::Busy))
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

/// The hashes of a client's address, of that with a user name, and of both with a password.
#[derive(Clone, Copy)]
struct Source {
    address: u64,
    name: u64,
    guess: u64,
}

/// The rate limits on failed logins. Both include the address, so that an attacker cannot lock a
/// user out elsewhere.
#[derive(Default)]
struct Failures {
    hasher: RandomState,
    /// The time at which each limit has its whole burst again.
    recovers_at: HashMap<u64, Instant>,
    /// Users who have logged in from an address. The failures of other names do not limit them.
    succeeded: HashSet<u64>,
    /// Wrong guesses, whose repeats are not counted. A client that keeps retrying an old password
    /// would otherwise lock out those at its address that have the new one.
    wrong: HashSet<u64>,
}

impl Failures {
    fn source(&self, from: IpAddr, name: &str, salted: (&str, [u8; 16])) -> Source {
        // One IPv6 host can use a whole /64.
        let address = match from.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64).into(),
            ip => ip,
        };
        Source {
            address: self.hasher.hash_one(address),
            name: self.hasher.hash_one((address, name)),
            guess: self.hasher.hash_one((address, name, salted)),
        }
    }

    fn check(&self, source: Source, now: Instant) -> Result<(), PasswordError> {
        let Source { address, name, .. } = source;
        let exceeds = |key, (burst, interval): (u32, Duration)| {
            self.recovers_at.get(&key) > Some(&(now + interval * (burst - 1)))
        };
        let is_limited = exceeds(name, NAME_LIMIT)
            || (exceeds(address, ADDRESS_LIMIT) && !self.succeeded.contains(&name));
        match is_limited {
            true => Err(PasswordError::TooManyFailures),
            false if self.wrong.contains(&source.guess) => Err(PasswordError::Wrong),
            false => Ok(()),
        }
    }

    fn record(&mut self, source: Source, is_success: bool, now: Instant) {
        let Source { address, name, .. } = source;
        if is_success {
            if self.succeeded.len() >= MAX_TRACKED {
                self.succeeded.clear();
            }
            self.succeeded.insert(name);
            return;
        }

        if self.wrong.len() >= MAX_TRACKED {
            self.wrong.clear();
        }
        self.wrong.insert(source.guess);

        // Each entry costs a hash and lasts seconds, so the table stays far below its limit.
        self.recovers_at.retain(|_, at| *at > now);
        for (key, (_, interval)) in [(name, NAME_LIMIT), (address, ADDRESS_LIMIT)] {
            if self.recovers_at.len() < MAX_TRACKED {
                *self.recovers_at.entry(key).or_insert(now) += interval;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn one_user_cannot_keep_another_waiting() {
        let hasher = PasswordHasher::default();
        let running = hasher.running.try_acquire_many(MAX_RUNNING as u32).unwrap();
        let mut flood = Vec::from_iter((0..MAX_WAITING).map(|_| Box::pin(hasher.slot(1))));
        flood.retain_mut(|it| it.as_mut().now_or_never().is_none());

        let mut other = Box::pin(hasher.slot(2));
        assert!(other.as_mut().now_or_never().is_none());
        drop(running);
        assert!(matches!(other.now_or_never(), Some(Ok(_))));
    }

    #[test]
    fn failures_limit_only_their_own_address() {
        let mut failures = Failures::default();
        let start = clock::now();
        let mut attempt = |host: u8, name: &str, is_right, seconds| {
            let source =
                failures.source([10, 0, 0, host].into(), name, ("", clock::random_secret()));
            let now = start + Duration::from_secs(seconds);
            let checked = failures.check(source, now);
            checked
                .map(|()| failures.record(source, is_right, now))
                .is_ok()
        };
        assert_eq!(
            (0..500).filter(|_| attempt(1, "root", false, 0)).count(),
            10
        );
        assert!(attempt(2, "root", true, 0) && attempt(1, "app", true, 0));

        let names = (0..500).filter(|it| attempt(1, &it.to_string(), false, 0));
        assert_eq!(names.count(), 90);
        assert!(attempt(1, "app", true, 0) && attempt(1, "root", true, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_attempts_do_not_exceed_the_limit() {
        let hasher = PasswordHasher::default();
        let attempt = |n: u8| hasher.check(([10, 0, 0, 1].into(), "root"), n.to_string(), None);
        let mut results = futures::future::join_all((0..30).map(attempt)).await;
        results.retain(|it| matches!(it, Err(PasswordError::Wrong)));
        assert!((10..10 + MAX_RUNNING).contains(&results.len()));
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
