//! Users, roles, credentials, the authentication switch and browser sessions.
//!
//! Types that contain a token or a password do not implement `Debug`, which keeps them out
//! of logs.

use serde::{Deserialize, Serialize};

use crate::key;
use crate::stats::UserUsage;

/// A user, without its password.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct User {
    /// The user ID.
    pub id: u64,
    /// The unique name, which is also the common name of its certificates.
    pub name: String,
    /// The names of its roles.
    pub roles: Vec<String>,
    /// True if it can log in with a password.
    pub has_password: bool,
    /// Its limits, which replace those of its credentials. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
    /// Its load in the last minute. Only in `GET /v1/users`, and only if it is among the 50
    /// heaviest users of a router.
    #[serde(default)]
    pub usage: Option<UserUsage>,
}

/// The response of `GET /v1/users`. The usage in both lists adds up to the load of all clients.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Users {
    /// All users, in name order.
    pub items: Vec<User>,
    /// Always null.
    pub next_cursor: Option<String>,
    /// The load of the last minute that `items` does not show.
    #[serde(default)]
    pub other_clients: Vec<OtherClient>,
}

/// Clients whose load is not listed under a user.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OtherClient {
    /// `(certificate ID)` or `(deleted user ID)`, with the ID that the metrics use, `(anonymous)`,
    /// or `(other)` for all clients that are not among the 50 heaviest of a router.
    pub name: String,
    /// Their load in the last minute.
    pub usage: UserUsage,
}

/// The body of `POST /v1/users`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddUserRequest {
    /// The unique name, 1 to 256 bytes.
    pub name: String,
    /// The password, up to 1,024 bytes. It can also be set later.
    pub password: Option<String>,
    /// True if the user is for certificates or tokens only, and cannot get a password.
    #[serde(default)]
    pub no_password: bool,
}

/// The body of `POST /v1/users/{name}/password`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetPasswordRequest {
    /// The new password, 1 to 1,024 bytes.
    pub password: String,
}

/// The body of `POST /v1/users/{name}/grant` and `revoke`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RoleName {
    /// The name of the role.
    pub role: String,
}

/// A named set of permissions, and the body of `POST /v1/roles`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Role {
    /// The unique name, 1 to 256 bytes. The role `root` always has all rights.
    pub name: String,
    /// The permissions, in key order.
    #[serde(default)]
    pub permissions: Vec<Permission>,
}

/// Access to a range of keys, and the body of `POST /v1/roles/{name}/grant`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Permission {
    /// The allowed operations.
    pub access: Access,
    /// The keys.
    pub keys: KeyRange,
}

/// The keys of a permission, and the body of `POST /v1/roles/{name}/revoke`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KeyRange {
    /// The first key.
    pub key: String,
    /// The exact `key`. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The exclusive end. As in etcd, empty selects only `key`, and one NUL means unbounded.
    #[serde(default)]
    pub range_end: String,
    /// The exact `range_end`. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range_end_base64: Option<String>,
}

impl Permission {
    /// Encodes a permission. See [`KeyRange`] for the bounds.
    pub fn new(access: Access, key: &[u8], range_end: &[u8]) -> Self {
        let keys = KeyRange::new(key, range_end);
        Self { access, keys }
    }
}

impl KeyRange {
    /// Encodes the bounds.
    pub fn new(key: &[u8], range_end: &[u8]) -> Self {
        let (key, key_base64) = key::encode(key);
        let (range_end, range_end_base64) = key::encode(range_end);
        Self {
            key,
            key_base64,
            range_end,
            range_end_base64,
        }
    }
}

/// The body of `POST /v1/login`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PasswordLogin {
    /// The user name.
    pub name: String,
    /// The password.
    pub password: String,
}

/// The response of `POST /v1/login`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoginToken {
    /// A bearer token for all APIs. It expires after 12 hours without use.
    pub token: String,
}

/// The limits of a user or credential, enforced by each router. 0 means unlimited.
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    /// Display name, also used in the audit log.
    pub name: String,
    /// The existing user that the token authenticates. Excludes `role`, prefixes and `certificate`.
    pub user: Option<String>,
    /// The access level of a user and a role that are created for this credential.
    pub role: Option<TokenRole>,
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
    /// The user that it authenticates.
    pub user: String,
    /// The highest access level that the user has for any key.
    pub role: TokenRole,
    /// The means of authentication.
    pub kind: CredentialKind,
    /// Name in the client certificate. Absent for a token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The user's key prefixes, or none for all keys. Absent unless it has only UTF-8 prefixes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefixes: Option<Vec<String>>,
    /// All prefixes in base64. Absent if all are UTF-8, or if the user has other key ranges.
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

/// Revoked certificates of one issuer, and the body of `POST /v1/revocations`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Revocation {
    /// The distinguished name of the CA, as `holdfast cert show` prints it.
    pub issuer: String,
    /// The serial numbers, in hexadecimal.
    pub serials: Vec<String>,
    /// True if node and admin certificates are exempt, as for the list of a client CA.
    #[serde(default)]
    pub clients_only: bool,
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
    pub token: Option<String>,
    /// A user name and a password, instead of a token.
    pub login: Option<PasswordLogin>,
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
    pub role: Option<TokenRole>,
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
    /// The operations that a permission allows.
    pub enum Access {
        /// Reads, comparisons and watches.
        Read = "read",
        /// Puts and deletes.
        Write = "write",
        /// Both.
        ReadWrite = "readwrite",
    }

    /// The access level of a credential. Each level includes the lower ones.
    pub enum TokenRole {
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
