//! Tracks incoming snapshot transfers and routes each message to its replica's current transfer.
//!
//! A transfer starts with an *offer*, which describes the snapshot. The leader then sends the file
//! in *chunks*, and finally asks the replica to install it. Each transfer runs in its own task. The
//! process has a fixed number of *slots* for concurrent transfers, and each transfer holds one.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use holdfast_common::proto::raft::{RaftRejection, Route, SnapshotHeader, SnapshotMessage};
use holdfast_common::rpc::Reply;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use super::RaftGroups;
use super::snapshot_transfer::{IncomingTransfer, ReceiveSlot};
use crate::network::SnapshotStaging;
use crate::network::outbound::MAX_CHUNKS_IN_FLIGHT;
use crate::types::StateMachine;

/// Capacity of a transfer's request queue. It exceeds the number of requests that a sender keeps in
/// flight.
const MAX_QUEUED_REQUESTS: usize = 16;

// Otherwise a sender that keeps to its window could overflow the queue.
const _: () = assert!(MAX_QUEUED_REQUESTS > MAX_CHUNKS_IN_FLIGHT);

/// All incoming transfers, at most one per replica.
pub(super) struct SnapshotReceiver<SM: StateMachine> {
    groups: Arc<dyn RaftGroups<SM>>,
    staging: Arc<SnapshotStaging>,
    transfers: Mutex<HashMap<(RangeId, ReplicaId), TransferHandle>>,
}

/// A handle to the transfer that a replica is receiving.
struct TransferHandle {
    transfer_id: u64,
    term: u64,
    requests: mpsc::Sender<(SnapshotMessage, Reply)>,
    /// Dropped once the snapshot is installed or the transfer has ended.
    slot: Weak<ReceiveSlot>,
}

impl<SM: StateMachine> SnapshotReceiver<SM> {
    pub(super) fn new(groups: Arc<dyn RaftGroups<SM>>, staging: Arc<SnapshotStaging>) -> Self {
        Self {
            groups,
            staging,
            transfers: Mutex::default(),
        }
    }

    /// Reserves a place for `message` in the queue of its transfer, which an offer may start.
    pub(super) fn admit(
        &self,
        message: &SnapshotMessage,
    ) -> Result<mpsc::OwnedPermit<(SnapshotMessage, Reply)>, RaftRejection> {
        let (route, transfer_id) = match message {
            SnapshotMessage::Offer(header) => {
                self.offer(header)?;
                (header.route, header.transfer_id)
            }
            SnapshotMessage::Chunk(chunk) => (chunk.route, chunk.transfer_id),
            SnapshotMessage::Install {
                route, transfer_id, ..
            } => (*route, *transfer_id),
        };

        let rejection = |reason: &str| RaftRejection::Snapshot(reason.to_owned());
        let requests = match self.transfers.lock().get(&(route.range, route.to)) {
            Some(current) if current.transfer_id == transfer_id => current.requests.clone(),
            // The sender will offer the snapshot again and learn where to resume.
            _ => return Err(rejection("no such snapshot transfer is in progress")),
        };
        requests.try_reserve_owned().map_err(|error| match error {
            TrySendError::Full(_) => RaftRejection::Busy,
            TrySendError::Closed(_) => rejection("the transfer has ended"),
        })
    }

    /// Starts a transfer unless it is running. A new offer from the same or a later leader replaces
    /// the current transfer.
    fn offer(&self, header: &SnapshotHeader) -> Result<(), RaftRejection> {
        let Route { range, to, .. } = header.route;
        let mut transfers = self.transfers.lock();
        let previous = transfers.get(&(range, to));

        // A sender that lost its connection repeats the offer to learn where to resume.
        if let Some(current) = previous.filter(|current| !current.requests.is_closed()) {
            if current.transfer_id == header.transfer_id {
                return Ok(());
            }
            if current.term > header.term {
                let reason = "a leader of a later term is sending a snapshot";
                return Err(RaftRejection::Snapshot(reason.to_owned()));
            }
        }

        let groups = self.groups.clone();
        let raft = groups
            .raft(range, to, None)
            .ok_or(RaftRejection::UnknownReplica)?;
        groups
            .accept_snapshot(range, to, 0)
            .map_err(RaftRejection::Snapshot)?;

        // The transfer that this one replaces may take a moment to end and release its slot. Take
        // that slot over, or the offer could be rejected for lack of one.
        let permit = previous
            .and_then(|previous| previous.slot.upgrade()?.lock().take())
            .or_else(|| self.staging.incoming.clone().try_acquire_owned().ok())
            .ok_or(RaftRejection::Busy)?;
        let slot = Arc::new(Mutex::new(Some(permit)));

        // Replacing the handle closes the previous transfer's channel, which ends that transfer.
        let (requests, inbox) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let handle = TransferHandle {
            transfer_id: header.transfer_id,
            term: header.term,
            requests,
            slot: Arc::downgrade(&slot),
        };
        transfers.retain(|_, current| !current.requests.is_closed());
        transfers.insert((range, to), handle);

        let file = self.staging.temp_file("staged");
        let metrics = crate::metrics::of(self.staging.role);
        let transfer = IncomingTransfer::new(groups, raft, header.clone(), file, slot, metrics);
        tokio::spawn(transfer.run(inbox));
        Ok(())
    }
}
