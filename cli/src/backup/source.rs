//! The cluster that is being backed up: its position, its metadata and the backup's history hold.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::TryStreamExt;
use holdfast_client::{Client, Error, Lease};
use reqwest::Method;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use super::format::{DataFile, Kind, Metadata, Position};
use super::writer::Writer;
use super::{ClusterArgs, format_time, precondition_failed};
use crate::api::ApiClient;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Resolution of a manifest's timeline, in milliseconds. It adds to the inaccuracy of the cluster's
/// time index.
const TIMELINE_STEP_MS: u64 = 100;

/// Average number of leases in a file. A hash of the ID selects the lease that ends a file, so a
/// grant or a revocation leaves the other files unchanged.
const LEASES_PER_FILE: u64 = 4_096;

/// Timeout of a request that the backup can proceed without.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Source {
    pub(super) client: Client,
    /// The cluster ID.
    pub(super) cluster: String,
    placement: ApiClient,
    timeout: Duration,
    hold_ttl: Duration,
    /// The ID and the revision of the hold.
    held: Cell<Option<(u64, u64)>>,
}

impl Source {
    /// Connects to a router and to the placement driver of the same cluster.
    pub(super) async fn connect(args: &ClusterArgs, hold_ttl: Duration) -> CliResult<Self> {
        let (client, placement, timeout) = (args.conn.client()?, args.api()?, args.conn.timeout);
        let cluster = client.status().await?.cluster;
        let summary = get(&placement, "/v1/cluster", timeout).await;
        let summary = summary
            .map_err(|error| CliError::new(error.kind(), format!("--placement: {error}")))?;
        if summary["id"] != cluster {
            return Err(CliError::usage(
                "--router and --placement belong to different clusters",
            ));
        }
        Ok(Self {
            client,
            cluster,
            placement,
            timeout,
            hold_ttl,
            held: Cell::new(None),
        })
    }

    /// Returns the current position. Fails if another cluster has taken over the address.
    pub(super) async fn position(&self) -> CliResult<Position> {
        let status = self.client.status().await?;
        if status.cluster != self.cluster {
            return Err(precondition_failed(format!(
                "the router now belongs to cluster {}, not to cluster {}",
                status.cluster, self.cluster
            )));
        }
        Ok(Position {
            revision: status.revision,
            time_ms: status.time_ms,
        })
    }

    /// Returns the positions in the cluster's time index after `start`, followed by `end`.
    pub(super) async fn timeline(
        &self,
        start: Position,
        end: Position,
    ) -> CliResult<Vec<Position>> {
        let revision_at = async |time_ms| match self.client.revision_at(&format_time(time_ms)).await
        {
            // Too low a revision is safe: a restore to this time still includes no later write.
            Err(error) if error.is_compacted() || error.is_future_revision() => Ok(0),
            result => result.map_err(CliError::from),
        };
        bisect(start, end, revision_at).await
    }

    /// Saves the metadata for the next manifest. With `allow_stale`, reuses the previous manifest's
    /// configuration while the placement driver is unavailable.
    pub(super) async fn write_metadata(
        &self,
        writer: &Writer,
        kind: Kind,
        allow_stale: bool,
    ) -> CliResult<Metadata> {
        let leases = self.leases(writer, kind).await?;
        let previous = writer.predecessor(kind).filter(|_| allow_stale);
        let timeout = previous.map_or(self.timeout, |_| OPTIONAL_TIMEOUT);
        let config = match (
            get(&self.placement, "/v1/backup/config", timeout).await,
            previous,
        ) {
            (Err(error), Some(previous)) if is_transient(&error) => {
                output::note(format!(
                    "warning: keeping the previous settings and tokens: {error}"
                ));
                previous.metadata.config
            }
            (config, _) => writer.write_documents(kind, &[config?.to_string()]).await?,
        };
        Ok(Metadata { config, leases })
    }

    async fn leases(&self, writer: &Writer, kind: Kind) -> CliResult<Vec<DataFile>> {
        let (mut files, mut leases) = (Vec::new(), Vec::new());
        let mut listed = pin!(self.client.leases());
        while let Some(Lease { id, ttl, owner, .. }) = listed.try_next().await? {
            leases.push(json!({"id": id.to_string(), "ttl": ttl, "owner": owner}).to_string());
            if xxh3_64(&id.to_le_bytes()).is_multiple_of(LEASES_PER_FILE) {
                files.push(
                    writer
                        .write_documents(kind, &std::mem::take(&mut leases))
                        .await?,
                );
            }
        }
        if !leases.is_empty() {
            files.push(writer.write_documents(kind, &leases).await?);
        }
        Ok(files)
    }

    /// Creates the hold, or moves it to `revision`.
    pub(super) async fn hold(&self, id: u64, revision: u64) -> Result<(), Error> {
        self.client
            .hold_history(id, revision, self.hold_ttl.as_secs())
            .await?;
        self.held.set(Some((id, revision)));
        Ok(())
    }

    /// Renews the hold periodically.
    pub(super) async fn renew_hold(&self) -> Infallible {
        loop {
            tokio::time::sleep(self.hold_ttl / 10).await;
            if let Some((id, revision)) = self.held.get() {
                // If the hold lapses, the read that needed it fails.
                let _ = self
                    .client
                    .hold_history(id, revision, self.hold_ttl.as_secs())
                    .await;
            }
        }
    }

    pub(super) async fn release_hold(&self) {
        if let Some((id, _)) = self.held.take()
            && let Err(error) = self.client.release_history(id).await
        {
            output::note(format!(
                "warning: cannot release the history hold; it will expire: {error}"
            ));
        }
    }

    /// Reports the backup's position to the placement driver, which derives the backup age from it.
    pub(super) async fn report(&self, end: Position, is_continuous: bool) {
        let body = json!({
            "revision": end.revision.to_string(),
            "time_ms": end.time_ms,
            "continuous": is_continuous,
        });
        let request = self
            .placement
            .request(Method::PUT, "/v1/backup")
            .json(&body);
        if let Err(error) = self.placement.send(request.timeout(OPTIONAL_TIMEOUT)).await {
            output::note(format!(
                "warning: cannot update the cluster's backup age: {error}"
            ));
        }
    }
}

pub(super) fn is_transient(error: &CliError) -> bool {
    matches!(
        error.kind(),
        ExitKind::Unavailable | ExitKind::OutcomeUnknown
    )
}

/// Unlike [`ApiClient::get`], treats a broken response as a transient error.
async fn get(api: &ApiClient, path: &str, timeout: Duration) -> CliResult<Value> {
    let response = api
        .send(api.request(Method::GET, path).timeout(timeout))
        .await?;
    response
        .json()
        .await
        .map_err(|error| CliError::new(ExitKind::Unavailable, error))
}

/// Finds the times between `start` and `end` at which `revision_at` increases, and appends `end`.
pub(super) async fn bisect(
    mut start: Position,
    end: Position,
    revision_at: impl AsyncFn(u64) -> CliResult<u64>,
) -> CliResult<Vec<Position>> {
    let (mut timeline, mut pending) = (Vec::new(), vec![end]);
    while let Some(next) = pending.pop() {
        let has_advanced = next.revision > start.revision;
        if has_advanced && next.time_ms.saturating_sub(start.time_ms) > TIMELINE_STEP_MS {
            let time_ms = start.time_ms.midpoint(next.time_ms);
            let revision = revision_at(time_ms)
                .await?
                .clamp(start.revision, next.revision);
            pending.extend([next, Position { revision, time_ms }]);
        } else {
            if has_advanced || pending.is_empty() {
                timeline.push(next);
            }
            start = next;
        }
    }
    Ok(timeline)
}
