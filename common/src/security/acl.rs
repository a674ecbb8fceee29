//! Authentication and authorization, shared by routers and placement members.
//!
//! An [`AccessTable`] indexes the access rules published by the placement driver. A request is
//! mapped to a [`Principal`] once ([`AccessTable::authenticate`]). Each operation in it is then
//! checked ([`Principal::authorize`]) before anything is proposed, never during apply.
//!
//! A client presents a token, a certificate or a *login*, which is a temporary token that it gets
//! for a password (see [`login`](super::login)). The verified form of any of these is a [`Proof`].
//! The principal keeps it, so that a long request can be checked against later rules.
//!
//! A certificate is an *admin* or a *client* certificate from the cluster's CA, or an *external*
//! one from a router's separate client CA. Two switches decide what a request needs.
//! *Authentication* is turned on in the access rules, for the whole cluster. A process can also
//! *require* a credential while authentication is off, for example because it listens on a public
//! address.
//!
//! `holdfast token create` adds a *credential* to the rules: a token, or a *grant* for the
//! certificates with one name. A token that belongs to no existing user gets a user of its own,
//! named `token:NAME`, which only holds its rights. The principal of a client is then:
//!
//! | It presents | Principal |
//! |---|---|
//! | Nothing | Anonymous, with all rights. Rejected if a credential is required |
//! | A token, or a certificate with a grant | The credential's user |
//! | A login | The user who logged in. Ignored if no credential is required |
//! | An admin certificate | Has all rights |
//! | An external certificate while authentication is off | Has all rights, even with a grant |
//! | Another certificate | The user of that name. Has all rights if no credential is required |

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::login::{Claims, LOGIN_PREFIX, LoginCache};
use super::password::{PasswordError, PasswordHasher};
use super::tls::{CertIdentity, IdentityKind};
use crate::env::clock;
use crate::proto::access::{
    Access, AccessRules, Authenticator, Credential, Generation, Proof, ROOT, TOKEN_NAME_PREFIX,
    User,
};
use crate::telemetry::declare::LabelValue;
use crate::telemetry::process::{AccessDecision, METRICS};
use crate::types::key::Span;
use crate::types::principal::PrincipalId;
use crate::types::role::Role;
use crate::types::span_set::SpanSet;

/// Prefix of every token, so that people and secret scanners can recognize one.
pub const TOKEN_PREFIX: &str = "hf_";

/// Number of random bytes in a token.
pub const TOKEN_BYTES: usize = 32;

/// A placement member forwards the console's requests to a router, over a connection with its own
/// certificate. This header marks a request whose client had presented none.
pub const NO_CERTIFICATE_HEADER: &str = "x-holdfast-no-certificate";

/// Name of the client certificate with which Prometheus sees the names of users and rules.
pub const METRICS_CERTIFICATE: &str = "holdfast-metrics";

/// Returns true for the cluster CA's [`METRICS_CERTIFICATE`].
pub fn is_metrics_certificate(identity: &CertIdentity) -> bool {
    identity.kind == IdentityKind::Client && identity.name == METRICS_CERTIFICATE
}

/// Maximum length of a bearer token, in bytes.
const MAX_TOKEN_LEN: usize = 256;

/// Generates a token: [`TOKEN_PREFIX`] followed by [`TOKEN_BYTES`] random bytes in URL-safe base64.
/// The caller displays it once and stores only its hash.
pub fn new_token() -> String {
    let secret = clock::random_secret::<TOKEN_BYTES>();
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(secret))
}

/// Returns the SHA-256 hash that identifies a token. Tokens have 256 bits of entropy, so a slow
/// password hash is unnecessary.
pub fn hash_token(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Returns a short hash that represents a key in the audit log. A known key can be searched for,
/// but the log does not reveal the key.
pub fn key_tag(key: &[u8]) -> String {
    let digest = Sha256::digest(key);
    format!("{digest:x}")[..16].to_owned()
}

/// Reason for rejecting a request in authentication or authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The request has no credential.
    #[error(
        "a credential is required: send `Authorization: Bearer TOKEN` or present a client \
         certificate"
    )]
    Missing,
    /// The router has a client CA, and the client has presented no certificate.
    #[error("a client certificate is required: present one, or set --client-cert-optional")]
    NoCertificate,
    /// The connection's certificate has lost its validity since the handshake.
    #[error("the client certificate was revoked or has expired: get a new one")]
    RevokedCertificate,
    /// The `Authorization` header is not a bearer token.
    #[error("malformed Authorization header: expected `Bearer TOKEN`")]
    Malformed,
    /// The token is unknown or has been revoked.
    #[error("unknown token: it may be mistyped or revoked")]
    Unknown,
    /// The credential has expired.
    #[error("the credential has expired")]
    Expired,
    /// No user has the name in the client certificate.
    #[error("no user has the name in this certificate: create one with `holdfast user add`")]
    NoGrant,
    /// The principal has lost rights since the request began.
    #[error("the user's permissions changed during the request; repeat it")]
    RightsReduced,
    /// The principal is authenticated but lacks permission for the operation.
    #[error("the credential does not allow this operation")]
    Forbidden,
}

impl AccessDenied {
    /// Returns true for an authentication failure (HTTP 401) and false for an authorization failure
    /// (403).
    pub fn is_unauthenticated(self) -> bool {
        !matches!(self, Self::Forbidden | Self::RightsReduced)
    }
}

/// Counts an access decision, and returns its name for the audit log.
pub fn count_decision(result: Result<(), AccessDenied>) -> &'static str {
    METRICS.access_decisions[decision(result)].increment(1);
    decision_name(result)
}

/// Returns the name of an access decision in logs and metrics.
pub fn decision_name(result: Result<(), AccessDenied>) -> &'static str {
    decision(result).label()
}

fn decision(result: Result<(), AccessDenied>) -> AccessDecision {
    match result {
        Ok(()) => AccessDecision::Allowed,
        Err(AccessDenied::Missing | AccessDenied::NoCertificate) => AccessDecision::Missing,
        Err(AccessDenied::Malformed) => AccessDecision::Malformed,
        Err(AccessDenied::Unknown | AccessDenied::RevokedCertificate) => AccessDecision::Unknown,
        Err(AccessDenied::Expired) => AccessDecision::Expired,
        Err(AccessDenied::NoGrant) => AccessDecision::NoGrant,
        Err(AccessDenied::Forbidden | AccessDenied::RightsReduced) => AccessDecision::Forbidden,
    }
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub enum Principal {
    /// A client without a credential, on a cluster that does not require one.
    Anonymous,
    /// A client with a password, a token or a certificate.
    Authenticated(Arc<Authenticated>),
}

/// The identity and the rights of an authenticated client during one request.
#[derive(Debug)]
pub struct Authenticated {
    id: PrincipalId,
    /// See [`Principal::usage_id`].
    usage_id: u64,
    proof: Proof,
    /// The name of the user, or else of the certificate.
    name: Arc<str>,
    credential: Option<Arc<Credential>>,
    /// The rights can grow during a request, but never shrink. See [`AccessTable::revalidate`].
    rights: Mutex<Arc<Rights>>,
}

/// The union of the permissions of a user's roles.
#[derive(Debug)]
pub struct Rights {
    /// True with the role `root`.
    pub is_admin: bool,
    /// The keys that the user may read.
    pub read: SpanSet,
    /// The keys that the user may write.
    pub write: SpanSet,
}

static ALL_RIGHTS: LazyLock<Arc<Rights>> = LazyLock::new(|| {
    let all = || SpanSet::from_iter([Span::everything()]);
    Arc::new(Rights {
        is_admin: true,
        read: all(),
        write: all(),
    })
});

impl Rights {
    /// Returns the rights of `user` under `rules`.
    pub fn of(user: &User, rules: &AccessRules) -> Arc<Self> {
        let except = |access| {
            let permissions = rules.permissions(user).filter(|it| it.access != access);
            permissions.filter_map(|it| it.keys.span()).collect()
        };
        if user.roles.contains(ROOT) {
            ALL_RIGHTS.clone()
        } else {
            Arc::new(Self {
                is_admin: false,
                read: except(Access::Write),
                write: except(Access::Read),
            })
        }
    }

    /// Returns the keys for a read, or else for a write.
    pub fn keys(&self, action: AccessAction) -> &SpanSet {
        match action {
            AccessAction::Read => &self.read,
            AccessAction::Write | AccessAction::Administer => &self.write,
        }
    }

    fn includes(&self, other: &Self) -> bool {
        self.is_admin >= other.is_admin
            && other.read.iter().all(|span| self.read.covers(span))
            && other.write.iter().all(|span| self.write.covers(span))
    }
}

/// The kind of operation being authorized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessAction {
    /// Reads keys or their range layout.
    Read,
    /// Writes keys.
    Write,
    /// Inspects cluster-wide state or changes how the cluster runs.
    Administer,
}

/// The resource that an operation accesses.
#[derive(Clone, Copy, Debug)]
pub enum AccessTarget<'a> {
    /// A single key.
    Key(&'a [u8]),
    /// All keys in a span.
    Span(&'a Span),
    /// The whole cluster.
    Cluster,
}

impl Principal {
    /// Checks that this principal may perform `action` on `target`.
    ///
    /// # Errors
    /// Returns [`AccessDenied::Forbidden`] if it may not.
    pub fn authorize(
        &self,
        action: AccessAction,
        target: AccessTarget<'_>,
    ) -> Result<(), AccessDenied> {
        let Self::Authenticated(client) = self else {
            return Ok(());
        };
        let rights = client.rights.lock();
        let is_allowed = rights.is_admin
            || match (action, target) {
                (AccessAction::Administer, _) | (_, AccessTarget::Cluster) => false,
                (_, AccessTarget::Key(key)) => rights.keys(action).contains(key),
                (_, AccessTarget::Span(span)) => rights.keys(action).covers(span),
            };
        if !is_allowed {
            return Err(AccessDenied::Forbidden);
        }
        Ok(())
    }

    /// Returns the principal's rights.
    pub fn rights(&self) -> Arc<Rights> {
        self.client()
            .map_or_else(|| ALL_RIGHTS.clone(), |it| it.rights.lock().clone())
    }

    /// Returns the ID to which this principal's state and resources are charged.
    pub fn id(&self) -> PrincipalId {
        self.client().map_or(PrincipalId::Anonymous, |it| it.id)
    }

    /// Returns the ID under which requests are counted and rate limited. For a certificate that
    /// names a user, that is the user's ID even while authentication is off.
    pub fn usage_id(&self) -> Option<u64> {
        Some(self.client()?.usage_id)
    }

    /// Returns the name of the user, or of a certificate that has all rights without being a user.
    pub fn name(&self) -> Option<&str> {
        Some(&self.client()?.name)
    }

    /// Returns what the principal has presented.
    pub fn proof(&self) -> &Proof {
        self.client().map_or(&Proof::None, |it| &it.proof)
    }

    /// Returns the principal's token or certificate grant, if it uses one.
    pub fn credential(&self) -> Option<&Arc<Credential>> {
        self.client()?.credential.as_ref()
    }

    fn client(&self) -> Option<&Authenticated> {
        match self {
            Self::Anonymous => None,
            Self::Authenticated(client) => Some(client),
        }
    }
}

/// Formats the principal for logs as `user:NAME`, `token:NAME`, `certificate:NAME`, `operator:NAME`
/// or `anyone`.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name().unwrap_or_default();
        match (self.proof(), self.credential()) {
            (Proof::None, _) => f.write_str("anyone"),
            (Proof::Login(_), _) => write!(f, "user:{name}"),
            (Proof::AdminCertificate(_), _) => write!(f, "operator:{name}"),
            (Proof::Presented(Authenticator::Token(_)), Some(it)) => write!(f, "token:{}", it.name),
            _ => write!(f, "certificate:{name}"),
        }
    }
}

/// A client that may see more than the public metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsReader {
    /// No credential is required, so the client can list the rules anyway.
    Anonymous,
    /// The client also gets the names of users.
    Authenticated,
}

/// Access rules, indexed for authentication.
#[derive(Default)]
pub struct AccessTable {
    rules: AccessRules,
    required: bool,
    /// The rights of each user, computed at their first use.
    rights: HashMap<Arc<str>, OnceLock<Arc<Rights>>>,
    credentials: HashMap<Authenticator, Arc<Credential>>,
    users_by_password: HashMap<Generation, String>,
    logins: Arc<LoginCache>,
}

impl AccessTable {
    /// Builds the table from `rules`. If `required` is true, a credential is required even while
    /// authentication is off.
    pub fn new(rules: &AccessRules, required: bool) -> Self {
        let users = rules.users.iter();
        let credentials = rules.credentials.iter();
        Self {
            rules: rules.clone(),
            required: required || rules.auth_required,
            rights: users
                .clone()
                .map(|(name, _)| (name.as_str().into(), OnceLock::new()))
                .collect(),
            credentials: credentials
                .map(|it| (it.authenticator.clone(), Arc::new(it.clone())))
                .collect(),
            users_by_password: users
                .filter_map(|(name, user)| Some((user.password?.generation, name.clone())))
                .collect(),
            logins: Arc::default(),
        }
    }

    /// Takes over the login cache of the `previous` table. Each use of a login restarts its TTL,
    /// and only that cache records it. Without it, a change of the rules would end logins that are
    /// still in use.
    #[must_use]
    pub fn replacing(self, previous: Option<&Self>) -> Self {
        let logins = previous.unwrap_or(&self).logins.clone();
        Self { logins, ..self }
    }

    /// Returns the rules.
    pub fn rules(&self) -> &AccessRules {
        &self.rules
    }

    /// Returns true if requests without a credential are rejected.
    pub fn is_required(&self) -> bool {
        self.required
    }

    /// Returns true if authentication is off, and a connection with this certificate needs no other
    /// credential.
    pub fn is_open_to(&self, identity: Option<&CertIdentity>) -> bool {
        let is_external = identity.is_some_and(|it| it.kind == IdentityKind::External);
        !self.required || (is_external && !self.rules.auth_required)
    }

    /// Checks the password of the user `name`, who connects `from` this address, and returns a
    /// login token.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub async fn log_in(
        &self,
        hasher: &PasswordHasher,
        (from, name): (IpAddr, &str),
        password: String,
        ttl: Duration,
    ) -> Result<String, PasswordError> {
        let stored = self.rules.users.get(name).and_then(|user| user.password);
        let key = hasher.check((from, name), password, stored).await?;
        let claims = Claims {
            password: stored.unwrap_or_default().generation,
            times_enabled: self.rules.times_enabled,
            issued_ms: clock::wall_ms(),
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        };
        Ok(claims.sign(&key))
    }

    /// Returns the principal of a login attempt for the audit log. An unknown name is omitted,
    /// because it may be a password.
    pub fn describe_login(&self, name: &str) -> String {
        if self.rules.users.contains_key(name) {
            format!("user:{name}")
        } else {
            "unknown".to_owned()
        }
    }

    /// Authenticates a request from its `Authorization` header and the connection's client
    /// certificate.
    ///
    /// The header takes precedence over the certificate, and must be valid even if no credential is
    /// required. The exception is a login token, which is ignored in that case, as in etcd. The
    /// certificate of a store, router or placement member does not authenticate a client.
    ///
    /// # Errors
    /// Returns the reason for rejecting the request.
    pub fn authenticate(
        &self,
        authorization: Option<&str>,
        identity: Option<&CertIdentity>,
        now_ms: u64,
    ) -> Result<Principal, AccessDenied> {
        let token = authorization.map(|header| parse_bearer(header).ok_or(AccessDenied::Malformed));
        let proof = match (token.transpose()?, identity) {
            (Some(token), _) if !token.starts_with(LOGIN_PREFIX) => {
                Proof::Presented(Authenticator::Token(hash_token(token)))
            }
            (Some(token), _) if !self.is_open_to(identity) => self.verify_login(token, now_ms)?,
            (_, Some(CertIdentity { kind, name, .. })) => match kind {
                IdentityKind::Node(Role::Admin) => Proof::AdminCertificate(name.clone()),
                IdentityKind::Node(_) | IdentityKind::Server => Proof::None,
                IdentityKind::Client => Proof::Presented(Authenticator::Certificate(name.clone())),
                IdentityKind::External => Proof::ExternalCertificate(name.clone()),
            },
            (_, None) => Proof::None,
        };
        self.resolve(proof, now_ms)
    }

    /// Returns the client of a scrape if it may see the names of users and rules. It must have the
    /// right to read all keys, or the cluster CA's [`METRICS_CERTIFICATE`], which needs no user.
    pub fn metrics_reader(
        &self,
        authorization: Option<&str>,
        identity: Option<&CertIdentity>,
        now_ms: u64,
    ) -> Option<MetricsReader> {
        if identity.is_some_and(is_metrics_certificate) {
            return Some(MetricsReader::Authenticated);
        }
        let principal = self.authenticate(authorization, identity, now_ms).ok()?;
        let reader = match principal {
            Principal::Anonymous => MetricsReader::Anonymous,
            Principal::Authenticated(_) => MetricsReader::Authenticated,
        };
        let may_read_all = principal.rights().read.covers(&Span::everything());
        may_read_all.then_some(reader)
    }

    /// Checks the signature and the expiry of a login token.
    ///
    /// A token names its user by the *generation* of the password, a number that each new password
    /// gets. So changing the password ends the login. The token also records how often
    /// authentication had been turned on, so that turning it off and on again ends all logins.
    fn verify_login(&self, token: &str, now_ms: u64) -> Result<Proof, AccessDenied> {
        let find = |password| {
            self.rules
                .users
                .get(self.users_by_password.get(&password)?)?
                .password
        };
        let claims = self
            .logins
            .renew(hash_token(token), now_ms, || Claims::verify(token, find));
        match claims.filter(|claims| claims.times_enabled == self.rules.times_enabled) {
            Some(claims) if claims.expires_ms() > now_ms => Ok(Proof::Login(claims.password)),
            Some(_) => Err(AccessDenied::Expired),
            None => Err(AccessDenied::Unknown),
        }
    }

    /// Returns the principal for which a verified `proof` stands under these rules.
    ///
    /// # Errors
    /// Returns the reason for rejecting the request.
    pub fn resolve(&self, proof: Proof, now_ms: u64) -> Result<Principal, AccessDenied> {
        let user_of = |name: &str| {
            let user = self.rules.users.get(name);
            user.filter(|_| !name.starts_with(TOKEN_NAME_PREFIX))
        };

        // Find the name of the user, unless the client has all rights without being one.
        let (name, credential) = match &proof {
            Proof::None | Proof::Login(_) if !self.required => return Ok(Principal::Anonymous),
            Proof::None => return Err(AccessDenied::Missing),
            Proof::AdminCertificate(name) => return Ok(with_all_rights(name, &proof, None)),
            // As in etcd, the client CA alone decides who has access until authentication is turned
            // on.
            Proof::ExternalCertificate(name) if !self.rules.auth_required => {
                return Ok(with_all_rights(name, &proof, user_of(name)));
            }
            Proof::Login(password) => (
                self.users_by_password
                    .get(password)
                    .ok_or(AccessDenied::Unknown)?,
                None,
            ),
            Proof::Presented(token @ Authenticator::Token(_)) => {
                let credential = self.credentials.get(token).ok_or(AccessDenied::Unknown)?;
                (&credential.user, Some(credential))
            }
            Proof::Presented(Authenticator::Certificate(name))
            | Proof::ExternalCertificate(name) => {
                match self
                    .credentials
                    .get(&Authenticator::Certificate(name.clone()))
                {
                    None if !self.required => {
                        return Ok(with_all_rights(name, &proof, user_of(name)));
                    }
                    // A certificate without a common name identifies no user.
                    None if name.is_empty() => return Err(AccessDenied::Missing),
                    // A `token:` user holds the rights of one credential. A certificate must not
                    // get them by having that name.
                    None if name.starts_with(TOKEN_NAME_PREFIX) => {
                        return Err(AccessDenied::NoGrant);
                    }
                    credential => (name, credential),
                }
            }
        };
        if credential
            .and_then(|it| it.expires_ms)
            .is_some_and(|ms| ms <= now_ms)
        {
            return Err(AccessDenied::Expired);
        }

        let found = self
            .rules
            .users
            .get(name)
            .zip(self.rights.get_key_value(name.as_str()));
        let (user, (name, rights)) = found.ok_or(AccessDenied::NoGrant)?;
        let rights = rights.get_or_init(|| Rights::of(user, &self.rules));
        Ok(Principal::Authenticated(Arc::new(Authenticated {
            id: if rights.is_admin {
                PrincipalId::Admin(user.id)
            } else {
                PrincipalId::Tenant(user.id)
            },
            usage_id: user.id,
            name: name.clone(),
            credential: credential.cloned(),
            rights: Mutex::new(rights.clone()),
            proof,
        })))
    }

    /// Checks that everything that `principal` was authorized for is still allowed, and adds the
    /// rights that it has gained. Long-running requests call this repeatedly. The expiry of a login
    /// does not end them.
    ///
    /// # Errors
    /// The credential was revoked or has expired, one is now required, or the user has lost rights.
    pub fn revalidate(&self, principal: &Principal, now_ms: u64) -> Result<(), AccessDenied> {
        let current = self.resolve(principal.proof().clone(), now_ms)?.rights();
        if let Some(client) = principal.client() {
            let mut held = client.rights.lock();
            if !Arc::ptr_eq(&current, &held) && !current.includes(&held) {
                return Err(AccessDenied::RightsReduced);
            }
            *held = current;
        }
        Ok(())
    }
}

/// Returns the principal for a certificate that has all rights without being a user. Leases and
/// idempotency keys belong to the principal's ID, so that is derived from the kind and name of the
/// certificate. It then stays the same if the certificate is renewed, or if a `user` with its name
/// is created.
fn with_all_rights(name: &str, proof: &Proof, user: Option<&User>) -> Principal {
    let digest = Sha256::digest(crate::proto::HASH.encode(proof));
    let id = u64::from_be_bytes(std::array::from_fn(|i| digest[i]));
    Principal::Authenticated(Arc::new(Authenticated {
        id: PrincipalId::Admin(id),
        usage_id: user.map_or(id, |user| user.id),
        proof: proof.clone(),
        name: name.into(),
        credential: None,
        rights: Mutex::new(ALL_RIGHTS.clone()),
    }))
}

fn parse_bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    let token = token.trim();
    let valid_len = (1..=MAX_TOKEN_LEN).contains(&token.len());
    (scheme.eq_ignore_ascii_case("bearer") && valid_len).then_some(token)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::proto::access::{KeyRange, Permission};
    use crate::types::ids::ClusterId;

    /// Returns rules in which the user `app` has one role with these permissions.
    fn rules(permissions: &[(Access, &str, &str)]) -> AccessRules {
        let mut rules = AccessRules {
            auth_required: true,
            ..AccessRules::default()
        };
        rules.users.entry("app".into()).or_default().roles = ["role".into()].into();
        let role = rules.roles.entry("role".into()).or_default();
        for &(access, key, end) in permissions {
            let key = key.to_owned().into();
            let range_end = end.to_owned().into();
            role.permissions.push(Permission {
                access,
                keys: KeyRange { key, range_end },
            });
        }
        rules
    }

    fn certificate(kind: IdentityKind, name: &str) -> CertIdentity {
        CertIdentity {
            cluster: ClusterId(7),
            kind,
            name: name.into(),
        }
    }

    fn app(table: &AccessTable) -> Principal {
        table
            .authenticate(None, Some(&certificate(IdentityKind::Client, "app")), 0)
            .expect("the user exists")
    }

    proptest! {
        #[test]
        fn span_is_allowed_exactly_if_all_its_keys_are(
            granted in prop::collection::vec((0..3_usize, "[\0a-d]", "[\0a-d]?"), 0..6),
            start in "[a-d]?", end in "[a-d]?",
        ) {
            let kinds = [Access::Read, Access::Write, Access::ReadWrite];
            let granted = Vec::from_iter(granted.iter().map(|(i, a, b)| (kinds[*i], &**a, &**b)));
            let principal = app(&AccessTable::new(&rules(&granted), false));
            let span = Span::new(start, end).unwrap_or_else(|_| Span::everything());

            for (action, other) in [(AccessAction::Read, 1), (AccessAction::Write, 0)] {
                let mut are_all_allowed = true;
                for key in ["\0", "0", "a", "a0", "b", "b0", "c", "c0", "d", "d0"] {
                    let expected = granted.iter().any(|&(access, first, end)| {
                        let is_in_range = first <= key && (key < end || end == "\0");
                        access != kinds[other] && (is_in_range || (first, end) == (key, ""))
                    });
                    let result = principal.authorize(action, AccessTarget::Key(key.as_bytes()));
                    prop_assert_eq!(result.is_ok(), expected);
                    are_all_allowed &= expected || !span.contains(key.as_bytes());
                }
                let result = principal.authorize(action, AccessTarget::Span(&span));
                prop_assert_eq!(result.is_ok(), are_all_allowed);
            }
        }

        #[test]
        fn arbitrary_headers_are_rejected(header in ".{0,200}|Bearer hf_login_[A-z]{80,120}") {
            let table = AccessTable::new(&rules(&[]), false);
            prop_assert!(table.authenticate(Some(&header), None, 0).is_err());
        }
    }

    #[test]
    fn certificate_rights_depend_on_the_issuer_and_the_switch() {
        use AccessDenied::{Missing, NoGrant};
        use IdentityKind::{Client, External, Node};

        let mut rules = rules(&[]);
        rules.users.entry("token:a".into()).or_default().roles = [ROOT.into()].into();
        // True for an admin on a non-loopback listener, with authentication off and on.
        for (kind, name, expected) in [
            (External, "app", [Ok(true), Ok(false)]),
            (External, "other", [Ok(true), Err(NoGrant)]),
            (External, "token:a", [Ok(true), Err(NoGrant)]),
            (External, "", [Ok(true), Err(Missing)]),
            (Client, "app", [Ok(false); 2]),
            (Client, "other", [Err(NoGrant); 2]),
            (Node(Role::Admin), "app", [Ok(true); 2]),
            (Node(Role::Placement), "app", [Err(Missing); 2]),
        ] {
            let actual = [false, true].map(|is_on| {
                rules.auth_required = is_on;
                let table = AccessTable::new(&rules, true);
                let identity = certificate(kind, name);
                assert_eq!(table.authenticate(None, None, 0).err(), Some(Missing));
                assert!(
                    table
                        .authenticate(Some("Bearer bad"), Some(&identity), 0)
                        .is_err()
                );
                Ok(table
                    .authenticate(None, Some(&identity), 0)?
                    .rights()
                    .is_admin)
            });
            assert_eq!(actual, expected, "{kind:?} {name}");
        }
    }

    #[test]
    fn token_ends_when_it_expires_or_is_revoked() {
        let mut rules = rules(&[]);
        let revoked = AccessTable::new(&rules, false);
        rules.credentials.push(Credential {
            id: 1,
            name: "ci".into(),
            user: "app".into(),
            authenticator: Authenticator::Token(hash_token("t")),
            expires_ms: Some(100),
            created_ms: 0,
            limits: Default::default(),
        });
        let table = AccessTable::new(&rules, false);
        let principal = table.authenticate(Some("bearer  t"), None, 99).unwrap();
        assert_eq!(principal.to_string(), "token:ci");
        assert_eq!(
            table.revalidate(&principal, 100),
            Err(AccessDenied::Expired)
        );
        assert_eq!(
            revoked.revalidate(&principal, 0),
            Err(AccessDenied::Unknown)
        );
    }

    #[test]
    fn running_request_gains_rights_and_ends_when_it_loses_them() {
        let table = |end| AccessTable::new(&rules(&[(Access::Read, "a", end)]), false);
        let principal = app(&table("b"));
        assert_eq!(table("c").revalidate(&principal, 0), Ok(()));
        assert!(principal.rights().read.contains(b"b"));
        assert_eq!(
            table("b").revalidate(&principal, 0),
            Err(AccessDenied::RightsReduced)
        );
    }

    #[tokio::test]
    async fn login_ends_when_it_is_idle_or_its_password_changes() {
        const HOUR_MS: u64 = 3_600_000;
        let hasher = PasswordHasher::default();
        let mut rules = rules(&[]);
        let mut set_password = async || {
            rules.users.get_mut("app").unwrap().password = hasher.hash("p".into()).await.ok();
            AccessTable::new(&rules, false)
        };
        let table = set_password().await;
        let changed = set_password().await;
        let client = ([10, 0, 0, 1].into(), "app");
        let ttl = Duration::from_millis(3 * HOUR_MS);
        let log_in = |password: &str| table.log_in(&hasher, client, password.into(), ttl);
        assert_eq!(log_in("q").await, Err(PasswordError::Wrong));
        let header = format!("Bearer {}", log_in("p").await.unwrap());
        let after = |table: &AccessTable, hours| {
            table.authenticate(Some(&header), None, clock::wall_ms() + hours * HOUR_MS)
        };

        // Use restarts the TTL only in this process, also across a change of the rules.
        let principal = after(&table, 2).unwrap();
        let other = AccessTable::new(table.rules(), false);
        assert_eq!(after(&other, 4).err(), Some(AccessDenied::Expired));
        assert!(after(&other.replacing(Some(&table)), 4).is_ok());
        assert_eq!(after(&table, 8).err(), Some(AccessDenied::Expired));
        assert_eq!(table.revalidate(&principal, u64::MAX), Ok(()));

        let changed = changed.replacing(Some(&table));
        assert_eq!(after(&changed, 0).err(), Some(AccessDenied::Unknown));
        assert!(changed.revalidate(&principal, 0).is_err());

        // The key of another password cannot sign for this one.
        let generation = table.rules.users["app"].password.unwrap().generation;
        rules
            .users
            .get_mut("app")
            .unwrap()
            .password
            .as_mut()
            .unwrap()
            .generation = generation;
        assert!(after(&AccessTable::new(&rules, false), 0).is_err());
    }
}
