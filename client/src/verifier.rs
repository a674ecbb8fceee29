//! Verification of a server's certificate against CAs and certificate revocation lists (CRLs).
//!
//! As on servers, a CRL is a trusted list of issuers and serial numbers. The CRL support of rustls
//! is unsuitable: it checks signatures, which fails when a new CA has the name of the old one.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::num_bigint::BigUint;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The issuer names and serial numbers of the revoked certificates.
#[derive(Clone, Debug, Default)]
pub(crate) struct RevokedSet(HashSet<(String, BigUint)>);

impl RevokedSet {
    /// Parses one or more CRLs in PEM or DER. An empty file is invalid, because it may be a copy in
    /// progress.
    pub(crate) fn parse(file: &[u8]) -> Option<Self> {
        let sections = CertificateRevocationListDer::pem_slice_iter(file);
        let sections = sections.collect::<Result<Vec<_>, _>>().ok()?;
        let mut encoded = Vec::from_iter(sections.iter().map(|der| &der[..]));
        if encoded.is_empty() {
            encoded.push(file);
        }

        let mut revoked = HashSet::new();
        while let Some(der) = encoded.pop() {
            let (rest, crl) = parse_x509_crl(der).ok()?;
            encoded.extend((!rest.trim_ascii().is_empty()).then_some(rest));
            for entry in crl.iter_revoked_certificates() {
                revoked.insert((crl.issuer().to_string(), entry.serial().clone()));
            }
        }
        Some(Self(revoked))
    }

    /// Returns `None` if the certificate is malformed.
    fn contains(&self, der: &[u8]) -> Option<bool> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        let entry = (certificate.issuer().to_string(), certificate.serial.clone());
        Some(self.0.contains(&entry))
    }
}

/// Adds a revocation check to the default verifier of rustls.
#[derive(Debug)]
pub(crate) struct Verifier {
    inner: Arc<WebPkiServerVerifier>,
    revoked: RevokedSet,
}

impl Verifier {
    /// Trusts the CAs in a PEM bundle, except those that are revoked.
    pub(crate) fn new(cas: &[u8], revoked: RevokedSet) -> Result<Self, Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        for ca in CertificateDer::pem_slice_iter(cas) {
            let ca = ca?;
            if !revoked.contains(&ca).ok_or("malformed CA certificate")? {
                roots.add(ca)?;
            }
        }
        let provider = Arc::new(ring::default_provider());
        let inner = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
        Ok(Self { inner, revoked })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        for der in std::iter::once(&leaf[..]).chain(rest.iter().map(|it| &it[..])) {
            let is_revoked = self.revoked.contains(der);
            if is_revoked.ok_or(CertificateError::BadEncoding)? {
                return Err(CertificateError::Revoked.into());
            }
        }
        self.inner.verify_server_cert(leaf, rest, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
