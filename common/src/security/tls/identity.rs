//! The identity in a certificate. Performs no I/O.
//!
//! Every Holdfast certificate has exactly one subject alternative name (SAN) that is a URI of the
//! form
//!
//! ```text
//! holdfast://<cluster id>/<role>/<name>
//! ```
//!
//! A valid certificate of the cluster's CA is identified by this URI alone. Host names in the
//! certificate are for browsers and other HTTP clients that connect by name.

use std::fmt;
use std::str::FromStr;

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::types::ids::ClusterId;
use crate::types::role::Role;

/// Maximum length of a name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

const SCHEME: &str = "holdfast://";

/// The kind of entity that a certificate identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IdentityKind {
    /// A cluster process with this role.
    Node(Role),
    /// A server, which has the roles of a placement member, a store and a router.
    Server,
    /// An HTTP client. It has the permissions granted to its name.
    Client,
    /// A router's client with a certificate from an explicit client CA. The name is its common
    /// name, and can be empty. No URI parses as this kind.
    External,
}

impl IdentityKind {
    /// Returns true if the holder may act in `role`.
    pub fn has_role(self, role: Role) -> bool {
        self == Self::Node(role) || (self == Self::Server && role != Role::Admin)
    }

    /// Returns true for a process of the cluster, as opposed to an administrator or a client.
    pub fn is_process(self) -> bool {
        matches!(self, Self::Node(_) | Self::Server) && !self.has_role(Role::Admin)
    }

    /// Returns the role segment of the URI.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node(role) => role.into(),
            Self::Server => "server",
            Self::Client => "client",
            Self::External => "external",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "server" => Some(Self::Server),
            "client" => Some(Self::Client),
            role => role.parse().ok().map(Self::Node),
        }
    }
}

/// Returns true if `name` is valid in a certificate: 1 to [`MAX_NAME_BYTES`] ASCII letters, digits,
/// dots, dashes and underscores.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// The identity in a certificate. Its name satisfies [`is_valid_name`], unless it is the common
/// name of a certificate from the client CA.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CertIdentity {
    /// The cluster ID; never [`ClusterId::NONE`].
    pub cluster: ClusterId,
    /// The process role, or HTTP client.
    pub kind: IdentityKind,
    /// The name of the process or client.
    pub name: String,
}

/// A missing, invalid or mismatched certificate identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The peer presented no certificate.
    #[error("no certificate was presented")]
    Missing,
    /// The certificate cannot be parsed.
    #[error("the certificate is malformed")]
    Malformed,
    /// The certificate has no Holdfast URI.
    #[error("the certificate has no {SCHEME} name: create it with `holdfast cert`")]
    NoIdentity,
    /// The certificate has more than one Holdfast URI.
    #[error("the certificate has more than one {SCHEME} name")]
    Ambiguous,
    /// The URI is invalid.
    #[error(
        "invalid identity {0:?}: expected {SCHEME}<cluster \
         id>/<server|placement|store|router|admin|client>/<name>"
    )]
    Name(String),
    /// The certificate is for another cluster.
    #[error(
        "the certificate belongs to cluster {theirs}, but this process belongs to cluster {ours}"
    )]
    Cluster {
        /// This process's cluster.
        ours: ClusterId,
        /// The certificate's cluster.
        theirs: ClusterId,
    },
    /// The certificate does not match the claimed identity, or is not allowed for this use.
    #[error("the certificate of {identity} cannot be used as {used_as}")]
    Mismatch {
        /// The identity in the certificate.
        identity: CertIdentity,
        /// A description of the attempted use.
        used_as: String,
    },
}

impl CertIdentity {
    /// Creates an identity.
    ///
    /// # Errors
    /// Returns [`Error::Name`] if the cluster ID is unset or the name is invalid.
    pub fn new(cluster: ClusterId, kind: IdentityKind, name: &str) -> Result<Self, Error> {
        let identity = Self {
            cluster,
            kind,
            name: name.to_owned(),
        };
        if cluster.is_some() && is_valid_name(name) {
            Ok(identity)
        } else {
            Err(Error::Name(identity.to_string()))
        }
    }

    /// Extracts the identity from a DER-encoded certificate.
    ///
    /// # Errors
    /// Fails unless the certificate is well formed and has exactly one Holdfast URI, which must be
    /// valid.
    pub fn from_certificate(der: &[u8]) -> Result<Self, Error> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|_| Error::Malformed)?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|_| Error::Malformed)?
            .map_or(&[][..], |names| &names.value.general_names);
        let mut uris = names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
            _ => None,
        });
        let uri = uris.next().ok_or(Error::NoIdentity)?;
        if uris.next().is_some() {
            return Err(Error::Ambiguous);
        }
        uri.parse()
    }

    /// Checks that this identity belongs to the trust domain of cluster `ours`. That is the low
    /// half of a cluster ID, which stays the same if a cluster is created again with its old
    /// certificates.
    ///
    /// # Errors
    /// Returns [`Error::Cluster`] if it does not.
    pub fn check_cluster(&self, ours: ClusterId) -> Result<(), Error> {
        if self.cluster.shares_trust_domain(ours) {
            Ok(())
        } else {
            Err(Error::Cluster {
                ours,
                theirs: self.cluster,
            })
        }
    }

    /// Checks that this identity matches the role, name and cluster that a peer claims. An unset
    /// `cluster` is not checked.
    ///
    /// # Errors
    /// Returns [`Error::Mismatch`] or [`Error::Cluster`].
    pub fn check_claim(&self, role: Role, name: &str, cluster: ClusterId) -> Result<(), Error> {
        if !self.kind.has_role(role) || self.name != name {
            return Err(Error::Mismatch {
                identity: self.clone(),
                used_as: format!("{} {name:?}", IdentityKind::Node(role).as_str()),
            });
        }
        if cluster.is_some() {
            self.check_cluster(cluster)?;
        }
        Ok(())
    }
}

impl fmt::Display for CertIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{SCHEME}{}/{}/{}",
            self.cluster,
            self.kind.as_str(),
            self.name
        )
    }
}

impl FromStr for CertIdentity {
    type Err = Error;

    fn from_str(uri: &str) -> Result<Self, Error> {
        let invalid = || Error::Name(uri.to_owned());
        let parts = uri.strip_prefix(SCHEME).ok_or_else(invalid)?;
        let (cluster, rest) = parts.split_once('/').ok_or_else(invalid)?;
        let (kind, name) = rest.split_once('/').ok_or_else(invalid)?;
        let cluster = cluster.parse().map(ClusterId).map_err(|_| invalid())?;
        let identity = Self::new(
            cluster,
            IdentityKind::parse(kind).ok_or_else(invalid)?,
            name,
        )?;
        // Accept only the canonical form: `+7` and `007` also parse as numbers.
        if identity.to_string() == uri {
            Ok(identity)
        } else {
            Err(invalid())
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KINDS: [IdentityKind; 5] = [
        IdentityKind::Node(Role::Placement),
        IdentityKind::Node(Role::Store),
        IdentityKind::Node(Role::Router),
        IdentityKind::Node(Role::Admin),
        IdentityKind::Client,
    ];

    proptest! {
        #[test]
        fn identity_round_trips(
            cluster in 1u64..,
            kind in 0usize..5,
            name in "[a-zA-Z0-9._-]{1,128}",
        ) {
            let identity =
                CertIdentity::new(ClusterId(cluster), KINDS[kind], &name).expect("valid identity");
            prop_assert_eq!(identity.to_string().parse(), Ok(identity));
        }

        #[test]
        fn arbitrary_certificates_never_panic(der: Vec<u8>) {
            let _ = CertIdentity::from_certificate(&der);
        }

        #[test]
        fn only_canonical_uris_parse(uri in "holdfast://[+0-9]{0,5}/?[a-z]{0,9}/?.{0,5}") {
            if let Ok(identity) = uri.parse::<CertIdentity>() {
                prop_assert_eq!(identity.to_string(), uri);
            }
        }
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for uri in [
            "holdfast://0/store/a",
            "holdfast://7/store/",
            "holdfast://7/king/a",
            "holdfast://7/external/a",
            "holdfast://7/store/a/b",
            "holdfast://07/store/a",
            "holdfast://+7/store/a",
            "https://7/store/a",
        ] {
            assert_eq!(
                uri.parse::<CertIdentity>(),
                Err(Error::Name(uri.to_owned()))
            );
        }
    }

    #[test]
    fn claim_must_match_the_certificate() {
        let store = CertIdentity::new(ClusterId(7), IdentityKind::Node(Role::Store), "s1")
            .expect("valid identity");
        assert_eq!(store.check_claim(Role::Store, "s1", ClusterId(7)), Ok(()));
        assert_eq!(
            store.check_claim(Role::Store, "s1", ClusterId::NONE),
            Ok(())
        );
        assert!(
            store
                .check_claim(Role::Placement, "s1", ClusterId(7))
                .is_err()
        );
        assert!(store.check_claim(Role::Store, "s2", ClusterId(7)).is_err());
        assert!(store.check_claim(Role::Store, "s1", ClusterId(8)).is_err());
        let client =
            CertIdentity::new(ClusterId(7), IdentityKind::Client, "s1").expect("valid identity");
        assert!(client.check_claim(Role::Store, "s1", ClusterId(7)).is_err());
    }

    #[test]
    fn server_has_every_role_but_admin() {
        let server: CertIdentity = "holdfast://7/server/a".parse().expect("valid identity");
        let may_claim = |role, name| server.check_claim(role, name, ClusterId(7)).is_ok();
        for role in [Role::Placement, Role::Store, Role::Router] {
            assert!(may_claim(role, "a") && !may_claim(role, "b"));
        }
        assert!(!may_claim(Role::Admin, "a"));
    }
}
