//! HTTP by axum behind a [`Listener`], and who is at the other end for its handlers.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Identity;
use super::http_conn_limiter::{Guest, Guests};
use super::listener::{Accepted, Listener};
use super::socket::Socket;
use crate::env::clock;

/// Most clients that have shaken hands and wait to be served. No new one is accepted while one waits.
const MAX_WELCOMED: usize = 16;

/// Most clients at a time.
const MAX_CLIENTS: usize = 512;

/// Who is at the other end of an HTTP connection: `ConnectInfo<Remote>` in handlers.
#[derive(Clone, Debug)]
pub struct Remote {
    /// Where; none for the listener itself.
    pub addr: Option<SocketAddr>,
    /// Who, if a certificate was shown.
    pub identity: Option<Identity>,
}

/// Serves `routes`, whose handlers may ask for `ConnectInfo<Remote>`, until `ended`; then requests in flight are finished.
///
/// Not an `async fn`: those are compiled with whoever awaits them, and with this one all of an HTTP server.
pub fn serve(listener: Listener, routes: Router, ended: CancellationToken) -> JoinHandle<()> {
    tokio::spawn(async move {
        let routes = routes.into_make_service_with_connect_info::<Remote>();
        let serving =
            axum::serve(Doorway::of(listener), routes).with_graceful_shutdown(ended.cancelled_owned());
        if let Err(error) = serving.await {
            tracing::error!(%error, "HTTP is served no more");
        }
    })
}

/// Clients that have shaken hands. Those that still do have a task each.
struct Doorway {
    listener: Listener,
    guests: Guests,
    welcomed: mpsc::Receiver<Accepted>,
    sender: mpsc::Sender<Accepted>,
}

impl Doorway {
    fn of(listener: Listener) -> Self {
        let (sender, welcomed) = mpsc::channel(MAX_WELCOMED);
        Self {
            listener,
            guests: Guests::new(MAX_CLIENTS),
            welcomed,
            sender,
        }
    }
}

impl axum::serve::Listener for Doorway {
    type Io = Guest<Socket>;
    type Addr = Remote;

    async fn accept(&mut self) -> (Guest<Socket>, Remote) {
        loop {
            let arrival = tokio::select! {
                biased;
                Some(Accepted { socket, addr, identity }) = self.welcomed.recv() => {
                    let addr = Some(addr);
                    return (self.guests.seat(socket), Remote { addr, identity });
                }
                arrival = self.listener.accept() => arrival,
            };
            match arrival {
                Ok(arrival) => {
                    let sender = self.sender.clone();
                    tokio::spawn(async move {
                        if let Some(accepted) = arrival.welcome().await {
                            // Nobody listens any more only at the end.
                            let _ = sender.send(accepted).await;
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    // Running out of descriptors does not pass by itself, and accepting again at once would spin.
                    clock::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<Remote> {
        Ok(Remote {
            addr: Some(self.listener.local_addr()?),
            identity: None,
        })
    }
}

impl Connected<IncomingStream<'_, Doorway>> for Remote {
    fn connect_info(stream: IncomingStream<'_, Doorway>) -> Self {
        stream.remote_addr().clone()
    }
}
