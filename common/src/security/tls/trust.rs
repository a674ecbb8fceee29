//! Verification of a certificate chain against one CA file.
//!
//! webpki builds and verifies the chain. It sees a certificate in the CA file only as a *trust
//! anchor*, which has a name and a key but no dates. So this module checks the dates and the
//! revocation of each certificate itself. It also accepts two kinds of client certificate that etcd
//! accepts and webpki does not.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, Side};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{X509Certificate, X509Version};

use super::chain::{check_dates, describe, not_after, parse};
use super::files::{Error, invalid_file, read_chain};
use super::revocation::RevokedSet;

/// The reason why a certificate is not accepted.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Rejection {
    /// Determines the TLS alert that the peer receives.
    pub(super) alert: CertificateError,
    reason: String,
}

impl From<String> for Rejection {
    fn from(reason: String) -> Self {
        let alert = CertificateError::BadEncoding;
        Self { alert, reason }
    }
}

/// The certificates in a CA file.
#[derive(Clone, Debug)]
pub(super) struct Roots {
    pub(super) file: PathBuf,
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// In the order of `certificates`.
    pub(super) anchors: Vec<TrustAnchor<'static>>,
}

/// The certificates that connect a verified certificate to a CA file.
#[derive(Clone, Debug)]
pub(super) struct TrustPath {
    /// Starts with the direct issuer, and ends with a certificate in the CA file.
    pub(super) issuers: Vec<CertificateDer<'static>>,
    /// Earliest expiry time of the certificate and its issuers, in seconds since the Unix epoch.
    pub(super) not_after: i64,
}

impl TrustPath {
    /// Returns the subject and the issuer of each CA that is not in the CA file.
    pub(super) fn intermediate_names(&self) -> Vec<[Vec<u8>; 2]> {
        let intermediates = self.issuers.iter().rev().skip(1);
        Vec::from_iter(
            intermediates
                .flat_map(|der| parse(der))
                .map(|it| names(&it)),
        )
    }
}

/// Returns the encoded subject and issuer.
pub(super) fn names(certificate: &X509Certificate<'_>) -> [Vec<u8>; 2] {
    [certificate.subject(), certificate.issuer()].map(|name| name.as_raw().to_vec())
}

impl Roots {
    pub(super) fn read(file: &Path) -> Result<Self, Error> {
        let certificates = read_chain(file)?;
        let mut anchors = Vec::new();
        for der in &certificates {
            parse(der).map_err(|reason| invalid_file(file, reason))?;
            let anchor = webpki::anchor_from_trusted_cert(der);
            anchors.push(anchor.map_err(|it| invalid_file(file, it))?.to_owned());
        }
        Ok(Self {
            file: file.to_owned(),
            certificates,
            anchors,
        })
    }

    /// Returns true if a CA in the file has the key of `certificate`.
    pub(super) fn has_key_of(&self, certificate: &CertificateDer<'_>) -> bool {
        let mut keys = self.anchors.iter().map(|it| &it.subject_public_key_info);
        webpki::anchor_from_trusted_cert(certificate)
            .is_ok_and(|other| keys.any(|key| key[..] == other.subject_public_key_info[..]))
    }

    /// Verifies the chain of a peer on `side` at `now`, in seconds since the Unix epoch. No
    /// certificate on the path, including the one in the CA file, may be expired or revoked.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        side: Side,
        revoked: &[RevokedSet<'_>],
        now: i64,
    ) -> Result<TrustPath, Rejection> {
        let (der, rest) = chain.split_first().ok_or("no certificate".to_owned())?;
        let leaf = parse(der)?;
        let check = |der: &CertificateDer<'_>| check_status(der, revoked, now);
        let leaf_not_after = check(der)?;

        // Completes a path with the certificate in the CA file that `anchor` stands for. Returns
        // `None` if any issuer is expired or revoked. The file can hold both an expired CA
        // certificate and its renewal, which have the same anchor, so choose one that is valid.
        let complete = |mut issuers: Vec<CertificateDer<'static>>, anchor: &TrustAnchor<'_>| {
            let mut roots = self.anchors.iter().zip(&self.certificates);
            let (_, root) = roots.find(|(it, der)| *it == anchor && check(der).is_ok())?;
            issuers.push(root.clone());
            let mut expiries = issuers.iter().map(|der| check(der).ok());
            let not_after = expiries.try_fold(leaf_not_after, |min, it| Some(min.min(it?)))?;
            Some(TrustPath { issuers, not_after })
        };

        // webpki calls this for each path that it finds, and tries another one after an error.
        // `CertRevoked` also stands for an expired issuer. The exact reason is determined below.
        let complete_path = |path: &VerifiedPath<'_>| {
            let issuers = path.intermediate_certificates();
            let issuers = issuers.map(|it| it.der().into_owned()).collect();
            complete(issuers, path.anchor()).ok_or(webpki::Error::CertRevoked)
        };

        let result = EndEntityCert::try_from(der).and_then(|leaf| {
            let usage = match side {
                Side::Client => KeyUsage::client_auth(),
                Side::Server => KeyUsage::server_auth(),
            };
            complete_path(&leaf.verify_for_usage(
                ALL_VERIFICATION_ALGS,
                &self.anchors,
                rest,
                UnixTime::since_unix_epoch(Duration::from_secs(now.unsigned_abs())),
                usage,
                None,
                Some(&|path| complete_path(path).map(drop)),
            )?)
        });

        // If webpki rejects a client's certificate, it may be one of the kinds that only etcd
        // accepts.
        let result = result.or_else(|error| {
            let issuer = (side == Side::Client).then(|| self.legacy_issuer(&leaf));
            let path = issuer.flatten().and_then(|it| complete(Vec::new(), it));
            path.ok_or(error)
        });

        // webpki's errors do not say which certificate is at fault. So report an expired or revoked
        // issuer if there is one, and otherwise explain the error.
        result.map_err(|error| {
            let presented = Vec::from_iter(chain.iter().flat_map(|der| parse(der)));
            let is_issuer =
                |ca: X509Certificate<'_>| presented.iter().any(|it| it.issuer() == ca.subject());
            let cas = rest.iter().chain(&self.certificates);
            let mut issuers = cas.filter(|der| parse(der).is_ok_and(is_issuer));
            let invalid_issuer = issuers.find_map(|der| check(der).err());
            invalid_issuer.unwrap_or_else(|| self.explain(&leaf, side, &error))
        })
    }

    /// Returns the CA in the file that signed a client certificate of version 1, or one that is
    /// marked as a CA. OpenSSL creates both by default and etcd accepts them, but webpki does not.
    fn legacy_issuer(&self, leaf: &X509Certificate<'_>) -> Option<&TrustAnchor<'static>> {
        // webpki has not checked this certificate, so do that here. It must allow client
        // authentication, have no unknown critical extension, and not be signed with SHA-1.
        let mut extensions = leaf.iter_extensions();
        let is_for_clients = extensions.all(|extension| match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usage) => usage.client_auth,
            ParsedExtension::BasicConstraints(_) | ParsedExtension::KeyUsage(_) => true,
            ParsedExtension::ParseError { .. } => false,
            _ => !extension.critical,
        });
        let algorithm = &leaf.signature_algorithm.algorithm;
        let is_weak = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(algorithm);
        let is_legacy = leaf.version() == X509Version::V1 || leaf.is_ca();
        if !is_legacy || !is_for_clients || is_weak {
            return None;
        }

        // Name constraints are not evaluated here, so a CA that has any does not count.
        let has_signed = |ca: X509Certificate<'_>| {
            ca.subject() == leaf.issuer() && leaf.verify_signature(Some(ca.public_key())).is_ok()
        };
        let mut roots = self.anchors.iter().zip(&self.certificates);
        let root = roots
            .find(|(it, der)| it.name_constraints.is_none() && parse(der).is_ok_and(has_signed));
        root.map(|(anchor, _)| anchor)
    }

    /// Converts an error of webpki into a TLS alert and a message that says what to change.
    fn explain(&self, leaf: &X509Certificate<'_>, side: Side, error: &webpki::Error) -> Rejection {
        use webpki::Error as E;
        let file = self.file.display();
        let (alert, reason) = match error {
            E::UnknownIssuer | E::InvalidSignatureForPublicKey => (
                CertificateError::UnknownIssuer,
                format!(
                    "has no chain to a CA in {file}: append its intermediate certificates, or \
                    add its CA"
                ),
            ),
            E::RequiredEkuNotFoundContext(_) => (
                CertificateError::InvalidPurpose,
                match side {
                    Side::Client => "lacks the extended key usage clientAuth".to_owned(),
                    Side::Server => "lacks the extended key usage serverAuth".to_owned(),
                },
            ),
            E::UnsupportedCertVersion | E::CaUsedAsEndEntity => (
                CertificateError::UnknownIssuer,
                format!(
                    "has version 1 or is marked as a CA: it must be a client certificate \
                    without SHA-1 whose direct issuer is in {file}"
                ),
            ),
            E::UnsupportedSignatureAlgorithmContext(_)
            | E::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => (
                CertificateError::BadSignature,
                "has an unsupported signature in its chain: use RSA with SHA-2, Ed25519, or P-256 \
                 or P-384 with SHA-256 or SHA-384"
                    .to_owned(),
            ),
            _ => (
                CertificateError::BadEncoding,
                format!("is invalid: {error}"),
            ),
        };
        let reason = format!("{} {reason}", describe(leaf));
        Rejection { alert, reason }
    }
}

/// Returns the expiry time of a certificate that is valid at `now` and not revoked.
fn check_status(der: &[u8], revoked: &[RevokedSet<'_>], now: i64) -> Result<i64, Rejection> {
    let certificate = parse(der)?;
    check_dates(&certificate, now).map_err(|reason| Rejection {
        alert: CertificateError::Expired,
        reason,
    })?;
    if revoked.iter().any(|set| set.contains(&certificate)) {
        return Err(Rejection {
            alert: CertificateError::Revoked,
            reason: format!("{} is revoked", describe(&certificate)),
        });
    }
    Ok(not_after(&certificate))
}
