//! The state that the admin API's handlers and middleware share, and the access checks that depend
//! on it.
//!
//! An *adoption* replaces a lost placement driver with a new one, which is rebuilt from the stores.
//! It starts without access rules, so it has no users and no list of revoked certificates.

use std::ops::Deref;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use holdfast_common::env::clock;
use holdfast_common::env::shared_call::SharedCall;
use holdfast_common::http::routes::RemotePeer;
use holdfast_common::process::Process;
use holdfast_common::proto::access::{AccessChange, AccessRules};
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl::AccessDenied;
use holdfast_common::security::acl::hash_token;
use holdfast_common::security::acl::{AccessTable, Principal};
use holdfast_common::security::password::PasswordHasher;
use holdfast_common::security::rate_limit::UserLimiter;
use holdfast_common::security::tls::Tls;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::problem::Problem;
use super::session_registry::SessionRegistry;
use crate::cluster::view::ClusterView;
use crate::config::Config;
use crate::coordinator::access;
use crate::coordinator::access::AWAITS_REVOCATIONS;
use crate::coordinator::leader_state::LeaderState;
use crate::coordinator::member::Member;
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::state::ClusterState;

/// State shared by all admin API handlers.
#[derive(Clone)]
pub struct AdminState {
    pub(super) member: Arc<OnceLock<Arc<Member>>>,
    pub(super) config: Arc<Config>,
    /// TLS identity for the listener, and for connections to routers and the placement leader.
    pub(super) tls: Option<Tls>,
    pub(super) process: Process,
    pub(super) shutdown: CancellationToken,
    pub(super) sessions: Arc<SessionRegistry>,
    /// The use of each user's rate limits on this port. [`Self::access_table`] updates the limits.
    pub(super) limiter: Arc<UserLimiter>,
    /// Round-robin position of the router proxy.
    pub(super) next_router: Arc<AtomicUsize>,
    /// Requires credentials even if the replicated access rules do not.
    require_auth: bool,
    access_table: Arc<Mutex<Option<Arc<AccessTable>>>>,
    /// The call that asks the leader whether this member is still in the cluster. Concurrent
    /// `/ready` requests share it.
    pub(super) membership_check: Arc<SharedCall<Option<bool>>>,
    pub(super) hasher: Arc<PasswordHasher>,
}

impl AdminState {
    /// Creates the state. `member` is set once the member has joined its cluster.
    pub fn new(
        member: Arc<OnceLock<Arc<Member>>>,
        config: Config,
        tls: Option<Tls>,
        process: Process,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            member,
            require_auth: config.requires_auth(),
            config: Arc::new(config),
            tls,
            process,
            shutdown,
            sessions: Arc::default(),
            limiter: Arc::default(),
            next_router: Arc::default(),
            access_table: Arc::default(),
            membership_check: Arc::default(),
            hasher: Arc::default(),
        }
    }

    /// Returns the local member, or an error until it has joined its cluster.
    pub(super) fn member(&self) -> Result<&Arc<Member>, Problem> {
        self.member.get().ok_or_else(Problem::not_bootstrapped)
    }

    /// Returns true if this member is the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.member
            .get()
            .is_some_and(|member| member.leader_state().is_ok())
    }

    /// Returns true if this member's copy of the rules requires no credentials. Ignores
    /// `require_auth`, because routers follow only the rules.
    pub(super) fn is_auth_disabled(&self) -> bool {
        let member = self.member.get();
        member.is_none_or(|member| !member.state().access.rules.auth_required)
    }

    /// Returns the access table: this member's current rules in the form that authorizes requests.
    /// When the rules have changed, this rebuilds it, and applies their revocations and rate
    /// limits.
    pub(super) fn access_table(&self) -> Arc<AccessTable> {
        // After an adoption the rules are empty, but authentication may have been on. The leader
        // then requires credentials unless the stores report that it was off.
        let require_auth = self.require_auth
            || self
                .member
                .get()
                .is_some_and(|it| it.is_locked_by_adoption());
        let state = self.member.get().map(|member| member.state());
        let empty = AccessRules::default();
        let rules = state.as_ref().map_or(&empty, |state| &state.access.rules);
        let mut table = self.access_table.lock();
        match &*table {
            Some(table)
                if table.rules().version == rules.version
                    && table.is_required() == (require_auth || rules.auth_required) =>
            {
                table.clone()
            }
            previous => {
                if let Some(tls) = &self.tls {
                    tls.revoke(&rules.revoked);
                }
                self.limiter.update(rules, clock::now());
                let fresh = AccessTable::new(rules, require_auth).replacing(previous.as_deref());
                table.insert(Arc::new(fresh)).clone()
            }
        }
    }

    /// An adoption writes a token to the data directory, so that an administrator can authenticate
    /// although there are no users. Returns true if `authorization` has that token, and
    /// authentication has not been turned on or off since.
    pub(super) fn is_adoption_token(&self, authorization: &str) -> bool {
        let hash = hash_token(authorization.trim_start_matches("Bearer "));
        let state = self.member.get().map(|member| member.state());
        state.is_some_and(|it| it.access.is_behind_lost_rules() && it.adoption_token == Some(hash))
    }

    /// Fails unless the client's certificate, if it has one, is known not to be revoked. This
    /// member must check that itself, because the leader does not see the certificate of a
    /// forwarded request.
    pub(super) async fn check_certificate(&self, client: &RemotePeer) -> Result<(), Problem> {
        let (Some(_), Some(tls)) = (&client.identity, &self.tls) else {
            return Ok(());
        };
        self.check_rules_are_fresh(None).await?;

        // After an adoption, the leader must first collect the revocations from the stores.
        if self.member()?.awaits_revocations() {
            return Err(Problem::unavailable(AWAITS_REVOCATIONS));
        }

        // A follower that has just started must first get them from the leader.
        if !self.is_leader()
            && clock::timeout(DEFAULT_DEADLINE, tls.synced().cancelled())
                .await
                .is_err()
        {
            return Err(Problem::unavailable(
                "this member is starting: ask another member",
            ));
        }

        // Building the table applies its revocations.
        self.access_table();
        if client.trust.has_ended() {
            Err(Problem::denied(AccessDenied::RevokedCertificate))
        } else {
            Ok(())
        }
    }

    /// Fails if this member's rules are too old to authorize a request that the leader does not
    /// check again. After a restart, the member has only the rules in its snapshot.
    pub(super) async fn check_rules_are_fresh(
        &self,
        principal: Option<&Principal>,
    ) -> Result<(), Problem> {
        let is_anonymous = matches!(principal, Some(Principal::Anonymous));
        if self.member()?.has_stale_access_rules(is_anonymous).await {
            Err(Problem::unavailable(
                "this member's access rules are stale: ask another member",
            ))
        } else {
            Ok(())
        }
    }
}

/// The local member and its leader state, passed to every handler that runs on the leader.
#[derive(Clone)]
pub(crate) struct LeaderContext {
    pub(super) member: Arc<Member>,
    pub(super) leader_state: Arc<LeaderState>,
}

impl LeaderContext {
    /// Locks the replicated state for reading.
    pub(super) fn state(&self) -> impl Deref<Target = ClusterState> + '_ {
        self.member.state()
    }

    /// Calls `f` with the replicated state and the stores' reports, which are both locked.
    pub(super) fn with_view<T>(&self, f: impl FnOnce(&ClusterView<'_>) -> T) -> T {
        self.member.with_view(&self.leader_state, f)
    }

    /// Proposes a command and waits for its result.
    pub(super) async fn propose(&self, command: &Command) -> Result<PlacementResult, Error> {
        self.member.group.propose(command).await
    }

    /// Changes the access rules. Returns the ID of a new user or credential.
    pub(super) async fn change_access(&self, change: AccessChange) -> Result<u64, Problem> {
        Ok(access::commit(&self.member, &change, clock::random_id()).await??)
    }
}

impl<S: Sync> FromRequestParts<S> for LeaderContext {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let ctx = parts.extensions.get().cloned();
        ctx.ok_or_else(|| Problem::unavailable("this member is not the placement leader"))
    }
}
