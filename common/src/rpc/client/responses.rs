//! Client-side dispatch of incoming frames to pending calls and streams.

use bytes::Bytes;

use super::conn::{ClientConn, ConnPhase};
use super::pending::{CallWaiter, PendingCall};
use crate::env::clock::Instant;
use crate::rpc::conn::FrameHandler;
use crate::rpc::error::{CloseReason, Error, ErrorCode};
use crate::rpc::frame::{Frame, FrameHeader, FrameKind};

impl FrameHandler for ClientConn {
    fn handle_frame(&self, frame: Frame, _arrived: Instant) -> Result<(), CloseReason> {
        let Frame { header, body } = &frame;
        let id = header.request_id;
        match header.kind {
            FrameKind::Response => self.complete_call(id, |waiter| waiter.finish(Ok(frame.body))),
            FrameKind::Error => {
                let error = self.remote_error(header, body);
                self.complete_call(id, |waiter| waiter.finish(Err(error)));
            }
            FrameKind::StreamStart => self.on_stream_start(id),
            FrameKind::StreamItem => self.on_stream_item(id, frame.body)?,
            FrameKind::StreamEnd => self.complete_call(id, CallWaiter::finish_stream),
            FrameKind::Goodbye => self.on_goodbye(),
            _ => self.wire.handle_common_frame(&frame)?,
        }
        Ok(())
    }
}

impl ClientConn {
    /// Completes a pending call after a response, an error or the end of a stream.
    fn complete_call(&self, id: u64, notify: impl FnOnce(CallWaiter)) {
        let (entry, draining) = {
            let mut table = self.state.lock();
            (
                table.pending.remove(id),
                matches!(table.phase, ConnPhase::Draining { .. }),
            )
        };
        // A call that has timed out has no entry, and its late response is dropped.
        if let Some(entry) = entry {
            notify(entry.waiter);
        }
        if draining {
            self.close_if_drained();
        }
    }

    fn on_stream_start(&self, id: u64) {
        let inbox = match self.state.lock().pending.get_mut(id) {
            Some(PendingCall {
                waiter: CallWaiter::Stream(inbox),
                deadline,
            }) => {
                *deadline = None;
                Some(inbox.clone())
            }
            _ => None,
        };
        match inbox {
            Some(inbox) => inbox.start(),
            // Either the stream was cancelled before it started (the server may have ignored the
            // early cancel), or this is a unary call, which cannot accept a stream.
            None => {
                self.wire.push(FrameKind::Cancel, id, Bytes::new());
                self.complete_call(id, CallWaiter::finish_stream);
            }
        }
    }

    fn on_stream_item(&self, id: u64, body: Bytes) -> Result<(), CloseReason> {
        let inbox = match self.state.lock().pending.get_mut(id) {
            Some(PendingCall {
                waiter: CallWaiter::Stream(inbox),
                deadline: None,
            }) => inbox.clone(),
            Some(_) => {
                return Err(CloseReason::Unexpected(
                    "stream item for a request that is not an open stream",
                ));
            }
            // The stream was cancelled, and the peer has not seen the cancel yet.
            None => return Ok(()),
        };
        inbox
            .push_item(body)
            .map_err(|_| CloseReason::Unexpected("stream exceeded its flow-control window"))
    }

    fn remote_error(&self, header: &FrameHeader, body: &[u8]) -> Error {
        match ErrorCode::decode(body) {
            (ErrorCode::WrongCluster, _) => Error::WrongCluster {
                ours: self.shared.cluster.get(),
                theirs: header.cluster_id,
            },
            (code, message) => Error::Remote { code, message },
        }
    }

    fn on_goodbye(&self) {
        {
            let mut table = self.state.lock();
            if let ConnPhase::Open { since, .. } = table.phase {
                table.phase = ConnPhase::Draining { since };
            }
        }
        self.close_if_drained();
    }
}
