//! The relay, which joins two processes that cannot connect to each other
//! (`docs/internals/relays.md`). The protocol resembles TURN for TCP (RFC 6062).
//!
//! Both processes connect to the relay, so neither has to accept connections, and a caller cannot
//! make the relay dial an address. The relay only copies bytes.
//!
//! A server keeps a `RELAY_LISTEN` stream open. When a client calls `RELAY_OPEN`, the relay sends
//! the server a *notice* on that stream. The notice has a *ticket*, a random number that is valid
//! once, which the server presents on a new socket. The client then gets a ticket of its own and
//! does the same. The two sockets are the ends of a *tunnel*.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::BufReader;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::{Reply, Request};
use crate::env::clock;
use crate::env::tcp::{TcpStream, set_keepalive};
use crate::proto;
use crate::proto::relay::{ConnectNotice, Endpoint, Ticket};
use crate::rpc::error::ErrorCode;

/// Time that each end of a tunnel has to connect.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of unsent notices for one server.
const MAX_QUEUED_NOTICES: usize = 256;

/// Maximum length of a server's address, in bytes.
const MAX_ADDRESS_BYTES: usize = 512;

/// Size of the buffer for each direction of a tunnel, in bytes.
const BUFFER_BYTES: usize = 32 << 10;

/// The relay of one server.
#[derive(Default)]
pub(super) struct Relay {
    /// The servers that accept connections through this relay. Each has an open stream, so the
    /// limits on streams bound this map.
    listeners: Mutex<HashMap<Endpoint, mpsc::Sender<ConnectNotice>>>,
    /// The tunnel ends that have yet to connect. Each tunnel counts against the connection limit,
    /// which bounds this map.
    tickets: Mutex<HashMap<Ticket, oneshot::Sender<TcpStream>>>,
}

impl Relay {
    /// Handles `RELAY_LISTEN`: sends notices to the caller until it disconnects or calls again.
    pub(super) fn listen(self: Arc<Self>, request: &Request, reply: Reply) {
        let address = proto::decode::<String>(&request.body).ok();
        let Some(address) = address.filter(|address| address.len() <= MAX_ADDRESS_BYTES) else {
            return reply.fail(ErrorCode::BadRequest, "invalid server address");
        };

        // The identity is from the handshake, so a store cannot take another server's entry.
        let endpoint = request.peer.endpoint(address);
        let (sender, mut notices) = mpsc::channel(MAX_QUEUED_NOTICES);
        self.listeners.lock().insert(endpoint.clone(), sender);

        let mut stream = reply.into_stream();
        tokio::spawn(async move {
            loop {
                let notice = tokio::select! {
                    biased;
                    () = stream.closed() => None,
                    notice = notices.recv() => notice,
                };
                let Some(notice) = notice else { break };
                // If the notice is lost, its tunnel times out.
                let _ = stream.try_send(proto::encode(&notice));
            }

            // Keep the entry if it belongs to a newer stream.
            drop(notices);
            let mut listeners = self.listeners.lock();
            if listeners
                .get(&endpoint)
                .is_some_and(mpsc::Sender::is_closed)
            {
                listeners.remove(&endpoint);
            }
        });
    }

    /// Handles `RELAY_OPEN`. `slots` is the connection limit for the caller's role. The tunnel has
    /// two sockets, so it takes two.
    pub(super) fn open(self: Arc<Self>, request: &Request, reply: Reply, slots: Arc<Semaphore>) {
        let target = proto::decode::<Endpoint>(&request.body);
        let (Ok(target), Some(client)) = (target, request.peer.addr) else {
            return reply.fail(ErrorCode::BadRequest, "invalid tunnel request");
        };
        let Some(listener) = self.listeners.lock().get(&target).cloned() else {
            let message = "the server is not connected to this relay";
            return reply.fail(ErrorCode::Unavailable, message);
        };
        let Ok(permit) = slots.try_acquire_many_owned(2) else {
            return reply.fail(ErrorCode::Overloaded, "connection limit reached");
        };

        tokio::spawn(async move {
            if let Some(ends) = self.connect_ends(listener, client, reply).await {
                copy_both_ways(ends).await;
            }
            drop(permit);
        });
    }

    /// Passes an accepted socket to the tunnel that issued `ticket`, or closes it if there is none.
    pub(super) fn attach(&self, ticket: &Ticket, socket: TcpStream) {
        if let Some(tunnel) = self.tickets.lock().remove(ticket) {
            let _ = tunnel.send(socket);
        }
    }

    /// Waits for the server and then for the client, which thus gets a ticket only from a relay
    /// that the server can reach.
    async fn connect_ends(
        &self,
        listener: mpsc::Sender<ConnectNotice>,
        client: SocketAddr,
        reply: Reply,
    ) -> Option<[TcpStream; 2]> {
        let notify = move |ticket| _ = listener.try_send(ConnectNotice { ticket, client });
        let server = self.wait_for_end(notify).await?;
        let respond = |ticket| reply.send(proto::encode(&ticket));
        Some([server, self.wait_for_end(respond).await?])
    }

    /// Issues a ticket through `send`, and waits for the socket that presents it.
    async fn wait_for_end(&self, send: impl FnOnce(Ticket)) -> Option<TcpStream> {
        let ticket = clock::random_secret();
        let (sender, attached) = oneshot::channel();
        self.tickets.lock().insert(ticket, sender);
        send(ticket);
        let attached = clock::timeout(ATTACH_TIMEOUT, attached).await;
        self.tickets.lock().remove(&ticket);

        // Without TCP keepalive, a tunnel whose ends both lose power would stay open forever.
        let socket = attached.ok()?.ok()?;
        set_keepalive(&socket).ok()?;
        Some(socket)
    }
}

/// Copies bytes until either socket closes. RPC connections are never half closed.
async fn copy_both_ways(ends: [TcpStream; 2]) {
    let [(from_server, to_server), (from_client, to_client)] = ends.map(TcpStream::into_split);
    let copy = |from, mut to| async move {
        tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut to).await
    };
    tokio::select! {
        biased;
        _ = copy(from_server, to_client) => {}
        _ = copy(from_client, to_server) => {}
    }
}
