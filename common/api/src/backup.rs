//! The cluster configuration that a backup saves, and the status of backups and restores.

use serde::{Deserialize, Serialize};

use crate::auth::{Limits, Revocation, Role};
use crate::rule::RuleSpec;
use crate::settings::Settings;

/// The latest backup: the body and the response of `PUT /v1/backup`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupStatus {
    /// The last saved revision, in decimal.
    pub revision: String,
    /// A time at which that revision was current, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// True if the backup keeps running.
    pub continuous: bool,
}

/// The response of `GET /v1/backup/config`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupConfig {
    /// The live settings.
    pub settings: Settings,
    /// The placement rules.
    pub rules: Vec<SavedRule>,
    /// The users and their credentials, in ID order.
    pub users: Vec<SavedUser>,
    /// The roles.
    pub roles: Vec<Role>,
    /// The revoked certificates.
    pub revocations: Vec<Revocation>,
    /// True if requests need a credential.
    pub auth_required: bool,
    /// The time at which the first store registered, in milliseconds since the Unix epoch.
    pub created_ms: Option<u64>,
}

/// A placement rule in a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SavedRule {
    /// The rule's unique name.
    pub name: String,
    /// Its definition.
    #[serde(flatten)]
    pub spec: RuleSpec,
}

/// A user in a backup, and the body of `POST /v1/restore/users`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SavedUser {
    /// The preferred ID.
    pub id: u64,
    /// The name.
    pub name: String,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The salt and the hash of the password, in base64.
    pub password_hash: Option<String>,
    /// True if the user is for certificates or tokens only, and cannot get a password.
    pub no_password: bool,
    /// The names of its roles.
    pub roles: Vec<String>,
    /// Its tokens and its certificate grant.
    pub credentials: Vec<SavedCredential>,
    /// Its limits. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
}

/// A credential in a backup. It has either `token_hash` or `certificate`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SavedCredential {
    /// The preferred ID.
    pub id: u64,
    /// The preferred name.
    pub name: String,
    /// The SHA-256 hash of the token, in base64.
    pub token_hash: Option<String>,
    /// Name in the client certificate.
    pub certificate: Option<String>,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Rate and concurrency limits.
    pub limits: Limits,
}

/// The response of `POST /v1/restore/users`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserRestored {
    /// The user's ID in this cluster.
    pub id: u64,
}

/// An unfinished restore, and the body of `PUT /v1/restore`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// ID of the backup's cluster, a slash, and a hash of the restored users and roles.
    pub source: String,
    /// The revision to restore, in decimal.
    pub revision: String,
}

/// The response of `GET`, `PUT` and `DELETE /v1/restore`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreStatus {
    /// The unfinished restore, if any.
    pub restore: Option<Restore>,
    /// The number of restores that this cluster has finished.
    pub finished: u64,
    /// True if enabling authentication would lock out the client. Absent except for `GET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub anonymous: Option<bool>,
    /// The cluster's revision after the restore, in decimal. Absent except for `DELETE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_revision: Option<String>,
}
