//! Restores the keys with one prefix into a live cluster, with ordinary writes.
//!
//! Each *saved* row of the backup is compared with the *live* record in the cluster. A key that
//! exists with other contents is a *conflict*. [`OnConflict`] selects whether the restore then
//! fails, keeps the live record or overwrites it.

use std::cell::OnceCell;
use std::convert::identity;

use holdfast_client::{
    Client, Condition, Operation, OperationResult, PutBuilder, Record, Scan, ScanItem,
};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::text::escape;
use holdfast_common::types::key::Span;

use super::splits::presplit;
use super::{
    KeyCounts, OnConflict, Restore, RestoreSummary, compare_with_cluster, for_each_batch, has_keys,
    is_expired,
};
use crate::catalog::Target;
use crate::cluster::connection::Cluster;
use crate::cluster::state::State;
use crate::error::{Error, Result};

/// Number of spans that are loaded at once. Each takes one of the router's scans, which the clients
/// of a live cluster need too.
const STREAMS: u64 = 8;

pub(super) async fn restore(
    restore: &Restore,
    prefix: &[u8],
    on_conflict: OnConflict,
) -> Result<RestoreSummary> {
    let cluster = &restore.cluster;
    let client = &restore.cluster.client;
    let is_admin = has_admin_access(cluster).await?;
    let target = restore.target.unwrap_or(Target::Latest);
    let point = restore.catalog.resolve_verified(target).await?;
    let span = Span::prefix(prefix.to_vec());
    let scope = &point.last.scope;
    // A backup can be limited to some keys, its *scope*, and may then lack part of the prefix.
    let partial = !scope.spans().iter().any(|saved| saved.covers(&span));
    if scope.is_partial() {
        cluster.note(format!("the backup is partial: it has {scope}"));
    }
    let state = State::read(&point, span).await?;

    // If the cluster has no key with the prefix, nothing can conflict, and the span is pre-split
    // for the load. Otherwise look for conflicts in a separate pass, so that a rejected restore has
    // written nothing.
    if !has_keys(client, Scan::prefix(prefix.to_vec())).await? {
        if is_admin {
            let split_bytes = cluster.admin.config().await?["split_bytes"].as_u64();
            let split_bytes = split_bytes.unwrap_or(u64::MAX);
            if let Err(error) = presplit(cluster, &state, split_bytes, STREAMS).await {
                cluster.note(format!("warning: restoring without a pre-split: {error}"));
            }
        }
    } else if on_conflict == OnConflict::Fail {
        check_conflicts(cluster, &state).await?;
    }

    let progress = cluster.progress("restoring", state.max_rows(), restore.rate_limit);
    let overwrite = on_conflict == OnConflict::Overwrite;
    let write = async |rows| write_batch(client, rows, overwrite).await;
    let keys = for_each_batch(&state, STREAMS, progress, write)
        .await
        .map_err(|error| Error::Unfinished(point.revision, error.into()))?;

    if keys == KeyCounts::default() {
        let message = format!(
            "the backup has no key with this prefix at revision {}: to undo a delete, name an \
             earlier point with --to-revision or --to-time",
            point.revision
        );
        return Err(Error::NotFound(message));
    }
    Ok(RestoreSummary {
        revision: point.revision.to_string(),
        keys,
        partial,
        scope: scope.to_string(),
        current_revision: None,
        token: None,
    })
}

/// Returns true if the user has access to the admin API, which a prefix restore does not require.
/// Fails if the API reports an unfinished whole restore.
async fn has_admin_access(cluster: &Cluster) -> Result<bool> {
    if cluster.id().await.is_err() {
        return Ok(false);
    }
    match cluster.admin.restore_status().await {
        Ok(status) if status.restore.is_none() => Ok(true),
        Ok(_) => Err(Error::PreconditionFailed(
            "a restore without --prefix is unfinished in this cluster: finish it first".into(),
        )),
        Err(_) => Ok(false),
    }
}

/// Returns true if `live` needs no restore. A put cannot reproduce the exact expiry time.
fn is_equal(saved: &Record, live: &Record) -> bool {
    saved.value == live.value
        && saved.lease == live.lease
        && saved.expires_ms.is_some() == live.expires_ms.is_some()
}

/// Returns `(row, key_exists)` for each row that needs a write, and counts the other rows.
async fn differences(
    client: &Client,
    rows: Vec<ScanItem>,
    now_ms: u64,
) -> Result<(Vec<(ScanItem, bool)>, KeyCounts)> {
    // A live record that has expired counts as absent.
    let compared = compare_with_cluster(client, &rows, identity, |saved, live| {
        (!is_expired(live, now_ms)).then(|| is_equal(saved, live))
    })
    .await?;
    let mut different = Vec::new();
    let mut counts = KeyCounts::default();
    for (row, equal) in rows.into_iter().zip(compared) {
        match equal {
            Some(true) => counts.existing += 1,
            _ if is_expired(&row.record, now_ms) => counts.expired += 1,
            _ => different.push((row, equal.is_some())),
        }
    }
    Ok((different, counts))
}

/// Fails if any key is a conflict. Writes nothing.
async fn check_conflicts(cluster: &Cluster, state: &State) -> Result {
    let client = &cluster.client;
    let example = OnceCell::new();
    let check = async |rows| {
        let time = ClusterClock::read(client).await?;
        let (different, mut counts) = differences(client, rows, time.now_ms()).await?;
        for (row, _) in different.iter().filter(|(_, exists)| *exists) {
            example.get_or_init(|| escape::field(&row.key));
            counts.conflicts += 1;
        }
        Ok(counts)
    };
    let progress = cluster.progress("comparing", state.max_rows(), 0);
    let counts = for_each_batch(state, STREAMS, progress, check).await?;

    let Some(key) = example.get() else {
        return Ok(());
    };
    let message = format!(
        "{} existing keys differ from the backup, such as {key:.200}; nothing was written: use \
         --overwrite to replace them, or --if-absent to keep them",
        counts.conflicts
    );
    Err(Error::PreconditionFailed(message))
}

async fn write_batch(client: &Client, rows: Vec<ScanItem>, overwrite: bool) -> Result<KeyCounts> {
    let time = ClusterClock::read(client).await?;
    let (mut different, mut counts) = differences(client, rows, time.now_ms()).await?;
    let kept = different.extract_if(.., |(_, exists)| *exists && !overwrite);
    counts.conflicts += kept.count() as u64;
    if different.is_empty() {
        return Ok(counts);
    }

    // The condition protects a key that a client has written since the comparison.
    let condition = (!overwrite).then_some(Condition::Absent);
    let operations = Vec::from_iter(different.iter().map(|(ScanItem { key, record }, _)| {
        let put = Operation::put(key.clone(), record.value.clone());
        let ttl = record.expires_ms.map(|ms| time.ttl_until(ms));
        let put = ttl.into_iter().fold(put, Operation::ttl);
        let put = record.lease.into_iter().fold(put, Operation::lease);
        condition.iter().cloned().fold(put, Operation::only_if)
    }));

    for ((row, _), result) in different.iter().zip(client.batch(&operations).await?) {
        let count = match result {
            OperationResult::Rejected(problem) if problem.code == "lease_not_found" => {
                &mut counts.lease_ended
            }
            OperationResult::Rejected(_) => match write_row(client, row, &condition, time).await {
                Ok(()) => &mut counts.restored,
                Err(error) if error.is_lease_not_found() => &mut counts.lease_ended,
                Err(error) if error.is_precondition_failed() => &mut counts.conflicts,
                Err(error) => return Err(error.into()),
            },
            _ => &mut counts.restored,
        };
        *count += 1;
    }
    Ok(counts)
}

/// Repeats a put that failed in a batch as a single write, which the client retries with backoff.
async fn write_row(
    client: &Client,
    ScanItem { key, record }: &ScanItem,
    condition: &Option<Condition>,
    time: ClusterClock,
) -> Result<(), holdfast_client::Error> {
    let put = client.write(key, record.value.clone());
    let ttl = record.expires_ms.map(|ms| time.ttl_until(ms));
    let put = ttl.into_iter().fold(put, PutBuilder::ttl);
    let put = record.lease.into_iter().fold(put, PutBuilder::lease);
    let put = condition.iter().cloned().fold(put, PutBuilder::only_if);
    match put.send().await {
        // The put in the batch may have been applied despite its error, and then makes this
        // condition fail. That is no conflict if the key has the saved contents.
        Err(error) if error.is_precondition_failed() => match client.get(key).await? {
            Some(live) if is_equal(record, &live) => Ok(()),
            _ => Err(error),
        },
        result => result.map(drop),
    }
}

/// The cluster's wall clock, which may differ from that of this machine. A backup has expiry times
/// but a put takes a TTL, so the conversion needs the clock by which the keys expire.
#[derive(Clone, Copy)]
struct ClusterClock {
    time_ms: u64,
    read_at: Instant,
}

impl ClusterClock {
    async fn read(client: &Client) -> Result<Self> {
        Ok(Self {
            time_ms: client.status().await?.time_ms,
            read_at: clock::now(),
        })
    }

    fn now_ms(self) -> u64 {
        let elapsed = clock::now() - self.read_at;
        self.time_ms.saturating_add(elapsed.as_millis() as u64)
    }

    /// Returns the seconds until `expires_ms`, rounded up and at least 1.
    fn ttl_until(self, expires_ms: u64) -> u64 {
        let remaining_ms = expires_ms.saturating_sub(self.now_ms());
        remaining_ms.div_ceil(1_000).max(1)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ttl_follows_the_cluster_clock() {
        let time = ClusterClock {
            time_ms: 1_000,
            read_at: clock::now(),
        };
        for ttl in [10, 4, 1] {
            assert_eq!(time.ttl_until(10_500), ttl);
            tokio::time::advance(Duration::from_secs(6)).await;
        }
    }
}
