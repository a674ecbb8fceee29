//! Credentials, the authentication switch and browser sessions.
//!
//! Types that contain a token do not implement `Debug`, which keeps the token out of logs.

use serde::{Deserialize, Serialize};

/// The limits of a credential, enforced by each router. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Maximum request rate.
    pub requests_per_second: u32,
    /// Maximum data rate, counting request and response bodies.
    pub bytes_per_second: u64,
    /// Maximum number of concurrent requests.
    pub concurrent_requests: u32,
}

/// The body of `POST /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    /// Display name, also used in the audit log.
    pub name: String,
    /// The access level.
    pub role: Role,
    /// Key prefixes that the credential can access. Defaults to all keys.
    #[serde(default)]
    pub prefixes: Vec<String>,
    /// Further prefixes, in base64.
    #[serde(default)]
    pub prefixes_base64: Vec<String>,
    /// Lifetime, 1 second to 100 years. By default the credential does not expire.
    pub ttl_seconds: Option<u64>,
    /// Name in the client certificate that authenticates this credential instead of a token.
    pub certificate: Option<String>,
    /// Rate and concurrency limits.
    #[serde(default)]
    pub limits: Limits,
}

/// A credential, without its secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Credential {
    /// The credential ID.
    pub id: u64,
    /// Display name, also used in the audit log.
    pub name: String,
    /// The access level.
    pub role: Role,
    /// The means of authentication.
    pub kind: CredentialKind,
    /// Name in the client certificate. Absent for a token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Key prefixes that it can access, or none for all keys. Absent unless all are UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefixes: Option<Vec<String>>,
    /// All prefixes in base64. Absent if all are UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefixes_base64: Option<Vec<String>>,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Rate and concurrency limits.
    pub limits: Limits,
}

/// The response of `POST /v1/tokens`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreatedCredential {
    /// The new credential.
    #[serde(flatten)]
    pub credential: Credential,
    /// The token, which is never shown again. Absent for a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The response of `GET /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Credentials {
    /// All credentials, in ID order.
    pub items: Vec<Credential>,
    /// Always null.
    pub next_cursor: Option<String>,
    /// True if requests need a credential.
    pub required: bool,
}

/// The response of `GET /v1/auth`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AuthStatus {
    /// True if requests need a credential.
    pub required: bool,
    /// Number of credentials.
    pub credentials: usize,
}

/// The body and the response of `PUT /v1/auth`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AuthSwitch {
    /// True if requests need a credential.
    pub required: bool,
}

/// The body of `POST /v1/session`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The token that the session stands for. Revoking it ends the session.
    pub token: String,
}

/// The client's identity and permissions: the response of `GET` and `POST /v1/session`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Session {
    /// True if requests need a credential.
    pub required: bool,
    /// True if the member was started with `--insecure`.
    pub insecure: bool,
    /// The client's name, or null without a valid credential.
    pub name: Option<String>,
    /// The access level of that credential.
    pub role: Option<Role>,
    /// The key prefixes to which it is restricted.
    pub prefixes: Vec<String>,
    /// Its expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// The allowed actions.
    pub may: Permissions,
}

/// The actions that a client may take.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Permissions {
    /// Read all keys.
    pub read: bool,
    /// Write at least some keys.
    pub write: bool,
    /// Administer the cluster.
    pub administer: bool,
}

named_enums! {
    /// The access level of a credential. Each level includes the lower ones.
    pub enum Role {
        /// Read keys.
        ReadOnly = "read-only",
        /// Read and write keys.
        ReadWrite = "read-write",
        /// Full access, including administration. Cannot be restricted to prefixes.
        Admin = "admin",
    }

    /// The means by which a client authenticates.
    pub enum CredentialKind {
        /// A bearer token.
        Token = "token",
        /// A client certificate.
        Certificate = "certificate",
    }
}
