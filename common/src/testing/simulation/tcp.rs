//! TCP types that use the simulated network while a simulated machine is running, and tokio's
//! sockets otherwise.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{self, ToSocketAddrs, tcp};

use super::network::{AcceptQueue, ConnEnd, Pipe};
use super::{SimWorld, current_machine};

/// A TCP listener.
pub enum TcpListener {
    /// An operating system socket.
    Real(net::TcpListener),
    /// A simulated socket.
    Simulated(SimListener),
}

/// A TCP connection.
#[derive(Debug)]
pub enum TcpStream {
    /// An operating system socket.
    Real(net::TcpStream),
    /// A simulated socket.
    Simulated(SimConnection),
}

/// The read half of a connection.
#[derive(Debug)]
pub enum OwnedReadHalf {
    /// An operating system socket.
    Real(tcp::OwnedReadHalf),
    /// A simulated socket.
    Simulated(SimReadHalf),
}

/// The write half of a connection.
#[derive(Debug)]
pub enum OwnedWriteHalf {
    /// An operating system socket.
    Real(tcp::OwnedWriteHalf),
    /// A simulated socket.
    Simulated(SimWriteHalf),
}

/// A simulated listener.
pub struct SimListener {
    world: Arc<SimWorld>,
    addr: SocketAddr,
    backlog: Arc<Mutex<AcceptQueue>>,
}

/// A simulated connection.
#[derive(Debug)]
pub struct SimConnection {
    read_half: SimReadHalf,
    write_half: SimWriteHalf,
    local: SocketAddr,
    peer: SocketAddr,
}

/// The read half of a simulated connection.
pub struct SimReadHalf {
    world: Arc<SimWorld>,
    pipe: Arc<Mutex<Pipe>>,
}

/// The write half of a simulated connection.
pub struct SimWriteHalf {
    world: Arc<SimWorld>,
    pipe: Arc<Mutex<Pipe>>,
    ended: bool,
}

impl TcpListener {
    /// Binds a listener to `addr`.
    ///
    /// # Errors
    /// Fails if the address is invalid or in use.
    pub async fn bind(addr: impl ToSocketAddrs + ToString) -> io::Result<Self> {
        let Some(current) = current_machine() else {
            return Ok(Self::Real(net::TcpListener::bind(addr).await?));
        };
        let (addr, backlog) = current
            .world
            .network()
            .listen(parse_addr(&addr.to_string())?)?;
        Ok(Self::Simulated(SimListener {
            world: current.world,
            addr,
            backlog,
        }))
    }

    /// Returns the listening address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(listener) => listener.local_addr(),
            Self::Simulated(listener) => Ok(listener.addr),
        }
    }

    /// Accepts the next connection.
    ///
    /// # Errors
    /// Fails if the operating system's `accept` fails.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Real(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((TcpStream::Real(stream), peer))
            }
            Self::Simulated(listener) => {
                let next = poll_fn(|context| {
                    let next = listener.backlog.lock().accept(context.waker());
                    next.map_or(Poll::Pending, Poll::Ready)
                });
                let conn_end = next.await;
                let peer = conn_end.peer;
                Ok((
                    SimConnection::stream(listener.world.clone(), conn_end),
                    peer,
                ))
            }
        }
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        self.world.network().unlisten(&self.addr, &self.backlog);
    }
}

impl std::fmt::Debug for TcpListener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TcpListener")
            .field(&self.local_addr().ok())
            .finish()
    }
}

/// Moves a connection accepted on another runtime to the current one. A simulated connection works
/// on any runtime and is returned unchanged.
///
/// # Errors
/// Fails if the socket cannot be registered with the reactor.
pub fn adopt(connection: TcpStream) -> io::Result<TcpStream> {
    match connection {
        TcpStream::Real(stream) => Ok(TcpStream::Real(net::TcpStream::from_std(
            stream.into_std()?,
        )?)),
        simulated => Ok(simulated),
    }
}

impl TcpStream {
    /// Connects to `to`.
    ///
    /// # Errors
    /// Fails if the address is invalid or the connection is refused.
    pub async fn connect(to: impl ToSocketAddrs + ToString) -> io::Result<Self> {
        let Some(current) = current_machine() else {
            return Ok(Self::Real(net::TcpStream::connect(to).await?));
        };
        let to = parse_addr(&to.to_string())?;
        let dial_state = current.world.network().dial(current.machine, to);
        let conn_end = poll_fn(|context| {
            let mut dial_state = dial_state.lock();
            let result = dial_state.result.take();
            if result.is_none() {
                dial_state.dialer = Some(context.waker().clone());
            }
            result.map_or(Poll::Pending, Poll::Ready)
        });
        Ok(SimConnection::stream(current.world, conn_end.await?))
    }

    /// Returns the remote address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(stream) => stream.peer_addr(),
            Self::Simulated(connection) => Ok(connection.peer),
        }
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(stream) => stream.local_addr(),
            Self::Simulated(connection) => Ok(connection.local),
        }
    }

    /// Sets `TCP_NODELAY`, so that small packets are sent without delay.
    ///
    /// # Errors
    /// Can fail if the peer has disconnected.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        match self {
            Self::Real(stream) => stream.set_nodelay(nodelay),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Waits for data and copies some of it to `buffer` without consuming it.
    ///
    /// # Errors
    /// Fails if the connection was reset.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let pipe = match self {
            Self::Real(stream) => return stream.peek(buffer).await,
            Self::Simulated(connection) => &connection.read_half.pipe,
        };
        std::future::poll_fn(|context| {
            let peeked = pipe.lock().peek(buffer, context.waker());
            peeked.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Writes as much as possible without waiting.
    ///
    /// # Errors
    /// Fails if the write would block or the peer has disconnected.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Real(stream) => stream.try_write(bytes),
            Self::Simulated(connection) => {
                let SimWriteHalf { world, pipe, .. } = &connection.write_half;
                world
                    .network()
                    .send(&mut pipe.lock(), Some(Bytes::copy_from_slice(bytes)));
                Ok(bytes.len())
            }
        }
    }

    /// Splits the connection into its read and write halves.
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        match self {
            Self::Real(stream) => {
                let (read_half, write_half) = stream.into_split();
                (
                    OwnedReadHalf::Real(read_half),
                    OwnedWriteHalf::Real(write_half),
                )
            }
            Self::Simulated(SimConnection {
                read_half,
                write_half,
                ..
            }) => (
                OwnedReadHalf::Simulated(read_half),
                OwnedWriteHalf::Simulated(write_half),
            ),
        }
    }
}

impl SimConnection {
    fn stream(world: Arc<SimWorld>, conn_end: ConnEnd) -> TcpStream {
        let ConnEnd {
            reading: read_half,
            writing: write_half,
            local,
            peer,
        } = conn_end;
        TcpStream::Simulated(Self {
            read_half: SimReadHalf {
                world: world.clone(),
                pipe: read_half,
            },
            write_half: SimWriteHalf {
                world,
                pipe: write_half,
                ended: false,
            },
            local,
            peer,
        })
    }
}

impl Drop for SimReadHalf {
    fn drop(&mut self) {
        let mut network = self.world.network();
        network.close_reader(&mut self.pipe.lock());
    }
}

impl SimWriteHalf {
    fn end(&mut self) {
        if !self.ended {
            self.ended = true;
            let mut network = self.world.network();
            network.send(&mut self.pipe.lock(), None);
        }
    }
}

impl Drop for SimWriteHalf {
    fn drop(&mut self) {
        self.end();
    }
}

impl std::fmt::Debug for SimReadHalf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimReadHalf")
    }
}

impl std::fmt::Debug for SimWriteHalf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimWriteHalf")
    }
}

impl AsyncRead for SimReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.pipe.lock().read(buffer.remaining(), context.waker()) {
            None => Poll::Pending,
            Some(Err(error)) => Poll::Ready(Err(error)),
            Some(Ok(bytes)) => {
                buffer.put_slice(&bytes);
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl AsyncWrite for SimWriteHalf {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        // Lock the network before the pipe, in the same order as the network itself does.
        let mut network = self.world.network();
        let mut pipe = self.pipe.lock();
        match pipe.poll_capacity(context.waker()) {
            None => Poll::Pending,
            Some(Err(error)) => Poll::Ready(Err(error)),
            Some(Ok(capacity)) => {
                let sent = Bytes::copy_from_slice(&bytes[..bytes.len().min(capacity)]);
                let len = sent.len();
                if len > 0 {
                    network.send(&mut pipe, Some(sent));
                }
                Poll::Ready(Ok(len))
            }
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut joined = bytes::BytesMut::new();
        slices
            .iter()
            .for_each(|slice| joined.extend_from_slice(slice));
        self.poll_write(context, joined.chunk())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end();
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for SimConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().read_half).poll_read(context, buffer)
    }
}

impl AsyncWrite for SimConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().write_half).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().write_half).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().write_half).poll_shutdown(context)
    }
}

/// Implements `AsyncRead` by delegating to the real or simulated socket.
macro_rules! impl_async_read {
    ($name:ident) => {
        impl AsyncRead for $name {
            fn poll_read(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Real(socket) => Pin::new(socket).poll_read(context, buffer),
                    Self::Simulated(socket) => Pin::new(socket).poll_read(context, buffer),
                }
            }
        }
    };
}

/// Implements `AsyncWrite` by delegating to the real or simulated socket.
macro_rules! impl_async_write {
    ($name:ident) => {
        impl AsyncWrite for $name {
            fn poll_write(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Real(socket) => Pin::new(socket).poll_write(context, bytes),
                    Self::Simulated(socket) => Pin::new(socket).poll_write(context, bytes),
                }
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                slices: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Real(socket) => Pin::new(socket).poll_write_vectored(context, slices),
                    Self::Simulated(socket) => {
                        Pin::new(socket).poll_write_vectored(context, slices)
                    }
                }
            }

            fn is_write_vectored(&self) -> bool {
                match self {
                    Self::Real(socket) => socket.is_write_vectored(),
                    Self::Simulated(socket) => socket.is_write_vectored(),
                }
            }

            fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Real(socket) => Pin::new(socket).poll_flush(context),
                    Self::Simulated(socket) => Pin::new(socket).poll_flush(context),
                }
            }

            fn poll_shutdown(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Real(socket) => Pin::new(socket).poll_shutdown(context),
                    Self::Simulated(socket) => Pin::new(socket).poll_shutdown(context),
                }
            }
        }
    };
}

impl_async_read!(TcpStream);
impl_async_read!(OwnedReadHalf);
impl_async_write!(TcpStream);
impl_async_write!(OwnedWriteHalf);

fn parse_addr(address: &str) -> io::Result<SocketAddr> {
    address.parse().map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{address:?} is not a valid simulation address: expected IP:PORT"),
        )
    })
}
