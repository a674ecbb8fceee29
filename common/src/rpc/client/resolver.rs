//! DNS resolution that outlives connection attempts.
//!
//! If the first DNS server is down, a lookup takes five seconds, far longer than the connect
//! timeout. The lookup therefore continues after the dial times out, and the next dial uses its
//! result. Otherwise no connection could be made while that server is down. Each link runs at most
//! one lookup at a time, however often it dials, because each lookup occupies a thread.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use crate::env::clock;
use crate::env::clock::Instant;
use crate::env::tcp::TcpStream;

/// Maximum age of an unclaimed lookup result. Longer than the reconnect backoff.
const MAX_RESULT_AGE: Duration = Duration::from_secs(5);

/// Connect timeout for each address but the last. Without it, an unroutable first address (such as
/// IPv6 without a route) would use up the whole connect timeout.
const PER_ADDRESS_TIMEOUT: Duration = Duration::from_millis(250);

type ResolveResult = io::Result<Vec<SocketAddr>>;

/// Holds the running lookup, or the last one if its result has not been claimed.
#[derive(Debug, Default)]
pub(super) struct Resolver(Mutex<Option<JoinHandle<(ResolveResult, Instant)>>>);

impl Resolver {
    /// Connects to `addr`, which is an IP address or a host name with a port. Tries the resolved
    /// addresses in order.
    pub(super) async fn connect(&self, addr: &str) -> io::Result<TcpStream> {
        if let Ok(address) = addr.parse::<SocketAddr>() {
            return TcpStream::connect(address).await;
        }
        connect_to_any(&self.addresses(addr).await?).await
    }

    /// Returns the addresses of a host name with a port.
    pub(super) async fn addresses(&self, addr: &str) -> ResolveResult {
        self.resolve(|| look_up(addr.to_owned())).await
    }

    async fn resolve<F>(&self, look_up: impl Fn() -> F) -> ResolveResult
    where
        F: Future<Output = ResolveResult> + Send + 'static,
    {
        let mut in_flight = self.0.lock().await;
        loop {
            let task = in_flight.get_or_insert_with(|| {
                let lookup = look_up();
                tokio::spawn(async move { (lookup.await, clock::now()) })
            });
            let joined = task.await;
            *in_flight = None;
            let (result, resolved_at) = joined.map_err(io::Error::other)?;
            if clock::now().saturating_duration_since(resolved_at) < MAX_RESULT_AGE {
                return result;
            }
        }
    }
}

/// Tries the addresses in order and returns the first successful connection.
async fn connect_to_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let Some((last, others)) = addresses.split_last() else {
        return Err(io::Error::other("the host name resolved to no addresses"));
    };
    for address in others {
        if let Ok(Ok(socket)) =
            clock::timeout(PER_ADDRESS_TIMEOUT, TcpStream::connect(*address)).await
        {
            return Ok(socket);
        }
    }
    TcpStream::connect(*last).await
}

async fn look_up(name: String) -> ResolveResult {
    Ok(lookup_host(name).await?.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a lookup that takes `delay`.
    async fn slow_lookup(delay: Duration, port: u16) -> ResolveResult {
        clock::sleep(delay).await;
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
    }

    async fn resolve_port(resolver: &Resolver, delay: Duration, next: u16) -> u16 {
        let result = resolver.resolve(|| slow_lookup(delay, next)).await;
        result.expect("resolve the name")[0].port()
    }

    #[tokio::test(start_paused = true)]
    async fn late_result_is_used_by_the_next_dial() {
        let resolver = Resolver::default();
        let second = Duration::from_secs(1);
        let delay = Duration::from_millis(4_500);
        for attempt in 1..=4 {
            let result = clock::timeout(second, resolve_port(&resolver, delay, attempt)).await;
            assert!(result.is_err(), "attempt {attempt} must time out");
        }
        // The lookup completes while no dial is waiting.
        clock::sleep(second).await;
        assert_eq!(
            resolve_port(&resolver, delay, 5).await,
            1,
            "result of the first lookup"
        );
        assert_eq!(
            resolve_port(&resolver, delay, 6).await,
            6,
            "each result is used once"
        );
    }

    #[tokio::test]
    async fn unresponsive_address_is_skipped() {
        let listen = |backlog| {
            let socket = tokio::net::TcpSocket::new_v4().expect("create a socket");
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            socket.bind(any).expect("bind a port");
            let listener = socket.listen(backlog).expect("listen on the socket");
            let address = listener.local_addr().expect("get the address");
            (listener, address)
        };
        // One unaccepted connection fills the backlog, so further attempts get no response.
        let ((_full, unresponsive), (_open, responsive)) = (listen(0), listen(16));
        let _first = TcpStream::connect(unresponsive)
            .await
            .expect("fill the backlog");
        let socket = connect_to_any(&[unresponsive, responsive])
            .await
            .expect("connect to the second address");
        assert_eq!(socket.peer_addr().expect("get the address"), responsive);
    }

    #[tokio::test(start_paused = true)]
    async fn stale_result_is_discarded() {
        let resolver = Resolver::default();
        let delay = Duration::from_secs(2);
        let result = clock::timeout(delay / 2, resolve_port(&resolver, delay, 1)).await;
        assert!(result.is_err());
        clock::sleep(delay + MAX_RESULT_AGE).await;
        assert_eq!(resolve_port(&resolver, delay, 2).await, 2);
    }
}
