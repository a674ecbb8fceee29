//! Loads the CA, CRL, certificate and key files and builds the rustls configurations.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, RootCertStore, ServerConfig, Side, SupportedProtocolVersion,
};
use x509_parser::parse_x509_certificate;

use super::identity::{self, CertIdentity, IdentityKind};
use super::revocation::{CRL_FILE, RevokedSet};
use super::verifier::MemberVerifier;
use crate::types::role::Role;

/// Maximum size of a certificate or key file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// ALPN protocols offered by HTTP servers, in order of preference.
const HTTP_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Paths of a process's TLS files, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CA certificates: one, or several during a CA rotation.
    pub ca: PathBuf,
    /// This process's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// A failure to load the TLS files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Only some of the three files are configured.
    #[error("tls_ca, tls_cert and tls_key must be set together: set all three or none")]
    Incomplete,
    /// A file cannot be read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A file has invalid contents.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The certificate has no valid identity, or the wrong one.
    #[error("{}: {source}", path.display())]
    Identity {
        /// The file's path.
        path: PathBuf,
        /// The identity error.
        source: identity::Error,
    },
}

impl TlsFiles {
    /// Returns the path of the certificate revocation lists. The file need not exist.
    pub fn crl(&self) -> PathBuf {
        self.ca.with_file_name(CRL_FILE)
    }

    /// Returns the paths if all three are set, or `None` if none is.
    ///
    /// # Errors
    /// Returns [`Error::Incomplete`] if only some are set.
    pub fn from_paths(
        ca: Option<&PathBuf>,
        cert: Option<&PathBuf>,
        key: Option<&PathBuf>,
    ) -> Result<Option<Self>, Error> {
        match (ca, cert, key) {
            (None, None, None) => Ok(None),
            (Some(ca), Some(cert), Some(key)) => Ok(Some(Self {
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
            })),
            _ => Err(Error::Incomplete),
        }
    }
}

/// The identity and rustls configurations built from one read of the TLS files.
#[derive(Debug)]
pub struct TlsMaterial {
    /// The identity in the certificate.
    pub identity: CertIdentity,
    /// The certificate's expiry time, in seconds since the Unix epoch.
    pub not_after: i64,
    /// Configuration of the RPC server. Client certificates are required.
    pub rpc_server: Arc<ServerConfig>,
    /// Configuration of the HTTP server. Client certificates are optional.
    pub http_server: Arc<ServerConfig>,
    /// Configuration for connecting to other cluster processes. The server must present a
    /// certificate signed by a cluster CA.
    pub client: Arc<ClientConfig>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<MemberVerifier>,
    pub(super) revoked: RevokedSet,
}

impl TlsMaterial {
    /// Reads the files and builds the configurations.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error names the file.
    pub fn read(files: &TlsFiles) -> Result<Self, Error> {
        let provider = Arc::new(ring::default_provider());
        let roots = Arc::new(read_roots(&files.ca)?);
        let chain = read_chain(&files.cert)?;
        let leaf = chain
            .first()
            .ok_or_else(|| invalid_file(&files.cert, "no certificate found"))?;
        let identity_error = |source| Error::Identity {
            path: files.cert.clone(),
            source,
        };
        let identity = CertIdentity::from_certificate(leaf).map_err(identity_error)?;
        let not_after = identity::not_after(leaf).map_err(identity_error)?;
        let key = read_key(&files.key)?;
        let mismatch = |error: rustls::Error| {
            invalid_file(
                &files.key,
                format!("the key does not match {}: {error}", files.cert.display()),
            )
        };

        let builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let invalid_ca = |error| invalid_file(&files.ca, error);
        let client_verifier = builder.clone().build().map_err(invalid_ca)?;
        let optional_verifier = builder
            .allow_unauthenticated()
            .build()
            .map_err(invalid_ca)?;
        let algorithms = provider.signature_verification_algorithms;
        let server_verifier = Arc::new(MemberVerifier::new(roots, algorithms));

        let own = || (chain.clone(), key.clone_key());
        let rpc_server = server_config(&provider, &[&TLS13], client_verifier.clone(), own())
            .map_err(mismatch)?;
        // etcd's Go clients from 3.5.0 to 3.5.7 do not offer TLS 1.3.
        let http_versions: &[_] = match identity.kind {
            IdentityKind::Node(Role::Router) => &[&TLS13, &TLS12],
            _ => &[&TLS13],
        };
        let mut http_server =
            server_config(&provider, http_versions, optional_verifier, own()).map_err(mismatch)?;
        http_server.alpn_protocols = HTTP_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        let client = client_config(&provider, server_verifier.clone(), own()).map_err(mismatch)?;
        Ok(Self {
            identity,
            not_after,
            rpc_server: Arc::new(rpc_server),
            http_server: Arc::new(http_server),
            client: Arc::new(client),
            client_verifier,
            server_verifier,
            revoked: RevokedSet::read(&files.crl())?,
        })
    }

    /// Verifies the chain of a peer on `side` as a handshake would at `now`, in seconds since the
    /// Unix epoch.
    pub(super) fn verify_chain(
        &self,
        chain: &[CertificateDer<'_>],
        side: Side,
        now: u64,
    ) -> Result<(), rustls::Error> {
        let (leaf, rest) = chain
            .split_first()
            .ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        match side {
            Side::Client => self
                .client_verifier
                .verify_client_cert(leaf, rest, now)
                .map(drop),
            Side::Server => self.server_verifier.verify(leaf, rest, now),
        }
    }

    /// Fails if a certificate in `chain` is revoked or malformed.
    pub(super) fn check_revocation(
        &self,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        for der in chain {
            let (_, parsed) =
                parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
            if self.revoked.contains(&parsed) {
                return Err(CertificateError::Revoked.into());
            }
        }
        Ok(())
    }
}

type CertChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Builds a server configuration. Session resumption is disabled, because a resumed session does
/// not present its certificate again and could outlive it.
fn server_config(
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    verifier: Arc<dyn ClientCertVerifier>,
    (chain, key): CertChainAndKey,
) -> Result<ServerConfig, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    verifier: Arc<MemberVerifier>,
    (chain, key): CertChainAndKey,
) -> Result<ClientConfig, rustls::Error> {
    let mut config = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain, key)?;
    config.resumption = Resumption::disabled();
    // Peers are identified by their certificates, not by the address dialed.
    config.enable_sni = false;
    Ok(config)
}

/// Reads the CA certificates from a PEM file.
///
/// # Errors
/// Fails if the file cannot be read or contains no certificate.
pub fn read_roots(path: &Path) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in read_chain(path)? {
        roots
            .add(certificate)
            .map_err(|error| invalid_file(path, error))?;
    }
    if roots.is_empty() {
        return Err(invalid_file(path, "no certificate found"));
    }
    Ok(roots)
}

/// Reads the certificates from a PEM file, in order.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = read_file(path)?;
    CertificateDer::pem_slice_iter(&text)
        .collect::<Result<_, _>>()
        .map_err(|error| invalid_file(path, error))
}

/// Reads the private key from a PEM file.
///
/// # Errors
/// Fails if the file cannot be read or contains no key. The error never includes the file's
/// contents.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let text = read_file(path)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|_| invalid_file(path, "no PEM private key found"))
}

pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, Error> {
    let io_error = |source| Error::Io {
        path: path.to_owned(),
        source,
    };
    let file = fs::File::open(path).map_err(io_error)?;
    let mut text = Vec::new();
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut text)
        .map_err(io_error)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(invalid_file(
            path,
            format!("file is larger than {MAX_FILE_BYTES} bytes"),
        ));
    }
    Ok(text)
}

pub(super) fn invalid_file(path: &Path, reason: impl ToString) -> Error {
    Error::File {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}
