//! Calls without a time limit: request and response streams, and the events that end them.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use http::{HeaderMap, Response};
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::methods::{Replies, Reply};
use super::{Call, Outcome, Protocol, Trailers, gateway, gzip, status, wire};
use crate::api::transport::body::{Body, SMALL_BYTES, attach_guard};
use crate::api::transport::incoming_body::IncomingBody;
use crate::api::transport::timeout_io::{ConnState, IdleExemption};
use crate::metrics::RequestOp;
use crate::problem::Problem;

/// Memory in bytes that is charged for each long-lived call. This bounds their number.
const CALL_BYTES: usize = 8 * 1024;

/// Maximum bytes of requests that a stream has received and not yet handled.
const MAX_BACKLOG_BYTES: usize = 4 << 20;

/// Maximum number of requests that are queued for a stream's handler.
const QUEUED_FRAMES: usize = 4;

/// The requests of a stream, one complete frame each.
pub(super) type Frames = BoxStream<'static, Result<Bytes, Status>>;

/// Ends a long-lived call at shutdown, at its `grpc-timeout`, when its credential is revoked, or
/// when it requires a leader and there is none.
pub(super) struct Supervisor {
    interrupted: BoxFuture<'static, Status>,
    _memory: Reservation,
    _exemption: IdleExemption,
}

impl Supervisor {
    pub(super) fn new(call: &Call, conn_state: &Arc<ConnState>) -> Result<Self, Status> {
        Ok(Self {
            _memory: call.reserve_stream_memory(CALL_BYTES)?,
            interrupted: interruption(call.clone()).boxed(),
            _exemption: conn_state.exempt_from_idle_timeout(),
        })
    }

    /// Runs `work` unless the call is interrupted. Must not be called again after an error.
    pub(super) async fn run<T>(
        &mut self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            status = &mut self.interrupted => Err(status),
            result = work => result,
        }
    }
}

async fn interruption(call: Call) -> Status {
    let shutdown = call.service.shutdown.child_token();
    let expiry = call.expiry;
    loop {
        let next_check = clock::now() + call.service.keepalive_interval;
        let due = expiry.map_or(next_check, |expiry| expiry.min(next_check));
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return status::stopped(),
            () = call.leader_lost() => return status::no_leader(),
            () = clock::sleep_until(due) => {}
        }
        if Some(due) == expiry {
            return Status::deadline_exceeded("context deadline exceeded");
        }
        if let Err(status) = call.check_credential() {
            return status;
        }
    }
}

/// Reads a request stream on its own task, however slowly the handler consumes it. Unread data
/// would fill the connection's flow-control window and block the client's other calls.
pub(super) fn receive(call: Call, body: IncomingBody) -> Frames {
    let (sender, mut receiver) = mpsc::channel(QUEUED_FRAMES);
    let owner = call.clone();
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            result = forward_frames(&call, body, &sender) => if let Err(status) = result {
                // The send fails only if the call has ended.
                let _ = sender.send(Err(status)).await;
            },
        }
    });

    // Requests stay compressed until the handler takes them, so the backlog cannot expand.
    let frames = stream::poll_fn(move |context| receiver.poll_recv(context));
    let decompress = move |frame: Bytes| {
        let received = frame.len();
        let frame = gzip::decompress_frame(frame)?;
        owner.charge_bytes(frame.len().saturating_sub(received));
        Ok(frame)
    };
    frames.map(move |frame| decompress(frame?)).boxed()
}

/// Splits `body` into frames and passes them to the handler. Keeps reading while the handler is
/// busy, and charges the backlog to the memory budget. Fails if the backlog grows too large.
async fn forward_frames(
    call: &Call,
    mut body: IncomingBody,
    sender: &mpsc::Sender<Result<Bytes, Status>>,
) -> Result<(), Status> {
    let mut backlog = BytesMut::new();
    let mut memory = None::<Reservation>;
    let mut next = None;
    let mut is_open = true;
    loop {
        if next.is_none() {
            next = wire::split_frame(&mut backlog)?;
        }
        // An empty buffer keeps its capacity, so replace it when its reservation is released.
        if backlog.is_empty() && memory.is_some() {
            (backlog, memory) = (BytesMut::new(), None);
        }

        let chunk = tokio::select! {
            biased;
            Ok(permit) = sender.reserve(), if next.is_some() => {
                permit.send(Ok(next.take().unwrap_or_default()));
                continue;
            }
            chunk = poll_fn(|context| body.poll_next(context)), if is_open => chunk,
            else => break,
        };
        let Some(chunk) = chunk.map_err(|error| Status::cancelled(error.to_string()))? else {
            is_open = false;
            continue;
        };

        call.record_received(chunk.len());
        backlog.extend_from_slice(&chunk);
        if backlog.len() > MAX_BACKLOG_BYTES {
            return Err(status::too_many_requests());
        }
        let needed = backlog.capacity().saturating_sub(SMALL_BYTES);
        if needed > memory.as_ref().map_or(0, Reservation::amount) {
            drop(memory);
            memory = Some(call.reserve_stream_memory(needed)?);
        }
    }

    if backlog.is_empty() {
        Ok(())
    } else {
        Err(wire::malformed("truncated message"))
    }
}

/// Applies the rate limit to each request of a stream, and revalidates the credential. The first
/// request was already charged when the router admitted the call.
pub(super) fn throttle(call: Call, frames: Frames) -> Frames {
    let admit = move |(index, frame)| {
        let call = call.clone();
        async move {
            if index > 0 {
                call.throttle().await;
            }
            call.check_credential().and(frame)
        }
    };
    frames.enumerate().then(admit).boxed()
}

/// The body of a streamed response.
pub(super) struct ResponseStream {
    call: Call,
    messages: stream::Peekable<Frames>,
    supervisor: Supervisor,
    outcome: Outcome,
}

impl ResponseStream {
    pub(super) fn new(
        call: Call,
        replies: Replies,
        supervisor: Supervisor,
        outcome: Outcome,
    ) -> Self {
        let owner = call.clone();
        let messages = if call.method.is_long_lived() {
            replies
                .and_then(move |reply| encode(owner.clone(), reply))
                .boxed()
        } else {
            // The other streams are reads, whose handlers have already charged their rows to the
            // memory budget.
            replies.map_ok(Reply::into_frame).boxed()
        };
        Self {
            call,
            messages: messages.peekable(),
            supervisor,
            outcome,
        }
    }

    pub(super) async fn into_response(mut self) -> Result<Response<Body>, Status> {
        let protocol = self.call.protocol;
        let trailers = Trailers::default();
        // JSON clients take a 200 without a TTL to mean that their lease has expired, so the first
        // message determines the HTTP status.
        let first = match protocol {
            Protocol::Grpc => None,
            Protocol::Json => self.next_chunk().await?,
        };
        let chunks = stream::try_unfold(self, |mut this| async move {
            Ok::<_, Status>(this.next_chunk().await?.map(|chunk| (chunk, this)))
        });
        let error = trailers.clone();
        let chunks = chunks.filter_map(move |result| {
            std::future::ready(match (result, protocol) {
                (Ok(chunk), _) => Some(chunk),
                (Err(status), Protocol::Json) => Some(gateway::error(&status, true)),
                (Err(status), Protocol::Grpc) => {
                    // The message is percent-encoded, so it is always a valid header value.
                    let mut headers = HeaderMap::new();
                    drop(status.add_header(&mut headers));
                    error.set(headers);
                    None
                }
            })
        });
        Ok(protocol.response(Body::stream(stream::iter(first).chain(chunks)), trailers))
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        // Delay each message until the user's limit of bytes per second allows it. Keep-alives are
        // exempt, or a lease could expire because its client's watches use up that limit.
        let limit_guard = self
            .call
            .limit_guard
            .as_ref()
            .filter(|_| self.call.method.op != RequestOp::Lease);
        let next = async {
            let message = self.messages.try_next().await?;
            if let (Some(limit_guard), Some(_)) = (limit_guard, &message) {
                limit_guard.wait_for_bytes(&self.call.meter).await;
            }
            Ok(message)
        };
        let result = self.supervisor.run(next).await;
        let result = result.and_then(|message| self.call.check_credential().map(|()| message));
        let Ok(Some(mut chunk)) = result else {
            self.outcome.code = Some(result.as_ref().map_or_else(Status::code, |_| Code::Ok));
            return result;
        };
        // Combine small messages, with two exceptions. Some JSON clients need exactly one message
        // per chunk. And polling a read would start its next page, which would then count toward
        // the limit of concurrent scans while the client is not reading.
        let may_batch = self.call.protocol == Protocol::Grpc && self.call.method.is_long_lived();
        if may_batch && chunk.len() < SMALL_BYTES {
            chunk = self.append_ready(chunk.into()).await.freeze();
        }
        self.call.charge_sent(chunk.len());
        self.call.count_sent(self.call.method.op, chunk.len());
        Ok(Some(chunk))
    }

    /// Appends the small messages that are ready, because each chunk costs a write.
    async fn append_ready(&mut self, mut chunk: BytesMut) -> BytesMut {
        loop {
            let room = SMALL_BYTES - chunk.len();
            let next = std::pin::Pin::new(&mut self.messages)
                .next_if(|message| message.as_ref().is_ok_and(|message| message.len() <= room));
            match futures::poll!(next) {
                Poll::Ready(Some(Ok(message))) => chunk.extend_from_slice(&message),
                _ => return chunk,
            }
        }
    }
}

/// Encodes a streamed response. A large one holds memory until it is written.
async fn encode(call: Call, reply: Box<dyn Reply>) -> Result<Bytes, Status> {
    if reply.is_encoded() {
        return Ok(reply.into_frame());
    }
    let needed = match call.protocol {
        Protocol::Grpc => reply.size(),
        Protocol::Json => reply.size() * gateway::EXPANSION,
    };
    let mut reservation = None;
    if needed > SMALL_BYTES {
        // The wait has a timeout, because this stream's own handler may hold the memory. Clients
        // resume their streams after `Unavailable`.
        let memory = call.watch_memory();
        let reserving = memory.reserve_when_available(needed.min(memory.limit() / 4));
        let reserved = clock::timeout(DEFAULT_DEADLINE, reserving).await;
        reservation =
            Some(reserved.map_err(|_| Status::unavailable(Problem::memory_exhausted().detail))?);
    }
    let mut bytes = reply.into_frame();
    if call.protocol == Protocol::Json {
        bytes = gateway::write_response(call.method, bytes).await?;
    }
    Ok(match reservation {
        Some(reservation) => attach_guard(bytes, reservation),
        None => bytes,
    })
}
