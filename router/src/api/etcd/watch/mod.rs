//! etcd's Watch service (`docs/internals/watches.md`). One gRPC stream carries many watches.
//! `multiplexer` runs them, and `encoder` encodes their events.
//!
//! The gRPC transport, not this module, revalidates the credential, applies the rate limits and
//! ends the streams at shutdown.

mod encoder;
mod multiplexer;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use holdfast_grpc::etcdserverpb::{WatchRequest, WatchResponse};
use prost::Message;
use tonic::{Status, Streaming};

use self::multiplexer::Multiplexer;
use super::call::Call;
use super::methods::Reply;

/// One item of a watch stream.
pub(super) enum WatchReply {
    /// A response without events.
    Message(Box<WatchResponse>),
    /// The next bytes of a response with events, already encoded. Such a response can be large, so
    /// it is encoded in pieces as the client reads it.
    Piece(Bytes),
}

impl Reply for WatchReply {
    fn size(&self) -> usize {
        match self {
            Self::Message(response) => response.encoded_len(),
            Self::Piece(piece) => piece.len(),
        }
    }

    fn into_frame(self: Box<Self>) -> Bytes {
        match *self {
            Self::Message(response) => response.into_frame(),
            Self::Piece(piece) => piece,
        }
    }

    fn is_encoded(&self) -> bool {
        matches!(self, Self::Piece(_))
    }
}

type WatchStream = BoxStream<'static, Result<WatchReply, Status>>;

/// Serves `Watch.Watch`.
pub(super) async fn serve(
    call: Call,
    requests: Streaming<WatchRequest>,
) -> Result<WatchStream, Status> {
    let multiplexer = Box::new(Multiplexer::new(call, requests.boxed()));
    let responses = stream::try_unfold(multiplexer, |mut multiplexer| async move {
        Ok(Some((multiplexer.next().await?, multiplexer)))
    });
    Ok(responses.boxed())
}
