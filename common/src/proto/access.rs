//! Access rules (credentials, permissions and rate limits) that the placement driver streams to
//! routers.
//!
//! The rules contain no secrets. A token is identified by the SHA-256 of its 256 random bits, which
//! is infeasible to reverse.

use std::fmt;

use serde::{Deserialize, Serialize};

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
    /// They apply even if the router has seen a higher version, which a rollback has then lost.
    Confirmed,
}

/// The cluster's authentication and authorization rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRules {
    /// Incremented on every change.
    pub version: u64,
    /// True if requests without a credential are rejected. Set when the first credential is
    /// created, and never cleared automatically.
    pub auth_required: bool,
    /// All credentials, sorted by ID.
    pub credentials: Vec<Credential>,
}

/// A client credential and the access it grants.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// Assigned by the placement driver and never reused.
    pub id: u64,
    /// Human-readable name, also used in the audit log.
    pub name: String,
    /// The token hash or certificate name that identifies the client.
    pub authenticator: Authenticator,
    /// The operations it allows.
    pub permission: Permission,
    /// The key prefixes to which the permission applies. Empty means all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Rate and concurrency limits.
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

/// The access level of a credential. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Permission {
    /// Read keys.
    ReadOnly,
    /// Read and write keys.
    ReadWrite,
    /// Full access, including administration and token management. Cannot be restricted to
    /// prefixes.
    Admin,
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

// Omits the token hash. It cannot be reversed, but it is of no use in a log.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential")
            .field("id", &self.id)
            .field("name", &self.name)
            .field("permission", &self.permission)
            .finish_non_exhaustive()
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
