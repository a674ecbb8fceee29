//! Registers a range with a client lease, for the lease's first put there
//! (`docs/internals/leases.md`).
//!
//! A lease does not list its keys, only the *spans* that must be searched for them when it ends.
//! The sequencer therefore refuses a put outside those spans, until the range's span is
//! *registered*.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::Error;
use holdfast_common::proto::lease::{LeaseRefusal, Op, Request};
use holdfast_common::types::limits::DEFAULT_DEADLINE;

use super::pending::{PendingWrite, Responder};
use crate::replica::Replica;

impl Replica {
    /// Handles a write that the sequencer has refused with `error`.
    ///
    /// If a lease lacks a span for this range, the leader registers it and queues the write again.
    /// If the write were rejected instead, the router would register the span and resend it, which
    /// costs two more crossings to the leader's zone. That still happens to a write that needs more
    /// than one registration.
    pub(super) fn register_or_reject(self: &Arc<Self>, mut pending: PendingWrite, error: &Error) {
        let (&Error::LeaseRefused(id, LeaseRefusal::Unregistered), Some(range)) =
            (error, self.descriptor())
        else {
            return pending.reject(error);
        };
        let is_local = pending
            .lease_uses()
            .all(|(it, _)| it.id == id && range.span.contains(it.key.as_ref()));
        if !is_local || std::mem::replace(&mut pending.has_registered, true) {
            return pending.reject(error);
        }

        // The write now waits for the sequencer, so it gives up its place among the admitted writes
        // (the flow control window). It keeps its memory reservation, which bounds the number of
        // these tasks.
        if let Responder::Rpc { reservation, .. } = &mut pending.responder {
            reservation.leave_window();
        }
        let replica = self.clone();
        tokio::spawn(async move {
            // Give up well before the write's deadline, at which its outcome would become unknown.
            let now = clock::now();
            let deadline = pending.deadline.unwrap_or(now + DEFAULT_DEADLINE);
            let deadline = now + deadline.saturating_duration_since(now) / 2;
            let request = Request {
                caller: None,
                id,
                op: Op::Register(range.span.clone()),
            };

            // The result does not matter, because the next allocation checks the lease again.
            let _ = replica.ctx.sequencer.lease(request, deadline).await;
            replica.enqueue(pending);
            replica.propose();
        });
    }
}
