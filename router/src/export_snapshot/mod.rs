//! Export snapshots: a consistent view of the whole key space (`docs/operations/backup.md`).
//!
//! First, every store pauses writes on the ranges that it leads. If the paused spans cover the key
//! space, there is an instant at which all ranges were paused. Each store then takes an engine
//! snapshot, unless a write may have happened in the meantime. In that case all stores release the
//! snapshot and the router starts over.
//!
//! * `coverage` checks that the paused spans cover the key space. Performs no I/O.
//! * `reader` reads the stores' snapshots in key order.
//! * `resolved_locks` applies the writes of committed transactions to keys that were still locked.
//!   Performs no I/O.

mod coverage;
mod reader;
mod resolved_locks;

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{
    ExportSnapshotError, ExportSnapshotId, ExportTxnStatusRequest, MAX_WRITE_PAUSE,
    PauseWritesRequest, PauseWritesResponse, ReleaseSnapshotRequest, SNAPSHOT_IDLE_TIMEOUT,
    TakeSnapshotRequest,
};
use holdfast_common::proto::txn::TxnId;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Lane};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::task::AbortOnDropHandle;

use self::coverage::{CoverageError, SnapshotPart};
pub(crate) use self::reader::ExportReader;
use crate::dispatch::retry::AttemptFailure;
use crate::dispatch::sender::RequestSender;
use crate::routing::directory::StoreClient;

/// Initial timeout for stores to confirm that they have paused writes. Doubles with each attempt.
/// An unresponsive store whose ranges have new leaders uses up the whole timeout while writes are
/// blocked, so the router lets writes run for at least as long between attempts.
const INITIAL_PAUSE_TIMEOUT: Duration = Duration::from_millis(125);

/// Maximum of that timeout. The ranges paused first must still be paused when the engine snapshots
/// are taken.
const MAX_PAUSE_TIMEOUT: Duration = Duration::from_millis(500);
const _: () = assert!(2 * MAX_PAUSE_TIMEOUT.as_millis() <= MAX_WRITE_PAUSE.as_millis());

/// Error taking or reading an export snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// An RPC to a store failed or returned an invalid response.
    #[error("{failure} (store {store})")]
    Rpc {
        /// Store ID.
        store: StoreId,
        /// Cause of the failure.
        failure: AttemptFailure,
    },
    /// A store rejected the request.
    #[error("{rejection} (store {store})")]
    Rejected {
        /// Store ID.
        store: StoreId,
        /// Reason for the rejection.
        rejection: ExportSnapshotError,
    },
    /// The paused spans do not cover the key space exactly.
    #[error(transparent)]
    Coverage(#[from] CoverageError),
}

impl Error {
    /// Returns true if the transport failed rather than the store, so that a retry may succeed.
    fn is_transport_error(&self) -> bool {
        let Self::Rpc { failure, .. } = self else {
            return false;
        };
        matches!(
            failure,
            AttemptFailure::Unreachable
                | AttemptFailure::StoreQueueFull
                | AttemptFailure::SendTimeout
                | AttemptFailure::ResponseTimeout
                | AttemptFailure::ConnectionLost
        )
    }
}

/// Stores that take part in a snapshot. Dropping this releases the snapshot on all of them.
struct Participants {
    snapshot_id: ExportSnapshotId,
    stores: Vec<StoreClient>,
}

impl Drop for Participants {
    fn drop(&mut self) {
        for store in &self.stores {
            let rpc_deadline = clock::now() + MAX_WRITE_PAUSE;
            let request = proto::encode(&ReleaseSnapshotRequest {
                snapshot_id: self.snapshot_id,
            });
            // If this request is lost, the store releases the snapshot after a timeout.
            store
                .peer(Lane::Fast)
                .call_with(method::EXPORT_RELEASE, request, rpc_deadline, drop);
        }
    }
}

/// A consistent snapshot across all stores. The stores keep it until this is dropped.
pub(crate) struct ExportSnapshot {
    _keepalive: AbortOnDropHandle<()>,
    participants: Participants,
    /// Parts that cover the whole key space, in key order.
    parts: Vec<SnapshotPart<StoreClient>>,
    /// Snapshot time by the router's clock, in milliseconds since the Unix epoch.
    at_ms: u64,
}

impl ExportSnapshot {
    /// Takes a snapshot as of some instant during this call.
    ///
    /// # Errors
    /// The error of the last attempt, when no time remains for another.
    pub(crate) async fn take(sender: &RequestSender, deadline: Instant) -> Result<Self, Error> {
        let mut timeout = INITIAL_PAUSE_TIMEOUT;
        loop {
            let rpc_deadline = deadline.min(clock::now() + timeout);
            let error = match Self::attempt(sender, rpc_deadline).await {
                Ok(snapshot) => return Ok(snapshot),
                Err(error) => error,
            };
            let next = clock::now() + clock::jittered(timeout);
            if next >= deadline {
                return Err(error);
            }
            tracing::debug!(%error, "could not pause all ranges for the export snapshot; retrying");
            clock::sleep_until(next).await;
            timeout = (2 * timeout).min(MAX_PAUSE_TIMEOUT);
        }
    }

    /// Makes one attempt, using the stores that report their paused spans by the deadline.
    async fn attempt(sender: &RequestSender, rpc_deadline: Instant) -> Result<Self, Error> {
        let snapshot_id = ExportSnapshotId(clock::random_id());
        let mut participants = Participants {
            snapshot_id,
            stores: sender.store_clients(),
        };
        let parts = pause_writes(&participants, rpc_deadline).await?;
        let at_ms = clock::wall_ms();
        let has_part = |store: &StoreClient| parts.iter().any(|part| part.owner.id == store.id);
        let (stores, others) = mem::take(&mut participants.stores)
            .into_iter()
            .partition(has_part);
        participants.stores = stores;
        drop(Participants {
            snapshot_id,
            stores: others,
        });
        let rpc_deadline = clock::now() + MAX_WRITE_PAUSE;
        let take = |store: &StoreClient| {
            await_response::<()>(
                store.id,
                call(
                    store,
                    method::EXPORT_TAKE_SNAPSHOT,
                    &TakeSnapshotRequest { snapshot_id },
                    rpc_deadline,
                ),
            )
        };
        let results = join_all(participants.stores.iter().map(take)).await;
        results.into_iter().collect::<Result<(), Error>>()?;
        let keepalive = tokio::spawn(keep_alive(
            snapshot_id,
            probe_keys(&participants.stores, &parts),
        ));
        Ok(Self {
            _keepalive: AbortOnDropHandle::new(keepalive),
            participants,
            parts,
            at_ms,
        })
    }

    /// Returns the snapshot ID.
    fn id(&self) -> ExportSnapshotId {
        self.participants.snapshot_id
    }

    /// Returns the part that contains `start`.
    fn part_at(&self, start: &Bytes) -> Result<&SnapshotPart<StoreClient>, CoverageError> {
        let index = self
            .parts
            .partition_point(|part| part.span.start() <= start);
        self.parts[..index]
            .last()
            .ok_or_else(|| CoverageError::Gap(start.clone()))
    }
}

/// Pauses writes on all stores concurrently and returns the spans that each store paused.
///
/// # Errors
/// The spans do not cover the key space exactly. A store's failure matters only in that case, and
/// is then returned as the more informative error.
async fn pause_writes(
    participants: &Participants,
    rpc_deadline: Instant,
) -> Result<Vec<SnapshotPart<StoreClient>>, Error> {
    let request = PauseWritesRequest {
        snapshot_id: participants.snapshot_id,
    };
    let pause = |store: &StoreClient| {
        await_response::<PauseWritesResponse>(
            store.id,
            call(store, method::EXPORT_PAUSE_WRITES, &request, rpc_deadline),
        )
    };
    let outcomes = join_all(participants.stores.iter().map(pause)).await;
    let (mut parts, mut first_error) = (Vec::new(), None);
    for (store, outcome) in participants.stores.iter().zip(outcomes) {
        match outcome {
            Ok(PauseWritesResponse { spans }) => {
                parts.extend(spans.into_iter().map(|span| SnapshotPart {
                    span,
                    owner: store.clone(),
                }))
            }
            Err(error) if first_error.is_none() => first_error = Some(error),
            Err(_) => {}
        }
    }
    coverage::sort_and_check_coverage(parts).map_err(|error| first_error.unwrap_or(error.into()))
}

/// Sends a small request to a store.
fn call(store: &StoreClient, method: u16, request: &impl Serialize, rpc_deadline: Instant) -> Call {
    store
        .peer(Lane::Fast)
        .call(method, proto::encode(request), rpc_deadline)
}

/// Waits for a store's response and decodes it.
async fn await_response<A: DeserializeOwned>(store: StoreId, call: Call) -> Result<A, Error> {
    let rpc_error = |failure| Error::Rpc { store, failure };
    let response = call.await.map_err(|error| {
        tracing::debug!(%store, %error, "store RPC failed");
        rpc_error(AttemptFailure::from(&error))
    })?;
    let response = proto::decode::<Result<A, ExportSnapshotError>>(&response).map_err(|error| {
        tracing::error!(%store, %error, "cannot decode store response");
        rpc_error(AttemptFailure::InvalidResponse)
    })?;
    response.map_err(|rejection| Error::Rejected { store, rejection })
}

/// Returns one key from each store's part of the snapshot.
fn probe_keys(
    stores: &[StoreClient],
    parts: &[SnapshotPart<StoreClient>],
) -> Vec<(StoreClient, Key)> {
    let probe_key = |store: &StoreClient| {
        let part = parts.iter().find(|part| part.owner.id == store.id)?;
        let first = Key::new(part.span.start().clone());
        let first = first.or_else(|_| Key::new(&b"\0"[..])).ok()?;
        Some((store.clone(), first))
    };
    stores.iter().filter_map(probe_key).collect()
}

/// Keeps the snapshot alive on all stores while this runs. An export reads the stores one at a
/// time, and no faster than its client, so they could otherwise time out. The keepalive is a status
/// query for a nonexistent transaction.
async fn keep_alive(snapshot_id: ExportSnapshotId, probe_keys: Vec<(StoreClient, Key)>) {
    let txn = TxnId {
        started_at: Revision::ZERO,
        router: 0,
    };
    loop {
        clock::sleep(SNAPSHOT_IDLE_TIMEOUT / 4).await;
        for (store, key) in &probe_keys {
            let key = key.clone();
            let request = proto::encode(&ExportTxnStatusRequest {
                snapshot_id,
                anchor: key,
                txn,
            });
            let rpc_deadline = clock::now() + SNAPSHOT_IDLE_TIMEOUT / 4;
            store.peer(Lane::Fast).call_with(
                method::EXPORT_TXN_STATUS,
                request,
                rpc_deadline,
                drop,
            );
        }
    }
}
