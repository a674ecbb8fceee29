//! Copies the leases of an etcd cluster during an import, and keeps the copies alive.
//!
//! The *source* is etcd and the *target* is Holdfast. Applications renew their leases only at the
//! source during the import, so the import renews each copy until the original has ended. If a copy
//! ends too early, its keys are lost, and the import starts another *pass* over all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Error};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::source::Source;
use super::{PassError, PassResult};
use crate::exit::{CliError, CliResult, ExitKind};

const CONCURRENT_REQUESTS: usize = 64;

/// TTL in seconds for a lease that ended at the source before the import read its keys.
const ENDED_LEASE_TTL: u64 = 60;

/// The leases that the import maintains on the target.
pub(super) struct Leases<'a> {
    source: &'a Source,
    target: &'a Client,
    /// True if leases that have none of the imported keys are copied too. That is so without
    /// `--prefix`.
    copy_all: bool,
    /// The keep-alive task of each lease, which finishes if the target no longer has the lease.
    tasks: BTreeMap<i64, AbortOnDropHandle<()>>,
    keep_alives: Arc<Semaphore>,
}

impl<'a> Leases<'a> {
    pub(super) fn new(source: &'a Source, target: &'a Client, copy_all: bool) -> Self {
        Self {
            source,
            target,
            copy_all,
            tasks: BTreeMap::new(),
            keep_alives: Arc::new(Semaphore::new(CONCURRENT_REQUESTS)),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.tasks.len()
    }

    /// Grants those of the leases that are not yet copied. Ignores the ID 0, which means no lease.
    pub(super) async fn copy(&mut self, ids: impl Iterator<Item = i64>) -> PassResult {
        let new: BTreeSet<_> = ids
            .filter(|id| *id != 0 && !self.tasks.contains_key(id))
            .collect();
        let tasks = for_each(new, |id| self.grant(id)).await?;
        self.tasks.extend(tasks);
        Ok(())
    }

    /// Grants the copy of a lease, with the same ID and TTL. Returns the task that renews it.
    async fn grant(&self, id: i64) -> PassResult<AbortOnDropHandle<()>> {
        let ttl = self.source.lease_ttl(id).await?;
        let id = id.cast_unsigned();
        let target = self.target.clone();
        let lease = match target
            .grant_lease_with_id(id, ttl.unwrap_or(ENDED_LEASE_TTL))
            .await
        {
            // An earlier import or attempt may have granted it.
            Err(Error::Rejected(problem)) if problem.code == "lease_exists" => {
                target.keep_alive(id).await?
            }
            Err(Error::OutcomeUnknown(_)) => target.keep_alive(id).await?,
            result => result?,
        };

        if ttl.is_some_and(|ttl| ttl != lease.ttl) {
            let message = format!("lease {id} exists in Holdfast with another TTL: revoke it");
            return Err(CliError::new(ExitKind::PreconditionFailed, message).into());
        }

        let permits = self.keep_alives.clone();
        Ok(AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                sleep(Duration::from_secs(lease.ttl) / 3).await;
                let _permit = permits.acquire().await;
                if target
                    .keep_alive(id)
                    .await
                    .is_err_and(|error| error.is_lease_not_found())
                {
                    return;
                }
            }
        })))
    }

    /// Revokes the copies of the leases that have ended at the source, and with `copy_all`, copies
    /// new leases.
    ///
    /// When a lease ends, etcd deletes its keys, and the import's watch applies those deletes to
    /// the target in order with the other changes. Revoking the copy would delete the keys out of
    /// that order. So a copy is revoked only once it has no keys.
    pub(super) async fn reconcile(&mut self) -> PassResult {
        if self.tasks.values().any(AbortOnDropHandle::is_finished) {
            return Err(PassError::LeaseLost);
        }
        let listed = self.source.leases().await?;
        let unlisted = self.ids().filter(|id| !listed.contains(id));
        let ended = for_each(unlisted, async |id| {
            let has_ended = self.source.lease_ttl(id).await?.is_none()
                && self
                    .target
                    .lease_with_keys(id.cast_unsigned())
                    .await?
                    .1
                    .is_empty();
            if has_ended {
                self.target.revoke_lease(id.cast_unsigned()).await?;
            }
            PassResult::Ok(has_ended)
        });
        self.forget(&ended.await?);
        if self.copy_all {
            self.copy(listed.into_iter()).await?;
        }
        Ok(())
    }

    /// Ends the import: revokes the copies of the leases that have ended at the source, even if
    /// they still have keys, and restarts the TTL of the others.
    pub(super) async fn finish(&mut self) -> PassResult {
        self.reconcile().await?;
        let ended = for_each(self.ids(), async |id| {
            let ttl = self.source.lease_ttl(id).await?;
            let id = id.cast_unsigned();
            if ttl == Some(self.target.keep_alive(id).await?.ttl) {
                return Ok(false);
            }
            self.target.revoke_lease(id).await?;
            // With another TTL, the source has reused the ID, and the lease must be copied again.
            ttl.map_or(Ok(true), |_| Err(PassError::LeaseLost))
        });
        self.forget(&ended.await?);
        Ok(())
    }

    /// Forgets the leases that the target no longer has, so that the next pass grants them again.
    pub(super) async fn forget_ended(&mut self) -> CliResult {
        let ended = for_each(self.ids(), async |id| {
            match self.target.keep_alive(id.cast_unsigned()).await {
                Err(error) if error.is_lease_not_found() => Ok(true),
                result => result.map(|_| false),
            }
        });
        self.forget(&ended.await?);
        Ok(())
    }

    fn ids(&self) -> impl Iterator<Item = i64> {
        self.tasks.keys().copied()
    }

    fn forget(&mut self, ended: &BTreeMap<i64, bool>) {
        self.tasks.retain(|id, _| ended.get(id) != Some(&true));
    }
}

/// Runs `request` for each lease, with bounded concurrency.
async fn for_each<T, E>(
    ids: impl IntoIterator<Item = i64>,
    request: impl AsyncFn(i64) -> Result<T, E>,
) -> Result<BTreeMap<i64, T>, E> {
    let request = &request;
    let requests = stream::iter(ids).map(|id| async move { Ok((id, request(id).await?)) });
    requests
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_collect()
        .await
}
