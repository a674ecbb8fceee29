//! TLS options and bearer tokens.

use std::fmt;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use reqwest::header::HeaderValue;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::error::Error;
use crate::verifier::{RevokedSet, Verifier};

/// ALPN protocols. `NODE` is only a signal, which a server never selects. A router can have one
/// certificate for applications and another for use within the cluster. A client that offers `NODE`
/// is shown the second.
pub(crate) const HTTP1: &str = "http/1.1";
pub(crate) const HTTP2: &str = "h2";
pub(crate) const NODE: &str = "holdfast-node";

/// TLS options for `https://` addresses. Certificates and keys are PEM, as `holdfast cert` creates
/// them.
#[derive(Clone)]
pub struct TlsOptions {
    ca: Vec<u8>,
    revoked: RevokedSet,
    identity: Option<Vec<u8>>,
}

impl TlsOptions {
    /// Trusts only routers whose certificates were signed by a CA in this PEM bundle. To reject
    /// revoked certificates, use [`Self::from_ca_file`].
    pub fn from_ca(ca: impl Into<Vec<u8>>) -> Self {
        Self {
            ca: ca.into(),
            revoked: RevokedSet::default(),
            identity: None,
        }
    }

    /// Reads a PEM bundle of CAs, and the revoked certificates from `crl.pem` in the same
    /// directory, if that file exists. The files are not reloaded.
    ///
    /// # Errors
    /// Returns [`Error::InvalidCredentials`] if a file is unreadable or `crl.pem` is invalid.
    pub fn from_ca_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let invalid = |file: &Path, reason: &dyn fmt::Display| {
            Error::InvalidCredentials(format!("{}: {reason}", file.display()))
        };
        let ca = path.as_ref();
        let mut options = Self::from_ca(std::fs::read(ca).map_err(|error| invalid(ca, &error))?);

        let crl = ca.with_file_name("crl.pem");
        let revoked = match std::fs::read(&crl) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(options),
            result => RevokedSet::parse(&result.map_err(|error| invalid(&crl, &error))?),
        };
        options.revoked = revoked.ok_or_else(|| invalid(&crl, &"invalid revocation list"))?;
        Ok(options)
    }

    /// Sets the client certificate and its private key.
    #[must_use]
    pub fn with_identity(mut self, certificate: &[u8], key: &[u8]) -> Self {
        self.identity = Some([certificate, b"\n", key].concat());
        self
    }

    /// Builds a rustls configuration that offers `protocols` by ALPN.
    ///
    /// # Errors
    /// Returns [`Error::InvalidCredentials`] if a certificate or the key is invalid.
    pub fn client_config(&self, protocols: &[&str]) -> Result<ClientConfig, Error> {
        self.config(protocols).map_err(invalid_certificates)
    }

    /// Builds only the verifier of server certificates, for a transport such as gRPC.
    ///
    /// # Errors
    /// Returns [`Error::InvalidCredentials`] if a CA is invalid or none is trusted.
    pub fn verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, Error> {
        let verifier = Verifier::new(&self.ca, self.revoked.clone());
        let verifier = verifier.map_err(invalid_certificates)?;
        Ok(Arc::new(verifier))
    }

    fn config(&self, protocols: &[&str]) -> Result<ClientConfig, Box<dyn std::error::Error>> {
        let verifier = Verifier::new(&self.ca, self.revoked.clone())?;
        let builder = ClientConfig::builder_with_provider(ring::default_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match &self.identity {
            Some(pem) => builder.with_client_cert_resolver(Arc::new(read_identity(pem)?)),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = protocols.iter().map(|it| it.as_bytes().into()).collect();
        Ok(config)
    }
}

fn invalid_certificates(error: impl fmt::Display) -> Error {
    Error::InvalidCredentials(format!("invalid certificates: {error}"))
}

/// Parses a key and its certificates, which can be in any order.
fn read_identity(pem: &[u8]) -> Result<SingleCertAndKey, Box<dyn std::error::Error>> {
    // Replace the parser's error, because it can quote the private key.
    let key = PrivateKeyDer::from_pem_slice(pem).or(Err("no unencrypted PEM private key found"))?;
    let key = ring::sign::any_supported_type(&key)?;
    let mut chain = Vec::from_iter(CertificateDer::pem_slice_iter(pem).flatten());

    // The key's own certificate must come first in the chain. rustls cannot parse certificates of
    // X.509 version 1, which routers accept, so find it by searching for the public key's bytes.
    let public = key.public_key().ok_or("unsupported key")?;
    let has_key = |der: &CertificateDer<'_>| der.windows(public.len()).any(|it| *it == *public);
    let leaf = chain.iter().position(has_key);
    chain.swap(0, leaf.ok_or("no certificate matches the key")?);
    Ok(CertifiedKey::new(chain, key).into())
}

// Omits the private key.
impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_identity = self.identity.is_some();
        f.debug_struct("TlsOptions")
            .field("has_identity", &has_identity)
            .finish_non_exhaustive()
    }
}

/// A bearer token.
#[derive(Clone)]
pub struct Token(pub(crate) HeaderValue);

impl Token {
    /// Wraps a token as printed by `holdfast token create`.
    ///
    /// # Errors
    /// Returns [`Error::InvalidCredentials`] if the token contains characters that are invalid in
    /// an HTTP header.
    pub fn new(token: &str) -> Result<Self, Error> {
        let value = HeaderValue::from_str(&format!("Bearer {}", token.trim()));
        let mut value = value.map_err(|_| {
            Error::InvalidCredentials("token contains invalid characters".to_owned())
        })?;
        value.set_sensitive(true);
        Ok(Self(value))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, ClientOptions};

    #[test]
    fn debug_output_omits_secrets() {
        let tls = TlsOptions::from_ca("canary").with_identity(b"canary", b"canary");
        let options = ClientOptions {
            tls: Some(tls),
            token: Some(Token::new("hf_canary").expect("token is valid")),
            ..ClientOptions::default()
        };
        assert!(!format!("{options:?}").contains("canary"), "{options:?}");
    }

    #[test]
    fn invalid_credentials_are_rejected_before_sending() {
        assert!(matches!(
            Token::new("hf_a\nb"),
            Err(Error::InvalidCredentials(_))
        ));
        let options_with = |tls| ClientOptions {
            tls,
            ..ClientOptions::default()
        };
        let invalid = options_with(Some(TlsOptions::from_ca("-----BEGIN CERTIFICATE-----\n*")));
        assert!(matches!(
            Client::with_options("https://localhost:1", invalid),
            Err(Error::InvalidCredentials(_))
        ));
        let without_ca = Client::with_options("https://localhost:1", options_with(None));
        assert!(
            matches!(without_ca, Err(Error::InvalidCredentials(_))),
            "https requires a CA"
        );
    }
}
