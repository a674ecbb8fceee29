//! Tracks incoming snapshot transfers and routes each message to its replica's current transfer.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use holdfast_common::proto::raft::{RaftRejection, Route, SnapshotHeader, SnapshotMessage};
use holdfast_common::rpc::Reply;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::RaftGroups;
use super::snapshot_transfer::{IncomingTransfer, ReceiveSlot, TransferCommand};
use crate::network::SnapshotStaging;
use crate::types::StateMachine;

/// Capacity of a transfer's command queue. It exceeds the number of requests that a sender keeps in
/// flight.
const MAX_QUEUED_COMMANDS: usize = 16;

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
    commands: mpsc::Sender<TransferCommand>,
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

    /// Dispatches one snapshot message. On failure, returns `reply` with the reason for rejecting
    /// it.
    pub(super) fn handle(
        &self,
        message: SnapshotMessage,
        reply: Reply,
    ) -> Result<(), (Reply, RaftRejection)> {
        match message {
            SnapshotMessage::Offer(header) => self.offer(header, reply),
            SnapshotMessage::Chunk(chunk) => {
                let (route, transfer_id) = (chunk.route, chunk.transfer_id);
                self.dispatch(
                    route,
                    transfer_id,
                    TransferCommand::Chunk {
                        offset: chunk.offset,
                        data: chunk.data,
                        reply,
                    },
                )
            }
            SnapshotMessage::Install { route, transfer_id } => {
                self.dispatch(route, transfer_id, TransferCommand::Install { reply })
            }
        }
    }

    /// Starts a transfer, or reports its progress. A new offer from the same or a later leader
    /// replaces the current transfer.
    fn offer(&self, header: SnapshotHeader, reply: Reply) -> Result<(), (Reply, RaftRejection)> {
        let Route { range, to, .. } = header.route;
        let mut transfers = self.transfers.lock();
        let previous = transfers.get(&(range, to));

        // A sender that lost its connection repeats the offer to learn where to resume.
        if let Some(current) = previous.filter(|current| !current.commands.is_closed()) {
            if current.transfer_id == header.transfer_id {
                return current.send(TransferCommand::Offer { reply });
            }
            if current.term > header.term {
                return Err((
                    reply,
                    RaftRejection::Snapshot(
                        "a leader of a later term is sending a snapshot".to_owned(),
                    ),
                ));
            }
        }

        let (transfer_id, term) = (header.transfer_id, header.term);
        let started = self.start_transfer(header, previous);
        transfers.retain(|_, current| !current.commands.is_closed());
        let (incoming, slot) = match started {
            Ok(started) => started,
            Err(rejection) => return Err((reply, rejection)),
        };

        let (commands, inbox) = mpsc::channel(MAX_QUEUED_COMMANDS);
        tokio::spawn(incoming.run(inbox));
        let current = TransferHandle {
            transfer_id,
            term,
            commands,
            slot,
        };
        let result = current.send(TransferCommand::Offer { reply });

        // Replacing the handle closes the previous transfer's channel, which ends that transfer.
        transfers.insert((range, to), current);
        result
    }

    /// Starts a transfer. It inherits the receive slot of the `previous` transfer, if any, because
    /// that one may take a moment to end.
    fn start_transfer(
        &self,
        header: SnapshotHeader,
        previous: Option<&TransferHandle>,
    ) -> Result<(IncomingTransfer<SM>, Weak<ReceiveSlot>), RaftRejection> {
        let Route { range, to, .. } = header.route;
        let raft = self
            .groups
            .raft(range, to, None)
            .ok_or(RaftRejection::UnknownReplica)?;
        self.groups
            .accept_snapshot(range, to, &header)
            .map_err(RaftRejection::Snapshot)?;

        let inherited_permit = previous.and_then(|previous| previous.slot.upgrade()?.take_permit());
        let permit = match inherited_permit {
            Some(permit) => permit,
            None => {
                let acquired = self.staging.incoming.clone().try_acquire_owned();
                acquired.map_err(|_| RaftRejection::Busy)?
            }
        };

        let (slot, file) = (
            Arc::new(ReceiveSlot::new(permit)),
            self.staging.temp_file("staged"),
        );
        let weak_slot = Arc::downgrade(&slot);
        let metrics = crate::metrics::of(self.staging.role);
        let transfer =
            IncomingTransfer::new(self.groups.clone(), raft, header, file, slot, metrics);
        Ok((transfer, weak_slot))
    }

    fn dispatch(
        &self,
        route: Route,
        transfer_id: u64,
        command: TransferCommand,
    ) -> Result<(), (Reply, RaftRejection)> {
        match self.transfers.lock().get(&(route.range, route.to)) {
            Some(current) if current.transfer_id == transfer_id => current.send(command),
            // The sender will offer the snapshot again and learn where to resume.
            _ => Err((
                command.into_reply(),
                RaftRejection::Snapshot("no such snapshot transfer is in progress".to_owned()),
            )),
        }
    }
}

impl TransferHandle {
    fn send(&self, command: TransferCommand) -> Result<(), (Reply, RaftRejection)> {
        self.commands
            .try_send(command)
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(command) => {
                    (command.into_reply(), RaftRejection::Busy)
                }
                mpsc::error::TrySendError::Closed(command) => (
                    command.into_reply(),
                    RaftRejection::Snapshot("the transfer has ended".to_owned()),
                ),
            })
    }
}
