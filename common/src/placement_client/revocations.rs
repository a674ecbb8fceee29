//! Keeps the revoked certificates of a process and of its cluster equal.
//!
//! A process has the revocations from its own certificate revocation list (CRL) files, and the
//! placement driver replicates those of the cluster. Both sets only grow, so each side adds what
//! the other has. A CRL file on one host thus reaches all hosts, and a placement driver that has
//! lost its state gets the revocations back. The same loop reports TLS files that fail to reload,
//! because a revocation in one would have no effect.
//!
//! A process is *synced* once it has the cluster's revocations. It signals this by cancelling the
//! token of [`Tls::synced`].

use std::convert::Infallible;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::{ATTEMPT_TIMEOUT, PlacementClient};
use crate::env::{blocking, clock, data_dir};
use crate::proto::revocation::{RevokedCerts, SyncRequest, SyncResponse};
use crate::proto::{self, method};
use crate::security::tls::Tls;
use crate::types::version::ClusterVersion;

/// The file in a data directory that holds a copy of the revoked certificates. After a restart, the
/// process enforces it until a leader responds.
const FILE: &str = "REVOKED";

const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of certificates in a request. The leader commits them in one Raft entry.
const MAX_SENT: usize = 25_000;

/// The state of one process's exchange of revocations with the placement leader. It does nothing
/// without TLS.
#[derive(Clone)]
pub struct RevocationSync {
    tls: Option<Tls>,
    dir: Option<PathBuf>,
    /// The leader stores the revocations with the access rules. This is the version of those rules
    /// in its last response, or `None` if there was no response or the last request failed.
    version: Option<u64>,
    /// The revoked certificates in that response. `tls` includes them.
    replicated: Arc<RevokedCerts>,
    /// The number of certificates in [`FILE`], if it exists. `tls` includes them too.
    saved: Option<usize>,
}

/// Applies the copy in the data directory `dir`. Returns the number of its certificates, or `None`
/// if there is no usable copy.
pub fn apply_copy(tls: &Tls, dir: &Path) -> Option<usize> {
    let bytes = std::fs::read(dir.join(FILE)).ok()?;
    let damaged = |_: &_| tracing::warn!("ignoring the damaged file {FILE}");
    let saved: RevokedCerts = proto::ROW.decode(&bytes).inspect_err(damaged).ok()?;
    tls.revoke(&saved);
    Some(saved.count())
}

impl RevocationSync {
    /// Applies the copy in the data directory `dir`, if there is one. Call this before listening.
    pub fn open(tls: Option<Tls>, dir: Option<&Path>) -> Self {
        Self {
            saved: tls
                .as_ref()
                .zip(dir)
                .and_then(|(tls, dir)| apply_copy(tls, dir)),
            tls,
            dir: dir.map(Path::to_owned),
            version: None,
            replicated: Arc::default(),
        }
    }

    /// Repeats [`Self::exchange`] every second.
    pub async fn run(mut self, placement: &PlacementClient) -> Infallible {
        while self.tls.is_some() {
            // The first request to a leader only fetches its set. The second one sends what that
            // set lacks, so it follows without a pause.
            let had_version = self.version.is_some();
            self.exchange(placement).await;
            if had_version || self.version.is_none() {
                self.report_reload_error(placement).await;
                clock::sleep(SYNC_INTERVAL).await;
            }
        }
        std::future::pending().await
    }

    /// Like [`Self::run`], but does not depend on a leader.
    ///
    /// A store rejects requests for its diagnostics until it is [synced](Tls::synced), but
    /// operators must be able to inspect it while there is no placement leader. So if the first
    /// exchange fails, the saved copy counts as synced.
    pub async fn run_or_use_copy(mut self, placement: &PlacementClient) -> Infallible {
        self.exchange(placement).await;
        if let (Some(tls), Some(_)) = (&self.tls, self.saved) {
            tls.synced().cancel();
        }
        self.run(placement).await
    }

    /// Exchanges revocations with the leader, if it responds within three seconds.
    pub async fn exchange(&mut self, placement: &PlacementClient) {
        let Some(tls) = &self.tls else { return };
        let mut request = SyncRequest {
            version: self.version,
            missing: RevokedCerts::default(),
        };
        // `own` includes `replicated`, so it is larger only if it has certificates that the leader
        // lacks.
        let own = tls.revoked();
        if self.version.is_some() && own.count() > self.replicated.count() {
            request.missing = own.without(&self.replicated).truncated(MAX_SENT);
        }

        let deadline = clock::now() + ATTEMPT_TIMEOUT;
        let call = placement.call::<_, SyncResponse>(
            method::PLACEMENT_SYNC_REVOCATIONS,
            &request,
            deadline,
        );
        match call.await {
            // The leader's set is still at `self.version`.
            Ok(None) => {}
            Ok(Some((version, replicated))) => {
                tls.revoke(&replicated);
                tls.synced().cancel();
                self.version = Some(version);
                self.replicated = Arc::new(replicated);
            }
            // The next leader may have other rules under the same version.
            Err(_) => self.version = None,
        }

        if let Err(error) = self.save(tls.revoked()).await {
            tracing::warn!(%error, "failed to save the revoked certificates");
        }
    }

    /// Writes [`FILE`] if it lacks some of `all`. An empty set is saved once a leader has sent it.
    async fn save(&mut self, all: Arc<RevokedCerts>) -> io::Result<()> {
        let count = all.count();
        if self.saved != Some(count)
            && (count > 0 || self.version.is_some())
            && let Some(dir) = self.dir.clone()
        {
            let write = move || {
                let bytes = proto::ROW.encode(&*all);
                data_dir::replace_file(&dir, FILE, |file| file.write_all(&bytes))
            };
            blocking::run(write).await.map_err(io::Error::other)??;
            self.saved = Some(count);
        }
        Ok(())
    }

    async fn report_reload_error(&self, placement: &PlacementClient) {
        let errors = self.tls.iter().flat_map(Tls::reload_errors);
        let reason = Vec::from_iter(errors).join("; ");
        if !reason.is_empty() && placement.0.client.versions().active() >= ClusterVersion::V0_5 {
            let deadline = clock::now() + ATTEMPT_TIMEOUT;
            let method = method::PLACEMENT_REPORT_TLS_ERROR;
            // The next report replaces a lost one.
            let _ = placement.call::<_, ()>(method, &reason, deadline).await;
        }
    }
}
