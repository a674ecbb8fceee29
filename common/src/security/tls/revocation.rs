//! Certificate revocation lists (CRLs).
//!
//! A process reads its CRLs from `crl.pem` in the directory of each CA file. The name is fixed,
//! so that the first revocation needs neither a configuration change nor a restart.
//!
//! The file is trusted like the CA file: as in etcd, its signatures and dates are not checked. The
//! CRL support of rustls is unsuitable because it selects a CRL by issuer name. During a rotation
//! both CAs have the same name, so it would reject every certificate of one of them.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::Path;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::files::{Error, invalid_file, read_file};

/// Reads the CRLs in a PEM file and passes each to `visit`. A missing file has no CRLs.
///
/// # Errors
/// Fails if the file is unreadable, invalid or empty. An empty file may be a copy in progress, and
/// must not undo any revocation.
pub fn read_crls(
    path: &Path,
    mut visit: impl FnMut(&CertificateRevocationList<'_>),
) -> Result<(), Error> {
    let text = match read_file(path) {
        Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    let mut crls = CertificateRevocationListDer::pem_slice_iter(&text).peekable();
    if crls.peek().is_none() {
        return Err(invalid_file(path, "no PEM revocation list found"));
    }
    for der in crls {
        let der = der.map_err(|error| invalid_file(path, error))?;
        let (_, crl) =
            CertificateRevocationList::from_der(&der).map_err(|error| invalid_file(path, error))?;
        visit(&crl);
    }
    Ok(())
}

/// The issuer names and serial numbers of the revoked certificates.
#[derive(Clone, Debug)]
pub(super) struct RevokedSet(HashSet<(String, Vec<u8>)>);

impl RevokedSet {
    pub(super) fn read(path: &Path) -> Result<Self, Error> {
        let mut revoked = HashSet::new();
        read_crls(path, |crl| {
            for entry in crl.iter_revoked_certificates() {
                revoked.insert((crl.issuer().to_string(), entry.serial().to_bytes_be()));
            }
        })?;
        Ok(Self(revoked))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn contains(&self, certificate: &X509Certificate<'_>) -> bool {
        let serial = certificate.serial.to_bytes_be();
        self.0.contains(&(certificate.issuer().to_string(), serial))
    }
}
