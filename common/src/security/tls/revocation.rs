//! Certificate revocation lists (CRLs).
//!
//! A process reads its CRLs from `crl.pem` in the directory of each CA file. The name is fixed,
//! so that the first revocation needs neither a configuration change nor a restart. The placement
//! driver then replicates the entries to all processes.
//!
//! The file is trusted like the CA file: as in etcd, its signatures and dates are not checked. The
//! CRL support of rustls is unsuitable because it selects a CRL by issuer name. During a rotation
//! both CAs have the same name, so it would reject every certificate of one of them.

use std::io::ErrorKind;
use std::path::Path;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::files::{Error, invalid_file, read_file};
use crate::proto::revocation::{Issuer, RevokedCerts};

/// Maximum size of a CRL file, in bytes. An entry with a reason code takes about 70 bytes of PEM.
const MAX_CRL_BYTES: u64 = 64 << 20;

/// Reads the CRLs in a PEM or DER file and passes each to `visit`. A missing file has no CRLs.
///
/// # Errors
/// Fails if the file is unreadable, invalid or empty. An empty file may be a copy in progress, and
/// must not undo any revocation.
pub fn read_crls(
    path: &Path,
    mut visit: impl FnMut(&CertificateRevocationList<'_>),
) -> Result<(), Error> {
    let text = match read_file(path, MAX_CRL_BYTES) {
        Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    let sections = CertificateRevocationListDer::pem_slice_iter(&text);
    let sections: Result<Vec<_>, _> = sections.collect();
    let sections = sections.map_err(|error| invalid_file(path, error))?;
    let mut encoded = Vec::from_iter(sections.iter().map(|der| &der[..]));
    // A file without PEM sections must be DER.
    if encoded.is_empty() {
        encoded.push(&text);
    }

    // Several lists can follow each other in DER too.
    while let Some(der) = encoded.pop() {
        let (rest, crl) = CertificateRevocationList::from_der(der).map_err(|error| {
            invalid_file(path, format!("not a PEM or DER revocation list: {error}"))
        })?;
        visit(&crl);
        encoded.extend((!rest.trim_ascii().is_empty()).then_some(rest));
    }
    Ok(())
}

/// Parses a hexadecimal serial number, which may have colons.
///
/// # Errors
/// Fails on any other character, and for over 512 bits.
pub fn parse_serial(text: &str) -> Result<BigUint, &'static str> {
    BigUint::parse_bytes(text.replace(':', "").as_bytes(), 16)
        .filter(|serial| serial.bits() <= 512)
        .ok_or("a serial number must have 1 to 128 hexadecimal digits")
}

/// Formats a big-endian serial number in hexadecimal.
pub fn format_serial(serial: &[u8]) -> String {
    BigUint::from_bytes_be(serial).to_str_radix(16)
}

/// Reads the certificates that a CRL file revokes. `clients_only` is true for the file of a client
/// CA, which must not be able to revoke the certificate of a cluster process or an admin.
pub(super) fn read_revoked(path: &Path, clients_only: bool) -> Result<RevokedCerts, Error> {
    let mut revoked = RevokedCerts::default();
    read_crls(path, |crl| {
        let name = crl.issuer().to_string();
        let serials = crl
            .iter_revoked_certificates()
            .map(|entry| entry.serial().to_bytes_be());
        revoked.insert(&Issuer { name, clients_only }, serials);
    })?;
    Ok(revoked)
}

/// The revocations from either the cluster CA's lists or the client CA's lists.
#[derive(Clone, Copy)]
pub(super) struct RevokedSet<'a> {
    all: &'a RevokedCerts,
    clients_only: bool,
}

impl<'a> RevokedSet<'a> {
    pub(super) fn of_cluster(all: &'a RevokedCerts) -> Self {
        Self {
            all,
            clients_only: false,
        }
    }

    pub(super) fn of_clients(all: &'a RevokedCerts) -> Self {
        Self {
            all,
            clients_only: true,
        }
    }

    pub(super) fn contains(self, certificate: &X509Certificate<'_>) -> bool {
        let issuer = Issuer {
            name: certificate.issuer().to_string(),
            clients_only: self.clients_only,
        };
        self.all
            .contains(&issuer, &certificate.serial.to_bytes_be())
    }
}
