//! Appends: handed to the group's core on the task that reads, in the order of their frames, and answered by the core when
//! their entries are durable. Nobody waits for one.
//!
//! An answer names its request, so answers need no order; the sender puts them back into it.

use futures::FutureExt;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use openraft::storage::RaftStateMachine;

use super::respond;
use crate::clock::Instant;
use crate::net::Reply;
use crate::prefetch;
use crate::proto::raft::{Appended, Refusal};
use crate::raft::network::convert;
use crate::raft::runtime::oneshot;
use crate::raft::types::{Raft, SnapshotData, TypeConfig};

/// An append on its way from a connection to a group's core.
pub struct Delivery {
    /// What the core will be told.
    pub append: AppendEntriesRequest<TypeConfig>,
    /// When it was read from its connection.
    pub arrived: Instant,
    pub(super) reply: Reply,
}

impl Delivery {
    /// Has it done and answered.
    ///
    /// The core's queue has room in all but the worst moments. An append that would have to wait for it is let go of, and
    /// answered so: a later one could overtake it.
    pub fn submit<SM>(self, raft: &Raft<SM>)
    where
        SM: RaftStateMachine<TypeConfig, SnapshotData = SnapshotData>,
    {
        let answer = Answer(Some(self.reply));
        let answer = oneshot::Sender::calling(move |result| answer.send(result));
        prefetch::uses(raft);
        // An error says that the core has stopped; the answer was dropped with the request.
        let _ = raft.append_entries_to(self.append, answer).now_or_never();
    }
}

/// Answers an append. Dropped without a result, it says that the replica has stopped.
struct Answer(Option<Reply>);

impl Answer {
    fn send(mut self, result: StreamAppendResult<TypeConfig>) {
        if let Some(reply) = self.0.take() {
            respond::<Appended>(reply, &Ok(convert::appended(result.into())));
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take() {
            respond::<Appended>(reply, &Err(Refusal::Stopped));
        }
    }
}
