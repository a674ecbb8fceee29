//! Client credentials and TLS arguments.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use holdfast_client::admin::AdminClient;
use holdfast_client::{ClientOptions, TlsOptions, Token};

use crate::exit::{CliError, CliResult};

/// Default for `--timeout`: total time that a data command retries before it fails.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Time to retry an address that refuses connections. Kept short because a user is waiting.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Authentication arguments shared by all commands that connect to a cluster.
#[derive(Default, Args)]
pub(crate) struct AuthArgs {
    /// One or more CA certificates (PEM) used to verify servers; required for https. Revoked
    /// certificates are read from crl.pem in the same directory
    #[arg(
        id = "auth_ca",
        long = "ca",
        visible_alias = "tls-ca",
        value_name = "FILE",
        env = "HOLDFAST_CA"
    )]
    ca: Option<PathBuf>,
    /// Client certificate (PEM)
    #[arg(
        id = "auth_cert",
        long = "cert",
        visible_alias = "tls-cert",
        value_name = "FILE",
        env = "HOLDFAST_CERT",
        requires_all = ["auth_key", "auth_ca"]
    )]
    cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(
        id = "auth_key",
        long = "cert-key",
        visible_alias = "tls-key",
        value_name = "FILE",
        env = "HOLDFAST_CERT_KEY",
        requires = "auth_cert"
    )]
    key: Option<PathBuf>,
    /// Bearer token; prefer the environment variable or --token-file, since other users can see
    /// command lines
    #[arg(
        id = "auth_token",
        long = "token",
        value_name = "TOKEN",
        env = "HOLDFAST_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,
    /// File that contains a bearer token
    #[arg(
        id = "auth_token_file",
        long = "token-file",
        value_name = "FILE",
        env = "HOLDFAST_TOKEN_FILE",
        conflicts_with = "auth_token"
    )]
    token_file: Option<PathBuf>,
}

// Omits the token, which is a secret.
impl fmt::Debug for AuthArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthArgs")
            .field("ca", &self.ca)
            .field("cert", &self.cert)
            .finish_non_exhaustive()
    }
}

impl AuthArgs {
    /// Reads only the token settings from the environment, for commands that have no authentication
    /// flags.
    pub(crate) fn from_environment() -> Self {
        Self {
            token: std::env::var("HOLDFAST_TOKEN").ok(),
            token_file: std::env::var_os("HOLDFAST_TOKEN_FILE").map(PathBuf::from),
            ..Self::default()
        }
    }

    /// Adds the TLS settings from the environment.
    pub(crate) fn with_tls_from_environment(self) -> Self {
        let path = |name| std::env::var_os(name).map(PathBuf::from);
        Self {
            ca: path("HOLDFAST_CA"),
            cert: path("HOLDFAST_CERT"),
            key: path("HOLDFAST_CERT_KEY"),
            ..self
        }
    }

    /// Authenticates with a client certificate. All three files are PEM.
    pub(crate) fn from_certificate(ca: PathBuf, cert: PathBuf, key: PathBuf) -> Self {
        Self {
            ca: Some(ca),
            cert: Some(cert),
            key: Some(key),
            ..Self::default()
        }
    }

    /// Returns only the TLS settings.
    pub(crate) fn without_token(&self) -> Self {
        Self {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
            ..Self::default()
        }
    }

    /// Returns the files of the CA, the client certificate and its key.
    pub(crate) fn tls_files(&self) -> [Option<&Path>; 3] {
        [&self.ca, &self.cert, &self.key].map(Option::as_deref)
    }

    /// Returns the bearer token, if one is configured.
    pub(crate) fn token(&self) -> CliResult<Option<String>> {
        let raw = match (&self.token, &self.token_file) {
            (None, Some(file)) => {
                Some(std::fs::read_to_string(file).map_err(|error| CliError::file(file, error))?)
            }
            (token, _) => token.clone(),
        };
        let token = raw.map(|token| token.trim().to_owned());
        Ok(token.filter(|token| !token.is_empty()))
    }

    /// Builds a client for the admin API, or for the probe endpoints of any process. `urls` is a
    /// comma-separated list.
    pub(crate) fn admin_client(&self, urls: &str) -> CliResult<AdminClient> {
        if urls.starts_with("https:") && self.ca.is_none() {
            let message = "https requires --ca, the CA that signed the server certificate";
            return Err(CliError::usage(message));
        }
        let options = ClientOptions {
            // Some endpoints wait up to a minute for other nodes before they respond.
            timeout: Duration::from_secs(120),
            connect_timeout: Duration::from_secs(5),
            ..self.client_options()?
        };
        let urls = self.urls(urls.split(','));
        Ok(AdminClient::with_members(urls, &options)?)
    }

    /// Builds the options for a router client.
    pub(crate) fn client_options(&self) -> CliResult<ClientOptions> {
        let token = self.token()?.map(|token| Token::new(&token)).transpose()?;
        Ok(ClientOptions {
            timeout: DEFAULT_TIMEOUT,
            unreachable_timeout: UNREACHABLE_TIMEOUT,
            token,
            tls: self.tls()?,
            ..ClientOptions::default()
        })
    }

    /// Reads the trusted CA and the client certificate, if there are any.
    pub(crate) fn tls(&self) -> CliResult<Option<TlsOptions>> {
        let Some(ca) = &self.ca else {
            return Ok(None);
        };
        let mut tls = TlsOptions::from_ca_file(ca)?;
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            tls = tls.with_identity(&read_bytes(cert)?, &read_bytes(key)?);
        }
        Ok(Some(tls))
    }

    /// Prepends a scheme to the addresses that have none. It is `https` if there is a CA or any
    /// address has that scheme, so that the token is not sent in plaintext by accident.
    pub(crate) fn urls<A: AsRef<str>>(&self, urls: impl IntoIterator<Item = A>) -> Vec<String> {
        let mut urls = Vec::from_iter(urls.into_iter().map(|url| url.as_ref().trim().to_owned()));
        let has_tls = self.ca.is_some() || urls.iter().any(|url| url.starts_with("https://"));
        for url in urls.iter_mut().filter(|url| !url.contains("://")) {
            url.insert_str(0, if has_tls { "https://" } else { "http://" });
        }
        urls
    }
}

fn read_bytes(file: &Path) -> CliResult<Vec<u8>> {
    std::fs::read(file).map_err(|error| CliError::file(file, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_without_a_scheme_uses_tls_if_anything_asks_for_it() {
        let mut auth = AuthArgs::default();
        assert_eq!(auth.urls(["a", " b"]), ["http://a", "http://b"]);
        assert_eq!(auth.urls(["a", "https://b"]), ["https://a", "https://b"]);
        auth.ca = Some("ca.pem".into());
        assert_eq!(auth.urls(["a", "http://b"]), ["https://a", "http://b"]);
    }

    #[test]
    fn token_file_is_trimmed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "hf_from_a_file\n").unwrap();
        let auth = AuthArgs {
            token_file: Some(file.path().to_owned()),
            ..AuthArgs::default()
        };
        assert_eq!(auth.token().unwrap().as_deref(), Some("hf_from_a_file"));
        let empty = AuthArgs {
            token: Some(" ".to_owned()),
            ..AuthArgs::default()
        };
        assert_eq!(
            empty.token().unwrap(),
            None,
            "a blank token counts as unset"
        );
        let missing = AuthArgs {
            token_file: Some("/nowhere/token".into()),
            ..AuthArgs::default()
        };
        assert!(missing.token().is_err() && missing.client_options().is_err());
    }
}
