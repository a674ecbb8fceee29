//! The certificate chain and the key that a process presents.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use x509_parser::asn1_rs::{BmpString, Tag};
use x509_parser::prelude::{FromDer, X509Certificate, X509Error};

use super::files::{Error, invalid_file, read_chain, read_key};

/// A private key and its certificates.
#[derive(Clone, Debug)]
pub(super) struct OwnChain {
    /// The key's certificate comes first, followed by its issuers in order.
    pub(super) key: Arc<CertifiedKey>,
    /// Earliest expiry time in the chain, with its root, in seconds since the Unix epoch.
    pub(super) not_after: i64,
    /// The names of the issuers in the chain, starting with that of the key's certificate.
    known_issuers: Vec<String>,
    /// The name of the issuer whose certificate was not found, unless the chain ends in a root.
    unknown_issuer: Option<String>,
}

impl OwnChain {
    /// Reads certificates in any order, and completes their chain from `cas`. Fails unless the
    /// chain matches the key and is valid for a server at `now`.
    pub(super) fn read(
        (cert_file, key_file): (&Path, &Path),
        cas: &[CertificateDer<'_>],
        now: i64,
    ) -> Result<Self, Error> {
        let invalid = |reason: String| invalid_file(cert_file, reason);
        let file = read_chain(cert_file)?;
        let key = any_supported_type(&read_key(key_file)?).map_err(|_| {
            let supported = "use RSA with 2,048 to 4,096 bits, P-256, P-384 or Ed25519";
            invalid_file(key_file, format!("unsupported key: {supported}"))
        })?;
        let pool = file.iter().map(|der| parse(der));
        let pool = pool.chain(cas.iter().map(|der| parse(der)));
        let pool = pool.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let in_file = &pool[..file.len()];

        // A file can hold both an expired certificate and its renewal.
        let preference = |it: &&X509Certificate<'_>| (check_dates(it, now).is_ok(), not_after(it));
        let public_key = key.public_key();
        let leaves = in_file
            .iter()
            .filter(|it| Some(it.public_key().raw) == public_key.as_deref());
        let leaf = leaves.max_by_key(preference).ok_or_else(|| {
            let key_file = key_file.display();
            invalid(format!("no certificate matches the key in {key_file}"))
        })?;
        let usage = leaf.extended_key_usage().ok().flatten();
        if usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
            return Err(invalid("its extended key usage lacks serverAuth".into()));
        }

        // Follow the issuers up to a self-signed root, or as far as their certificates are known.
        let mut chain = vec![leaf];
        let mut last = leaf;
        while !is_issued_by(last, last) {
            let issuers = pool
                .iter()
                .filter(|it| is_issued_by(last, it) && !chain.contains(it));
            let Some(issuer) = issuers.max_by_key(preference) else {
                break;
            };
            chain.push(issuer);
            last = issuer;
        }
        for certificate in &chain {
            check_dates(certificate, now).map_err(invalid)?;
        }

        // Choose the certificates to send. Omit roots, because peers have their own. Include the
        // file's other CA certificates, which can be cross-signatures that some peers need.
        let further = in_file
            .iter()
            .filter(|it| it.is_ca() && !chain.contains(it) && check_dates(it, now).is_ok());
        let sent = chain.iter().copied().chain(further);
        let sent = sent.filter(|it| *it == leaf || !is_issued_by(it, it));
        let sent = sent.map(|it| it.as_raw().to_vec().into()).collect();
        Ok(Self {
            key: Arc::new(CertifiedKey::new(sent, key)),
            not_after: chain.iter().map(|it| not_after(it)).min().unwrap_or(0),
            known_issuers: Vec::from_iter(chain[1..].iter().map(|it| it.subject().to_string())),
            unknown_issuer: (!is_issued_by(last, last)).then(|| last.issuer().to_string()),
        })
    }

    /// Detects a renewal that omits an intermediate certificate. Returns the name of the issuer at
    /// which this chain breaks off, if `old` went beyond it. The roots that clients trust are
    /// unknown, so only the old chain shows what they need.
    pub(super) fn lost_issuer(&self, old: &Self) -> Option<&str> {
        let issuer = self.unknown_issuer.as_ref()?;
        let mut old_intermediates = old.key.cert[1..].iter().flat_map(|der| parse(der));
        let was_sent = old_intermediates.any(|it| it.subject().to_string() == *issuer);
        // A renewal may come from a new intermediate, which the old chain does not name. So it also
        // counts as incomplete if it has no issuer's certificate at all although `old` had one,
        // unless it was issued directly by the CA at the top of the old chain.
        let was_root = old.unknown_issuer.as_ref().or(old.known_issuers.last()) == Some(issuer);
        let lost_all = self.known_issuers.is_empty() && !old.known_issuers.is_empty();
        (was_sent || (lost_all && !was_root)).then_some(issuer)
    }
}

/// Returns true if `issuer` appears to have signed `certificate`. This only orders the process's
/// own chain, whose algorithms only its clients need to support. It accepts a signature that it
/// cannot check, so it must not be used to verify a peer.
fn is_issued_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && matches!(
            certificate.verify_signature(Some(issuer.public_key())),
            Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm)
        )
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, String> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err("a certificate is malformed".to_owned()),
    }
}

pub(super) fn not_after(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_after.timestamp()
}

/// Returns the common name. Of several, etcd uses the last.
pub(super) fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let name = certificate.subject().iter_common_name().last()?;
    // Older CAs use these encodings for a name with a character such as `_` or `@`.
    match name.attr_value().tag() {
        Tag::TeletexString => Some(name.as_slice().iter().copied().map(char::from).collect()),
        Tag::BmpString => Some(
            BmpString::try_from(name.attr_value().clone())
                .ok()?
                .string(),
        ),
        _ => name.as_str().ok().map(str::to_owned),
    }
}

/// Names a certificate in an error. The names are truncated, because a peer can choose them.
pub(super) fn describe(certificate: &X509Certificate<'_>) -> String {
    let [subject, issuer] = [certificate.subject(), certificate.issuer()].map(|it| it.to_string());
    format!("the certificate '{subject:.200}' from '{issuer:.200}'")
}

/// Fails with the reason unless `now`, in seconds since the Unix epoch, is in the validity period.
pub(super) fn check_dates(certificate: &X509Certificate<'_>, now: i64) -> Result<(), String> {
    let validity = certificate.validity();
    let reason = if now > not_after(certificate) {
        format!("expired on {}: renew it", validity.not_after)
    } else if now < validity.not_before.timestamp() {
        format!(
            "is valid only from {}: check the clock",
            validity.not_before
        )
    } else {
        return Ok(());
    };
    Err(format!("{} {reason}", describe(certificate)))
}
