//! The limits on what peers can use before they authenticate. Every port has one [`ConnLimiter`].
//!
//! No limit refuses a connection, because that would let a flood exclude legitimate clients.
//! Instead, the limiter *evicts* (closes) an unauthenticated connection. It picks the host that
//! uses the most memory, and that host's connection with the highest *cost*, which is its memory
//! multiplied by its age. [`password`](super::password) limits the hashing for logins.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::env::clock::{self, Instant};
use crate::telemetry::LogLimit;
use crate::types::principal::PrincipalId;

/// Limits the audit lines that unauthenticated peers cause, on all ports together.
pub static UNAUTHENTICATED_LOG: LogLimit = LogLimit::new(100);

/// Limits the audit lines of failed logins separately, so that other failures cannot hide them.
pub static FAILED_LOGIN_LOG: LogLimit = LogLimit::new(100);

/// Limits the audit lines of requests that an authenticated client may not make.
pub static DENIAL_LOG: LogLimit = LogLimit::new(100);

/// Estimated memory in bytes of a connection that has sent nothing, and of one that has.
const SILENT_BYTES: usize = 2 << 10;
const ACTIVE_BYTES: usize = 32 << 10;

/// Estimated memory in bytes of a running request, of each of its header lines beyond the text, and
/// of a response that the peer does not read.
const REQUEST_BYTES: usize = 8 << 10;
const HEADER_LINE_BYTES: usize = 128;
const RESPONSE_BYTES: usize = 512;

/// The most that flow control lets one connection keep in buffers, in bytes.
const MAX_BUFFERED_BYTES: usize = 2 << 20;

/// Bounds in bytes of the memory for a port's unauthenticated connections.
const MIN_MEMORY_BYTES: usize = 4 << 20;
const MAX_MEMORY_BYTES: usize = 64 << 20;

/// A port's unauthenticated connections get at most the file descriptor limit divided by this. A
/// server has five ports.
const DESCRIPTOR_DIVISOR: u64 = 8;

/// Number of handshakes that start before the thread serves its other connections again.
const HANDSHAKES_PER_TURN: usize = 8;

/// Returns the part of an address that identifies a host. One IPv6 host can use a whole /64.
pub(super) fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64).into(),
        ip => ip,
    }
}

/// Returns the estimated memory of a running request without its body and response, in bytes.
pub fn request_bytes(head: &http::request::Parts) -> usize {
    let target = head.uri.path_and_query().map_or(0, |it| it.as_str().len());
    let host = head.uri.authority().map_or(0, |it| it.as_str().len());
    let mut bytes = REQUEST_BYTES + head.method.as_str().len() + host + target;
    for (name, value) in &head.headers {
        bytes += HEADER_LINE_BYTES + name.as_str().len() + value.len();
    }
    bytes
}

/// The connections of one port.
#[derive(Debug)]
pub(crate) struct ConnLimiter {
    table: Mutex<ConnTable>,
    handshake_turns: Semaphore,
}

/// The connections by ID, which is their order of arrival.
#[derive(Debug, Default)]
struct ConnTable {
    max_connections: usize,
    max_unauthenticated: usize,
    max_bytes: usize,
    last_id: u64,
    authenticated: BTreeMap<u64, (PrincipalId, CancellationToken)>,
    unauthenticated: BTreeMap<u64, Usage>,
    /// The sum of [`Usage::bytes`].
    bytes: usize,
}

/// What one unauthenticated connection uses.
#[derive(Debug)]
struct Usage {
    host: IpAddr,
    opened: Instant,
    evicted: CancellationToken,
    /// The memory of the connection and of its running requests.
    held: usize,
    /// All its input and responses so far, any of which may still be in a buffer.
    traffic: usize,
}

impl Usage {
    fn bytes(&self) -> usize {
        self.held + self.traffic.min(MAX_BUFFERED_BYTES)
    }
}

impl ConnTable {
    fn remove(&mut self, id: u64) -> Option<CancellationToken> {
        let Some(usage) = self.unauthenticated.remove(&id) else {
            return self.authenticated.remove(&id).map(|(_, evicted)| evicted);
        };
        self.bytes -= usage.bytes();
        Some(usage.evicted)
    }

    fn evict(&mut self, victim: Option<u64>) -> bool {
        let evicted = victim.and_then(|id| self.remove(id));
        evicted.inspect(CancellationToken::cancel).is_some()
    }

    /// Returns the unauthenticated connections in the order of their eviction.
    fn unauthenticated_victims(&self) -> impl Iterator<Item = u64> + use<> {
        let now = clock::now();
        let mut by_cost = Vec::from_iter(&self.unauthenticated);
        by_cost.sort_by_cached_key(|(id, usage)| {
            let age_ms = (now - usage.opened).as_millis() + 1;
            (usage.bytes() as u128 * age_ms, Reverse(**id))
        });

        // Rank each by what its host would still use after losing its costlier connections. One
        // ranking then gives the same order as choosing the largest host again after each eviction.
        let mut by_host = BTreeMap::<_, usize>::new();
        let mut ranked = Vec::from_iter(by_cost.into_iter().map(|(id, usage)| {
            let used = by_host.entry(usage.host).or_default();
            *used += usage.bytes();
            (*used, *id)
        }));
        ranked.sort_by_key(|(used, _)| *used);
        ranked.into_iter().rev().map(|(_, id)| id)
    }

    /// Returns true if the unauthenticated connections use more than `percent` of a limit.
    fn exceeds(&self, percent: usize) -> bool {
        self.bytes * 100 / percent > self.max_bytes
            || self.unauthenticated.len() * 100 / percent > self.max_unauthenticated
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut Usage)) {
        if let Some(usage) = self.unauthenticated.get_mut(&id) {
            self.bytes -= usage.bytes();
            change(usage);
            self.bytes += usage.bytes();
        }

        // Ranking sorts all connections. Evict down to 95% of the limits, so that a flood does not
        // cause a ranking for each new connection.
        if self.exceeds(100) {
            let mut victims = self.unauthenticated_victims();
            while self.exceeds(95) && self.evict(victims.next()) {}
        }
    }
}

impl ConnLimiter {
    /// Creates a limiter that keeps at most `max_connections` (not 0) unauthenticated connections.
    pub(crate) fn new(max_connections: usize) -> Arc<Self> {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let bytes = max_connections.saturating_mul(ACTIVE_BYTES);
        let table = ConnTable {
            max_connections,
            max_unauthenticated: (descriptors / DESCRIPTOR_DIVISOR) as usize,
            max_bytes: bytes.clamp(MIN_MEMORY_BYTES, MAX_MEMORY_BYTES),
            ..ConnTable::default()
        };
        Arc::new(Self {
            table: Mutex::new(table),
            handshake_turns: Semaphore::new(HANDSHAKES_PER_TURN),
        })
    }

    /// Registers a new connection `from` this address, and evicts others if necessary.
    pub(crate) fn acquire(self: &Arc<Self>, from: IpAddr) -> Arc<ConnSlot> {
        let table = &mut *self.table.lock();
        if table.unauthenticated.len() >= table.max_connections {
            let victim = table.unauthenticated_victims().next();
            table.evict(victim);
        }

        table.last_id += 1;
        let id = table.last_id;
        let evicted = CancellationToken::new();
        let usage = Usage {
            host: host_of(from),
            opened: clock::now(),
            evicted: evicted.clone(),
            held: 0,
            traffic: 0,
        };
        table.unauthenticated.insert(id, usage);
        table.update(id, |usage| usage.held = SILENT_BYTES);
        Arc::new(ConnSlot {
            id,
            evicted,
            limiter: self.clone(),
            is_authenticated: AtomicBool::new(false),
            has_owner: AtomicBool::new(false),
            must_yield: AtomicBool::new(false),
        })
    }
}

/// One connection's entry in its port's limiter, removed on drop.
#[derive(Debug)]
pub struct ConnSlot {
    id: u64,
    evicted: CancellationToken,
    limiter: Arc<ConnLimiter>,
    is_authenticated: AtomicBool,
    /// True once a principal that is not anonymous was admitted on the connection.
    has_owner: AtomicBool,
    /// True if the next call of `poll_read` must yield first.
    must_yield: AtomicBool,
}

impl ConnSlot {
    /// Returns a token that is cancelled when the connection must close.
    pub fn evicted(&self) -> &CancellationToken {
        &self.evicted
    }

    /// Records that `principal` was admitted on the connection, which is then exempt from the
    /// limits on unauthenticated ones. The connection belongs to the first principal that is not
    /// anonymous.
    pub fn assign(&self, principal: PrincipalId) {
        let is_first = !self.is_authenticated.swap(true, Ordering::Relaxed);
        let gains_owner =
            principal != PrincipalId::Anonymous && !self.has_owner.swap(true, Ordering::Relaxed);
        if is_first || gains_owner {
            let mut table = self.limiter.table.lock();
            if let Some(evicted) = table.remove(self.id) {
                table.authenticated.insert(self.id, (principal, evicted));
            }
        }
    }

    /// Makes room for this connection on a port that is at its connection limit, by evicting a
    /// twentieth of the unauthenticated ones. Returns false if there was no other to evict.
    pub fn evict_others(&self) -> bool {
        let table = &mut *self.limiter.table.lock();
        // While authentication is off, clients are admitted as anonymous. Such connections can
        // remain after it is turned on, and are evicted after the unauthenticated ones.
        let anonymous = table
            .authenticated
            .iter()
            .find(|(_, it)| it.0 == PrincipalId::Anonymous)
            .map(|(id, _)| *id);
        let others = table
            .unauthenticated_victims()
            .chain(anonymous)
            .filter(|id| *id != self.id);
        let victims = others.take(table.unauthenticated.len().div_ceil(20));
        victims.filter(|id| table.evict(Some(*id))).count() > 0
    }

    /// Waits until a peer that has sent its first byte may start its handshake.
    pub(crate) async fn begin_handshake(&self) {
        // A flood of handshakes must not occupy the thread. Each holds a permit while it yields, so
        // only `HANDSHAKES_PER_TURN` start before the other tasks have run.
        let _turn = self.limiter.handshake_turns.acquire().await;
        tokio::task::yield_now().await;
        self.update(|usage| usage.held = ACTIVE_BYTES);
    }

    /// Charges a request, which can buffer `body_bytes`, unless the connection is authenticated.
    pub fn begin_request(
        self: &Arc<Self>,
        head: &http::request::Parts,
        body_bytes: usize,
    ) -> Option<RequestCharge> {
        if self.is_authenticated.load(Ordering::Relaxed) {
            return None;
        }
        self.charge(request_bytes(head) + body_bytes)
    }

    /// Charges `bytes` that a request holds, unless the connection is authenticated.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Option<RequestCharge> {
        if self.is_authenticated.load(Ordering::Relaxed) {
            return None;
        }
        self.update(|usage| {
            usage.held += bytes;
            usage.traffic += RESPONSE_BYTES;
        });
        Some(RequestCharge(self.clone(), bytes))
    }

    /// Reads from the connection's `socket`. An unauthenticated connection yields after each read,
    /// so that its requests are charged before it decodes more of them.
    pub fn poll_read(
        &self,
        socket: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_authenticated.load(Ordering::Relaxed) {
            return socket.poll_read(context, buffer);
        }
        if self.evicted.is_cancelled() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.must_yield.swap(false, Ordering::Relaxed) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        ready!(socket.poll_read(context, buffer))?;
        self.must_yield.store(true, Ordering::Relaxed);
        self.update(|usage| {
            usage.held = usage.held.max(ACTIVE_BYTES);
            usage.traffic += buffer.filled().len() - before;
        });
        Poll::Ready(Ok(()))
    }

    fn update(&self, change: impl FnOnce(&mut Usage)) {
        self.limiter.table.lock().update(self.id, change);
    }
}

impl Drop for ConnSlot {
    fn drop(&mut self) {
        self.limiter.table.lock().remove(self.id);
    }
}

/// The memory of a request on an unauthenticated connection, released on drop.
#[derive(Debug)]
pub struct RequestCharge(Arc<ConnSlot>, usize);

impl Drop for RequestCharge {
    fn drop(&mut self) {
        self.0.update(|usage| usage.held -= self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(limiter: &Arc<ConnLimiter>, host: u8) -> Arc<ConnSlot> {
        limiter.acquire([10, 0, 0, host].into())
    }

    fn is_evicted(slot: &Arc<ConnSlot>) -> bool {
        slot.evicted().is_cancelled()
    }

    #[test]
    fn flood_evicts_only_its_own_oldest_connections() {
        let limiter = ConnLimiter::new(3);
        let [admin, tenant, elsewhere] = [1, 1, 2].map(|host| connect(&limiter, host));
        admin.assign(PrincipalId::Admin(1));
        tenant.assign(PrincipalId::Tenant(2));

        let flood = [1; 4].map(|host| connect(&limiter, host));
        assert_eq!(flood.each_ref().map(is_evicted), [true, true, false, false]);
        assert!(![admin, tenant, elsewhere].iter().any(is_evicted));
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_requests_evict_their_own_connection() {
        let limiter = ConnLimiter::new(5);
        let [monitor, attacker] = [1, 1].map(|host| connect(&limiter, host));
        let (head, ()) = http::Request::new(()).into_parts();
        for _ in 0..20_000 {
            monitor.begin_request(&head, 0);
        }

        let requests = Vec::from_iter((0..5).map(|_| attacker.begin_request(&head, 1 << 20)));
        assert_eq!([&monitor, &attacker].map(is_evicted), [false, true]);
        drop((requests, monitor));
        assert_eq!(limiter.table.lock().bytes, 0);
    }
}
