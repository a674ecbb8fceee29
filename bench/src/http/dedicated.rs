//! An HTTP/1.1 keep-alive connection that a single client uses.

use bytes::Bytes;
use http::{Response, header, request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::endpoint::{Endpoint, Servers};
use crate::error::Failure;

pub(crate) struct DedicatedConnection {
    servers: Servers,
    /// `None` after a failure and while a request is in flight, so that canceling a request also
    /// drops its connection.
    sender: Option<SendRequest<Full<Bytes>>>,
}

impl DedicatedConnection {
    /// Connects. The current runtime drives the connection until it is dropped.
    pub(crate) async fn open(servers: Servers) -> Result<Self, Failure> {
        let sender = Some(handshake(servers.current()).await?);
        Ok(Self { servers, sender })
    }

    /// Sends one request and reads the whole response.
    pub(crate) async fn send(
        &mut self,
        request: request::Builder,
        path: &[&str],
        body: Bytes,
    ) -> Result<Response<Bytes>, Failure> {
        let server = self.servers.current();
        let round_trip = async {
            let mut sender = match self.sender.take() {
                Some(sender) => sender,
                None => Box::pin(handshake(server)).await?,
            };
            sender.ready().await?;

            let request = request
                .uri(path.concat())
                .header(header::HOST, &server.host);
            let response = sender.send_request(server.build(request, Full::new(body))?);
            let (head, body) = response.await?.into_parts();
            let body = body.collect().await?.to_bytes();

            // The server may close the connection after any response.
            self.sender = sender.ready().await.is_ok().then_some(sender);
            Ok(Response::from_parts(head, body))
        };
        let result = round_trip.await;
        result.inspect_err(|_| self.servers.position += 1)
    }
}

async fn handshake(server: &Endpoint) -> Result<SendRequest<Full<Bytes>>, Failure> {
    let stream = TokioIo::new(server.dial("http/1.1").await?);
    let (sender, connection) = http1::handshake(stream).await?;
    tokio::spawn(connection);
    Ok(sender)
}
