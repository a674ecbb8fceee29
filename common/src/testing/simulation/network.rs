//! A simulated network with fault injection. Connections deliver data in order and lose nothing
//! unless they are reset. The links beneath them can add latency, be partitioned, or drop packets,
//! which are then retransmitted as in TCP.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::StdRng;

/// Maximum bytes in flight or unread in one direction of a connection.
const WINDOW_BYTES: usize = 1 << 20;
/// Initial retransmission timeout. It doubles with each consecutive loss.
const RETRANSMIT_MS: u64 = 200;
/// Maximum retransmission timeout.
const MAX_RETRANSMIT_MS: u64 = 3_200;
/// Start of the ephemeral port range.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// Maximum number of connections waiting to be accepted by one listener.
const BACKLOG: usize = 1_024;

/// Latency and packet loss of a link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkConditions {
    /// Minimum packet latency, in milliseconds.
    pub min_ms: u64,
    /// Maximum packet latency, in milliseconds.
    pub max_ms: u64,
    /// Fraction of packets that are lost and retransmitted.
    pub loss: f64,
}

impl Default for LinkConditions {
    fn default() -> Self {
        Self {
            min_ms: 0,
            max_ms: 2,
            loss: 0.0,
        }
    }
}

/// Bytes that a connection sends over a [`SlowLink`] before the next one has its turn.
const TURN_BYTES: usize = 4096;

/// A machine's outgoing link, if its bandwidth is limited.
#[derive(Default)]
struct SlowLink {
    megabits: u64,
    /// Time at which the link becomes free, in microseconds.
    free_at_us: u64,
    /// Bytes of each pipe that have crossed the link and are not delivered yet.
    crossed: BTreeMap<u64, usize>,
    sent_bytes: u64,
}

/// All listeners and connections in a simulation.
pub struct SimNetwork {
    now: u64,
    random: StdRng,
    conditions: LinkConditions,
    /// Latency in milliseconds that is added to that of the conditions, by `(from, to)`.
    delays: BTreeMap<(IpAddr, IpAddr), u64>,
    /// One-way partitions, as `(from, to)` pairs.
    partitions: BTreeSet<(IpAddr, IpAddr)>,
    /// Firewall rules, as `(client, server)` pairs.
    blocked: BTreeSet<(IpAddr, IpAddr)>,
    /// The machine that receives new connections to an address, if that is not its own.
    redirects: BTreeMap<IpAddr, IpAddr>,
    /// Machines that are powered off. Packets sent to them are dropped silently.
    powered_off: BTreeSet<IpAddr>,
    listeners: BTreeMap<SocketAddr, Arc<Mutex<AcceptQueue>>>,
    pipes: BTreeMap<u64, Arc<Mutex<Pipe>>>,
    /// Scheduled events, as `(time, ID of a pipe or dial)`.
    due: BTreeSet<(u64, u64)>,
    dials: BTreeMap<u64, PendingDial>,
    next_id: u64,
    next_port: u16,
    slow_links: BTreeMap<IpAddr, SlowLink>,
    /// Number of packets delivered.
    delivered: u64,
}

/// Connections waiting to be accepted.
#[derive(Default)]
pub(crate) struct AcceptQueue {
    waiting: VecDeque<ConnEnd>,
    acceptor: Option<Waker>,
}

impl AcceptQueue {
    pub(crate) fn accept(&mut self, waker: &Waker) -> Option<ConnEnd> {
        let conn = self.waiting.pop_front();
        if conn.is_none() {
            self.acceptor = Some(waker.clone());
        }
        conn
    }
}

/// One end of a connection.
pub(crate) struct ConnEnd {
    pub(crate) reading: Arc<Mutex<Pipe>>,
    pub(crate) writing: Arc<Mutex<Pipe>>,
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
}

/// A connection attempt in progress.
struct PendingDial {
    from: SocketAddr,
    to: SocketAddr,
    attempts: u32,
    state: Arc<Mutex<DialState>>,
}

/// The result of a connection attempt and the task waiting for it.
#[derive(Default)]
pub(crate) struct DialState {
    pub(crate) result: Option<io::Result<ConnEnd>>,
    pub(crate) dialer: Option<Waker>,
}

/// One direction of a connection.
pub(crate) struct Pipe {
    id: u64,
    /// The ID of the pipe in the opposite direction.
    reverse_id: u64,
    from: IpAddr,
    to: IpAddr,
    /// Packets in flight, in order, each with its arrival time. `None` is the end of the stream
    /// (FIN).
    in_flight: VecDeque<(u64, Option<Bytes>)>,
    in_flight_bytes: usize,
    losses: u32,
    arrived: VecDeque<Bytes>,
    arrived_bytes: usize,
    /// The end of the stream has arrived.
    ended: bool,
    /// The connection was reset. Both the reader and the writer see an error.
    reset: bool,
    /// The reader is gone.
    reader_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl SimNetwork {
    pub(super) fn new(random: StdRng) -> Self {
        Self {
            now: 0,
            random,
            conditions: LinkConditions::default(),
            delays: BTreeMap::new(),
            partitions: BTreeSet::new(),
            blocked: BTreeSet::new(),
            redirects: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            listeners: BTreeMap::new(),
            pipes: BTreeMap::new(),
            due: BTreeSet::new(),
            dials: BTreeMap::new(),
            next_id: 1,
            next_port: FIRST_EPHEMERAL_PORT,
            slow_links: BTreeMap::new(),
            delivered: 0,
        }
    }

    /// Returns the number of packets delivered so far.
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    /// Sets the latency and loss of all links.
    pub fn set_link_conditions(&mut self, conditions: LinkConditions) {
        self.conditions = conditions;
    }

    /// Delays the packets from `from` to `to`, as the distance between two zones does.
    pub fn set_delay(&mut self, from: IpAddr, to: IpAddr, ms: u64) {
        self.delays.insert((from, to), ms);
    }

    /// Creates a one-way partition that drops packets from `from` to `to`.
    pub fn partition(&mut self, from: IpAddr, to: IpAddr) {
        self.partitions.insert((from, to));
    }

    /// Drops what `client` sends on the connections that it opens to `server`, as a firewall does.
    /// Connections in the other direction keep working.
    pub fn block_connections(&mut self, client: IpAddr, server: IpAddr) {
        self.blocked.insert((client, server));
    }

    /// Makes connections to `address` reach `machine`, as if that had taken the address over.
    /// The previous owner can still open connections.
    pub fn redirect(&mut self, address: IpAddr, machine: IpAddr) {
        let previous = self.redirects.insert(address, machine);
        self.reset_inbound(previous.unwrap_or(address));
    }

    /// Resets the connections that `server` has accepted.
    fn reset_inbound(&mut self, server: IpAddr) {
        self.reset_where(|pipe| {
            if pipe.is_from_client() {
                pipe.to == server
            } else {
                pipe.from == server
            }
        });
    }

    /// Removes all partitions, firewall rules and redirects.
    pub fn heal(&mut self) {
        for machine in std::mem::take(&mut self.redirects).into_values() {
            self.reset_inbound(machine);
        }
        self.blocked.clear();
        self.partitions.clear();
    }

    /// Resets every connection between two machines. Both ends see the reset, and in-flight data is
    /// lost.
    pub fn reset(&mut self, one: IpAddr, other: IpAddr) {
        self.reset_where(|pipe| [(one, other), (other, one)].contains(&(pipe.from, pipe.to)));
    }

    /// Stops a machine. With `silent`, as in a power failure, its peers are not notified. Otherwise
    /// its kernel resets its connections.
    pub fn stop(&mut self, machine: IpAddr, silent: bool) {
        self.listeners.retain(|addr, _| addr.ip() != machine);
        self.dials.retain(|_, dial| dial.from.ip() != machine);
        if silent {
            self.powered_off.insert(machine);
            for pipe in self.pipes.values() {
                let mut pipe = pipe.lock();
                if pipe.from == machine {
                    // Data that the machine had not yet delivered is lost.
                    pipe.in_flight.clear();
                    pipe.in_flight_bytes = 0;
                }
                if pipe.to == machine {
                    pipe.reader_closed = true;
                }
            }
        } else {
            self.reset_where(|pipe| pipe.from == machine || pipe.to == machine);
        }
    }

    /// Starts or restarts a machine.
    pub fn start(&mut self, machine: IpAddr) {
        self.powered_off.remove(&machine);
    }

    fn reset_where(&mut self, predicate: impl Fn(&Pipe) -> bool) {
        self.pipes.retain(|_, pipe| {
            let mut pipe = pipe.lock();
            let matched = predicate(&pipe);
            if matched {
                pipe.abort();
            }
            !matched
        });
    }

    /// Advances time to `now`, in milliseconds, and delivers everything that is due.
    pub fn advance(&mut self, now: u64) {
        self.now = now;
        while let Some((due, id)) = self.due.first().copied() {
            if due > now {
                break;
            }
            self.due.pop_first();
            if self.dials.contains_key(&id) {
                self.try_to_connect(id);
            } else if let Some(pipe) = self.pipes.get(&id).cloned() {
                self.deliver(&pipe);
            }
        }
    }

    /// Limits the rate at which `machine` sends to others, or ends the limit.
    pub fn limit_bandwidth(&mut self, machine: IpAddr, megabits: Option<u64>) {
        match megabits {
            Some(megabits) => self.slow_links.entry(machine).or_default().megabits = megabits,
            None => drop(self.slow_links.remove(&machine)),
        }
    }

    /// Returns the bytes that `machine` has sent since its bandwidth was limited.
    pub fn sent_bytes(&self, machine: IpAddr) -> u64 {
        self.slow_links
            .get(&machine)
            .map_or(0, |link| link.sent_bytes)
    }

    /// Returns the time until which the next packet of `pipe` waits for a slow link, if it must.
    ///
    /// The pipes of a machine take turns on its link. Each turn books the link for up to
    /// `TURN_BYTES`, and credits them to the pipe in `crossed`. A packet is delivered once that
    /// credit covers it.
    fn wait_for_turn(&mut self, pipe: &Pipe) -> Option<u64> {
        let link = self
            .slow_links
            .get_mut(&pipe.from)
            .filter(|_| pipe.from != pipe.to)?;
        let length = pipe.in_flight.front()?.1.as_ref()?.len();
        let crossed = link.crossed.entry(pipe.id).or_default();
        if *crossed >= length {
            *crossed -= length;
            return None;
        }

        let bytes = TURN_BYTES.min(pipe.in_flight_bytes - *crossed);
        *crossed += bytes;
        link.sent_bytes += bytes as u64;
        // One megabit per second is one bit per microsecond.
        link.free_at_us = link.free_at_us.max(self.now * 1_000) + 8 * bytes as u64 / link.megabits;
        Some(link.free_at_us / 1_000)
    }

    fn is_partitioned(&self, from: IpAddr, to: IpAddr) -> bool {
        self.partitions.contains(&(from, to))
    }

    fn latency(&mut self) -> u64 {
        self.random.random_range(
            self.conditions.min_ms..=self.conditions.max_ms.max(self.conditions.min_ms),
        )
    }

    fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn deliver(&mut self, shared: &Arc<Mutex<Pipe>>) {
        let mut pipe = shared.lock();
        while let Some((due, _)) = pipe.in_flight.front() {
            let due = *due;
            if due > self.now {
                self.due.insert((due, pipe.id));
                return;
            }

            // As in TCP, a lost packet is retransmitted with backoff and delays all later ones.
            let lost = self.is_partitioned(pipe.from, pipe.to)
                || (pipe.is_from_client() && self.blocked.contains(&(pipe.from, pipe.to)))
                || self.powered_off.contains(&pipe.to)
                || (self.conditions.loss > 0.0 && self.random.random_bool(self.conditions.loss));
            if lost {
                let delay = (RETRANSMIT_MS << pipe.losses.min(8)).min(MAX_RETRANSMIT_MS);
                pipe.losses += 1;
                let retry_at = self.now + delay;
                for (due, _) in &mut pipe.in_flight {
                    *due = (*due).max(retry_at);
                }
                self.due.insert((retry_at, pipe.id));
                return;
            }

            if let Some(turn) = self.wait_for_turn(&pipe) {
                self.due.insert((turn, pipe.id));
                return;
            }

            pipe.losses = 0;
            let packet = pipe.in_flight.pop_front().and_then(|(_, packet)| packet);
            if pipe.reader_closed && packet.is_none() {
                let id = pipe.id;
                drop(pipe);
                self.pipes.remove(&id);
                return;
            }
            if pipe.reader_closed {
                // Like a kernel that receives data for a closed socket, reset the connection.
                let back = pipe.reverse_id;
                pipe.abort();
                let id = pipe.id;
                drop(pipe);
                if let Some(back) = self.pipes.remove(&back) {
                    back.lock().abort();
                }
                self.pipes.remove(&id);
                return;
            }

            self.delivered += 1;
            match packet {
                Some(bytes) => {
                    pipe.in_flight_bytes -= bytes.len();
                    pipe.arrived_bytes += bytes.len();
                    pipe.arrived.push_back(bytes);
                }
                None => pipe.ended = true,
            }
            wake(&mut pipe.reader);
        }
    }

    pub(crate) fn listen(
        &mut self,
        addr: SocketAddr,
    ) -> io::Result<(SocketAddr, Arc<Mutex<AcceptQueue>>)> {
        let addr = if addr.port() == 0 {
            SocketAddr::new(addr.ip(), self.ephemeral_port())
        } else {
            addr
        };
        if self.listeners.contains_key(&addr) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let backlog = Arc::<Mutex<AcceptQueue>>::default();
        self.listeners.insert(addr, backlog.clone());
        Ok((addr, backlog))
    }

    pub(crate) fn unlisten(&mut self, addr: &SocketAddr, backlog: &Arc<Mutex<AcceptQueue>>) {
        if self
            .listeners
            .get(addr)
            .is_some_and(|current| Arc::ptr_eq(current, backlog))
        {
            self.listeners.remove(addr);
        }
    }

    fn ephemeral_port(&mut self) -> u16 {
        self.next_port = self
            .next_port
            .checked_add(1)
            .unwrap_or(FIRST_EPHEMERAL_PORT);
        self.next_port
    }

    pub(crate) fn dial(&mut self, from: IpAddr, to: SocketAddr) -> Arc<Mutex<DialState>> {
        let state = Arc::<Mutex<DialState>>::default();
        let id = self.allocate_id();
        let dial = PendingDial {
            from: SocketAddr::new(from, self.ephemeral_port()),
            to,
            attempts: 0,
            state: state.clone(),
        };
        self.dials.insert(id, dial);
        let due = self.now + 1 + self.latency();
        self.due.insert((due, id));
        state
    }

    /// Simulates a SYN and its reply in one step. If the SYN gets through, so does the reply,
    /// unless the reverse direction is partitioned.
    fn try_to_connect(&mut self, id: u64) {
        let Some(mut dial) = self.dials.remove(&id) else {
            return;
        };
        if Arc::strong_count(&dial.state) == 1 {
            return; // The dialer has given up.
        }

        let (from, to) = (dial.from.ip(), dial.to.ip());
        let to = self.redirects.get(&to).copied().unwrap_or(to);
        if self.is_partitioned(from, to)
            || self.is_partitioned(to, from)
            || self.blocked.contains(&(from, to))
            || self.powered_off.contains(&to)
        {
            let delay = (1_000 << dial.attempts.min(3)).min(MAX_RETRANSMIT_MS);
            dial.attempts += 1;
            self.dials.insert(id, dial);
            self.due.insert((self.now + delay, id));
            return;
        }

        dial.to.set_ip(to);
        let result = match self.listeners.get(&dial.to).cloned() {
            Some(backlog) if backlog.lock().waiting.len() < BACKLOG => {
                let (client_end, server_end) = self.connect(dial.from, dial.to);
                let mut backlog = backlog.lock();
                backlog.waiting.push_back(server_end);
                wake(&mut backlog.acceptor);
                Ok(client_end)
            }
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        };

        let mut state = dial.state.lock();
        state.result = Some(result);
        wake(&mut state.dialer);
    }

    fn connect(&mut self, from: SocketAddr, to: SocketAddr) -> (ConnEnd, ConnEnd) {
        let forward_id = self.allocate_id();
        let back = self.allocate_id();
        let forward = self.new_pipe(forward_id, back, from.ip(), to.ip());
        let back = self.new_pipe(back, forward_id, to.ip(), from.ip());
        let client_end = ConnEnd {
            reading: back.clone(),
            writing: forward.clone(),
            local: from,
            peer: to,
        };
        let server_end = ConnEnd {
            reading: forward,
            writing: back,
            local: to,
            peer: from,
        };
        (client_end, server_end)
    }

    fn new_pipe(&mut self, id: u64, reverse_id: u64, from: IpAddr, to: IpAddr) -> Arc<Mutex<Pipe>> {
        let pipe = Arc::new(Mutex::new(Pipe {
            id,
            reverse_id,
            from,
            to,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            losses: 0,
            arrived: VecDeque::new(),
            arrived_bytes: 0,
            ended: false,
            reset: false,
            reader_closed: false,
            reader: None,
            writer: None,
        }));
        self.pipes.insert(id, pipe.clone());
        pipe
    }

    /// Sends a packet on a pipe. `None` ends the stream.
    pub(crate) fn send(&mut self, pipe: &mut Pipe, mut packet: Option<Bytes>) {
        let previous_due = pipe.in_flight.back().map_or(0, |(due, _)| *due);
        let delay = self.delays.get(&(pipe.from, pipe.to)).copied().unwrap_or(0);
        let due = (self.now + delay + self.latency()).max(previous_due);
        if pipe.in_flight.is_empty() {
            self.due.insert((due, pipe.id));
        }
        pipe.in_flight_bytes += packet.as_ref().map_or(0, Bytes::len);
        // On a slow link, divide a large write so that it arrives gradually.
        while let Some(bytes) = packet.as_mut().filter(|it| it.len() > TURN_BYTES)
            && self.slow_links.contains_key(&pipe.from)
        {
            pipe.in_flight
                .push_back((due, Some(bytes.split_to(TURN_BYTES))));
        }
        pipe.in_flight.push_back((due, packet));
    }

    /// Closes the reading end of a pipe and discards unread data.
    pub(crate) fn close_reader(&mut self, pipe: &mut Pipe) {
        pipe.reader_closed = true;
        pipe.arrived.clear();
        pipe.arrived_bytes = 0;
        let finished = pipe.in_flight.is_empty() && (pipe.ended || pipe.reset);
        if finished {
            self.pipes.remove(&pipe.id);
        }
    }
}

impl Pipe {
    /// Returns true for the direction from the dialer to the listener, which gets the lower ID.
    fn is_from_client(&self) -> bool {
        self.id < self.reverse_id
    }

    fn abort(&mut self) {
        self.reset = true;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Returns the number of bytes that can be sent. If the window is full, returns `None` and
    /// registers `waker`.
    pub(crate) fn poll_capacity(&mut self, waker: &Waker) -> Option<io::Result<usize>> {
        if self.reset {
            return Some(Err(io::ErrorKind::BrokenPipe.into()));
        }
        match WINDOW_BYTES.saturating_sub(self.in_flight_bytes + self.arrived_bytes) {
            0 => {
                self.writer = Some(waker.clone());
                None
            }
            capacity => Some(Ok(capacity)),
        }
    }

    /// Like [`Self::read`], but copies the data to `buffer` and does not consume it.
    pub(crate) fn peek(&mut self, buffer: &mut [u8], waker: &Waker) -> Option<io::Result<usize>> {
        match self.arrived.front() {
            Some(first) => Some(io::Read::read(&mut &first[..], buffer)),
            None => Some(self.read(0, waker)?.map(|_| 0)),
        }
    }

    /// Reads up to `limit` bytes; an empty result is the end of the stream. If no data is
    /// available, returns `None` and registers `waker`.
    pub(crate) fn read(&mut self, limit: usize, waker: &Waker) -> Option<io::Result<Bytes>> {
        if let Some(first) = self.arrived.front_mut() {
            let bytes = first.split_to(limit.min(first.len()));
            if first.is_empty() {
                self.arrived.pop_front();
            }
            self.arrived_bytes -= bytes.len();
            wake(&mut self.writer);
            return Some(Ok(bytes));
        }
        if self.reset {
            return Some(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if self.ended {
            return Some(Ok(Bytes::new()));
        }
        self.reader = Some(waker.clone());
        None
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
