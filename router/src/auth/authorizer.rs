//! Authentication and authorization of requests against the access rules (ACL) cached from the
//! placement driver.
//!
//! All requests are rejected until the first rules arrive. If the placement driver then becomes
//! unreachable, the cached rules stay in force, but only for `limits.access_stale_ms` if
//! credentials are required. Data thus remains available while all placement members are down, and
//! a partitioned router does not apply outdated rules indefinitely.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::access::{AccessRules, AccessUpdate};
use holdfast_common::security::acl::{AccessDenied, AccessTable, Principal};
use holdfast_common::security::csrf::AllowedHosts;
use holdfast_common::security::password::PasswordHasher;
use holdfast_common::security::tls::CertIdentity;
use http::{HeaderMap, Uri};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::rate_limit::{LimitExceeded, LimitGuard, RequestClass, UserLimiter};
use super::revocations::Revocations;
use super::storage::StorageQuotas;
use super::usage::{Meter, Usage};
use crate::metrics::METRICS;

/// Reason for rejecting a request at admission.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthError {
    /// The access rules deny the request.
    #[error(transparent)]
    Denied(#[from] AccessDenied),
    /// No access rules have been received yet.
    #[error("access rules have not been received from the placement driver yet")]
    RulesNotLoaded,
    /// The cached access rules are too old.
    #[error(
        "access rules are stale: no update from the placement driver within limits.access_stale_ms"
    )]
    RulesStale,
    /// The principal has exceeded a rate limit.
    #[error(transparent)]
    LimitExceeded(#[from] LimitExceeded),
}

/// Authenticates requests and enforces rate limits.
pub(crate) struct Authorizer {
    /// True if requests need no credential. Most requests then read only this flag.
    allows_anonymous: AtomicBool,
    table: RwLock<Option<Arc<AccessTable>>>,
    /// Version of the rules in `table`, once there are any.
    version: watch::Sender<Option<u64>>,
    pub limiter: UserLimiter,
    /// The prefixes whose puts are rejected or slowed because of a storage quota.
    pub storage: StorageQuotas,
    /// The requests and bytes of each user, for the metrics.
    pub usage: Usage,
    pub hasher: PasswordHasher,
    /// The last rules received, if they are older than the cached ones. See
    /// [`Authorizer::screen`].
    unconfirmed: Mutex<Option<AccessRules>>,
    /// The access that this router has seen withdrawn. Older rules do not restore it.
    revocations: Mutex<Revocations>,
    /// Time of the last accepted update, in milliseconds since `started_at`.
    last_update_ms: AtomicU64,
    started_at: Instant,
    /// Maximum age of the last update. `None` means no limit.
    stale_after: Option<Duration>,
    /// Require credentials regardless of the rules.
    always_require_auth: bool,
    /// Host names accepted while no credential is required (DNS rebinding protection).
    allowed_hosts: AllowedHosts,
}

impl Authorizer {
    /// Creates an authorizer that has no rules yet.
    pub(crate) fn new(always_require_auth: bool, stale_after: Option<Duration>) -> Self {
        Self {
            allows_anonymous: AtomicBool::new(false),
            table: RwLock::default(),
            hasher: PasswordHasher::default(),
            limiter: UserLimiter::default(),
            storage: StorageQuotas::default(),
            usage: Usage::default(),
            version: watch::Sender::new(None),
            unconfirmed: Mutex::default(),
            revocations: Mutex::default(),
            last_update_ms: AtomicU64::new(0),
            started_at: clock::now(),
            stale_after,
            always_require_auth,
            allowed_hosts: AllowedHosts::default(),
        }
    }

    /// Sets the host names under which this router may be addressed.
    pub(crate) fn with_allowed_hosts(self, allowed_hosts: AllowedHosts) -> Self {
        Self {
            allowed_hosts,
            ..self
        }
    }

    /// Applies updates from the placement driver until the stream ends.
    pub(crate) async fn follow_updates(
        self: Arc<Self>,
        mut update: BoxStream<'static, AccessUpdate>,
    ) {
        while let Some(update) = update.next().await {
            self.apply_update(update);
        }
    }

    /// Applies one update from the placement driver.
    pub(crate) fn apply_update(&self, update: AccessUpdate) {
        let update = match update {
            AccessUpdate::ExceededQuotas(exceeded) => return self.storage.set_exceeded(exceeded),
            AccessUpdate::HistoryLimits(limits) => return self.storage.set_history_limits(limits),
            update => update,
        };
        let Some(update) = self.screen(update) else {
            return;
        };
        let now = clock::now() - self.started_at;
        self.last_update_ms.store(
            u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
        if let AccessUpdate::Rules(mut rules) = update {
            if self.revocations.lock().restrict(&mut rules) {
                tracing::error!(
                    "a rollback has restored revoked access or disabled authentication, which this \
                     router ignores until it restarts: repeat those changes"
                );
            }

            let version = rules.version;
            let credentials = rules.credentials.len();
            let table = AccessTable::new(&rules, self.always_require_auth);
            let table = Arc::new(table.replacing(self.table.read().as_deref()));
            tracing::info!(
                version,
                credentials,
                required = table.is_required(),
                "access rules updated"
            );
            METRICS.access_version.set(version as f64);
            self.limiter.update(&rules, clock::now());
            let allows_anonymous = !table.is_required();
            *self.table.write() = Some(table);
            self.allows_anonymous
                .store(allows_anonymous, Ordering::Release);
            self.version.send_replace(Some(version));
        }
    }

    /// Returns the update to apply, if any.
    ///
    /// Rules with a lower version may come from a placement driver that has lost its state, and
    /// would then admit every client or lack past revocations. So they are set aside. Their
    /// keepalives are ignored too, so the cached rules become stale as if the placement driver were
    /// unreachable.
    ///
    /// But if all disks were rolled back, no newer rules exist any more. The placement driver sends
    /// `Confirmed` once most stores agree with it, and the older rules then apply.
    fn screen(&self, received: AccessUpdate) -> Option<AccessUpdate> {
        let mut unconfirmed = self.unconfirmed.lock();
        let current_version = self.version();
        match received {
            AccessUpdate::Rules(rules) if rules.version < current_version => {
                tracing::error!(
                    current_version,
                    received = rules.version,
                    "access rules version went backwards: the placement driver has lost its state; \
                     keeping the cached rules, see HoldfastPlacementStateLost in \
                     docs/operations/runbook.md"
                );
                *unconfirmed = Some(rules);
                None
            }
            AccessUpdate::Rules(_) => {
                *unconfirmed = None;
                Some(received)
            }
            AccessUpdate::Unchanged => unconfirmed.is_none().then_some(received),
            // These never arrive here. The placement client turns `RulesWithLimits` into `Rules`,
            // and `apply_update` handles the other two.
            AccessUpdate::RulesWithLimits(..)
            | AccessUpdate::ExceededQuotas(_)
            | AccessUpdate::HistoryLimits(_) => None,
            AccessUpdate::Confirmed => {
                Some(unconfirmed.take().map_or(received, AccessUpdate::Rules))
            }
        }
    }

    /// Returns true once access rules have been received.
    pub(crate) fn is_ready(&self) -> bool {
        self.allows_anonymous.load(Ordering::Acquire) || self.table.read().is_some()
    }

    /// Waits until the rules in force have at least this version.
    pub(crate) async fn wait_for_version(&self, version: u64) {
        // The channel stays open, because `self` has its sender.
        let _ = self
            .version
            .subscribe()
            .wait_for(|it| *it >= Some(version))
            .await;
    }

    /// Authenticates a request and charges it to its principal's usage and rate limits.
    ///
    /// # Errors
    /// The credential is missing or invalid, a limit is exceeded, or the rules are missing or
    /// stale.
    pub(crate) fn admit(
        &self,
        authorization: Option<&str>,
        identity: Option<&CertIdentity>,
        class: RequestClass,
    ) -> Result<(Principal, Meter, Option<LimitGuard>), AuthError> {
        if authorization.is_none() && identity.is_none() && self.allows_anonymous() {
            let meter = self.usage.begin(&Principal::Anonymous);
            return Ok((Principal::Anonymous, meter, None));
        }
        let table = self.fresh_table()?;
        let principal = table.authenticate(authorization, identity, clock::wall_ms())?;
        let meter = self.usage.begin(&principal);
        let credential = principal.credential().map(|it| it.id);
        let limit_guard = match principal.usage_id() {
            Some(user) => self.limiter.begin(user, credential, class, clock::now()),
            None => Ok(None),
        };
        let limit_guard = limit_guard.inspect_err(|it| meter.add_throttled(it.retry_after))?;
        Ok((principal, meter, limit_guard))
    }

    /// Returns the version of the access rules in force.
    pub(crate) fn version(&self) -> u64 {
        self.version.borrow().unwrap_or(0)
    }

    /// Returns true if requests without a credential are admitted.
    pub(crate) fn allows_anonymous(&self) -> bool {
        self.allows_anonymous.load(Ordering::Acquire)
    }

    /// Returns true if no credential is required and the request is addressed to a host name that
    /// is not this router's.
    pub(crate) fn is_disallowed_host(&self, headers: &HeaderMap, uri: &Uri) -> bool {
        self.allows_anonymous.load(Ordering::Acquire) && !self.allowed_hosts.allows(headers, uri)
    }

    /// Checks that a previously admitted principal would still be admitted. Used by long-running
    /// requests.
    ///
    /// # Errors
    /// The credential is no longer valid, or the rules are stale.
    pub(crate) fn revalidate(&self, principal: &Principal) -> Result<(), AuthError> {
        if matches!(principal, Principal::Anonymous) && self.allows_anonymous() {
            return Ok(());
        }
        Ok(self
            .fresh_table()?
            .revalidate(principal, clock::wall_ms())?)
    }

    /// Returns the rules in force, unless they are missing or stale.
    pub(crate) fn fresh_table(&self) -> Result<Arc<AccessTable>, AuthError> {
        let table = self.table.read().clone().ok_or(AuthError::RulesNotLoaded)?;
        let last_update = Duration::from_millis(self.last_update_ms.load(Ordering::Relaxed));
        let age = (clock::now() - self.started_at).saturating_sub(last_update);
        if table.is_required()
            && self
                .stale_after
                .is_some_and(|stale_after| age > stale_after)
        {
            return Err(AuthError::RulesStale);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::RateLimits;
    use holdfast_common::security::tls::IdentityKind;
    use holdfast_common::types::ids::ClusterId;
    use holdfast_common::types::role::Role;

    use super::RequestClass::Normal;
    use super::*;

    fn rules(auth_required: bool) -> AccessUpdate {
        AccessUpdate::Rules(AccessRules {
            auth_required,
            ..crate::tests::access::rules(1)
        })
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_rejected_while_rules_are_missing_or_stale() {
        let authorizer = Authorizer::new(false, Some(Duration::from_secs(60)));
        let admit = |header| authorizer.admit(header, None, Normal).map(|_| ());
        assert_eq!(admit(None), Err(AuthError::RulesNotLoaded));
        authorizer.apply_update(rules(false));
        assert_eq!(admit(None), Ok(()));
        authorizer.apply_update(rules(true));
        assert_eq!(admit(None), Err(AccessDenied::Missing.into()));
        assert_eq!(admit(Some("Bearer admin")), Ok(()));
        clock::sleep(Duration::from_secs(59)).await;
        authorizer.apply_update(AccessUpdate::Unchanged);
        clock::sleep(Duration::from_secs(59)).await;
        assert_eq!(admit(Some("Bearer admin")), Ok(()));
        clock::sleep(Duration::from_secs(2)).await;
        assert_eq!(admit(Some("Bearer admin")), Err(AuthError::RulesStale));
    }

    #[tokio::test(start_paused = true)]
    async fn updates_after_placement_state_loss_are_ignored() {
        let authorizer = Authorizer::new(false, Some(Duration::from_secs(60)));
        let admit = |header| authorizer.admit(header, None, Normal).map(|_| ());
        authorizer.apply_update(rules(true));
        authorizer.apply_update(AccessUpdate::Rules(AccessRules::default()));
        assert_eq!(admit(None), Err(AccessDenied::Missing.into()));
        assert_eq!(admit(Some("Bearer admin")), Ok(()));
        clock::sleep(Duration::from_secs(59)).await;
        authorizer.apply_update(AccessUpdate::Unchanged);
        clock::sleep(Duration::from_secs(2)).await;
        assert_eq!(admit(Some("Bearer admin")), Err(AuthError::RulesStale));
        authorizer.apply_update(rules(true));
        authorizer.apply_update(AccessUpdate::Unchanged);
        assert_eq!(admit(Some("Bearer admin")), Ok(()));
    }

    #[tokio::test]
    async fn host_is_checked_only_while_no_credential_is_required() {
        let loopback = "127.0.0.1:7400".parse().expect("valid address");
        let authorizer =
            Authorizer::new(false, None).with_allowed_hosts(AllowedHosts::new(loopback, false, ""));
        let is_disallowed_host =
            |uri| authorizer.is_disallowed_host(&HeaderMap::new(), &Uri::from_static(uri));
        authorizer.apply_update(rules(false));
        assert!(is_disallowed_host("http://example.com/v1/kv/a"));
        assert!(!is_disallowed_host("http://localhost:7400/v1/kv/a"));
        authorizer.apply_update(rules(true));
        assert!(!is_disallowed_host("http://example.com/v1/kv/a"));
    }

    #[tokio::test(start_paused = true)]
    async fn open_cluster_stays_open_while_placement_is_down() {
        let authorizer = Authorizer::new(false, Some(Duration::from_secs(1)));
        authorizer.apply_update(rules(false));
        clock::sleep(Duration::from_secs(3600)).await;
        assert!(authorizer.admit(None, None, Normal).is_ok());
        let strict = Authorizer::new(true, None);
        strict.apply_update(rules(false));
        assert!(
            strict.admit(None, None, Normal).is_err(),
            "credentials are required by configuration"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_has_the_limits_of_its_user_while_authentication_is_off() {
        for (kind, name, is_limited) in [
            (IdentityKind::External, "writer", true),
            (IdentityKind::Client, "writer", true),
            (IdentityKind::External, "other", false),
            (IdentityKind::Node(Role::Admin), "writer", false),
        ] {
            let mut rules = crate::tests::access::rules(1);
            rules.auth_required = false;
            rules.users.get_mut("writer").unwrap().limits = Some(RateLimits {
                requests_per_second: 1,
                ..RateLimits::default()
            });
            let authorizer = Authorizer::new(false, None);
            authorizer.apply_update(AccessUpdate::Rules(rules));

            let identity = CertIdentity {
                cluster: ClusterId(7),
                kind,
                name: name.into(),
            };
            let admit = || authorizer.admit(None, Some(&identity), Normal);
            let (principal, ..) = admit().unwrap();
            assert_eq!(principal.usage_id() == Some(2), is_limited, "{identity:?}");
            assert_eq!(admit().is_err(), is_limited, "{identity:?}");
        }
    }
}
