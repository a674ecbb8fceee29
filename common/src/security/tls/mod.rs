//! Mutual TLS 1.3 with the cluster's own certificate authorities, and certificate hot reload.
//!
//! [`Tls`] holds a process's certificate, its trusted CAs and the revoked certificates. The files
//! are checked for changes at most once per second. New connections use the new files, and an open
//! connection is closed if they no longer trust its peer.
//!
//! [`identity`] parses the identity in a certificate, [`material`] builds the rustls configurations
//! from the files, and [`socket`] is a connection with or without TLS. See
//! `docs/operations/security.md` for the full design.

pub mod identity;
mod material;
mod revocation;
pub mod socket;
mod verified_stream;
mod verifier;

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use self::identity::{CertIdentity, IdentityKind};
pub use self::material::{Error, TlsFiles, TlsMaterial, read_chain, read_key, read_roots};
pub use self::revocation::{CRL_FILE, read_crls};
pub use self::verified_stream::VerifiedStream;
use crate::env::clock;
use crate::env::clock::Instant;
use crate::telemetry::process::{METRICS, ReloadResult};
use crate::types::ids::ClusterId;
use crate::types::role::Role;

/// Minimum interval between checks for changed certificate files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A process's TLS certificates, reloaded when the files change. Clones share state.
#[derive(Clone, Debug)]
pub struct Tls(Arc<TlsShared>);

#[derive(Debug)]
struct TlsShared {
    files: TlsFiles,
    state: Mutex<ReloadState>,
}

#[derive(Debug)]
struct ReloadState {
    material: Arc<TlsMaterial>,
    stamps: [Option<FileStamp>; 4],
    /// True if the last reload hit an I/O error, which may clear without the files changing again.
    read_failed: bool,
    checked_at: Instant,
}

/// Identifies a version of a file: inode, length, and ctime in seconds and nanoseconds.
type FileStamp = (u64, u64, i64, i64);

impl Tls {
    /// Loads the certificate files.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error names the file.
    pub fn load(files: TlsFiles) -> Result<Self, Error> {
        let stamps = stamps(&files);
        let material = Arc::new(TlsMaterial::read(&files)?);
        report_expiry(&material);
        Ok(Self(Arc::new(TlsShared {
            files,
            state: Mutex::new(ReloadState {
                material,
                stamps,
                read_failed: false,
                checked_at: clock::now(),
            }),
        })))
    }

    /// Returns the identity in this process's certificate. It never changes.
    pub fn identity(&self) -> CertIdentity {
        self.0.state.lock().material.identity.clone()
    }

    /// Returns the TLS configuration, first reloading the files if a check is due and they have
    /// changed.
    pub fn current(&self) -> Arc<TlsMaterial> {
        let mut state = self.0.state.lock();
        let now = clock::now();
        if now.saturating_duration_since(state.checked_at) >= RELOAD_CHECK_INTERVAL {
            state.checked_at = now;
            self.0.reload_if_changed(&mut state, TlsMaterial::read);
        }
        state.material.clone()
    }
}

impl TlsShared {
    /// Reloads the files if they have changed. Invalid files are logged once and the old
    /// certificates stay in use; this is expected between replacing a certificate and replacing its
    /// key. After an I/O error, such as too many open files, the next check retries.
    fn reload_if_changed(
        &self,
        state: &mut ReloadState,
        read: impl FnOnce(&TlsFiles) -> Result<TlsMaterial, Error>,
    ) {
        let stamps = stamps(&self.files);
        let changed = stamps != state.stamps;
        if !changed && !state.read_failed {
            return;
        }

        state.stamps = stamps;
        let new = read(&self.files);
        state.read_failed = matches!(new, Err(Error::Io { .. }));

        match new {
            Err(Error::Io { .. }) if !changed => {}
            Ok(new) if new.identity == state.material.identity => {
                tracing::info!(
                    identity = %new.identity,
                    not_after = new.not_after,
                    revoked = new.revoked.len(),
                    "reloaded TLS certificates"
                );
                METRICS.tls_reloads[ReloadResult::Ok].increment(1);
                report_expiry(&new);
                state.material = Arc::new(new);
            }
            Ok(new) => {
                let (expected, found) = (&state.material.identity, &new.identity);
                tracing::warn!(%expected, %found, "the new certificate has a different identity, \
                    keeping the old certificates");
                METRICS.tls_reloads[ReloadResult::Failed].increment(1);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to reload TLS certificates, keeping the old ones");
                METRICS.tls_reloads[ReloadResult::Failed].increment(1);
            }
        }
    }
}

fn report_expiry(material: &TlsMaterial) {
    METRICS.certificate_not_after.set(material.not_after as f64);
}

fn stamps(files: &TlsFiles) -> [Option<FileStamp>; 4] {
    [&files.ca, &files.cert, &files.key, &files.crl()].map(|path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((
            metadata.ino(),
            metadata.len(),
            // Use ctime instead of mtime, so that permission changes are detected too.
            metadata.ctime(),
            metadata.ctime_nsec(),
        ))
    })
}

impl Tls {
    /// Loads the certificates, if `files` are configured, and checks that they match the process's
    /// `role` and `name`. If `name` is `None`, the certificate's name is used.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or the certificate has a different identity.
    pub fn load_for_process(
        files: Option<TlsFiles>,
        role: Role,
        name: Option<&str>,
    ) -> Result<Option<Self>, Error> {
        let Some(files) = files else {
            return Ok(None);
        };
        let path = files.cert.clone();
        let tls = Self::load(files)?;
        let identity = tls.identity();
        let name = name.unwrap_or(&identity.name);
        identity
            .check_claim(role, name, ClusterId::NONE)
            .map_err(|source| Error::Identity { path, source })?;
        let revoked = tls.current().revoked.len();
        tracing::info!(%identity, revoked, "mutual TLS is enabled");
        Ok(Some(tls))
    }

    /// Returns the cluster ID in this process's certificate.
    pub fn cluster(&self) -> ClusterId {
        self.0.state.lock().material.identity.cluster
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    const NAME: &str = "holdfast://7/store/s1";

    /// Writes a self-signed certificate preceded by `comment`, whose length makes the file
    /// distinguishable from other versions.
    fn issue(dir: &Path, comment: &str) -> TlsFiles {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(NAME.try_into().expect("valid URI"))];
        let key = KeyPair::generate().expect("generate a key");
        let certificate = params.self_signed(&key).expect("sign the certificate");
        let [cert, key_file] = ["cert.pem", "key.pem"].map(|name| dir.join(name));
        let text = format!("{comment}\n{}", certificate.pem());
        std::fs::write(&cert, text).expect("write the file");
        std::fs::write(&key_file, key.serialize_pem()).expect("write the file");
        TlsFiles {
            ca: cert.clone(),
            cert,
            key: key_file,
        }
    }

    #[test]
    fn reload_is_retried_after_an_io_error() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let tls = Tls::load(issue(dir.path(), "the first")).expect("load the certificates");
        let mut state = tls.0.state.lock();
        let old = state.material.clone();
        issue(dir.path(), &"renewed ".repeat(20));
        tls.0.reload_if_changed(&mut state, |files| {
            Err(Error::Io {
                path: files.cert.clone(),
                source: io::Error::other("too many open files"),
            })
        });
        assert!(Arc::ptr_eq(&state.material, &old));
        tls.0.reload_if_changed(&mut state, TlsMaterial::read);
        assert!(!Arc::ptr_eq(&state.material, &old));
    }
}
