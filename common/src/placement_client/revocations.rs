//! Keeps the revoked certificates of a process and of its cluster equal.
//!
//! Both sets only grow, so each side adds what the other has. A CRL file on one host thus reaches
//! all hosts, and a placement driver that has lost its state gets the revocations back.

use std::convert::Infallible;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{ATTEMPT_TIMEOUT, PlacementClient};
use crate::env::{blocking, clock, data_dir};
use crate::proto::revocation::{RevokedCerts, SyncRequest, SyncResponse};
use crate::proto::{self, method};
use crate::security::tls::Tls;

/// The copy in a data directory, which applies from a restart until a leader responds.
const FILE: &str = "REVOKED";

const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The exchange of one process. It does nothing without TLS.
#[derive(Clone)]
pub struct RevocationSync {
    tls: Option<Tls>,
    dir: Option<PathBuf>,
    /// The leader's last response.
    version: Option<u64>,
    replicated: RevokedCerts,
    /// The contents of [`FILE`].
    saved: RevokedCerts,
}

impl RevocationSync {
    /// Applies the copy in the data directory `dir`, if there is one. Call this before listening.
    pub fn open(tls: Option<Tls>, dir: Option<&Path>) -> Self {
        let bytes = dir.and_then(|dir| std::fs::read(dir.join(FILE)).ok());
        let saved = bytes.map_or_else(RevokedCerts::default, |bytes| {
            let damaged = |_: &_| tracing::warn!("ignoring the damaged file {FILE}");
            proto::ROW
                .decode(&bytes)
                .inspect_err(damaged)
                .unwrap_or_default()
        });
        if let Some(tls) = &tls {
            tls.revoke(&saved);
        }
        Self {
            tls,
            dir: dir.map(Path::to_owned),
            version: None,
            replicated: RevokedCerts::default(),
            saved,
        }
    }

    /// Repeats [`Self::exchange`] every second.
    pub async fn run(mut self, placement: &PlacementClient) -> Infallible {
        while self.tls.is_some() {
            self.exchange(placement).await;
            clock::sleep(SYNC_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Exchanges revocations with the leader, if it responds within three seconds.
    pub async fn exchange(&mut self, placement: &PlacementClient) {
        let Some(tls) = &self.tls else { return };
        let missing = self.version.map(|_| tls.revoked_beyond(&self.replicated));
        let request = SyncRequest {
            version: self.version,
            missing: missing.unwrap_or_default(),
        };
        let deadline = clock::now() + ATTEMPT_TIMEOUT;
        let call = placement.call::<_, SyncResponse>(
            method::PLACEMENT_SYNC_REVOCATIONS,
            &request,
            deadline,
        );
        match call.await {
            Ok(None) => {}
            Ok(Some((version, replicated))) => {
                tls.revoke(&replicated);
                tls.synced().cancel();
                self.version = Some(version);
                self.replicated = replicated;
            }
            // The next leader may have other rules under the same version.
            Err(_) => self.version = None,
        }

        if let Err(error) = self.save(tls.revoked_beyond(&self.saved)).await {
            tracing::warn!(%error, "failed to save the revoked certificates");
        }
    }

    async fn save(&mut self, mut new: RevokedCerts) -> io::Result<()> {
        if new.count() > 0
            && let Some(dir) = self.dir.clone()
        {
            new.merge(&self.saved);
            let bytes = proto::ROW.encode(&new);
            let write = move || data_dir::replace_file(&dir, FILE, |file| file.write_all(&bytes));
            blocking::run(write).await.map_err(io::Error::other)??;
            self.saved = new;
        }
        Ok(())
    }
}
