//! Passes appends to a group's Raft core in the order in which they arrived.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::FutureExt;
use holdfast_common::proto::raft::{AppendResponse, RaftRejection};
use holdfast_common::rpc::Reply;
use openraft::raft::AppendEntriesRequest;
use tokio::task::unconstrained;

use super::respond;
use crate::network::convert;
use crate::types::{Raft, StateMachine, TypeConfig};

/// Queues `append` for the core before returning, and responds once its entries are durable.
///
/// Responses may leave in any order, because each one names its request.
pub(super) fn submit<SM: StateMachine>(
    raft: Arc<Raft<SM>>,
    append: AppendEntriesRequest<TypeConfig>,
    reply: Reply,
) {
    let mut task = Box::pin(async move {
        let result = raft.append_entries(append).await;
        respond::<AppendResponse>(
            reply,
            &result
                .map(convert::append_response)
                .map_err(|_| RaftRejection::Stopped),
        );
    });
    // Spawned tasks may start in any order, and a reordered append causes a conflict and a resend.
    // The first poll queues the request, so it happens here. `unconstrained` keeps tokio's
    // cooperative scheduling from postponing it.
    let first_poll = unconstrained(&mut task).poll_unpin(&mut Context::from_waker(Waker::noop()));
    if first_poll == Poll::Pending {
        tokio::spawn(task);
    }
}
