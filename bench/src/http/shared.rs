//! An HTTP/2 connection shared by several clients, with one stream per request.
//!
//! Requests that are ready together go out in one write, and responses that arrive together are
//! read together. Both sides therefore make far fewer system calls per request than with one
//! connection per client.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use h2::client::{Builder, SendRequest};
use http::{Request, Response, request};
use tokio::sync::Mutex;

use super::endpoint::{Endpoint, Servers};
use crate::error::Failure;

/// HTTP/2 flow-control windows per stream and per connection, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// A client's handle to a shared connection. The first client to find the connection closed
/// reconnects for all.
#[derive(Clone)]
pub(crate) struct SharedConnection {
    /// This client's copy of `latest`, so that requests take no lock.
    own: State,
    latest: Arc<Mutex<State>>,
}

#[derive(Clone)]
struct State {
    servers: Servers,
    /// `None` after a failure.
    sender: Option<SendRequest<Bytes>>,
}

impl SharedConnection {
    /// Connects. The current runtime drives the connection until its last handle is dropped.
    pub(crate) async fn open(servers: Servers) -> Result<Self, Failure> {
        let sender = Some(handshake(servers.current()).await?);
        let own = State { servers, sender };
        let latest = Arc::new(Mutex::new(own.clone()));
        Ok(Self { own, latest })
    }

    /// Sends one request and reads the whole response. Trailers, if any, replace its headers.
    /// Dropping the future cancels the request without affecting other streams.
    pub(crate) async fn send(
        &mut self,
        request: request::Builder,
        path: &[&str],
        body: Bytes,
    ) -> Result<Response<Bytes>, Failure> {
        let sender = if let Some(sender) = self.own.sender.clone()
            && let Ok(ready) = sender.ready().await
        {
            ready
        } else {
            Box::pin(self.reconnect()).await?
        };

        let server = self.own.servers.current();
        let mut uri = String::with_capacity(96);
        uri.push_str(&server.origin);
        uri.extend(path.iter().copied());
        let response = round_trip(sender, server.build(request.uri(uri), ())?, body).await;
        response.inspect_err(|_| self.own.sender = None)
    }

    /// Connects to the next server, unless another client has already replaced the connection.
    async fn reconnect(&mut self) -> Result<SendRequest<Bytes>, Failure> {
        let mut latest = self.latest.lock().await;
        let sender = match latest.sender.take() {
            Some(sender) if latest.servers.position > self.own.servers.position => sender,
            _ => {
                latest.servers.position += 1;
                handshake(latest.servers.current()).await?
            }
        };
        latest.sender = Some(sender.clone());
        self.own = latest.clone();
        Ok(sender.ready().await?)
    }
}

async fn handshake(server: &Endpoint) -> Result<SendRequest<Bytes>, Failure> {
    let (sender, connection) = Builder::new()
        .enable_push(false)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(server.dial("h2").await?)
        .await?;
    // Connection errors are reported to each in-flight request.
    tokio::spawn(connection);
    Ok(sender)
}

async fn round_trip(
    mut sender: SendRequest<Bytes>,
    request: Request<()>,
    body: Bytes,
) -> Result<Response<Bytes>, Failure> {
    let (response, mut stream) = sender.send_request(request, body.is_empty())?;
    if !body.is_empty() {
        // The connection buffers data that exceeds the server's flow-control window.
        stream.send_data(body, true)?;
    }

    let (mut head, mut stream) = response.await?.into_parts();
    let mut body = Bytes::new();
    while let Some(chunk) = stream.data().await.transpose()? {
        stream.flow_control().release_capacity(chunk.len())?;
        body = append_chunk(body, chunk);
    }
    head.headers = stream.trailers().await?.unwrap_or(head.headers);
    Ok(Response::from_parts(head, body))
}

/// Appends a chunk to the body. Most responses are a single chunk, which is not copied.
fn append_chunk(body: Bytes, chunk: Bytes) -> Bytes {
    if body.is_empty() {
        return chunk;
    }
    let mut joined = BytesMut::from(body);
    joined.extend_from_slice(&chunk);
    joined.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_chunks_are_concatenated() {
        let chunks = [&b"ab"[..], b"c", b"", b"de"].map(Bytes::from_static);
        assert_eq!(
            &chunks.into_iter().fold(Bytes::new(), append_chunk)[..],
            b"abcde"
        );
    }
}
