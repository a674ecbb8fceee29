//! DNS resolution that survives an outage of the DNS servers.
//!
//! The process remembers the last addresses of each host, and uses them if a lookup fails or is
//! slow. A slow lookup continues, and later dials use its result. Each resolver runs at most one
//! lookup at a time, however often it dials, because each lookup occupies a thread.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::net::lookup_host;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use crate::env::clock;
use crate::env::tcp::TcpStream;

/// Time after which a lookup gives way to the last known addresses. It leaves most of the connect
/// timeout for the connection.
const LOOKUP_WAIT: Duration = Duration::from_millis(250);

/// Maximum size of [`LAST_KNOWN`].
const MAX_HOSTS: usize = 16_384;

/// The last addresses of each host. All roles, ports and lanes share them, because a failover opens
/// connections that did not exist before.
static LAST_KNOWN: RwLock<BTreeMap<String, Vec<SocketAddr>>> = RwLock::new(BTreeMap::new());

/// Connect timeout for each address but the last. Without it, an unroutable first address (such as
/// IPv6 without a route) would use up the whole connect timeout.
const PER_ADDRESS_TIMEOUT: Duration = Duration::from_millis(250);

type ResolveResult = io::Result<Vec<SocketAddr>>;

/// Connects to one address, and holds its running lookup.
#[derive(Debug, Default)]
pub struct Resolver(Mutex<Option<JoinHandle<ResolveResult>>>);

impl Resolver {
    /// Connects to `addr`, which is an IP address or a host name with a port. Tries the resolved
    /// addresses in order.
    pub async fn connect(&self, addr: &str) -> io::Result<TcpStream> {
        if let Ok(address) = addr.parse::<SocketAddr>() {
            return TcpStream::connect(address).await;
        }
        connect_to_any(&self.addresses(addr).await?).await
    }

    /// Returns the addresses of a host name with a port.
    pub(super) async fn addresses(&self, addr: &str) -> ResolveResult {
        self.resolve(addr, look_up(addr.to_owned())).await
    }

    async fn resolve(
        &self,
        addr: &str,
        lookup: impl Future<Output = ResolveResult> + Send + 'static,
    ) -> ResolveResult {
        let (host, port) = addr.rsplit_once(':').unwrap_or_default();
        let port: u16 = port.parse().map_err(io::Error::other)?;
        let fresh = async {
            let mut running = self.0.lock().await;
            running.take_if(|task| task.is_finished());
            let task =
                running.get_or_insert_with(|| tokio::spawn(remember(host.to_owned(), lookup)));
            task.await.map_err(io::Error::other)?
        };

        let Some(mut known) = LAST_KNOWN.read().get(host).cloned() else {
            return fresh.await;
        };
        if let Ok(Ok(addresses)) = clock::timeout(LOOKUP_WAIT, fresh).await {
            return Ok(addresses);
        }
        known.iter_mut().for_each(|address| address.set_port(port));
        Ok(known)
    }
}

/// Runs a lookup, and records its result if it succeeds.
async fn remember(host: String, lookup: impl Future<Output = ResolveResult>) -> ResolveResult {
    let addresses = lookup.await?;
    let mut known = LAST_KNOWN.write();
    if known.len() >= MAX_HOSTS {
        known.pop_first();
    }
    known.insert(host, addresses.clone());
    Ok(addresses)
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

    /// Resolves `addr` with a lookup that takes `seconds` and returns `answer`, or fails if that is
    /// not an address.
    async fn resolve(addr: &str, seconds: u64, answer: &'static str) -> Option<String> {
        let lookup = async move {
            clock::sleep(Duration::from_secs(seconds)).await;
            Ok(vec![answer.parse().map_err(io::Error::other)?])
        };
        let resolver = Resolver::default();
        let dial = clock::timeout(Duration::from_secs(1), resolver.resolve(addr, lookup));
        Some(dial.await.ok()?.ok()?[0].to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn last_known_address_replaces_a_failed_or_slow_lookup() {
        assert_eq!(resolve("a.test:1", 0, "").await, None);
        assert_eq!(resolve("a.test:1", 5, "10.0.0.1:1").await, None);
        clock::sleep(Duration::from_secs(5)).await;

        for (seconds, answer, expected) in [
            (0, "", "10.0.0.1:2"),
            (5, "", "10.0.0.1:2"),
            (0, "10.0.0.2:2", "10.0.0.2:2"),
            (0, "", "10.0.0.2:2"),
        ] {
            assert_eq!(
                resolve("a.test:2", seconds, answer).await.unwrap(),
                expected
            );
        }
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
}
