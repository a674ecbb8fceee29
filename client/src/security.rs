//! TLS options and bearer tokens.

use std::fmt;

use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Certificate, ClientBuilder, Identity};

use crate::error::Error;

/// TLS options for `https://` addresses. Certificates and keys are PEM, as `holdfast cert` creates
/// them.
#[derive(Clone)]
pub struct TlsOptions {
    ca: Vec<u8>,
    identity: Option<Vec<u8>>,
}

impl TlsOptions {
    /// Trusts only routers whose certificates were signed by a CA in this PEM bundle.
    pub fn from_ca(ca: impl Into<Vec<u8>>) -> Self {
        Self {
            ca: ca.into(),
            identity: None,
        }
    }

    /// Sets the client certificate and its private key.
    #[must_use]
    pub fn with_identity(mut self, certificate: &[u8], key: &[u8]) -> Self {
        self.identity = Some([certificate, b"\n", key].concat());
        self
    }

    fn apply(&self, builder: ClientBuilder) -> reqwest::Result<ClientBuilder> {
        let mut builder = builder
            .use_rustls_tls()
            .min_tls_version(reqwest::tls::Version::TLS_1_3);
        for ca in Certificate::from_pem_bundle(&self.ca)? {
            builder = builder.add_root_certificate(ca);
        }
        Ok(match &self.identity {
            Some(identity) => builder.identity(Identity::from_pem(identity)?),
            None => builder,
        })
    }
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

/// Applies the TLS options and the token to an HTTP client builder.
pub(crate) fn apply_security(
    mut builder: ClientBuilder,
    tls: Option<&TlsOptions>,
    token: Option<&Token>,
) -> Result<ClientBuilder, Error> {
    if let Some(Token(value)) = token {
        builder = builder.default_headers(HeaderMap::from_iter([(AUTHORIZATION, value.clone())]));
    }
    match tls {
        Some(tls) => tls
            .apply(builder)
            .map_err(|error| Error::InvalidCredentials(format!("invalid certificates: {error}"))),
        None => Ok(builder),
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
