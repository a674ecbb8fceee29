//! The paths of the TLS files, and PEM parsing.

use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Name of the PEM or DER file with the certificate revocation lists.
pub const CRL_FILE: &str = "crl.pem";

/// Maximum size of a certificate or key file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Identifies a version of a file: inode, length, and ctime in seconds and nanoseconds.
pub(super) type FileStamp = (u64, u64, i64, i64);

/// Paths of a process's TLS files, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CA certificates: one, or several during a CA rotation.
    pub ca: PathBuf,
    /// This process's certificate and any intermediate certificates, in any order.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// Paths of the files for a router's clients. Each defaults to its counterpart in [`TlsFiles`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTlsFiles {
    /// The CAs whose certificates name a user.
    pub ca: Option<PathBuf>,
    /// The certificate chain that clients receive, and its private key.
    pub cert_and_key: Option<(PathBuf, PathBuf)>,
}

impl ClientTlsFiles {
    pub(super) fn crl(&self) -> Option<PathBuf> {
        Some(self.ca.as_ref()?.with_file_name(CRL_FILE))
    }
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
        ca: &Option<PathBuf>,
        cert: &Option<PathBuf>,
        key: &Option<PathBuf>,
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

/// Reads the certificates from a PEM file, in order.
///
/// # Errors
/// Fails if the file cannot be read or parsed, or contains no certificate.
pub fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = read_file(path, MAX_FILE_BYTES)?;
    match CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if chain.is_empty() => Err(invalid_file(path, "no certificate found")),
        result => result.map_err(|error| invalid_file(path, error)),
    }
}

/// Reads the private key from a PEM file.
///
/// # Errors
/// Fails if the file cannot be read or contains no key. The error never includes the file's
/// contents.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let text = read_file(path, MAX_FILE_BYTES)?;
    PrivateKeyDer::from_pem_slice(&text)
        .map_err(|_| invalid_file(path, "no unencrypted PEM private key found"))
}

/// Returns the current version of a file, or `None` if it is missing.
pub(super) fn stamp(path: &Path) -> Option<FileStamp> {
    let metadata = fs::metadata(path).ok()?;
    Some((
        metadata.ino(),
        metadata.len(),
        // Use ctime instead of mtime, so that permission changes are detected too.
        metadata.ctime(),
        metadata.ctime_nsec(),
    ))
}

pub(super) fn read_file(path: &Path, max_bytes: u64) -> Result<Vec<u8>, Error> {
    let io_error = |source| Error::Io {
        path: path.to_owned(),
        source,
    };
    let file = fs::File::open(path).map_err(io_error)?;
    let mut text = Vec::new();
    file.take(max_bytes + 1)
        .read_to_end(&mut text)
        .map_err(io_error)?;
    if text.len() as u64 > max_bytes {
        return Err(invalid_file(
            path,
            format!("file is larger than {max_bytes} bytes"),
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
