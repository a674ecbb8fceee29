//! Point operations, which are routed by a single key: get, put, delete, and the commit of a
//! transaction at its anchor (its smallest key).

use bytes::Bytes;
use holdfast_common::proto::kv::{
    Condition, Consistency, GetRequest, GetResponse, IdempotencyKey, IdempotentWriteRequest,
    Mutation, Operand, TargetRange, Txn, WriteOutcome, WriteRequest, WriteWithNoncesRequest,
};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{LeaseId, RangeId};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;

use super::latest::LatestRead;
use crate::cluster::dispatch::origin;
use crate::cluster::dispatch::sender::{Operation, RequestSender};
use crate::cluster::dispatch::sessions::SequenceGuard;
use crate::cluster::routing::directory::{ReplicaSelector, RouteKey};
use crate::cluster::routing::range_cache::CachedRoute;

/// Values of at least this many bytes use the bulk *lane*, a separate connection to the store, so
/// that small requests do not queue behind them.
const BULK_LANE_MIN_BYTES: usize = 64 * 1024;

/// Consistency requirements of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadConsistency {
    /// Consistency level.
    pub consistency: Consistency,
    /// Maximum staleness of a stale read, in milliseconds. If a response exceeds it, the read is
    /// repeated on the leader.
    pub max_staleness_ms: Option<u64>,
}

impl ReadConsistency {
    /// Observes every acknowledged write.
    pub(crate) const LINEARIZABLE: Self = Self::of(Consistency::Linearizable);

    /// Returns the requirements of a read without a bound on its staleness.
    pub(crate) const fn of(consistency: Consistency) -> Self {
        Self {
            consistency,
            max_staleness_ms: None,
        }
    }

    /// Observes exactly the writes up to a validated revision.
    pub(crate) const fn snapshot(revision: Revision) -> Self {
        Self::of(Consistency::Snapshot(revision))
    }

    /// Returns the revision of a snapshot read.
    pub(crate) fn revision(self) -> Option<Revision> {
        match self.consistency {
            Consistency::Snapshot(revision) | Consistency::Local(revision) => Some(revision),
            _ => None,
        }
    }

    /// Returns true if `staleness_ms` exceeds the bound.
    pub(crate) fn is_exceeded_by(self, staleness_ms: u64) -> bool {
        self.max_staleness_ms
            .is_some_and(|max_ms| staleness_ms > max_ms)
    }
}

/// A read of one key.
pub(crate) struct GetOp {
    /// Each attempt overwrites the target.
    request: GetRequest,
    selector: ReplicaSelector,
}

impl GetOp {
    /// Creates a read of `key` to be sent through `sender`.
    pub(in crate::data) fn new(sender: &RequestSender, key: Key, consistency: Consistency) -> Self {
        let target = TargetRange {
            range: RangeId(0),
            bounds: 0,
        };
        Self {
            request: GetRequest {
                target,
                consistency,
                key,
                keys_only: false,
            },
            selector: sender.selector_for(consistency),
        }
    }

    /// Omits the value if `keys_only` is true.
    pub(crate) fn with_keys_only(mut self, keys_only: bool) -> Self {
        self.request.keys_only = keys_only;
        self
    }

    /// Turns this into a linearizable read on the leader. Used when a replica was too stale.
    pub(crate) fn make_linearizable(&mut self) {
        (self.request.consistency, self.selector) =
            (Consistency::Linearizable, ReplicaSelector::Leader);
    }
}

impl Operation for GetOp {
    type Response = GetResponse;
    const METHOD: u16 = method::KV_GET;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.request.key.as_bytes())
    }

    fn selector(&self) -> ReplicaSelector {
        self.selector
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        self.request.target = route.target();
        proto::encode(&self.request)
    }

    fn allocated_revision(response: &GetResponse) -> Option<Revision> {
        response.record.as_ref().map(|record| record.revision)
    }
}

impl LatestRead for GetOp {
    const LATEST_METHOD: u16 = method::KV_GET_LATEST;

    fn consistency(&mut self) -> &mut Consistency {
        &mut self.request.consistency
    }
}

/// A write or deletion of one key.
pub(crate) struct WriteOp<'a> {
    sender: &'a RequestSender,
    /// The sequence number, and the highest revision that the router knew to be allocated. Both are
    /// assigned at the first attempt. From the revision, a range that has evicted sessions can tell
    /// whether it may have forgotten an earlier attempt. Dropping the write marks it finished.
    sequence_guard: Option<(SequenceGuard<'a>, Revision)>,
    key: Key,
    condition: Condition,
    mutation: Mutation,
    /// Idempotency key supplied by the client.
    idempotency_key: Option<IdempotencyKey>,
    nonces: LeaseNonces,
}

impl<'a> WriteOp<'a> {
    /// Creates a write to be sent through `sender`. The client must be allowed to use its leases.
    pub(in crate::data) fn new(
        sender: &'a RequestSender,
        key: Key,
        condition: Condition,
        mutation: Mutation,
    ) -> Self {
        Self {
            sender,
            sequence_guard: None,
            key,
            condition,
            mutation,
            idempotency_key: None,
            nonces: LeaseNonces::new(),
        }
    }

    /// Attaches the client's idempotency key, if there is one.
    pub(crate) fn with_idempotency_key(mut self, idempotency_key: Option<IdempotencyKey>) -> Self {
        self.idempotency_key = idempotency_key;
        self
    }

    /// Limits the write to the leases that the client was authorized for. Stores of release 0.4
    /// cannot enforce that, so it has no effect until the upgrade is finalized.
    pub(crate) fn with_nonces(mut self, nonces: &LeaseNonces) -> Self {
        if !nonces.is_empty() && self.sender.routing.cluster_version() >= ClusterVersion::V0_5 {
            self.nonces = nonces.clone();
        }
        self
    }

    /// Builds the request for the range of `route`, assigning a sequence number if the write has
    /// none.
    pub(super) fn write_request(&mut self, route: &CachedRoute) -> WriteRequest {
        let (guard, known_revision) = self.sequence_guard.get_or_insert_with(|| {
            let guard = self.sender.sessions.begin(route.target().range);
            (guard, self.sender.known_revision())
        });
        let id = guard.id;
        WriteRequest {
            target: route.target(),
            origin: origin::current(),
            session: id.session,
            sequence: id.sequence,
            finished_below: id.finished_below,
            known_revision: Some(*known_revision),
            key: self.key.clone(),
            condition: self.condition.clone(),
            mutation: self.mutation.clone(),
        }
    }

    fn value_len(&self) -> usize {
        let mutation = match &self.mutation {
            Mutation::Put { value, .. } => value.len(),
            Mutation::Expire | Mutation::Delete | Mutation::Step(_) => 0,
            Mutation::Ingest(record) => record.value.len(),
            Mutation::Txn(txn) => txn_len(txn),
        };
        condition_len(&self.condition) + mutation
    }
}

impl Operation for WriteOp<'_> {
    type Response = WriteOutcome;
    const METHOD: u16 = method::KV_WRITE;
    const HAS_SESSION: bool = true;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.key.as_bytes())
    }

    fn method(&self) -> u16 {
        if !self.nonces.is_empty() {
            method::KV_WRITE_WITH_NONCES
        } else if self.idempotency_key.is_some() {
            method::KV_WRITE_IDEMPOTENT
        } else {
            method::KV_WRITE
        }
    }

    fn lane(&self) -> Lane {
        lane_for_size(self.value_len())
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        let request = self.write_request(route);
        match &self.idempotency_key {
            _ if !self.nonces.is_empty() => proto::encode(&WriteWithNoncesRequest {
                write: request,
                idempotency_key: self.idempotency_key.clone(),
                nonces: self.nonces.clone(),
            }),
            None => proto::encode(&request),
            Some(idempotency_key) => proto::encode(&IdempotentWriteRequest {
                write: request,
                idempotency_key: idempotency_key.clone(),
            }),
        }
    }

    fn reset_sequence(&mut self) {
        self.sequence_guard = None;
    }

    fn leased_keys(&self) -> Vec<(LeaseId, Key)> {
        let keys = self.mutation.leased_keys(&self.key);
        keys.map(|(id, key)| (id, key.clone())).collect()
    }

    fn is_valid_response(&self, outcome: &WriteOutcome) -> bool {
        match outcome {
            WriteOutcome::Created(_) | WriteOutcome::Replaced(_) => {
                matches!(self.mutation, Mutation::Put { .. } | Mutation::Ingest(_))
            }
            WriteOutcome::Deleted(_) | WriteOutcome::WasAbsent => {
                matches!(self.mutation, Mutation::Delete | Mutation::Expire)
            }
            WriteOutcome::ConditionFailed(_) => {
                !matches!(self.condition, Condition::None | Condition::Prepared(_))
            }
            WriteOutcome::Committed(committed) => match &self.mutation {
                // The commit must return one result for each get in the anchor's range. Reads of
                // keys in other ranges were returned by the lock requests.
                Mutation::Txn(txn) => {
                    let anchor_actions =
                        txn.local_actions(&self.condition, committed.conditions_met);
                    let gets = anchor_actions.filter(|action| !action.kind.is_write());
                    let reads = committed.reads.as_ref();
                    reads.is_none_or(|reads| reads.len() == gets.count())
                }
                _ => false,
            },
            WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => false,
        }
    }

    fn reuses_revision(&self, outcome: &WriteOutcome) -> bool {
        // A new write must get a revision above all that were known before it was sent. Otherwise
        // the cluster was rolled back to older copies of its disks. There are two exceptions: an
        // idempotency key can return an earlier write's outcome, and a restored record keeps its
        // original revision.
        let may_be_older =
            self.idempotency_key.is_some() || matches!(self.mutation, Mutation::Ingest(_));
        let revisions = Self::allocated_revision(outcome).zip(self.sequence_guard.as_ref());
        !may_be_older && revisions.is_some_and(|(written, (_, known))| written <= *known)
    }

    fn allocated_revision(outcome: &WriteOutcome) -> Option<Revision> {
        match outcome {
            WriteOutcome::Created(revision)
            | WriteOutcome::Replaced(revision)
            | WriteOutcome::Deleted(revision) => Some(*revision),
            WriteOutcome::Committed(committed) => Some(committed.revision),
            _ => None,
        }
    }
}

/// Returns the lane for a request with `bytes` bytes of values.
pub(crate) fn lane_for_size(bytes: usize) -> Lane {
    if bytes < BULK_LANE_MIN_BYTES {
        Lane::Fast
    } else {
        Lane::Bulk
    }
}

fn condition_len(condition: &Condition) -> usize {
    match condition {
        Condition::Value(value) | Condition::Compare(_, Operand::Value(value)) => value.len(),
        Condition::Prepared(prepared) => prepared.first_locked_key.as_bytes().len(),
        Condition::None
        | Condition::Absent
        | Condition::Exists
        | Condition::Revision(_)
        | Condition::Compare(..) => 0,
    }
}

/// Returns the approximate encoded size of a transaction in bytes.
fn txn_len(txn: &Txn) -> usize {
    let conditions = txn
        .conditions
        .iter()
        .map(|(key, condition)| key.as_bytes().len() + condition_len(condition));
    let items = conditions.chain(txn.actions().map(|action| action.size()));

    // 24 bytes are an estimate of the encoding overhead of each item.
    items.map(|bytes| bytes + 24).sum()
}
