//! Reads a request body within size, time and memory limits.
//!
//! Memory is reserved for the bytes received, not for the declared length. Otherwise a few clients
//! that declare a lot and send little could exhaust it. These reservations come from the memory
//! pool `uploads`. Partial bodies can fill that pool, and then none of them could finish. So a body
//! that has to wait also queues in a second pool, `upload_reserve`, for all the bytes that it may
//! still need. Once it has those, it never waits again.
//!
//! Each user (*principal*) may take only its *share* of a pool. While other requests wait for the
//! memory that a body holds, its client must keep up a minimum transfer rate, the *pace*.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::types::principal::PrincipalId;

use super::incoming_body::IncomingBody;
use crate::api::memory::{self, HeldResource, MemoryPools, Pace, SMALL_BYTES};
use crate::problem::{Problem, ProblemCode};

/// Limits for reading a request body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyReadLimits {
    /// Maximum size in bytes.
    pub bytes: usize,
    /// Maximum wait for the next byte.
    pub idle: Duration,
    /// Maximum time for the whole body.
    pub total: Duration,
}

/// A request body and its memory.
#[derive(Debug, Default)]
pub(crate) struct ReceivedBody {
    /// Contents of the body.
    pub bytes: Bytes,
    /// Held while the request is served. Empty for small bodies.
    pub reservation: Vec<Reservation>,
}

/// A request body that is being received.
pub(crate) struct Upload<'a> {
    pools: &'a MemoryPools,
    principal: PrincipalId,
    limits: BodyReadLimits,
    /// Reservations in [`MemoryPools::uploads`].
    parts: Vec<Reservation>,
    /// The reservation in [`MemoryPools::upload_reserve`].
    rest: Option<Reservation>,
}

impl<'a> Upload<'a> {
    pub(crate) fn new(
        pools: &'a MemoryPools,
        principal: PrincipalId,
        limits: BodyReadLimits,
    ) -> Self {
        Self {
            pools,
            principal,
            limits,
            parts: Vec::new(),
            rest: None,
        }
    }

    /// Reads `body`, and waits for memory for at most `max_wait` in total.
    ///
    /// # Errors
    /// The body is too large, too slow or truncated, or the wait timed out. An excessive declared
    /// length is rejected before any byte is read or, with `Expect: 100-continue`, requested.
    pub(crate) async fn read(
        mut self,
        body: &mut IncomingBody,
        mut max_wait: Duration,
    ) -> Result<ReceivedBody, Problem> {
        let declared_len = body
            .declared_len
            .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        if declared_len == Some(0) || body.is_end_stream() {
            return Ok(ReceivedBody::default());
        }
        let mut max_len = declared_len.unwrap_or(self.limits.bytes);
        self.check_len(max_len)?;

        // `capacity` is the size up to which the body needs no further reservation. Small bodies
        // need none at all, because the connection limit bounds their total.
        let mut received = Vec::new();
        let mut capacity = SMALL_BYTES;
        let mut pace = Pace::new(None);
        let deadline = clock::now() + self.limits.total;
        while let Some(bytes) = self.next_data(body, &mut pace, deadline).await? {
            let len = received.len() + bytes.len();
            self.check_len(len)?;

            // A typical body is small and arrives in one chunk, which is used without copying.
            if len <= SMALL_BYTES && received.is_empty() && body.is_end_stream() {
                let reservation = Vec::new();
                return Ok(ReceivedBody { bytes, reservation });
            }

            if len > capacity {
                // gRPC clients send no `Content-Length`, so each of their bodies would need the
                // memory and the pace of the largest possible one. Instead, take the length from
                // the message's prefix, which is a flag byte and a 32-bit length.
                if body.is_grpc_message
                    && let Some([_, prefix @ ..]) = received.first_chunk::<5>()
                {
                    max_len = max_len.min((u32::from_be_bytes(*prefix) as usize).saturating_add(5));
                    if len > max_len {
                        let detail = "request body continues after its gRPC message";
                        return Err(Problem::new(ProblemCode::InvalidBody, detail));
                    }
                }

                // Double the buffer, and reserve the memory before allocating it.
                capacity = (2 * capacity).min(max_len).max(len);
                let started = clock::now();
                let until = deadline.min(started + max_wait);
                Box::pin(self.reserve(body, capacity, max_len, until)).await?;
                max_wait = max_wait.saturating_sub(clock::now() - started);
                received.reserve_exact(capacity - received.len());
                pace.held = Some(self.held_resource(capacity));
            }
            received.extend_from_slice(&bytes);
        }

        if declared_len.is_some_and(|bytes| bytes != received.len()) {
            return Err(Problem::new(
                ProblemCode::InvalidBody,
                "request body is truncated",
            ));
        }

        // The second pool covered the largest possible body. Release what this one did not need.
        if let Some(mut rest) = self.rest.take() {
            rest.shrink_to(capacity - self.reserved());
            self.parts.push(rest);
        }
        Ok(ReceivedBody {
            bytes: received.into(),
            reservation: self.parts,
        })
    }

    async fn next_data(
        &self,
        body: &mut IncomingBody,
        pace: &mut Pace,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Problem> {
        let deadline = deadline.min(clock::now() + self.limits.idle);
        let next = poll_fn(|context| body.poll_next(context));
        let Some(result) = pace.run(deadline, next).await else {
            let detail = "timed out reading the request body";
            return Err(Problem::new(ProblemCode::RequestTimeout, detail));
        };
        let data = result.map_err(|error| {
            let detail = format!("cannot read request body: {error}");
            Problem::new(ProblemCode::InvalidBody, detail)
        })?;
        Ok(data.inspect(|data| pace.record(data.len())))
    }

    /// Makes the reservations cover `capacity` bytes of a body that has at most `max_len`.
    async fn reserve(
        &mut self,
        body: &IncomingBody,
        capacity: usize,
        max_len: usize,
        deadline: Instant,
    ) -> Result<(), Problem> {
        if self.rest.is_some() {
            return Ok(());
        }
        let pools = self.pools;
        let principal = self.principal;
        let reserved = self.reserved();
        let uploads = pools.uploads.share(principal);
        let more = capacity - reserved;
        if let Some(part) = uploads.reserve(more) {
            self.parts.push(part);
            return Ok(());
        }

        // While this body waits, its unread HTTP/2 data stays in memory. Charge that to the pool
        // for streams, or else the one for watches. No holder of upload memory waits for these two,
        // so this cannot deadlock. Paused bodies leave two quarters of each for its other users.
        let _paused = body.pause(|bytes| {
            memory::reserve_leaving(&pools.streams.share(principal), bytes, 2)
                .or_else(|_| memory::reserve_leaving(&pools.watches.share(principal), bytes, 2))
        })?;

        // Queue in both pools, and take the reservation that is granted first.
        let reserve = pools.upload_reserve.share(principal);
        let can_fit = capacity <= uploads.limit();
        let whole_rest = memory::reserve_capped(&reserve, max_len.saturating_sub(reserved));
        let reserving = async {
            tokio::select! {
                biased;
                part = uploads.reserve_when_available(more), if can_fit => self.parts.push(part),
                rest = whole_rest => self.rest = Some(rest),
            }
        };
        pools.wait(deadline, reserving).await
    }

    fn reserved(&self) -> usize {
        self.parts.iter().map(Reservation::amount).sum()
    }

    /// Describes the memory that this body holds, from which its pace follows.
    fn held_resource(&self, capacity: usize) -> HeldResource {
        HeldResource {
            // The pace applies while requests wait for this resource. Every waiting body queues for
            // `upload_reserve`, so that pool shows contention for both.
            resource: Arc::new(self.pools.upload_reserve.share(self.principal)),
            bytes: capacity.max(self.rest.as_ref().map_or(0, Reservation::amount)),
        }
    }

    fn check_len(&self, len: usize) -> Result<(), Problem> {
        let limit = self.limits.bytes;
        if len > limit {
            let detail = format!("request body exceeds the limit of {limit} bytes");
            return Err(Problem::new(ProblemCode::ValueTooLarge, detail));
        }
        Ok(())
    }
}
