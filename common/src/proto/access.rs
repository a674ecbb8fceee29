//! Users, roles and credentials: the access rules that the placement driver streams to routers, and
//! the requests that change them.
//!
//! The rules have only hashes of tokens and passwords, so reading them does not let a process
//! authenticate as a client.
//!
//! A *login* is a temporary token that a client gets for its password. "Since 0.4" names the
//! cluster version from which a message may be sent (`docs/internals/upgrades.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::revocation::RevokedCerts;
use crate::types::key::Span;

/// Interval at which the placement driver sends an [`AccessUpdate`] even if nothing has changed.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The name of the role with all rights, and of the user that etcd's `AuthEnable` requires.
pub const ROOT: &str = "root";

/// Prefix of the users and roles that are created together with a credential. No certificate or
/// password authenticates such a user.
pub const TOKEN_NAME_PREFIX: &str = "token:";

/// Subscribes to the access rules. The stream sends the full rules immediately and after each
/// change. At least once a second it repeats them or sends a keepalive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchAccessRequest;

/// An item of the access rule stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessUpdate {
    /// The full rules, replacing all earlier ones.
    Rules(AccessRules),
    /// Keepalive: the rules have not changed.
    Unchanged,
    /// Keepalive: the rules have not changed, and a majority of the stores knows of no newer ones.
    ///
    /// A router ignores rules with a lower version than it has seen, because they may come from a
    /// placement driver that has lost its state. This message shows that the stores were rolled
    /// back too, so the router then applies those rules.
    Confirmed,
    /// Like `Rules`, with the users' rate limits. Earlier releases must still decode a [`User`], so
    /// its encoding omits [`User::limits`]. Since 0.4.
    RulesWithLimits(AccessRules, UserLimits),
    /// All exceeded storage quotas. Sent before the first rules and after each change. Since 0.4.
    ExceededQuotas(Vec<ExceededQuota>),
    /// All prefixes whose puts must be slowed, because their MVCC history is too large. Sent like
    /// `ExceededQuotas`. Since 0.5.
    HistoryLimits(Vec<HistoryLimit>),
}

impl AccessUpdate {
    /// Returns the update that carries `rules` and their limits.
    pub fn pack(rules: AccessRules) -> Self {
        match rules.user_limits() {
            limits if limits.is_empty() => Self::Rules(rules),
            limits => Self::RulesWithLimits(rules, limits),
        }
    }

    /// Turns [`Self::RulesWithLimits`] into [`Self::Rules`] that contain the limits.
    #[must_use]
    pub fn unpack(self) -> Self {
        let Self::RulesWithLimits(mut rules, limits) = self else {
            return self;
        };
        rules.set_user_limits(&limits);
        Self::Rules(rules)
    }
}

/// A key prefix that has too much history for its storage quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryLimit {
    /// The name of the placement rule.
    pub rule: String,
    /// Its prefix.
    pub prefix: Bytes,
    /// The rate at which each router may put keys and values under it.
    pub bytes_per_second: u64,
}

/// A key prefix under which routers reject puts that increase the usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExceededQuota {
    /// The name of the placement rule.
    pub rule: String,
    /// Its prefix.
    pub prefix: Bytes,
    /// Its quota.
    pub max_bytes: u64,
}

/// The values of [`User::limits`] that are set, by user name.
pub type UserLimits = BTreeMap<String, RateLimits>;

/// The cluster's authentication and authorization rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRules {
    /// Incremented on every change.
    pub version: u64,
    /// True if authentication is on.
    pub auth_required: bool,
    /// Number of times that authentication was turned on. Each time ends all logins.
    pub times_enabled: u64,
    /// The users by name.
    pub users: BTreeMap<String, User>,
    /// The roles by name. [`ROOT`] can be granted without being listed.
    pub roles: BTreeMap<String, AccessRole>,
    /// All credentials, sorted by ID.
    pub credentials: Vec<Credential>,
    /// The certificates that no process accepts.
    pub revoked: RevokedCerts,
}

impl AccessRules {
    /// Returns the permissions of all roles of `user`.
    pub fn permissions<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Permission> {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        roles.flat_map(|role| &role.permissions)
    }

    /// Returns the users' limits, which the encoding of the rules omits.
    pub fn user_limits(&self) -> UserLimits {
        let users = self.users.iter();
        let limited = users.filter_map(|(name, user)| user.limits.map(|it| (name.clone(), it)));
        limited.collect()
    }

    /// Restores the result of [`Self::user_limits`] after decoding.
    pub fn set_user_limits(&mut self, limits: &UserLimits) {
        for (name, user) in &mut self.users {
            user.limits = limits.get(name).copied();
        }
    }
}

/// Identifies a state of a user or a role: the time of its creation, or of the last change that
/// withdrew access, and a random number. Routers use it to recognize rules that a disk rollback has
/// returned to an earlier state.
pub type Generation = (u64, u64);

/// A user. A client authenticates as one with its password, a token or a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Assigned by the placement driver and never reused.
    pub id: u64,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The password, if one is set.
    pub password: Option<Password>,
    /// True if the user was created for certificates or tokens only.
    pub no_password: bool,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// The generation of `roles`.
    pub generation: Generation,
    /// While set, these apply to all of the user's requests, in place of [`Credential::limits`].
    #[serde(skip)]
    pub limits: Option<RateLimits>,
}

/// A hashed password. See [`crate::security::password`].
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password {
    /// New whenever the password is set or restored. A login is valid for one generation.
    pub generation: Generation,
    /// The salt for Argon2id.
    pub salt: [u8; 16],
    /// The Ed25519 public key whose seed is the output of Argon2id.
    pub public_key: [u8; 32],
}

/// A named set of permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRole {
    /// The permissions, sorted by key.
    pub permissions: Vec<Permission>,
    /// The generation of `permissions`.
    pub generation: Generation,
}

/// Access to a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The allowed operations.
    pub access: Access,
    /// The keys.
    pub keys: KeyRange,
}

/// The operations that a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Reads, comparisons and watches.
    Read,
    /// Puts and deletes.
    Write,
    /// Both.
    ReadWrite,
}

/// A range of keys in etcd's encoding, which clients must get back unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end. Empty selects only `key`, and one zero byte means unbounded.
    pub range_end: Bytes,
}

impl KeyRange {
    /// Returns the range of the keys that start with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        let span = Span::prefix(prefix.to_vec());
        let zero = Bytes::from_static(&[0]);
        Self {
            key: span.start().max(&zero).clone(),
            range_end: span.end().max(&zero).clone(),
        }
    }

    /// Returns the keys as a span, or `None` if the range is invalid or empty.
    pub fn span(&self) -> Option<Span> {
        let start = match self.key[..] {
            [] => return None,
            // No key is smaller.
            [0] => Bytes::new(),
            _ => self.key.clone(),
        };
        let end = match self.range_end[..] {
            [] => [&self.key[..], &[0]].concat().into(),
            [0] => Bytes::new(),
            _ => self.range_end.clone(),
        };
        Span::new(start, end).ok()
    }
}

/// A bearer token or a certificate name with which a client authenticates as a user, with its
/// expiry time and its limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// Assigned by the placement driver and never reused.
    pub id: u64,
    /// Human-readable name, also used in the audit log.
    pub name: String,
    /// The name of the user.
    pub user: String,
    /// The means of authentication.
    pub authenticator: Authenticator,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Rate and concurrency limits, unless [`User::limits`] is set.
    pub limits: RateLimits,
}

/// The means by which a credential's owner is authenticated.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Authenticator {
    /// A bearer token with this SHA-256 hash.
    Token([u8; 32]),
    /// A client certificate with this name.
    Certificate(String),
}

/// Limits for one principal, enforced per process. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RateLimits {
    /// Maximum requests per second.
    pub requests_per_second: u32,
    /// Maximum bytes per second, counting request and response bodies.
    pub bytes_per_second: u64,
    /// Maximum concurrent requests.
    pub concurrent_requests: u32,
}

/// A change to the access rules. The first field is the name of the user or role that changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Turns authentication on, if the user [`ROOT`] has that role.
    EnableForRoot,
    /// Turns authentication off, or on if any admin can authenticate.
    SetRequired(bool),
    /// Adds a user without roles. The flag is [`User::no_password`].
    AddUser(String, Option<Password>, bool),
    /// Deletes a user and its credentials.
    DeleteUser(String),
    /// Replaces or removes a user's password.
    SetPassword(String, Option<Password>),
    /// Grants a role to a user.
    GrantRole(String, String),
    /// Revokes a role from a user.
    RevokeRole(String, String),
    /// Adds a role.
    AddRole(String, Vec<Permission>),
    /// Deletes a role, and revokes it from all users.
    DeleteRole(String),
    /// Adds a permission to a role, in place of one for the same range.
    GrantPermission(String, Permission),
    /// Removes the permission for exactly this range from a role.
    RevokePermission(String, KeyRange),
    /// Adds a credential to an existing user.
    AddCredential(Credential),
    /// Adds a credential, its user, and a role with these permissions. With `None`, the user gets
    /// the role [`ROOT`]. The cluster's first credential turns authentication on.
    AddCredentialWithUser(Credential, Option<Vec<Permission>>),
    /// Removes the credential with this ID, and a user that exists only for it.
    RevokeCredential(u64),
    /// Adds a user from a backup, unless it was restored before, and some of its credentials.
    RestoreUser(String, User, Vec<Credential>),
    /// Adds revoked certificates.
    RevokeCertificates(RevokedCerts),
    /// Sets [`User::limits`], or unsets them if all are 0. Since 0.4.
    SetLimits(String, RateLimits),
}

/// A change that a client requested through a router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAccessRequest {
    /// The change.
    pub change: AccessChange,
    /// A random number that is the same in every retry.
    pub nonce: u64,
    /// The client, whose rights the placement driver checks against its current rules.
    pub client: Proof,
}

/// The result of verifying what a client has presented. The access rules map it to rights.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Proof {
    /// The client has presented nothing.
    None,
    /// A token, or a client certificate of the cluster's CA.
    Presented(Authenticator),
    /// A login with the password of this generation.
    Login(Generation),
    /// A certificate of the router's separate client CA, with this common name.
    ExternalCertificate(String),
    /// An admin certificate with this name.
    AdminCertificate(String),
}

/// Reason for rejecting an [`AccessChange`], or for not acknowledging it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AccessError {
    /// The client is not an admin.
    #[error("only admins can change users and roles")]
    Denied,
    /// The user name is in use.
    #[error("user {0:?} already exists")]
    UserExists(String),
    /// No user has this name.
    #[error("user {0:?} not found")]
    UserNotFound(String),
    /// The role name is in use.
    #[error("role {0:?} already exists")]
    RoleExists(String),
    /// No role has this name.
    #[error("role {0:?} not found")]
    RoleNotFound(String),
    /// The user lacks the role to revoke.
    #[error("the user does not have this role")]
    RoleNotGranted,
    /// The role lacks the permission to revoke.
    #[error("the role has no permission for exactly these keys")]
    PermissionNotGranted,
    /// The name, or the token or certificate, belongs to an existing credential.
    #[error("credential {0} already exists: revoke it first or choose another name")]
    CredentialExists(String),
    /// No credential has this ID.
    #[error("credential {0} not found")]
    CredentialNotFound(u64),
    /// The user [`ROOT`] does not exist.
    #[error("create the user root first")]
    NoRootUser,
    /// The user [`ROOT`] lacks that role.
    #[error("grant the role root to the user root first")]
    NoRootRole,
    /// The change would leave the cluster without an admin.
    #[error(
        "authentication requires an admin with a password or a non-expiring credential: create \
         one first, or have authentication off"
    )]
    LastAdmin,
    /// The change is invalid or exceeds a limit.
    #[error("{0}")]
    Invalid(String),
}

// Hashes must not reach the logs.
impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(_) => f.write_str("Token"),
            Self::Certificate(name) => write!(f, "Certificate({name:?})"),
        }
    }
}
