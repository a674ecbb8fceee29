//! Restores a whole backup into an empty cluster. Every step is safe to repeat.
//!
//! The restore is first recorded in the placement driver. That *record* names the source, the
//! revision and the access rules, and lets a later attempt resume the same restore.
//!
//! Keys keep their original revisions. But clients may have seen later revisions of the source than
//! the backup has, and those must not be used again. So the restore moves the cluster's revision
//! above a *bound* on all that the source can have used (see `revision_bound`).
//!
//! The *source* is the cluster that was backed up, and the *location* is the storage that holds its
//! backups. A *manifest* lists the files of a full backup or of an increment, and a *chunk* is one
//! file of rows. To *ingest* keys is to write them with their saved revisions.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use holdfast_client::admin::backup::Restore as RestoreRecord;
use holdfast_client::{Client, IngestLease, Scan, ScanItem};
use holdfast_common::env::clock;
use holdfast_common::proto::sequencer::skip_revisions;
use holdfast_common::text::rfc3339::format_ms;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_BATCH_OPS;
use holdfast_common::types::revision::Revision;

use super::config::{SavedConfig, require_auth};
use super::splits::presplit;
use super::{
    AccessSource, KeyCounts, Restore, RestoreSummary, compare_with_cluster, for_each_batch,
    has_keys, is_expired,
};
use crate::catalog::{RestorePoint, Target};
use crate::cluster::parallel::spawn_request;
use crate::cluster::state::State;
use crate::error::{Error, Result};

/// Number of spans that are loaded at once. Each holds one chunk in memory.
const STREAMS: u64 = 32;

/// Upper bound on a cluster's long-term average use of revisions, including those that elections
/// skip. At this rate, a cluster reaches [`LUA_EXACT_LIMIT`] after six years.
const REVISIONS_PER_MS: u64 = 500;

/// Allowance for faster periods after the last backup, and for wrong clocks: 11 days at a million
/// revisions per second.
const REVISION_MARGIN: u64 = 1_000_000_000_000;

/// Lua prints numbers with 14 significant digits, so etcd clients in Lua round revisions from this
/// one on.
const LUA_EXACT_LIMIT: u64 = 100_000_000_000_000;

/// TTL in seconds for a lease whose own TTL is unknown, because it was granted and ended between
/// two manifests.
const UNLISTED_LEASE_TTL: u64 = 60;

/// Runs or resumes the restore. `access` selects the users, roles and tokens to restore.
pub(super) async fn restore(restore: &Restore, access: AccessSource) -> Result<RestoreSummary> {
    let cluster = &restore.cluster;
    let client = &restore.cluster.client;
    cluster.id().await?;
    let recorded = cluster.admin.restore_status().await?.restore;
    // Reject a cluster that is in use before the slow read of the backup. The record of this
    // restore is not known yet, so any unfinished restore passes for now.
    check_target(
        recorded.as_ref(),
        None,
        has_keys(client, Scan::all()).await?,
    )?;

    // Resume at the recorded revision, because the backup may have advanced since the first
    // attempt.
    let resumed = recorded.and_then(|record| record.revision.parse().ok().map(Target::Revision));
    let target = restore.target.or(resumed).unwrap_or(Target::Latest);
    cluster.note("checking the backup's files");
    let point = restore.catalog.resolve_verified(target).await?;
    let scope = &point.last.scope;
    if scope.is_partial() {
        cluster.note(format!("warning: the backup is partial: it has {scope}"));
    }

    // A restore only adds users, roles and tokens, so it cannot withdraw those of an earlier
    // attempt. All attempts must therefore select the same ones, and the record has their digest.
    // The selection depends on the requested target, not on the resumed one, so that a repeated
    // command makes the same selection.
    let requested = restore.target.unwrap_or(Target::Latest);
    let config = SavedConfig::read(restore, requested, &point, access).await?;
    let record = RestoreRecord {
        source: format!("{}/{}", point.cluster, config.access.digest()),
        revision: point.revision.to_string(),
    };
    let state = State::read(&point, Span::everything()).await?;
    let mut leases = point.leases().await?;

    // Check the cluster again, because reading the backup can take hours.
    let status = cluster.admin.restore_status().await?;
    let has_data = has_keys(client, Scan::all()).await?;
    check_target(status.restore.as_ref(), Some(&record), has_data)?;
    let is_new = status.restore.is_none();
    let action = if is_new { "starting" } else { "resuming" };
    let revision = point.revision;
    let keys = state.max_rows();
    let size = ByteSize(state.bytes()).display().iec();
    cluster.note(format!(
        "{action} the restore of revision {revision} ({}): up to {keys} keys, about {size:.0}",
        format_ms(point.time_ms)
    ));

    // Record the restore before the first write. A later attempt can then tell a partly loaded
    // cluster from one that is in use.
    //
    // A new restore is forced, which skips the placement driver's check for keys. That check uses
    // estimates, and the one above is exact. A resumed restore is not forced, because another
    // command may have finished it since.
    let mut admin = cluster.admin.with_retries(cluster.timeout);
    admin
        .start_restore(&record, status.finished, is_new)
        .await?;

    let steps = async {
        // The cluster ingests only keys whose revision does not exceed its compact revision, so
        // raise that first.
        discard_history(client, &point, &config).await?;
        // Restored users can get new IDs, so translate the owners of the leases.
        let owners = config.apply(cluster, &admin).await?;
        for lease in leases.values_mut() {
            lease.owner = lease.owner.and_then(|old| owners.get(&old).copied());
        }

        // Until authentication is on, other clients may have all rights to the restored keys, so
        // enable it before the load. If that would lock out `client` itself, enable it afterwards.
        let is_anonymous = status.anonymous == Some(true);
        let mut token = None;
        if config.auth_required && !is_anonymous {
            token = require_auth(cluster, &mut admin, false).await?;
        }

        // Split and scatter the ranges, so that the load uses all stores. If an earlier attempt has
        // loaded keys, that would move data and only cost time.
        if !has_data {
            presplit(cluster, &state, config.split_bytes(), STREAMS).await?;
        }
        let progress = cluster.progress("restoring", keys, restore.rate_limit);
        let load = async |rows| load_batch(client, rows, &leases, has_data).await;
        let keys = for_each_batch(&state, STREAMS, progress, load).await?;

        // The bound grows with time and the load can take hours, so advance the revision again.
        if discard_history(client, &point, &config).await? >= LUA_EXACT_LIMIT {
            cluster.note("warning: revisions now have over 14 digits, which Lua clients round");
        }

        // Send all leases, because the batches had only those with keys.
        for leases in Vec::from_iter(leases.into_values()).chunks(MAX_BATCH_OPS) {
            client.ingest(&[], leases).await?;
        }

        if config.auth_required && is_anonymous {
            token = require_auth(cluster, &mut admin, true).await?;
        }

        // This ends the snapshots and watches that began during the load, which lack keys.
        let finished = admin.finish_restore().await?;
        Ok(RestoreSummary {
            revision: revision.to_string(),
            keys,
            partial: scope.is_partial(),
            scope: scope.to_string(),
            current_revision: finished.current_revision,
            token,
        })
    };
    steps.await.map_err(|error| match error {
        // Routers reject ingest requests this way once no restore is in progress.
        Error::Client(cause) if cause.is_precondition_failed() => Error::PreconditionFailed(
            "the restore is no longer in progress, probably because another command finished it: \
             check `holdfast status`"
                .to_owned(),
        ),
        error => Error::Unfinished(revision, Box::new(error)),
    })
}

/// Checks that the cluster is empty, or that its unfinished restore is the requested one.
fn check_target(
    recorded: Option<&RestoreRecord>,
    requested: Option<&RestoreRecord>,
    has_keys: bool,
) -> Result {
    let message = match recorded {
        None if has_keys => {
            "the cluster is not empty: restore into a new cluster, or use --prefix".to_owned()
        }
        Some(recorded) if requested.is_some_and(|requested| requested != recorded) => format!(
            "the restore of revision {:?} from {:?} is unfinished, and this command selects other \
             data or other users, roles or tokens: repeat the first command with the same release \
             and --access; if this is that command, restore into a new cluster",
            recorded.revision, recorded.source
        ),
        _ => return Ok(()),
    };
    Err(Error::PreconditionFailed(message))
}

/// Returns an upper bound on the revisions that the source cluster, or a cluster restored from it
/// earlier, can have used. `newest` is the backup's newest revision, and `age_ms` the time since
/// the source was created.
///
/// The same source can be restored several times from different backups, and a later restore cannot
/// see the revisions that an earlier one has used. It must still start above them. So the bound
/// grows with time faster than any cluster's revision. It must also not depend on the choice of
/// backup, so `newest` is rounded to a multiple of `REVISION_MARGIN`.
fn revision_bound(newest: u64, age_ms: u64) -> u64 {
    let count = age_ms
        .saturating_mul(REVISIONS_PER_MS)
        .saturating_add(2 * REVISION_MARGIN - newest % REVISION_MARGIN);
    skip_revisions(Revision(newest), count).0
}

/// Compacts beyond every revision that a client can have seen. Returns the current revision.
async fn discard_history(
    client: &Client,
    point: &RestorePoint,
    config: &SavedConfig,
) -> Result<u64> {
    // A clock that is behind would lower the bound. So use the latest of this machine's time, the
    // cluster's time and the time of the newest backup.
    let status = client.status().await?;
    let now_ms = clock::wall_ms()
        .max(status.time_ms)
        .max(point.newest.time_ms);

    // The source is at least as old as the location, whatever its clock showed.
    let created_ms = config.created_ms.unwrap_or(u64::MAX).min(point.created_ms);
    let age_ms = now_ms.saturating_sub(created_ms);
    // The bound must also cover the revisions of this cluster itself. It must be in the first half
    // of a generation (a block of 2^50 revisions), which `skip_revisions` ensures.
    let own = skip_revisions(Revision(status.revision), 0);
    let bound = revision_bound(point.newest.revision, age_ms).max(own.0);
    Ok(client.discard_history(bound).await?)
}

/// Returns the leases of `rows`, including those that no manifest lists.
fn leases_of(rows: &[ScanItem], listed: &BTreeMap<u64, IngestLease>) -> Vec<IngestLease> {
    let unlisted = |id| IngestLease {
        id,
        ttl: UNLISTED_LEASE_TTL,
        owner: None,
    };
    let ids = BTreeSet::from_iter(rows.iter().filter_map(|row| row.record.lease));
    let lease = |id| listed.get(&id).copied().unwrap_or(unlisted(id));
    ids.into_iter().map(lease).collect()
}

/// Ingests the unexpired `rows`. If `has_data`, skips those that an earlier attempt has loaded.
async fn load_batch(
    client: &Client,
    mut rows: Vec<ScanItem>,
    leases: &BTreeMap<u64, IngestLease>,
    has_data: bool,
) -> Result<KeyCounts> {
    let mut counts = KeyCounts::default();
    if rows.iter().any(|row| row.record.expires_ms.is_some()) {
        // The clock of this machine may differ from the cluster's.
        let now_ms = client.status().await?.time_ms;
        counts.expired = rows
            .extract_if(.., |row| is_expired(&row.record, now_ms))
            .count() as u64;
    }

    if has_data {
        let total = rows.len();
        // A key with the saved revision is already loaded. But a leased key is always sent again: a
        // lease finds its keys through the spans that writes register with it, and may not have
        // this key's span yet.
        let loaded = compare_with_cluster(client, &rows, Scan::keys_only, |saved, live| {
            Some(saved.revision == live.revision && saved.lease.is_none())
        });
        let mut loaded = loaded.await?.into_iter();
        rows.retain(|_| loaded.next() != Some(Some(true)));
        counts.existing = (total - rows.len()) as u64;
    }

    let (client, leases, sent) = (client.clone(), leases_of(&rows, leases), rows.len() as u64);
    counts.conflicts = spawn_request(async move { client.ingest(&rows, &leases).await }).await?;
    counts.restored = sent.saturating_sub(counts.conflicts);
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use holdfast_client::Record;
    use holdfast_common::proto::sequencer::{discard_limit, initial_revision};

    use super::*;

    #[test]
    fn revision_bound_outgrows_earlier_restores_and_stays_reachable() {
        for newest in [5, (1 << 49) + 5, initial_revision(17).0] {
            let mut earlier = newest;
            for day in 0..10_000 {
                let bound = revision_bound(newest, day * 86_400_000);
                assert!(bound >= earlier + 86_400 * 500_000);
                assert!(bound <= discard_limit(Revision(bound)).0);
                earlier = bound;
            }
        }
        assert_eq!(
            discard_limit(Revision(revision_bound(u64::MAX, u64::MAX))).0 >> 62,
            0
        );
    }

    #[test]
    fn revision_bound_is_the_same_for_old_and_new_backups() {
        for old in [5, revision_bound(5, 1_000), initial_revision(17).0] {
            let new = old + 10_000_000_000;
            assert_eq!(revision_bound(old, 7), revision_bound(new, 7));
            assert!(revision_bound(new, 0) > new + REVISION_MARGIN);
        }
    }

    #[test]
    fn revisions_stay_exact_in_lua_for_six_years() {
        assert!(revision_bound(1 << 40, 6 * 366 * 86_400_000) < LUA_EXACT_LIMIT);
    }

    #[test]
    fn batch_brings_each_listed_or_unlisted_lease_once() {
        let rows = [Some(1), Some(2), None, Some(1)].map(|lease| ScanItem {
            key: "k".into(),
            record: Record {
                value: "v".into(),
                revision: 1,
                create_revision: 1,
                version: 1,
                expires_ms: None,
                lease,
            },
        });
        let lease = |id, ttl| IngestLease {
            id,
            ttl,
            owner: None,
        };
        let listed = BTreeMap::from([(1, lease(1, 5)), (3, lease(3, 5))]);
        let expected = [lease(1, 5), lease(2, UNLISTED_LEASE_TTL)];
        assert_eq!(leases_of(&rows, &listed), expected);
    }
}
