//! Per-principal rate limits on one port: requests per second, bytes per second and concurrent
//! requests. Performs no I/O.
//!
//! Each rate is a token bucket with a burst of one second. Bytes and operations are known only
//! after admission, so a bucket can go negative. Until it has refilled, streams wait and requests
//! are rejected.
//!
//! A *slot* is one of a user's concurrent requests. The limits belong to a user, or to one of its
//! credentials, such as a token. Limits on the user replace those of its credentials.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::access::{AccessRules, RateLimits};
use parking_lot::{Mutex, RwLock};

/// Minimum size into which a limited stream is divided, in bytes.
const MIN_CHUNK_BYTES: usize = 256;

/// A request takes a token from the bucket when it is admitted. If its body arrives later than
/// this, it must take another one. A client could otherwise save up admitted requests, and complete
/// them all at once. This equals the burst.
const TOKEN_LIFETIME: Duration = Duration::from_secs(1);

/// A principal has exceeded one of its limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the user or credential exceeded its limit of {limit}")]
pub struct LimitExceeded {
    /// Name of the limit.
    pub limit: &'static str,
    /// Time after which the client should retry.
    pub retry_after: Duration,
}

/// Records the time for which a limit delays a user.
pub trait ThrottleMeter {
    /// Records that the user is rejected or delayed for the next `wait`.
    fn add_throttled(&self, wait: Duration);
}

/// The limits that apply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestClass {
    /// Counts toward all limits.
    Normal,
    /// Waits for other requests, so it takes no concurrency slot. The waiters for a lock could
    /// otherwise take all slots, and keep its holder from ever releasing it.
    Waiting,
    /// Renews leases. It takes no slot and has its own rate, so other load cannot expire them.
    KeepAlive,
}

/// A token bucket that refills at a constant rate. A rate of zero is no limit.
#[derive(Debug)]
struct TokenBucket {
    per_second: f64,
    level: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    fn full(per_second: f64, now: Instant) -> Self {
        Self {
            per_second,
            level: per_second,
            refilled_at: now,
        }
    }

    /// Returns the level at `now`, or `None` if there is no limit.
    fn refill(&mut self, now: Instant) -> Option<f64> {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        self.level = (self.level + elapsed.as_secs_f64() * self.per_second).min(self.per_second);
        self.refilled_at = now;
        (self.per_second > 0.0).then_some(self.level)
    }

    fn take_request(&mut self, now: Instant) -> Result<(), LimitExceeded> {
        if self.refill(now).is_some_and(|level| level < 1.0) {
            return Err(self.exceeded("requests per second"));
        }
        self.level -= 1.0;
        Ok(())
    }

    /// Returns `None` if there is no need to wait.
    fn time_until_half_full(&mut self, now: Instant) -> Option<Duration> {
        let seconds = 0.5 - self.refill(now)? / self.per_second;
        (seconds > 0.0).then(|| Duration::from_secs_f64(seconds.clamp(0.001, 1.0)))
    }

    /// Returns the error for `limit`, with the time until the bucket holds a token.
    fn exceeded(&self, limit: &'static str) -> LimitExceeded {
        let seconds = (1.0 - self.level) / self.per_second;
        let retry_after = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::from_secs(60));
        LimitExceeded { limit, retry_after }
    }
}

#[derive(Debug)]
struct LimitUsage {
    limits: RateLimits,
    requests: TokenBucket,
    bytes: TokenBucket,
    /// Separate, so that the debt of a large request does not make leases expire.
    keep_alives: TokenBucket,
    /// Separate, so that a busy client can still replace an expired login.
    logins: TokenBucket,
    in_flight: u32,
}

impl LimitUsage {
    fn new(limits: RateLimits, now: Instant) -> Self {
        Self {
            limits,
            requests: TokenBucket::full(limits.requests_per_second.into(), now),
            bytes: TokenBucket::full(limits.bytes_per_second as f64, now),
            keep_alives: TokenBucket::full(limits.requests_per_second.into(), now),
            logins: TokenBucket::full(limits.requests_per_second.into(), now),
            in_flight: 0,
        }
    }

    /// Starts with full buckets if the limits have changed.
    fn set_limits(&mut self, limits: RateLimits, now: Instant) {
        if limits != self.limits {
            *self = Self {
                in_flight: self.in_flight,
                ..Self::new(limits, now)
            };
        }
    }

    fn begin(&mut self, now: Instant) -> Result<(), LimitExceeded> {
        let max_concurrent = self.limits.concurrent_requests;
        if max_concurrent > 0 && self.in_flight >= max_concurrent {
            return Err(LimitExceeded {
                limit: "concurrent requests",
                retry_after: Duration::from_secs(1),
            });
        }
        self.charge(RequestClass::Normal, now)?;
        self.in_flight += 1;
        Ok(())
    }

    fn charge(&mut self, class: RequestClass, now: Instant) -> Result<(), LimitExceeded> {
        if class == RequestClass::KeepAlive {
            return self.keep_alives.take_request(now);
        }
        self.check_bytes(now)?;
        self.requests.take_request(now)
    }

    fn check_bytes(&mut self, now: Instant) -> Result<(), LimitExceeded> {
        if self.bytes.refill(now).is_some_and(|level| level <= 0.0) {
            return Err(self.bytes.exceeded("bytes per second"));
        }
        Ok(())
    }
}

/// The ID of a user, and of one of its credentials if that has limits of its own.
type Owner = (u64, Option<u64>);

#[derive(Debug, Default)]
struct LimitTable {
    /// Every user has an entry, so that new limits reach the streams that are already open.
    usage: HashMap<Owner, Arc<Mutex<LimitUsage>>>,
    /// The users whose limits replace those of their credentials.
    limited_users: HashSet<u64>,
}

impl LimitTable {
    fn find(&self, user: u64, credential: Option<u64>) -> Option<&Arc<Mutex<LimitUsage>>> {
        let credential = credential.filter(|_| !self.limited_users.contains(&user));
        let own = self.usage.get(&(user, credential));
        own.or_else(|| self.usage.get(&(user, None)))
    }
}

/// The rate limits of all users, and their use.
#[derive(Debug, Default)]
pub struct UserLimiter(RwLock<LimitTable>);

impl UserLimiter {
    /// Charges a new request to `user` or its `credential`. Returns `None` for an unknown user.
    ///
    /// # Errors
    /// A limit is exceeded.
    pub fn begin(
        &self,
        user: u64,
        credential: Option<u64>,
        class: RequestClass,
        now: Instant,
    ) -> Result<Option<LimitGuard>, LimitExceeded> {
        let table = self.0.read();
        let Some(usage) = table.find(user, credential) else {
            return Ok(None);
        };
        match class {
            RequestClass::Normal => usage.lock().begin(now)?,
            RequestClass::Waiting | RequestClass::KeepAlive => usage.lock().charge(class, now)?,
        }
        Ok(Some(LimitGuard::new(usage.clone(), class)))
    }

    /// Runs a `login` of `user`, if that user exists, within its request rate. Only a successful
    /// login is charged, so that wrong passwords cannot lock a user out.
    ///
    /// # Errors
    /// The rate is exceeded, and `login` has not run.
    pub async fn limit_login<T, E>(
        &self,
        user: Option<u64>,
        credential: Option<u64>,
        login: impl Future<Output = Result<T, E>>,
    ) -> Result<Result<T, E>, LimitExceeded> {
        let usage = user.and_then(|user| self.0.read().find(user, credential).cloned());
        if let Some(usage) = &usage {
            let logins = &mut usage.lock().logins;
            if logins.refill(clock::now()).is_some_and(|level| level < 1.0) {
                return Err(logins.exceeded("requests per second"));
            }
        }

        // Concurrent logins can all pass the check. Their debt then delays the next ones.
        let result = login.await;
        if let (Some(usage), Ok(_)) = (&usage, &result) {
            let logins = &mut usage.lock().logins;
            logins.refill(clock::now());
            logins.level -= 1.0;
        }
        Ok(result)
    }

    /// Applies the limits in `rules`, also to requests in flight. Calls must not overlap.
    pub fn update(&self, rules: &AccessRules, now: Instant) {
        let users = rules.users.values();
        let of_users = users
            .clone()
            .map(|user| ((user.id, None), user.limits.unwrap_or_default()));
        let of_credentials = rules.credentials.iter().filter_map(|credential| {
            let user = rules.users.get(&credential.user)?;
            let limits = user.limits.unwrap_or(credential.limits);
            let has_own = credential.limits != RateLimits::default();
            has_own.then_some(((user.id, Some(credential.id)), limits))
        });

        let previous = self.0.read();
        let usage = of_users.chain(of_credentials).map(|(owner, limits)| {
            let new = || Arc::new(Mutex::new(LimitUsage::new(limits, now)));
            let usage = previous.usage.get(&owner).cloned().unwrap_or_else(new);
            usage.lock().set_limits(limits, now);
            (owner, usage)
        });
        let table = LimitTable {
            usage: usage.collect(),
            limited_users: users.filter_map(|it| it.limits.map(|_| it.id)).collect(),
        };
        drop(previous);
        *self.0.write() = table;
    }
}

/// A handle to a user's rate limits. It charges the work of a request that the sizes of the request
/// and the response do not reflect, such as the operations of a batch.
#[derive(Clone, Debug)]
pub struct Account(Arc<Mutex<LimitUsage>>);

impl Account {
    /// Checks that the byte rate allows more work.
    pub fn check_bytes(&self) -> Result<(), LimitExceeded> {
        self.0.lock().check_bytes(clock::now())
    }

    /// Charges work that counts as this many requests and bytes.
    pub fn charge(&self, requests: usize, bytes: usize) {
        let (mut usage, now) = (self.0.lock(), clock::now());
        usage.requests.refill(now);
        usage.requests.level -= requests as f64;
        usage.bytes.refill(now);
        usage.bytes.level -= bytes as f64;
    }

    /// Charges the further operations of a batch or transaction before they start.
    ///
    /// # Errors
    /// Another batch has used up the request rate since this one was admitted.
    pub fn begin_operations(&self, count: usize) -> Result<(), LimitExceeded> {
        // Refill first, or the time that the body took to arrive would cancel the debt.
        let requests = &mut self.0.lock().requests;
        if requests.refill(clock::now()).is_some_and(|it| it < 0.0) {
            return Err(requests.exceeded("requests per second"));
        }
        requests.level -= count as f64;
        Ok(())
    }
}

/// An in-flight request of a user. Releases its concurrency slot, if any, on drop.
#[derive(Debug)]
pub struct LimitGuard {
    usage: Arc<Mutex<LimitUsage>>,
    class: RequestClass,
    has_slot: AtomicBool,
    admitted_at: Instant,
}

impl LimitGuard {
    fn new(usage: Arc<Mutex<LimitUsage>>, class: RequestClass) -> Self {
        Self {
            usage,
            class,
            has_slot: AtomicBool::new(class == RequestClass::Normal),
            admitted_at: clock::now(),
        }
    }

    /// Releases the concurrency slot, if any, for the rest of the request.
    pub fn release_slot(&self) {
        if self.has_slot.swap(false, Ordering::Relaxed) {
            let mut usage = self.usage.lock();
            usage.in_flight = usage.in_flight.saturating_sub(1);
        }
    }

    /// Charges a further request of the same stream.
    ///
    /// # Errors
    /// The request or byte rate is exceeded.
    pub fn charge_request(&self) -> Result<(), LimitExceeded> {
        self.usage.lock().charge(self.class, clock::now())
    }

    /// Returns the rates that the request is charged to.
    pub fn account(&self) -> Account {
        Account(self.usage.clone())
    }

    /// Returns the most bytes that a stream should send at once, to keep its pauses short.
    pub fn max_chunk_bytes(&self) -> usize {
        match self.usage.lock().limits.bytes_per_second {
            0 => usize::MAX,
            rate => (rate as usize / 4).max(MIN_CHUNK_BYTES),
        }
    }

    /// Waits until a stream may send more. It leaves half of the bucket for other requests.
    pub async fn wait_for_bytes(&self, meter: &impl ThrottleMeter) {
        loop {
            let Some(delay) = self.usage.lock().bytes.time_until_half_full(clock::now()) else {
                return;
            };
            meter.add_throttled(delay);
            clock::sleep(delay).await;
        }
    }

    /// Charges a request body that has arrived.
    ///
    /// # Errors
    /// Other requests have used up a rate since this one was admitted. Without this check, a client
    /// could save up any number of admitted requests, and complete them all at once.
    pub fn charge_body(
        &self,
        bytes: usize,
        meter: &impl ThrottleMeter,
    ) -> Result<(), LimitExceeded> {
        let mut usage = self.usage.lock();
        if self.class != RequestClass::KeepAlive {
            let now = clock::now();
            let checked = if now - self.admitted_at > TOKEN_LIFETIME {
                usage.charge(self.class, now)
            } else {
                usage.check_bytes(now)
            };
            checked.inspect_err(|exceeded| meter.add_throttled(exceeded.retry_after))?;
        }
        usage.bytes.level -= bytes as f64;
        Ok(())
    }

    /// Charges bytes received or sent.
    pub fn charge_bytes(&self, bytes: usize) {
        let mut usage = self.usage.lock();
        usage.bytes.refill(clock::now());
        usage.bytes.level -= bytes as f64;
    }
}

impl Drop for LimitGuard {
    fn drop(&mut self) {
        self.release_slot();
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::RequestClass::{KeepAlive, Normal, Waiting};
    use super::*;
    use crate::proto::access::{Authenticator, Credential};

    fn usage_with(limits: RateLimits) -> LimitUsage {
        LimitUsage::new(limits, clock::now())
    }

    #[tokio::test(start_paused = true)]
    async fn request_bucket_refills_up_to_one_second_of_burst() {
        let mut usage = usage_with(RateLimits {
            requests_per_second: 2,
            ..RateLimits::default()
        });
        let start = clock::now();
        assert!(usage.begin(start).is_ok() && usage.begin(start).is_ok());
        let rejected = usage.begin(start).expect_err("the bucket is empty");
        assert_eq!(rejected.retry_after, Duration::from_millis(500));
        let later = start + Duration::from_secs(100);
        assert!(usage.begin(later).is_ok() && usage.begin(later).is_ok());
        assert!(usage.begin(later).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upload_saves_no_requests_beyond_the_burst() {
        let usage = usage_with(RateLimits {
            requests_per_second: 2,
            ..RateLimits::default()
        });
        let guard = LimitGuard::new(Arc::new(Mutex::new(usage)), Normal);
        clock::sleep(Duration::from_secs(100)).await;
        guard.account().begin_operations(100).unwrap();
        assert!(guard.charge_request().is_err());
        assert!(guard.account().begin_operations(100).is_err());
    }

    struct Unmetered;

    impl ThrottleMeter for Unmetered {
        fn add_throttled(&self, _: Duration) {}
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_were_saved_up_cannot_start_at_once() {
        let usage = Arc::new(Mutex::new(usage_with(RateLimits {
            requests_per_second: 2,
            ..RateLimits::default()
        })));
        let guards = [(); 9].map(|()| LimitGuard::new(usage.clone(), Waiting));
        clock::sleep(Duration::from_secs(100)).await;
        let starts = |guard: &&LimitGuard| guard.charge_body(1, &Unmetered).is_ok();
        assert_eq!(guards.iter().filter(starts).count(), 2);
    }

    /// Returns rules in which user 1 has these limits, and its token 1 allows one request at once.
    fn rules(limits: Option<RateLimits>) -> AccessRules {
        let mut rules = AccessRules::default();
        rules.users.entry("admin".into()).or_default().id = 1;
        rules.users.entry("other".into()).or_default().id = 2;
        rules.credentials.push(Credential {
            id: 1,
            name: "admin".into(),
            user: "admin".into(),
            authenticator: Authenticator::Token([0; 32]),
            expires_ms: None,
            created_ms: 0,
            limits: RateLimits::default(),
        });
        rules.credentials[0].limits.concurrent_requests = 1;
        rules.users.get_mut("admin").expect("user 1").limits = limits;
        rules
    }

    #[tokio::test(start_paused = true)]
    async fn new_limit_applies_to_bytes_of_a_request_in_flight() {
        let (limiter, start) = (UserLimiter::default(), clock::now());
        limiter.update(&rules(None), start);
        let stream = limiter.begin(1, None, Normal, start).unwrap().unwrap();
        stream.charge_bytes(1 << 30);

        let limited = rules(Some(RateLimits {
            bytes_per_second: 100,
            ..RateLimits::default()
        }));
        limiter.update(&limited, start);
        stream.charge_bytes(1_000);
        // Another change to the rules must not refill the bucket.
        limiter.update(&limited, start);
        let rejected = limiter.begin(1, Some(1), Normal, start).unwrap_err();
        assert_eq!(rejected.retry_after.as_secs(), 9);
        assert!(limiter.begin(2, Some(2), Normal, start).is_ok());
        assert!(
            limiter
                .begin(1, None, Normal, start + Duration::from_secs(10))
                .is_ok()
        );

        limiter.update(&AccessRules::default(), start);
        assert!(limiter.0.read().usage.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn limits_of_a_user_replace_those_of_its_credentials() {
        let (limiter, now) = (UserLimiter::default(), clock::now());
        limiter.update(&rules(None), now);
        let _in_flight = limiter.begin(1, Some(1), Normal, now).unwrap();
        assert!(limiter.begin(1, Some(1), Normal, now).is_err());
        assert!(limiter.begin(1, None, Normal, now).is_ok());

        let limits = RateLimits {
            requests_per_second: 9,
            ..RateLimits::default()
        };
        limiter.update(&rules(Some(limits)), now);
        assert!(limiter.begin(1, Some(1), Normal, now).is_ok());
        limiter.update(&rules(None), now);
        assert!(limiter.begin(1, Some(1), Normal, now).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_successful_logins_use_the_rate() {
        let limiter = UserLimiter::default();
        let limits = RateLimits {
            requests_per_second: 1,
            ..RateLimits::default()
        };
        limiter.update(&rules(Some(limits)), clock::now());
        let log_in = |result: Result<(), ()>| limiter.limit_login(Some(1), None, ready(result));

        assert_eq!(log_in(Err(())).await, Ok(Err(())));
        assert_eq!(log_in(Ok(())).await, Ok(Ok(())));
        assert!(log_in(Ok(())).await.is_err());
        assert!(limiter.begin(1, None, Normal, clock::now()).is_ok());
        clock::sleep(Duration::from_secs(1)).await;
        assert_eq!(log_in(Ok(())).await, Ok(Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_take_no_slot_and_keep_alives_have_their_own_rate() {
        let (limiter, now) = (UserLimiter::default(), clock::now());
        let limits = RateLimits {
            requests_per_second: 3,
            bytes_per_second: 0,
            concurrent_requests: 1,
        };
        limiter.update(&rules(Some(limits)), now);
        let begin = |class| limiter.begin(1, None, class, now);

        let watch = begin(Waiting).unwrap();
        let contender = begin(Normal).unwrap().unwrap();
        assert_eq!(begin(Normal).unwrap_err().limit, "concurrent requests");
        contender.release_slot();
        let _holder = begin(Normal).unwrap();
        drop((watch, contender));
        assert_eq!(begin(Normal).unwrap_err().limit, "concurrent requests");
        assert_eq!(begin(Waiting).unwrap_err().limit, "requests per second");
        let admitted = [(); 4].map(|()| begin(KeepAlive).is_ok());
        assert_eq!(admitted, [true, true, true, false]);
    }
}
