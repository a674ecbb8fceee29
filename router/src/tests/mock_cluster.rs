//! An in-memory mock cluster behind real sockets. Its stores share one map of rows, check epochs
//! and leadership like real stores, deduplicate writes by sequence number, and inject faults on
//! request.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::proto::kv::{self, *};
use holdfast_common::proto::lease;
use holdfast_common::proto::placement::{MapEvent, MapVersion, RangeRoute, StoreRoute};
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{
    ClusterIdCell, ConnId, ErrorCode, PeerInfo, Reply, Request, Server, ServerConfig, Service,
};
use holdfast_common::types::ids::{ClusterId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::role::Role as Process;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::mock_history::MockSequencer;
use super::mock_operations::{WriteFingerprint, condition_holds, duplicate_of};

pub(super) const CLUSTER: ClusterId = ClusterId(7);

/// A fault injected into one request.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// The request is rejected with this error.
    Reject(kv::Error),
    /// The request is served, and the response is lost.
    LoseResponse,
    /// The request is lost before it is served.
    LoseRequest,
    /// The request is served, but the store never responds.
    Hang,
    /// The request is not served, and the store never responds.
    Ignore,
    /// The response cannot be decoded.
    CorruptResponse,
    /// The store cannot decode the request.
    BadRequest,
}

/// State shared by all mock stores.
#[derive(Default)]
pub(super) struct MockState {
    pub rows: BTreeMap<Bytes, Record>,
    pub ranges: Vec<MockRange>,
    pub last_revision: u64,
    pub outcomes: HashMap<(SessionId, u64), WriteOutcome>,
    /// Request and outcome, by key and idempotency key.
    pub idempotency_keys: HashMap<(Bytes, Bytes), (WriteFingerprint, WriteOutcome)>,
    /// Number of writes that changed state.
    pub applied: usize,
    /// All writes received, in order, including those not served.
    pub writes: Vec<WriteRequest>,
    /// Number of requests received, except those for the sequencer.
    pub requests: usize,
    /// Number of times that a router has asked if a store still leads.
    pub leader_checks: usize,
    /// Stores and connections on which requests arrived.
    pub connections: HashSet<(StoreId, ConnId)>,
    /// If set, every readiness probe fails with this error.
    pub probe_rejection: Option<kv::Error>,
    /// Spans of the scans that were served.
    pub scanned: Vec<Span>,
    /// Number of requests to serve before faults are injected.
    pub serve_first: usize,
    /// Faults for the next requests, one each. Later requests are served normally.
    pub faults: VecDeque<Fault>,
    /// If set, every write returns this outcome.
    pub forced_write_outcome: Option<WriteOutcome>,
    /// Replies that are never sent.
    parked_replies: Vec<Reply>,
    /// Maximum number of rows per page.
    pub page_rows: usize,
    /// If set, responses are delayed until this is cancelled.
    pub gate: Option<CancellationToken>,
    pub sequencer: MockSequencer,
    /// All changes, in the order in which they were applied.
    pub history: Vec<Change>,
    /// Staleness that each store reports for a stale scan, in milliseconds.
    pub scan_staleness_ms: [u64; 3],
}

#[derive(Clone, Debug)]
pub(super) struct MockRange {
    pub descriptor: Descriptor,
    pub leader: Option<StoreId>,
}

pub(super) type SharedMockState = Arc<Mutex<MockState>>;

/// Stores 1 to 3, initially with one range that covers all keys and is led by store 1.
pub(super) struct MockCluster {
    pub state: SharedMockState,
    pub stores: Vec<MockStore>,
}

/// One store's listener.
pub(super) struct MockStore {
    pub id: StoreId,
    pub address: SocketAddr,
    stop: Option<DropGuard>,
    serving: Option<tokio::task::JoinHandle<()>>,
}

impl MockCluster {
    pub(super) async fn start() -> Self {
        let state = Arc::new(Mutex::new(MockState {
            page_rows: 1_000,
            ..MockState::default()
        }));
        let mut stores = Vec::new();
        for id in 1..=3 {
            stores.push(MockStore::start(StoreId(id), state.clone()).await);
        }
        let descriptor = descriptor(1, Span::everything(), 1);
        state.lock().ranges.push(MockRange {
            descriptor,
            leader: Some(StoreId(1)),
        });
        Self { state, stores }
    }

    /// Returns the full range map, as the placement driver would send it now.
    pub(super) fn map(&self) -> MapEvent {
        let state = self.state.lock();
        let route = |range: &MockRange| RangeRoute {
            descriptor: range.descriptor.clone(),
            leader: range.leader,
        };
        let store = |store: &MockStore| StoreRoute {
            id: store.id,
            name: Some(store.id.to_string()),
            rpc_address: store.address.to_string(),
        };
        let system = MockRange {
            descriptor: descriptor(9_999, Span::system(), 1),
            leader: Some(StoreId(1)),
        };
        MapEvent {
            version: MapVersion {
                stream: 1,
                number: 1,
            },
            full: true,
            ranges: state.ranges.iter().chain([&system]).map(route).collect(),
            removed_ranges: Vec::new(),
            stores: self.stores.iter().map(store).collect(),
        }
    }

    pub(super) fn fail_next(&self, faults: impl IntoIterator<Item = Fault>) {
        self.state.lock().faults.extend(faults);
    }

    pub(super) fn set_leader(&self, range: usize, store: Option<u64>) {
        self.state.lock().ranges[range].leader = store.map(StoreId);
    }

    /// Splits the range that contains `at`. The right half is led by `leader`.
    pub(super) fn split(&self, at: &str, leader: u64) {
        let mut state = self.state.lock();
        let key = Key::new(at.to_owned()).expect("valid key");
        let id = state.ranges.len() as u64 + 1;
        let parent = state
            .ranges
            .iter_mut()
            .find(|range| range.descriptor.span.contains(at.as_bytes()));
        let parent = parent.expect("ranges cover the key space");
        let (left, right) = parent
            .descriptor
            .span
            .split_at(&key)
            .expect("split key is strictly inside the range");
        parent.descriptor.span = left;
        parent.descriptor.epoch.bounds += 1;
        let bounds = parent.descriptor.epoch.bounds;
        state.ranges.push(MockRange {
            descriptor: descriptor(id, right, bounds),
            leader: Some(StoreId(leader)),
        });
    }

    /// Merges all ranges into one, led by `leader`.
    pub(super) fn merge_all(&self, leader: u64) {
        let mut state = self.state.lock();
        let bounds = state
            .ranges
            .iter()
            .map(|range| range.descriptor.epoch.bounds);
        let bounds = bounds.max().unwrap_or(0) + 1;
        state.ranges = vec![MockRange {
            descriptor: descriptor(1, Span::everything(), bounds),
            leader: Some(StoreId(leader)),
        }];
    }

    /// Writes a key and returns the revision.
    pub(super) fn put(&self, key: &[u8], value: &[u8]) -> u64 {
        let mut state = self.state.lock();
        let revision = state.allocate();
        let key = Key::new(Bytes::copy_from_slice(key)).expect("valid key");
        state.put_at(&key, Bytes::copy_from_slice(value), 0, revision);
        revision.0
    }

    /// Stops a store's listener, as if its process were killed.
    pub(super) async fn kill(&mut self, store: u64) {
        let store = &mut self.stores[store as usize - 1];
        store.stop.take();
        if let Some(serving) = store.serving.take() {
            serving.await.expect("task should not panic");
        }
    }
}

impl MockStore {
    async fn start(id: StoreId, state: SharedMockState) -> Self {
        let identity = PeerInfo::new(Process::Store, id.0, format!("store-{id}"));
        let mut config = ServerConfig::new(identity, ClusterIdCell::known(CLUSTER));
        config.shutdown_grace = Duration::from_millis(10);
        let server = Server::bind(
            "127.0.0.1:0",
            config,
            Arc::new(MockStoreService { id, state }),
        )
        .await
        .expect("bind a port");
        let address = server.local_addr().expect("valid address");
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server.serve(stop.clone()));
        Self {
            id,
            address,
            stop: Some(stop.drop_guard()),
            serving: Some(serving),
        }
    }
}

pub(super) fn descriptor(id: u64, span: Span, bounds: u64) -> Descriptor {
    let replica = |store| Replica {
        id: ReplicaId(id * 10 + store),
        store: StoreId(store),
        role: Role::Voter,
    };
    Descriptor {
        id: RangeId(id),
        span,
        epoch: Epoch {
            bounds,
            membership: 1,
        },
        replicas: (1..=3).map(replica).collect(),
    }
}

/// RPC service of one mock store.
#[derive(Clone)]
pub(super) struct MockStoreService {
    pub id: StoreId,
    pub state: SharedMockState,
}

impl Service for MockStoreService {
    fn call(&self, request: Request, reply: Reply) {
        if request.method == method::STORE_PROBE {
            return reply.send(proto::encode(&()));
        }
        let mut state = self.state.lock();
        if request.method == method::SEQUENCER {
            let request = proto::decode(&request.body).expect("valid request");
            return reply.send(proto::encode(&state.serve_sequencer(request)));
        }
        if request.method == method::STORE_READ_INDEX {
            // While a call is slow, the router asks whether the store still leads, and keeps
            // waiting only if it gets an index. A store whose responses are delayed by `gate` is
            // just slow, so it returns one. Otherwise an injected fault has made it hang.
            state.leader_checks += 1;
            return reply.send(proto::encode(&state.gate.as_ref().map(|_| 1_u64)));
        }
        if request.method == method::KV_PROBE {
            let RangeProbe { target, span } = proto::decode(&request.body).expect("valid request");
            let result = match state.probe_rejection.clone() {
                Some(error) => Err(error),
                None => {
                    self.check_epoch_and_leader(&state, target, &span, Consistency::Linearizable)
                }
            };
            return reply.send(proto::encode(&result));
        }
        if request.method == method::LEASE {
            // The mock has no leases. A router's request for ended leases waits forever, and all
            // other requests fail.
            let request: lease::Request = proto::decode(&request.body).expect("valid request");
            return match request.op {
                lease::Op::ClaimEnded(_) => drop(tokio::spawn(async move {
                    let _reply = reply;
                    std::future::pending::<()>().await
                })),
                _ => reply.send(proto::encode(&Err::<(), _>(lease::Error::NotFound))),
            };
        }
        if matches!(
            request.method,
            method::KV_SUBSCRIBE | method::KV_FEED | method::KV_FEED_POLL
        ) {
            // Tests of access control open watches, but read no changes.
            return reply.fail(ErrorCode::UnknownMethod, "the mock has no change feeds");
        }

        // The remaining requests read or write keys. Only these are counted and get faults.
        state.requests += 1;
        state.connections.insert((self.id, request.conn));
        let skip_fault = state.serve_first > 0;
        state.serve_first -= usize::from(skip_fault);
        let fault = if skip_fault {
            None
        } else {
            state.faults.pop_front()
        };
        if let (method::KV_WRITE, Ok(write)) =
            (request.method, proto::decode::<WriteRequest>(&request.body))
        {
            state.writes.push(write);
        }
        let mut serve = || self.serve(&mut state, request.method, &request.body);
        match fault {
            None => match serve() {
                Some(response) => match state.gate.clone() {
                    None => reply.send(response),
                    Some(gate) => drop(tokio::spawn(async move {
                        gate.cancelled().await;
                        reply.send(response);
                    })),
                },
                None => reply.fail(ErrorCode::UnknownMethod, "unknown method"),
            },
            Some(Fault::Reject(error)) => reply.send(proto::encode(&Err::<(), _>(error))),
            Some(Fault::LoseResponse) => {
                serve();
                reply.fail(ErrorCode::Abandoned, "injected fault");
            }
            Some(Fault::LoseRequest) => reply.fail(ErrorCode::Abandoned, "injected fault"),
            Some(Fault::Hang) => {
                serve();
                state.parked_replies.push(reply);
            }
            Some(Fault::Ignore) => state.parked_replies.push(reply),
            Some(Fault::CorruptResponse) => reply.send(Bytes::from_static(b"\x01not an answer")),
            Some(Fault::BadRequest) => reply.fail(ErrorCode::BadRequest, "injected fault"),
        }
    }
}

/// A store appends its timing to each response for a single key. These values are arbitrary.
const READ_TIMING: StoreTiming = StoreTiming::Read {
    us: [1, 2],
    replica: ReplicaId(11),
    path: kv::ReadPath::Lease,
    applied: 7,
};
const WRITE_TIMING: StoreTiming = StoreTiming::Write {
    us: [1, 2, 3, 4],
    replica: ReplicaId(11),
    writes_in_entry: 1,
};

impl MockStoreService {
    fn serve(&self, state: &mut MockState, method: u16, body: &[u8]) -> Option<Bytes> {
        Some(match method {
            method::KV_GET => READ_TIMING.encode_after(&self.get(state, proto::decode(body).ok()?)),
            method::KV_WRITE => {
                WRITE_TIMING.encode_after(&self.write(state, proto::decode(body).ok()?))
            }
            method::KV_WRITE_IDEMPOTENT => {
                WRITE_TIMING.encode_after(&self.write_idempotent(state, proto::decode(body).ok()?))
            }
            method::KV_SCAN => proto::encode(&self.scan(state, proto::decode(body).ok()?)),
            method::KV_COUNT => proto::encode(&self.count(state, proto::decode(body).ok()?)),
            method::KV_HISTORY => proto::encode(&self.history(state, proto::decode(body).ok()?)),
            _ => return None,
        })
    }

    pub(super) fn check_epoch_and_leader(
        &self,
        state: &MockState,
        target: TargetRange,
        span: &Span,
        consistency: Consistency,
    ) -> Result<(), kv::Error> {
        let overlapping = || {
            let matching = state
                .ranges
                .iter()
                .filter(|range| range.descriptor.span.overlaps(span));
            matching.map(|range| range.descriptor.clone()).collect()
        };
        let Some(range) = state
            .ranges
            .iter()
            .find(|range| range.descriptor.id == target.range)
        else {
            return Err(kv::Error::StaleEpoch {
                current: overlapping(),
            });
        };
        if range.descriptor.epoch.bounds != target.bounds || !range.descriptor.span.covers(span) {
            return Err(kv::Error::StaleEpoch {
                current: overlapping(),
            });
        }
        if consistency != Consistency::Stale && range.leader != Some(self.id) {
            let leader = range.leader.map(|store| LeaderHint {
                replica: range
                    .descriptor
                    .replica_on(store)
                    .map(|replica| replica.id)
                    .unwrap_or_default(),
                store,
                address: None,
            });
            return Err(kv::Error::NotLeader {
                leader,
                descriptor: Box::new(range.descriptor.clone()),
            });
        }
        Ok(())
    }

    pub(super) fn get(
        &self,
        state: &MockState,
        request: GetRequest,
    ) -> Result<GetResponse, kv::Error> {
        self.check_epoch_and_leader(
            state,
            request.target,
            &Span::single(&request.key),
            request.consistency,
        )?;
        let rows = state.rows_in(&Span::single(&request.key), request.consistency)?;
        let mut record = rows.into_values().next();
        if request.keys_only
            && let Some(record) = &mut record
        {
            record.value.clear();
        }
        let staleness_ms = if request.consistency == Consistency::Stale {
            5
        } else {
            0
        };
        Ok(GetResponse {
            record,
            staleness_ms,
        })
    }

    pub(super) fn write(
        &self,
        state: &mut MockState,
        request: WriteRequest,
    ) -> Result<WriteOutcome, kv::Error> {
        self.check_epoch_and_leader(
            state,
            request.target,
            &Span::single(&request.key),
            Consistency::Linearizable,
        )?;
        if let Some(outcome) = &state.forced_write_outcome {
            return Ok(outcome.clone());
        }
        assert_ne!(request.session, SessionId::NONE, "the mock has no 2PC");
        let write_id = (request.session, request.sequence);
        if let Some(outcome) = state.outcomes.get(&write_id) {
            return Ok(duplicate_of(outcome));
        }
        if let Mutation::Txn(txn) = &request.mutation {
            let outcome = self.transact(state, &request, txn)?;
            state.outcomes.insert(write_id, outcome.clone());
            return Ok(outcome);
        }
        let existing = state.rows.get(request.key.as_bytes());
        let revision = existing.map(|record| record.revision);
        let outcome = if condition_holds(&request.condition, existing) {
            state.apply(&request, revision)
        } else {
            WriteOutcome::ConditionFailed(revision)
        };
        state.outcomes.insert(write_id, outcome.clone());
        Ok(outcome)
    }

    fn count(
        &self,
        state: &mut MockState,
        request: kv::CountRequest,
    ) -> Result<kv::CountResponse, kv::Error> {
        let consistency = Consistency::Snapshot(request.revision);
        self.check_epoch_and_leader(state, request.target, &request.span, consistency)?;
        let rows = state.rows_in(&request.span, consistency)?;
        Ok(kv::CountResponse {
            count: rows.len().min(state.page_rows) as u64,
            resume_key: rows.keys().nth(state.page_rows).cloned(),
        })
    }

    fn scan(&self, state: &mut MockState, request: ScanRequest) -> Result<ScanResponse, kv::Error> {
        self.check_epoch_and_leader(state, request.target, &request.span, request.consistency)?;
        state.scanned.push(request.span.clone());
        assert_ne!(request.consistency, Consistency::Linearizable);
        let rows = state.rows_in(&request.span, request.consistency)?;
        let rows = rows.iter();
        let max_rows = state.page_rows.min(request.limit as usize);
        let row = |(key, record): (&Bytes, &Record)| {
            let value = if request.keys_only {
                Bytes::new()
            } else {
                record.value.clone()
            };
            Row {
                key: Key::new(key.clone()).expect("valid key"),
                record: Record {
                    value,
                    ..record.clone()
                },
            }
        };
        let mut rows: Vec<Row> = if request.reverse {
            rows.rev().map(row).collect()
        } else {
            rows.map(row).collect()
        };

        // End the page at the row limit, or with the row that reaches `max_bytes`.
        let fits = rows
            .iter()
            .scan(0, |bytes, row| {
                let before = *bytes;
                *bytes += row.key.as_bytes().len() + row.record.value.len();
                Some(before < request.max_bytes as usize)
            })
            .take_while(|fits| *fits)
            .count();
        let resume = (rows.len() > max_rows.min(fits)).then(|| {
            rows.truncate(max_rows.min(fits));
            let last = rows.last().expect("at least one row").key.as_bytes();
            if request.reverse {
                last.clone()
            } else {
                [&last[..], &[0]].concat().into()
            }
        });

        // On request, a scan that reaches its limit also counts the keys after the page.
        let rest = match (resume.clone(), request.consistency) {
            (Some(start), Consistency::Snapshot(revision))
                if request.count_rest && rows.len() == request.limit as usize =>
            {
                let span = Span::new(start, request.span.end().clone()).expect("valid span");
                let target = request.target;
                Some(self.count(
                    state,
                    kv::CountRequest {
                        target,
                        revision,
                        span,
                    },
                )?)
            }
            _ => None,
        };
        Ok(ScanResponse {
            rows,
            resume_key: resume,
            staleness_ms: match request.consistency {
                Consistency::Stale => state.scan_staleness_ms[self.id.0 as usize - 1],
                _ => 0,
            },
            rest,
        })
    }
}

impl MockState {
    fn apply(&mut self, request: &WriteRequest, existing: Option<Revision>) -> WriteOutcome {
        let revision = self.allocate();
        self.applied += 1;
        match (&request.mutation, existing) {
            (Mutation::Put { value, .. }, existing) => {
                self.put_at(&request.key, value.clone(), 0, revision);
                if existing.is_some() {
                    WriteOutcome::Replaced(revision)
                } else {
                    WriteOutcome::Created(revision)
                }
            }
            (_, Some(_)) => {
                self.change_at(&request.key, ChangeKind::Deleted, revision);
                WriteOutcome::Deleted(revision)
            }
            (_, None) => WriteOutcome::WasAbsent,
        }
    }
}
