//! Authentication and authorization, shared by routers and placement members. Performs no I/O.
//!
//! An [`AccessTable`] indexes the access rules published by the placement driver. A request is
//! mapped to a [`Principal`] once ([`AccessTable::authenticate`]). Each operation in it is then
//! checked ([`Principal::authorize`]) before anything is proposed, never during apply. A span is
//! within a prefix if both of its bounds are.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use super::tls::{CertIdentity, IdentityKind};
use crate::env::clock;
use crate::proto::access::{AccessRules, Authenticator, Credential, Permission};
use crate::telemetry::declare::LabelValue;
use crate::telemetry::process::{AccessDecision, METRICS};
use crate::types::key::Span;
use crate::types::principal::PrincipalId;
use crate::types::role::Role;

/// Prefix of every token, so that people and secret scanners can recognize one.
pub const TOKEN_PREFIX: &str = "hf_";

/// Number of random bytes in a token.
pub const TOKEN_BYTES: usize = 32;

/// Maximum length of a bearer token, in bytes.
const MAX_TOKEN_LEN: usize = 128;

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
    digest
        .iter()
        .take(8)
        .map(|byte| format!("{byte:02x}"))
        .collect()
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
    /// The `Authorization` header is not a bearer token.
    #[error("malformed Authorization header: expected `Bearer TOKEN`")]
    Malformed,
    /// The token is unknown or has been revoked.
    #[error("unknown token: it may be mistyped or revoked")]
    Unknown,
    /// The credential has expired.
    #[error("the credential has expired")]
    Expired,
    /// The client certificate has no permissions.
    #[error(
        "this certificate has no permissions: grant them with `holdfast token create --certificate \
         NAME`"
    )]
    NoGrant,
    /// The principal is authenticated but lacks permission for the operation.
    #[error("the credential does not allow this operation")]
    Forbidden,
}

impl AccessDenied {
    /// Returns true for an authentication failure (HTTP 401) and false for an authorization failure
    /// (403).
    pub fn is_unauthenticated(self) -> bool {
        self != Self::Forbidden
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
        Err(AccessDenied::Missing) => AccessDecision::Missing,
        Err(AccessDenied::Malformed) => AccessDecision::Malformed,
        Err(AccessDenied::Unknown) => AccessDecision::Unknown,
        Err(AccessDenied::Expired) => AccessDecision::Expired,
        Err(AccessDenied::NoGrant) => AccessDecision::NoGrant,
        Err(AccessDenied::Forbidden) => AccessDecision::Forbidden,
    }
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub enum Principal {
    /// A client without a credential, on a cluster that does not require one.
    Anonymous,
    /// The holder of a credential from the access rules.
    Credential(Arc<Credential>),
    /// The holder of an admin certificate.
    Admin(Arc<str>),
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
        let Self::Credential(credential) = self else {
            return Ok(());
        };
        let required_right = match action {
            AccessAction::Read => Permission::ReadOnly,
            AccessAction::Write => Permission::ReadWrite,
            AccessAction::Administer => Permission::Admin,
        };
        let in_scope = || {
            let prefixes = &credential.prefixes;
            prefixes.is_empty()
                || prefixes
                    .iter()
                    .any(|prefix| prefix_contains(prefix, target))
        };
        if credential.permission >= required_right && in_scope() {
            Ok(())
        } else {
            Err(AccessDenied::Forbidden)
        }
    }

    /// Returns the ID to which this principal's state and resources are charged.
    pub fn id(&self) -> PrincipalId {
        match self {
            Self::Anonymous => PrincipalId::Anonymous,
            Self::Credential(credential) => match credential.permission {
                Permission::Admin => PrincipalId::Admin(credential.id),
                Permission::ReadOnly | Permission::ReadWrite => PrincipalId::Tenant(credential.id),
            },
            // An admin certificate has no credential ID. A renewal keeps its name.
            Self::Admin(name) => {
                let digest = Sha256::digest(name.as_bytes());
                PrincipalId::Admin(u64::from_be_bytes(std::array::from_fn(|i| digest[i])))
            }
        }
    }

    /// Returns the principal's credential, if it has one.
    pub fn credential(&self) -> Option<&Arc<Credential>> {
        match self {
            Self::Credential(credential) => Some(credential),
            Self::Anonymous | Self::Admin(_) => None,
        }
    }
}

/// Formats the principal for logs as `token:NAME`, `certificate:NAME`, `operator:NAME` or `anyone`.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anyone"),
            Self::Admin(name) => write!(f, "operator:{name}"),
            Self::Credential(credential) => match &credential.authenticator {
                Authenticator::Token(_) => write!(f, "token:{}", credential.name),
                Authenticator::Certificate(_) => write!(f, "certificate:{}", credential.name),
            },
        }
    }
}

fn prefix_contains(prefix: &[u8], target: AccessTarget<'_>) -> bool {
    match target {
        AccessTarget::Key(key) => key.starts_with(prefix),
        AccessTarget::Span(span) => Span::prefix(prefix.to_vec()).covers(span),
        AccessTarget::Cluster => false,
    }
}

/// Access rules, indexed by token hash and by certificate name.
#[derive(Debug, Default)]
pub struct AccessTable {
    required: bool,
    by_token: HashMap<[u8; 32], Arc<Credential>>,
    by_certificate: HashMap<String, Arc<Credential>>,
}

impl AccessTable {
    /// Builds the table from `rules`. If `required` is true, a credential is required regardless of
    /// the rules.
    pub fn new(rules: &AccessRules, required: bool) -> Self {
        let mut table = Self {
            required: required || rules.auth_required,
            ..Self::default()
        };
        for credential in &rules.credentials {
            let credential = Arc::new(credential.clone());
            match &credential.authenticator {
                Authenticator::Token(hash) => table.by_token.insert(*hash, credential.clone()),
                Authenticator::Certificate(name) => table
                    .by_certificate
                    .insert(name.clone(), credential.clone()),
            };
        }
        table
    }

    /// Returns true if requests without a credential are rejected.
    pub fn is_required(&self) -> bool {
        self.required
    }

    /// Authenticates a request from its `Authorization` header and the connection's client
    /// certificate.
    ///
    /// The header takes precedence over the certificate, and must be valid even if no credential is
    /// required. The certificate of a store, router or placement member does not authenticate a
    /// client.
    ///
    /// # Errors
    /// Returns the reason for rejecting the request.
    pub fn authenticate(
        &self,
        authorization: Option<&str>,
        identity: Option<&CertIdentity>,
        now_ms: u64,
    ) -> Result<Principal, AccessDenied> {
        if let Some(header) = authorization {
            let token = parse_bearer(header).ok_or(AccessDenied::Malformed)?;
            let credential = self
                .by_token
                .get(&hash_token(token))
                .ok_or(AccessDenied::Unknown)?;
            return check_expiry(credential, now_ms);
        }
        match identity.map(|identity| (identity.kind, &identity.name)) {
            Some((IdentityKind::Node(Role::Admin), name)) => {
                Ok(Principal::Admin(name.as_str().into()))
            }
            Some((IdentityKind::Client | IdentityKind::External, name)) => {
                match self.by_certificate.get(name) {
                    Some(credential) => check_expiry(credential, now_ms),
                    None if self.required => Err(AccessDenied::NoGrant),
                    None => Ok(Principal::Anonymous),
                }
            }
            _ if self.required => Err(AccessDenied::Missing),
            _ => Ok(Principal::Anonymous),
        }
    }

    /// Checks that a previously authenticated principal is still valid. Long-running requests call
    /// this repeatedly.
    ///
    /// # Errors
    /// Fails if the credential was revoked or has expired, or if a credential is now required.
    pub fn revalidate(&self, principal: &Principal, now_ms: u64) -> Result<(), AccessDenied> {
        match principal {
            Principal::Admin(_) => Ok(()),
            Principal::Anonymous if self.required => Err(AccessDenied::Missing),
            Principal::Anonymous => Ok(()),
            Principal::Credential(credential) => {
                let stored = match &credential.authenticator {
                    Authenticator::Token(hash) => self.by_token.get(hash),
                    Authenticator::Certificate(name) => self.by_certificate.get(name),
                };
                let matching = stored.filter(|stored| stored.id == credential.id);
                check_expiry(matching.ok_or(AccessDenied::Unknown)?, now_ms).map(drop)
            }
        }
    }
}

fn check_expiry(credential: &Arc<Credential>, now_ms: u64) -> Result<Principal, AccessDenied> {
    if credential
        .expires_ms
        .is_some_and(|expires_ms| expires_ms <= now_ms)
    {
        Err(AccessDenied::Expired)
    } else {
        Ok(Principal::Credential(credential.clone()))
    }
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
    use crate::types::ids::ClusterId;

    fn credential(
        id: u64,
        proof: Authenticator,
        right: Permission,
        prefixes: &[&str],
    ) -> Credential {
        Credential {
            id,
            name: format!("c{id}"),
            authenticator: proof,
            permission: right,
            prefixes: prefixes
                .iter()
                .map(|prefix| prefix.as_bytes().to_vec())
                .collect(),
            expires_ms: None,
            created_ms: 0,
            limits: Default::default(),
        }
    }

    fn principal_with(right: Permission, prefixes: &[&str]) -> Principal {
        let proof = Authenticator::Token([0; 32]);
        Principal::Credential(Arc::new(credential(1, proof, right, prefixes)))
    }

    fn client_identity(name: &str) -> CertIdentity {
        CertIdentity::new(ClusterId(7), IdentityKind::Client, name).expect("valid identity")
    }

    const RIGHTS: [Permission; 3] = [
        Permission::ReadOnly,
        Permission::ReadWrite,
        Permission::Admin,
    ];
    const ACTIONS: [AccessAction; 3] = [
        AccessAction::Read,
        AccessAction::Write,
        AccessAction::Administer,
    ];

    /// Reference model of which rights allow which actions.
    fn oracle(right: Permission, action: AccessAction) -> bool {
        matches!(
            (right, action),
            (Permission::Admin, _)
                | (_, AccessAction::Read)
                | (Permission::ReadWrite, AccessAction::Write)
        )
    }

    proptest! {
        #[test]
        fn key_access_matches_prefix_list(
            right in 0usize..3, action in 0usize..3,
            prefixes in prop::collection::vec("[ab]{0,3}", 0..4), key in "[abc]{1,5}",
        ) {
            let list: Vec<&str> = prefixes.iter().map(String::as_str).collect();
            let expected = oracle(RIGHTS[right], ACTIONS[action])
                && (list.is_empty() || list.iter().any(|prefix| key.starts_with(prefix)));
            let result = principal_with(RIGHTS[right], &list)
                .authorize(ACTIONS[action], AccessTarget::Key(key.as_bytes()));
            prop_assert_eq!(result.is_ok(), expected);
        }

        /// An allowed span contains no forbidden key. Checks all short keys exhaustively.
        #[test]
        fn span_is_allowed_only_if_all_its_keys_are(
            prefix in "[ab]{0,2}", start in "[abc]{0,3}", end in "[abc]{0,3}",
        ) {
            let Ok(span) = Span::new(start, end) else {
                return Ok(());
            };
            let principal = principal_with(Permission::ReadOnly, &[&prefix]);
            let permitted = principal
                .authorize(AccessAction::Read, AccessTarget::Span(&span))
                .is_ok();
            let alphabet = [b'a', b'b', b'c', 0xff];
            let mut keys: Vec<Vec<u8>> = vec![vec![]];
            for _ in 0..4 {
                let longer: Vec<Vec<u8>> = keys
                    .iter()
                    .flat_map(|key| {
                        alphabet
                            .iter()
                            .map(move |byte| [&key[..], &[*byte]].concat())
                    })
                    .collect();
                keys.extend(longer);
            }
            keys.retain(|key| !key.is_empty() && span.contains(key));
            let all_in_prefix = keys.iter().all(|key| key.starts_with(prefix.as_bytes()));
            if permitted {
                prop_assert!(all_in_prefix);
            }
        }

        #[test]
        fn arbitrary_headers_are_rejected_without_panic(header in ".{0,200}") {
            let rules = AccessRules {
                auth_required: true,
                ..AccessRules::default()
            };
            prop_assert!(
                AccessTable::new(&rules, false)
                    .authenticate(Some(&header), None, 0)
                    .is_err()
            );
        }
    }

    #[test]
    fn prefix_grant_covers_exactly_the_prefix() {
        let principal = principal_with(Permission::ReadWrite, &["users/"]);
        let permits = |span: Span| {
            principal
                .authorize(AccessAction::Write, AccessTarget::Span(&span))
                .is_ok()
        };
        let span = |start: &str, end: &str| {
            Span::new(start.to_owned(), end.to_owned()).expect("valid span")
        };
        assert!(permits(Span::prefix("users/")));
        assert!(permits(Span::prefix("users/7/")));
        assert!(permits(span("users/a", "users/b")));
        assert!(
            !permits(Span::prefix("users")),
            "the span has keys outside the prefix"
        );
        assert!(!permits(span("users/a", "")), "the span is unbounded");
        assert!(!permits(span("users/a", "userz")));
        assert!(!permits(Span::everything()));
        assert_eq!(
            principal.authorize(AccessAction::Administer, AccessTarget::Cluster),
            Err(AccessDenied::Forbidden)
        );
    }

    #[test]
    fn authenticates_tokens_and_certificates() {
        let token = "hf_secret";
        let rules = AccessRules {
            version: 1,
            auth_required: true,
            credentials: vec![
                credential(
                    1,
                    Authenticator::Token(hash_token(token)),
                    Permission::Admin,
                    &[],
                ),
                Credential {
                    expires_ms: Some(100),
                    ..credential(
                        2,
                        Authenticator::Token(hash_token("hf_old")),
                        Permission::Admin,
                        &[],
                    )
                },
                credential(
                    3,
                    Authenticator::Certificate("app".into()),
                    Permission::ReadOnly,
                    &[],
                ),
            ],
        };
        let table = AccessTable::new(&rules, false);
        let authenticate = |header: Option<&str>, identity: Option<&CertIdentity>| {
            table
                .authenticate(header, identity, 100)
                .map(|principal| principal.to_string())
        };
        assert_eq!(authenticate(None, None), Err(AccessDenied::Missing));
        assert_eq!(
            authenticate(Some("Bearer hf_secret"), None),
            Ok("token:c1".into())
        );
        assert_eq!(
            authenticate(Some("bearer  hf_secret"), None),
            Ok("token:c1".into())
        );
        assert_eq!(
            authenticate(Some("Basic hf_secret"), None),
            Err(AccessDenied::Malformed)
        );
        assert_eq!(
            authenticate(Some("Bearer hf_secre"), None),
            Err(AccessDenied::Unknown)
        );
        assert_eq!(
            authenticate(Some("Bearer hf_old"), None),
            Err(AccessDenied::Expired)
        );
        assert_eq!(
            authenticate(None, Some(&client_identity("app"))),
            Ok("certificate:c3".into())
        );
        assert_eq!(
            authenticate(None, Some(&client_identity("other"))),
            Err(AccessDenied::NoGrant)
        );
        assert_eq!(
            authenticate(Some("Bearer bad"), Some(&client_identity("app"))),
            Err(AccessDenied::Unknown),
            "a valid certificate must not override an invalid token"
        );
        let node = |role| {
            CertIdentity::new(ClusterId(7), IdentityKind::Node(role), "n").expect("valid identity")
        };
        assert_eq!(
            authenticate(None, Some(&node(Role::Admin))),
            Ok("operator:n".into())
        );
        assert_eq!(
            authenticate(None, Some(&node(Role::Placement))),
            Err(AccessDenied::Missing)
        );
    }

    #[test]
    fn revoked_credential_fails_revalidation() {
        let rules = AccessRules {
            auth_required: true,
            credentials: vec![credential(
                1,
                Authenticator::Token(hash_token("t")),
                Permission::Admin,
                &[],
            )],
            ..AccessRules::default()
        };
        let table = AccessTable::new(&rules, false);
        let principal = table
            .authenticate(Some("Bearer t"), None, 0)
            .expect("authenticate");
        assert_eq!(table.revalidate(&principal, 0), Ok(()));
        let mut renewed = rules.clone();
        renewed.credentials[0].id = 2;
        assert_eq!(
            AccessTable::new(&renewed, false).revalidate(&principal, 0),
            Err(AccessDenied::Unknown)
        );
        let no_credentials = AccessRules {
            credentials: Vec::new(),
            ..rules
        };
        assert_eq!(
            AccessTable::new(&no_credentials, false).revalidate(&principal, 0),
            Err(AccessDenied::Unknown)
        );
    }

    #[test]
    fn open_cluster_allows_anonymous_but_rejects_bad_tokens() {
        let open = AccessTable::new(&AccessRules::default(), false);
        assert!(matches!(
            open.authenticate(None, None, 0),
            Ok(Principal::Anonymous)
        ));
        assert_eq!(
            open.authenticate(Some("Bearer x"), None, 0).err(),
            Some(AccessDenied::Unknown)
        );
        let closed = AccessTable::new(&AccessRules::default(), true);
        assert_eq!(
            closed.authenticate(None, None, 0).err(),
            Some(AccessDenied::Missing)
        );
        assert_eq!(
            closed.revalidate(&Principal::Anonymous, 0),
            Err(AccessDenied::Missing)
        );
    }

    #[test]
    fn debug_output_hides_the_token_hash() {
        let debug_output = format!("{:?}", principal_with(Permission::Admin, &[]));
        assert!(!debug_output.contains('0'), "{debug_output}");
    }
}
