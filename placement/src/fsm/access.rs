//! Access control: the replicated credentials and the authentication switch. Performs no I/O.
//!
//! Creating the first credential enables authentication for all requests. To prevent a lockout,
//! that credential must be a non-expiring admin, and the last non-expiring admin cannot be revoked
//! while authentication is required.

use holdfast_common::proto::access::{AccessRules, Credential, Permission};
use holdfast_common::security::acl::{TOKEN_BYTES, TOKEN_PREFIX};
use serde::{Deserialize, Serialize};

use super::rollback::MAX_SEEN_ID;

/// Maximum number of credentials. Routers receive all of them in one message.
pub const MAX_CREDENTIALS: usize = 1_000;

/// Maximum length of a credential name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// Maximum number of key prefixes per credential.
pub const MAX_PREFIXES: usize = 16;

/// Maximum length of a key prefix, in bytes.
pub const MAX_PREFIX_BYTES: usize = 512;

/// Replicated access control state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessControl {
    /// The rules that are sent to routers.
    pub rules: AccessRules,
    /// Last allocated credential ID. IDs are never reused.
    last_id: u64,
}

/// Reason for rejecting a change to the access rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AccessError {
    /// The name, or the token or certificate, belongs to an existing credential.
    #[error("credential {0} already exists: revoke it first or choose another name")]
    NameTaken(String),
    /// [`MAX_CREDENTIALS`] has been reached.
    #[error("limit of {MAX_CREDENTIALS} credentials reached: revoke some first")]
    TooMany,
    /// The credential failed validation.
    #[error("{0}")]
    Invalid(String),
    /// The change would leave the cluster without an admin.
    #[error(
        "authentication requires at least one non-expiring admin credential for all keys: create \
         one first, or disable authentication (PUT /v1/auth)"
    )]
    LastAdmin,
    /// No credential has this ID.
    #[error("credential {0} not found")]
    NotFound(u64),
}

impl AccessControl {
    /// Creates an empty state whose future IDs and rule versions are greater than `last`.
    pub(crate) fn starting_after(last: u64) -> Self {
        Self {
            last_id: last,
            ..Self::default()
        }
    }

    /// Adds a credential and returns its newly allocated ID. Repeating the command has no effect.
    ///
    /// # Errors
    /// See [`AccessError`].
    pub fn grant(&mut self, requested: &Credential) -> Result<u64, AccessError> {
        // A retried command finds the credential that it added.
        let credentials = &self.rules.credentials;
        if let Some(existing) = credentials
            .iter()
            .find(|existing| existing.authenticator == requested.authenticator)
        {
            let retried = Credential {
                id: existing.id,
                created_ms: existing.created_ms,
                ..requested.clone()
            };
            // Granting different rights to the same certificate must not be reported as a success.
            return if *existing == retried {
                Ok(existing.id)
            } else {
                Err(AccessError::NameTaken(existing.name.clone()))
            };
        }

        validate_credential(requested)?;
        let is_first = credentials.is_empty();
        if is_first && !is_permanent_admin(requested) {
            return Err(AccessError::LastAdmin);
        }

        let id = self.insert(Credential {
            id: 0,
            ..requested.clone()
        })?;
        self.rules.auth_required |= is_first;
        Ok(id)
    }

    /// Adds a credential from a backup and returns its ID. It keeps its name and ID if they are
    /// available. Never changes an existing credential or enables authentication, because either
    /// could lock out the admin who is restoring. Repeating the command has no effect.
    ///
    /// # Errors
    /// See [`AccessError`].
    pub fn restore(&mut self, saved: &Credential) -> Result<u64, AccessError> {
        let mut credentials = self.rules.credentials.iter();
        if let Some(existing) = credentials.find(|it| it.authenticator == saved.authenticator) {
            return Ok(existing.id);
        }
        validate_credential(saved)?;
        match self.insert(saved.clone()) {
            Err(AccessError::NameTaken(name)) => self.insert(Credential {
                name: format!("{name:.96}-restored-{}", saved.id),
                ..saved.clone()
            }),
            result => result,
        }
    }

    /// Adds a valid credential. Allocates a new ID unless its own exceeds all earlier ones.
    fn insert(&mut self, credential: Credential) -> Result<u64, AccessError> {
        let credentials = &mut self.rules.credentials;
        if credentials
            .iter()
            .any(|existing| existing.name == credential.name)
        {
            return Err(AccessError::NameTaken(credential.name));
        }
        if credentials.len() >= MAX_CREDENTIALS {
            return Err(AccessError::TooMany);
        }
        self.last_id = credential.id.min(MAX_SEEN_ID).max(self.last_id + 1);
        credentials.push(Credential {
            id: self.last_id,
            ..credential
        });
        // The version must exceed both the current one and any that routers received before the
        // state was lost: see `starting_after`.
        self.rules.version = self.last_id.max(self.rules.version + 1);
        Ok(self.last_id)
    }

    /// Removes a credential.
    ///
    /// # Errors
    /// See [`AccessError`].
    pub fn revoke(&mut self, id: u64) -> Result<(), AccessError> {
        let mut remaining = self.rules.credentials.clone();
        remaining.retain(|existing| existing.id != id);
        if remaining.len() == self.rules.credentials.len() {
            return Err(AccessError::NotFound(id));
        }
        if self.rules.auth_required && !remaining.iter().any(is_permanent_admin) {
            return Err(AccessError::LastAdmin);
        }
        self.rules.credentials = remaining;
        self.rules.version += 1;
        Ok(())
    }

    /// Enables or disables authentication.
    ///
    /// # Errors
    /// [`AccessError::LastAdmin`] when enabling it without a non-expiring admin.
    pub fn set_required(&mut self, required: bool) -> Result<(), AccessError> {
        if required && !self.rules.credentials.iter().any(is_permanent_admin) {
            return Err(AccessError::LastAdmin);
        }
        if self.rules.auth_required != required {
            self.rules.auth_required = required;
            self.rules.version += 1;
        }
        Ok(())
    }
}

fn is_permanent_admin(credential: &Credential) -> bool {
    credential.permission == Permission::Admin && credential.expires_ms.is_none()
}

fn validate_credential(requested: &Credential) -> Result<(), AccessError> {
    let invalid = |message: String| Err(AccessError::Invalid(message));
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let name = &requested.name;
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_name_byte) {
        return invalid(format!(
            "name must be 1 to {MAX_NAME_BYTES} letters, digits, dots, dashes or underscores"
        ));
    }

    // The audit log would redact such a name.
    if name
        .split_once(TOKEN_PREFIX)
        .is_some_and(|(_, rest)| rest.len() >= TOKEN_BYTES)
    {
        return invalid(format!(
            "name looks like a token: shorten it or remove {TOKEN_PREFIX:?}"
        ));
    }

    if requested.prefixes.len() > MAX_PREFIXES {
        return invalid(format!(
            "a credential can have at most {MAX_PREFIXES} prefixes"
        ));
    }
    if let Some(too_long) = requested
        .prefixes
        .iter()
        .find(|prefix| prefix.len() > MAX_PREFIX_BYTES)
    {
        let bytes = too_long.len();
        return invalid(format!(
            "prefix is too long: {bytes} bytes, maximum is {MAX_PREFIX_BYTES}"
        ));
    }

    if requested.permission == Permission::Admin && !requested.prefixes.is_empty() {
        return invalid("an admin credential cannot be restricted to prefixes".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::Authenticator;
    use proptest::prelude::*;

    use super::*;

    fn credential(name: &str, right: Permission) -> Credential {
        let mut hash = [0; 32];
        hash[..name.len()].copy_from_slice(name.as_bytes());
        Credential {
            id: 0,
            name: name.to_owned(),
            authenticator: Authenticator::Token(hash),
            permission: right,
            prefixes: Vec::new(),
            expires_ms: None,
            created_ms: 1,
            limits: Default::default(),
        }
    }

    #[test]
    fn first_credential_must_be_admin_and_enables_auth() {
        let mut access = AccessControl::default();
        let reader = credential("reader", Permission::ReadOnly);
        assert_eq!(access.grant(&reader), Err(AccessError::LastAdmin));
        let expiring = Credential {
            expires_ms: Some(9),
            ..credential("admin", Permission::Admin)
        };
        assert_eq!(access.grant(&expiring), Err(AccessError::LastAdmin));
        assert_eq!(access, AccessControl::default());
        assert_eq!(access.grant(&credential("admin", Permission::Admin)), Ok(1));
        assert!(access.rules.auth_required);
        assert_eq!(access.grant(&reader), Ok(2));
    }

    #[test]
    fn restore_keeps_existing_credentials_and_the_auth_switch() {
        let mut access = AccessControl::default();
        let reader = Credential {
            id: 5,
            ..credential("app", Permission::ReadOnly)
        };
        let namesake = Credential {
            id: 5,
            name: "app".to_owned(),
            ..credential("other", Permission::Admin)
        };
        for _ in 0..2 {
            assert_eq!(access.restore(&reader), Ok(5));
            assert_eq!(access.restore(&namesake), Ok(6));
        }
        assert_eq!(access.rules.credentials[0], reader);
        assert_eq!(access.rules.credentials[1].name, "app-restored-5");
        assert!(!access.rules.auth_required);
    }

    #[test]
    fn grant_is_idempotent() {
        let mut access = AccessControl::default();
        let admin = credential("admin", Permission::Admin);
        assert_eq!(access.grant(&admin), Ok(1));
        let before = access.clone();
        assert_eq!(access.grant(&admin), Ok(1));
        assert_eq!(access, before);
        let same_name = Credential {
            authenticator: Authenticator::Certificate("x".into()),
            ..admin
        };
        assert_eq!(
            access.grant(&same_name),
            Err(AccessError::NameTaken("admin".into()))
        );
    }

    #[test]
    fn certificate_rights_cannot_be_overwritten() {
        let mut access = AccessControl::default();
        access
            .grant(&credential("admin", Permission::Admin))
            .unwrap();
        let reader = Credential {
            authenticator: Authenticator::Certificate("app".into()),
            ..credential("app", Permission::ReadOnly)
        };
        assert_eq!(access.grant(&reader), Ok(2));
        let before = access.clone();
        assert_eq!(access.grant(&reader), Ok(2), "retry");
        let writer = Credential {
            permission: Permission::ReadWrite,
            ..reader
        };
        assert_eq!(
            access.grant(&writer),
            Err(AccessError::NameTaken("app".into()))
        );
        assert_eq!(access, before);
    }

    #[test]
    fn last_admin_cannot_be_revoked_while_auth_is_required() {
        let mut access = AccessControl::default();
        access
            .grant(&credential("admin", Permission::Admin))
            .unwrap();
        assert_eq!(access.revoke(1), Err(AccessError::LastAdmin));
        assert_eq!(access.revoke(7), Err(AccessError::NotFound(7)));
        access.set_required(false).unwrap();
        access.revoke(1).unwrap();
        assert!(!access.rules.auth_required, "authentication stays disabled");
        assert_eq!(access.set_required(true), Err(AccessError::LastAdmin));
        let id = access
            .grant(&credential("admin", Permission::Admin))
            .unwrap();
        assert_eq!(id, 2, "IDs are never reused");
        assert!(access.rules.auth_required);
    }

    #[test]
    fn invalid_credentials_are_rejected() {
        let mut access = AccessControl::default();
        let admin = credential("admin", Permission::Admin);
        for invalid in [
            Credential {
                name: String::new(),
                ..admin.clone()
            },
            Credential {
                name: "hf_name_that_the_audit_log_would_redact".into(),
                ..admin.clone()
            },
            Credential {
                name: "a b".into(),
                ..admin.clone()
            },
            Credential {
                prefixes: vec![b"p".to_vec()],
                ..admin.clone()
            },
            Credential {
                prefixes: vec![vec![0; 513]],
                permission: Permission::ReadOnly,
                ..admin.clone()
            },
            Credential {
                prefixes: vec![vec![]; 17],
                permission: Permission::ReadOnly,
                ..admin.clone()
            },
        ] {
            assert!(
                matches!(access.grant(&invalid), Err(AccessError::Invalid(_))),
                "{invalid:?}"
            );
        }
    }

    proptest! {
        /// After any sequence of commands, a cluster that requires authentication has a permanent
        /// admin.
        #[test]
        fn admin_lockout_is_impossible(
            steps in prop::collection::vec((0u8..4, 0u8..4, 0u64..6), 0..40),
        ) {
            let mut access = AccessControl::default();
            for (action, principal, id) in steps {
                let before = access.rules.version;
                let right = [
                    Permission::ReadOnly,
                    Permission::ReadWrite,
                    Permission::Admin,
                    Permission::Admin,
                ][usize::from(principal)];
                let name = format!("c{principal}");
                let result = match action {
                    0 | 1 => access.grant(&credential(&name, right)).map(drop),
                    2 => access.revoke(id),
                    _ => access.set_required(id % 2 == 0),
                };
                prop_assert!(result.is_ok() || access.rules.version == before);
                let has_admin = access.rules.credentials.iter().any(is_permanent_admin);
                prop_assert!(!access.rules.auth_required || has_admin);
            }
        }
    }
}
