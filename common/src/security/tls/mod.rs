//! Mutual TLS 1.3 with the cluster's own certificate authorities, and certificate hot reload.
//!
//! [`Tls`] holds a process's certificate, its trusted CAs and the revoked certificates. The files
//! are checked for changes at most once per second. New connections use the new files, and an open
//! connection is closed if they no longer trust its peer.
//!
//! [`identity`] parses the identity in a certificate, and [`socket`] is a connection with or
//! without TLS. `chain` assembles the process's own certificates, `trust` verifies a peer's, and
//! `material` decides who the peer is. See `docs/operations/security.md` for the full design.

mod chain;
mod files;
mod handshake;
pub mod identity;
mod material;
mod revocation;
pub mod socket;
#[cfg(test)]
mod tests;
mod trust;
mod verified_stream;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub use self::files::{CRL_FILE, ClientTlsFiles, Error, TlsFiles, read_chain, read_key};
use self::files::{FileStamp, stamp};
pub use self::identity::{CertIdentity, IdentityKind};
use self::material::TlsMaterial;
pub use self::revocation::{format_serial, parse_serial, read_crls};
pub use self::trust::Rejection;
pub use self::verified_stream::{PeerTrust, VerifiedStream};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::revocation::RevokedCerts;
use crate::telemetry::process::{METRICS, ReloadResult};
use crate::telemetry::scoped::GaugeGuard;
use crate::types::ids::ClusterId;
use crate::types::role::Role;

/// Minimum interval between checks for changed certificate files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A reload that fails delays the next one by this multiple of its duration, up to a maximum.
const RETRY_PAUSE_FACTOR: u32 = 20;
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A process's TLS certificates, reloaded when the files change. Clones share state.
#[derive(Clone, Debug)]
pub struct Tls(Arc<Mutex<ReloadState>>);

#[derive(Debug)]
struct ReloadState {
    files: TlsFiles,
    client_files: ClientTlsFiles,
    /// The certificates, keys, CAs and revocations that are in use.
    material: Arc<TlsMaterial>,
    /// Cancelled and replaced when the cluster revokes a certificate.
    next_revocation: CancellationToken,
    /// Cancelled once the process has the cluster's revocations.
    synced: CancellationToken,
    expiry: GaugeGuard,
    /// The inode, length and ctime of each file at the last reload, which reveal a change.
    stamps: Vec<Option<FileStamp>>,
    /// The errors of the last reload.
    errors: Vec<String>,
    checked_at: Instant,
}

impl Tls {
    /// Loads the certificate files.
    ///
    /// # Errors
    /// Fails if a file is unreadable, or if peers would reject it. The error names the file.
    pub fn load(files: TlsFiles) -> Result<Self, Error> {
        Self::load_all(files, ClientTlsFiles::default())
    }

    /// Loads the files again, together with those for a router's clients.
    ///
    /// # Errors
    /// As for [`Self::load`]. Also fails if the client CA could issue node certificates.
    pub fn with_client_files(self, client_files: ClientTlsFiles) -> Result<Self, Error> {
        Self::load_all(self.0.lock().files.clone(), client_files)
    }

    fn load_all(files: TlsFiles, client_files: ClientTlsFiles) -> Result<Self, Error> {
        let stamps = stamps(&files, &client_files);
        let (material, _) = TlsMaterial::read(&files, &client_files, None, wall_seconds())?;
        Ok(Self(Arc::new(Mutex::new(ReloadState {
            files,
            client_files,
            next_revocation: CancellationToken::new(),
            synced: CancellationToken::new(),
            expiry: export_expiry(&material),
            material: Arc::new(material),
            stamps,
            errors: Vec::new(),
            checked_at: clock::now(),
        }))))
    }

    /// Loads the certificates, if `files` are configured, and checks that they match the process's
    /// `role` and `name`. If `name` is `None`, the certificate's name is used.
    ///
    /// # Errors
    /// As for [`Self::load`]. Also fails if the certificate has a different identity.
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
            .map_err(|error| files::invalid_file(&path, error))?;
        let revoked = tls.current().revoked.count();
        tracing::info!(%identity, revoked, "mutual TLS is enabled");
        Ok(Some(tls))
    }

    /// Returns the identity in this process's certificate. It never changes.
    pub fn identity(&self) -> CertIdentity {
        self.0.lock().material.node.identity.clone()
    }

    /// Returns the cluster ID in this process's certificate.
    pub fn cluster(&self) -> ClusterId {
        self.identity().cluster
    }

    /// Stops trusting these certificates, and closes their connections.
    pub fn revoke(&self, certificates: &RevokedCerts) {
        let mut state = self.0.lock();
        let new = certificates.without(&state.material.revoked);
        if new.count() > 0 {
            tracing::info!(count = new.count(), "received certificate revocations");
            let mut material = TlsMaterial::clone(&state.material);
            Arc::make_mut(&mut material.revoked).merge(&new);
            state.material = Arc::new(material);
            std::mem::take(&mut state.next_revocation).cancel();
        }
    }

    /// Returns a token that is cancelled once the process has the cluster's revocations.
    pub fn synced(&self) -> CancellationToken {
        self.0.lock().synced.clone()
    }

    /// Returns the revocations in force.
    pub(crate) fn revoked(&self) -> Arc<RevokedCerts> {
        self.current().revoked.clone()
    }

    /// Returns the reasons why files on disk are not in use. They would prevent a restart.
    pub(crate) fn reload_errors(&self) -> Vec<String> {
        self.0.lock().errors.clone()
    }

    /// Returns the certificates, first reloading the files if a check is due.
    pub(crate) fn current(&self) -> Arc<TlsMaterial> {
        let mut state = self.0.lock();
        let now = clock::now();
        if now.saturating_duration_since(state.checked_at) >= RELOAD_CHECK_INTERVAL {
            state.checked_at = now;
            state.reload(wall_seconds());

            // A file that fails to load is read again at each check. That takes long for a large
            // revocation list, so postpone the next check.
            if !state.errors.is_empty() {
                state.checked_at += (RETRY_PAUSE_FACTOR * now.elapsed()).min(MAX_RETRY_PAUSE);
            }
        }
        state.material.clone()
    }
}

impl ReloadState {
    /// Reloads the files if they have changed. An unusable one is logged once, and its old version
    /// stays in use; this is expected between replacing a certificate and replacing its key.
    fn reload(&mut self, now: i64) {
        // Unchanged files can also become usable, after an I/O error or before their validity
        // period, and unusable when they expire.
        let stamps = stamps(&self.files, &self.client_files);
        if stamps == self.stamps && self.errors.is_empty() && now <= self.material.not_after() {
            return;
        }
        let old = Some(&*self.material);
        let Ok((new, errors)) = TlsMaterial::read(&self.files, &self.client_files, old, now) else {
            return;
        };

        // Replacing the material makes every open connection verify its peer again. So keep it if
        // neither the files nor the errors have changed.
        let errors = Vec::from_iter(errors.iter().map(Error::to_string));
        if stamps == self.stamps && errors == self.errors {
            return;
        }
        for error in &errors {
            tracing::warn!(%error, "failed to reload a TLS file, keeping the old version");
            METRICS.tls_reloads[ReloadResult::Failed].increment(1);
        }
        if errors.is_empty() {
            tracing::info!(
                identity = %new.node.identity,
                not_after = new.not_after(),
                revoked = new.revoked.count(),
                "reloaded TLS certificates"
            );
            METRICS.tls_reloads[ReloadResult::Ok].increment(1);
        }
        self.expiry = export_expiry(&new);
        (self.material, self.stamps, self.errors) = (Arc::new(new), stamps, errors);
    }
}

fn wall_seconds() -> i64 {
    (clock::wall_ms() / 1_000).cast_signed()
}

/// Exports the earliest expiry time in `material` until the guard is dropped. The roles of a server
/// each load their own files, and the gauge shows the earliest of their times.
fn export_expiry(material: &TlsMaterial) -> GaugeGuard {
    let client_ca = material.client_ca_not_after().unwrap_or(i64::MAX);
    let not_after = material.not_after().min(client_ca);
    METRICS.certificate_not_after.export(not_after as f64)
}

fn stamps(files: &TlsFiles, client: &ClientTlsFiles) -> Vec<Option<FileStamp>> {
    let crl = files.crl();
    let client_crl = client.crl();
    let public = client.cert_and_key.iter().flat_map(|it| [&it.0, &it.1]);
    let paths = [&files.ca, &files.cert, &files.key, &crl].into_iter();
    let paths = paths.chain(&client.ca).chain(&client_crl).chain(public);
    Vec::from_iter(paths.map(|path| stamp(path)))
}
