//! Operations that go by one key: reading it, writing or removing it, and what the range of a transaction's smallest key does of it.

use bytes::Bytes;
use holdfast_common::proto::kv::{
    Act, Condition, Consistency, GetAnswer, GetRequest, Mutation, Once, OnceRequest, Target, Txn,
    WriteOutcome, WriteRequest,
};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Key;

use crate::dispatch::sender::{Operation, Sender};
use crate::dispatch::sessions::{Sessions, Ticket};
use crate::routing::directory::{Ask, Place};
use crate::routing::range_cache::Route;

/// A value from this size on, bytes, takes the bulk lane, so that small requests do not wait behind it.
const BULK_BYTES: usize = 64 * 1024;

/// What a reader asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Freshness {
    /// What the read must see.
    pub consistency: Consistency,
    /// How far a stale answer may lag behind at most, milliseconds. Beyond it the leader is asked.
    pub max_staleness_ms: Option<u64>,
}

impl Freshness {
    /// Everything that was acknowledged.
    pub(crate) const LINEARIZABLE: Self = Self {
        consistency: Consistency::Linearizable,
        max_staleness_ms: None,
    };

    /// Whether an answer lags behind too far.
    pub(crate) fn is_exceeded_by(self, staleness_ms: u64) -> bool {
        self.max_staleness_ms.is_some_and(|most| staleness_ms > most)
    }
}

/// Reads a key.
pub(crate) struct Get {
    /// Its target is that of the last attempt.
    request: GetRequest,
    ask: Ask,
}

impl Get {
    /// A read of `key` through `sender`.
    pub(crate) fn new(sender: &Sender, key: Key, consistency: Consistency) -> Self {
        let target = Target {
            range: RangeId(0),
            bounds: 0,
        };
        Self {
            request: GetRequest {
                target,
                consistency,
                key,
            },
            ask: sender.ask_for(consistency),
        }
    }

    /// The same read, of the leader: for when a replica has turned out to be too stale.
    pub(crate) fn make_linearizable(&mut self) {
        (self.request.consistency, self.ask) = (Consistency::Linearizable, Ask::Leader);
    }
}

impl Operation for Get {
    type Answer = GetAnswer;
    const WRITES: bool = false;

    fn place(&self) -> Place<'_> {
        Place::At(self.request.key.as_bytes())
    }

    fn method(&self) -> u16 {
        method::KV_GET
    }

    fn ask(&self) -> Ask {
        self.ask
    }

    fn lane(&self) -> Lane {
        Lane::Fast
    }

    fn request(&mut self, route: &Route) -> Bytes {
        self.request.target = route.target();
        proto::encode(&self.request)
    }
}

/// Writes or removes a key.
pub(crate) struct Write<'a> {
    sessions: &'a Sessions,
    /// The write's name, from its first attempt on. It is finished when the write is dropped.
    ticket: Option<Ticket<'a>>,
    key: Key,
    condition: Condition,
    mutation: Mutation,
    /// The client's name for it.
    once: Option<Once>,
}

impl<'a> Write<'a> {
    /// A write through `sender`.
    pub(crate) fn new(sender: &'a Sender, key: Key, condition: Condition, mutation: Mutation) -> Self {
        Self {
            sessions: sender.sessions(),
            ticket: None,
            key,
            condition,
            mutation,
            once: None,
        }
    }

    /// The same write under a client's name, if it gave one.
    pub(crate) fn under(mut self, once: Option<Once>) -> Self {
        self.once = once;
        self
    }

    /// The client's name for it.
    pub(crate) fn once(&self) -> Option<&Once> {
        self.once.as_ref()
    }

    /// The write, as it is put to the range of `route`.
    pub(crate) fn write_request(&mut self, route: &Route) -> WriteRequest {
        let sessions = self.sessions;
        let name = self
            .ticket
            .get_or_insert_with(|| sessions.begin(route.target().range))
            .name();
        WriteRequest {
            target: route.target(),
            session: name.session,
            sequence: name.sequence,
            finished_below: name.finished_below,
            key: self.key.clone(),
            condition: self.condition.clone(),
            mutation: self.mutation.clone(),
        }
    }

    fn value_len(&self) -> usize {
        let mutation = match &self.mutation {
            Mutation::Put { value, .. } => value.len(),
            Mutation::Delete | Mutation::Step(_) => 0,
            Mutation::Txn(txn) => txn_len(txn),
        };
        condition_len(&self.condition) + mutation
    }
}

impl Operation for Write<'_> {
    type Answer = WriteOutcome;
    const WRITES: bool = true;

    fn place(&self) -> Place<'_> {
        Place::At(self.key.as_bytes())
    }

    fn method(&self) -> u16 {
        if self.once.is_some() {
            method::KV_WRITE_ONCE
        } else {
            method::KV_WRITE
        }
    }

    fn ask(&self) -> Ask {
        Ask::Leader
    }

    fn lane(&self) -> Lane {
        lane_of(self.value_len())
    }

    fn request(&mut self, route: &Route) -> Bytes {
        let request = self.write_request(route);
        match &self.once {
            None => proto::encode(&request),
            Some(once) => {
                let (write, once) = (request, once.clone());
                proto::encode(&OnceRequest { write, once })
            }
        }
    }

    fn renumber(&mut self) {
        self.ticket = None;
    }

    fn accepts(&self, outcome: &WriteOutcome) -> bool {
        match outcome {
            WriteOutcome::Created(_) | WriteOutcome::Replaced(_) => {
                matches!(self.mutation, Mutation::Put { .. })
            }
            WriteOutcome::Deleted(_) => self.mutation == Mutation::Delete,
            WriteOutcome::WasAbsent => {
                matches!(self.mutation, Mutation::Delete | Mutation::Step(TxnStep::Keep))
            }
            WriteOutcome::ConditionFailed(_) => {
                !matches!(self.condition, Condition::None | Condition::Prepared(_))
            }
            WriteOutcome::Committed(committed) => match &self.mutation {
                // What it reads elsewhere was told with the locks.
                Mutation::Txn(txn) => {
                    let own = txn.own(&self.condition, committed.held);
                    own.filter(|action| !action.act.writes()).count() == committed.reads.len()
                }
                Mutation::Put { .. } | Mutation::Delete | Mutation::Step(_) => false,
            },
            WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => false,
        }
    }
}

/// The lane of a request with so many bytes of values.
pub(crate) fn lane_of(bytes: usize) -> Lane {
    if bytes < BULK_BYTES {
        Lane::Fast
    } else {
        Lane::Bulk
    }
}

fn condition_len(condition: &Condition) -> usize {
    match condition {
        Condition::Value(value) => value.len(),
        Condition::Prepared(prepared) => prepared.from.as_bytes().len(),
        Condition::None
        | Condition::Absent
        | Condition::Exists
        | Condition::Revision(_)
        | Condition::Locked(_) => 0,
    }
}

/// Bytes of a transaction on the wire, about.
fn txn_len(txn: &Txn) -> usize {
    let keys = txn.keys().map(|key| key.as_bytes().len() + 24).sum::<usize>();
    let conditions = txn
        .conditions
        .iter()
        .map(|(_, condition)| condition_len(condition));
    let values = txn.actions().map(|action| match &action.act {
        Act::Put { value, .. } => value.len(),
        Act::Delete | Act::Get => 0,
    });
    keys + conditions.sum::<usize>() + values.sum::<usize>()
}
