//! The RPC service of a store: takes requests off connections and sends each on its way.
//!
//! `call` runs on the task that reads a connection, once for each request; `flush` once for all that one socket read
//! brought. Reads and writes are gathered in between: writes of one range then share an entry, and reads of one range
//! share a look at the lease.

mod reads;
mod writes;

use std::sync::Arc;

use dashmap::DashMap;
use holdfast_common::env::clock;
use holdfast_common::proto::consistency_check::{Check, Question, Report};
use holdfast_common::proto::feed::{FeedRequest, Keep, Recall, Refused, Told};
use holdfast_common::proto::hibernation::{AreYouThere, AskSupport, Sleep, Wake};
use holdfast_common::proto::kv::{
    Consistency, Error, ExplainWriteRequest, GetRequest, OnceRequest, ScanRequest, Target, WriteRequest,
};
use holdfast_common::proto::merge::Absorb;
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::proto::recovery::{Survey, Surveyed};
use holdfast_common::proto::{self, method};
use holdfast_common::raft::network::{Inbound, is_raft};
use holdfast_common::rpc::{ConnId, ErrorCode, Reply, Request, Service};
use holdfast_common::types::ids::{IdHash, StoreId};
use serde::de::DeserializeOwned;
use smallvec::SmallVec;

use self::reads::{answer_soon, stale};
use crate::feed;
use crate::fsm::command::Write;
use crate::fsm::state_machine::RangeMachine;
use crate::health::peer_status::Complaints;
use crate::host::Host;
use crate::replica::Replica;
use crate::replica::read::read_index::Waiting as WaitingRead;
use crate::worker::export_snapshot;

/// Most reads for which a connection has room ahead: it mostly brings as many as the last time.
const EXPECTED_READS: usize = 64;

/// What one socket read has brought so far.
#[derive(Default)]
struct Gathered {
    reads: Vec<(Arc<Replica>, WaitingRead)>,
    /// Replicas with new writes: mostly few.
    proposers: SmallVec<[Arc<Replica>; 4]>,
}

/// Answers for one store.
pub(crate) struct StoreService {
    host: Arc<Host>,
    raft: Inbound<RangeMachine>,
    gathered: DashMap<ConnId, Gathered, IdHash>,
}

impl StoreService {
    /// A service for the replicas of `host`, whose Raft messages go through `raft`.
    pub(crate) fn new(host: Arc<Host>, raft: Inbound<RangeMachine>) -> Self {
        Self {
            host,
            raft,
            gathered: DashMap::default(),
        }
    }

    fn get(&self, request: &Request, reply: Reply) {
        let Some((get, reply)) = decode::<GetRequest>(request, reply) else {
            return;
        };
        let Some(replica) = self.host.replica(get.target.range) else {
            let error = missing(&self.host, get.target, get.key.as_bytes());
            return WaitingRead::Get(get, reply).refuse(&error);
        };
        match get.consistency {
            Consistency::Linearizable => self.gather(request.conn, replica, WaitingRead::Get(get, reply)),
            Consistency::Stale => stale(replica, WaitingRead::Get(get, reply)),
        }
    }

    fn explain_get(&self, request: &Request, reply: Reply) {
        let Some((get, reply)) = decode::<GetRequest>(request, reply) else {
            return;
        };
        let Some(replica) = self.host.replica(get.target.range) else {
            let error = missing(&self.host, get.target, get.key.as_bytes());
            return WaitingRead::Explain(get, reply, request.arrived).refuse(&error);
        };
        let consistency = get.consistency;
        let read = WaitingRead::Explain(get, reply, request.arrived);
        match consistency {
            Consistency::Linearizable => self.gather(request.conn, replica, read),
            Consistency::Stale => stale(replica, read),
        }
    }

    fn scan(&self, request: &Request, reply: Reply) {
        let Some((scan, reply)) = decode::<ScanRequest>(request, reply) else {
            return;
        };
        let Some(replica) = self.host.replica(scan.target.range) else {
            let error = missing(&self.host, scan.target, scan.span.start());
            return WaitingRead::Scan(scan, reply).refuse(&error);
        };
        match scan.consistency {
            Consistency::Linearizable => self.gather(request.conn, replica, WaitingRead::Scan(scan, reply)),
            Consistency::Stale => stale(replica, WaitingRead::Scan(scan, reply)),
        }
    }

    fn gather(&self, conn: ConnId, replica: Arc<Replica>, read: WaitingRead) {
        self.gathered.entry(conn).or_default().reads.push((replica, read));
    }

    fn write(&self, request: &Request, reply: Reply) {
        if let Some((write, reply)) = decode::<WriteRequest>(request, reply) {
            self.take_write(request, write.target, write.into(), false, reply);
        }
    }

    fn write_once(&self, request: &Request, reply: Reply) {
        if let Some((once, reply)) = decode::<OnceRequest>(request, reply) {
            self.take_write(request, once.write.target, once.into(), false, reply);
        }
    }

    fn explain_write(&self, request: &Request, reply: Reply) {
        if let Some((explain, reply)) = decode::<ExplainWriteRequest>(request, reply) {
            let target = explain.write.target;
            let write = Write {
                once: explain.once,
                ..explain.write.into()
            };
            self.take_write(request, target, write, true, reply);
        }
    }

    fn take_write(&self, request: &Request, target: Target, write: Write, is_explained: bool, reply: Reply) {
        let Some(replica) = writes::take(&self.host, request, target, write, is_explained, reply) else {
            return;
        };
        let mut gathered = self.gathered.entry(request.conn).or_default();
        if !gathered
            .proposers
            .iter()
            .any(|known| Arc::ptr_eq(known, &replica))
        {
            gathered.proposers.push(replica);
        }
    }

    fn step(&self, request: &Request, reply: Reply) {
        let Some((step, reply)) = decode::<Step>(request, reply) else {
            return;
        };
        let host = self.host.clone();
        tokio::spawn(async move {
            let taken: Result<(), StepError> = host.take_step(step).await;
            reply.send(proto::encode(&taken));
        });
    }

    fn absorb(&self, request: &Request, reply: Reply) {
        let Some((absorb, reply)) = decode::<Absorb>(request, reply) else {
            return;
        };
        let host = self.host.clone();
        tokio::spawn(async move {
            let absorbed: Result<(), StepError> = host.absorb(absorb).await;
            reply.send(proto::encode(&absorbed));
        });
    }
}

impl StoreService {
    fn survey(&self, request: &Request, reply: Reply) {
        let Some((survey, reply)) = decode::<Survey>(request, reply) else {
            return;
        };
        let host = self.host.clone();
        tokio::spawn(async move {
            match host.survey(&survey.ranges).await {
                Ok(replicas) => reply.send(proto::encode(&Surveyed { replicas })),
                Err(error) => reply.fail(ErrorCode::Unavailable, &error.to_string()),
            }
        });
    }
}

impl StoreService {
    fn sleep(&self, request: &Request, reply: Reply) {
        if let Some((sleep, reply)) = decode::<Sleep>(request, reply) {
            let host = self.host.clone();
            tokio::spawn(async move { reply.send(proto::encode(&host.sleep(&sleep))) });
        }
    }

    fn wake(&self, request: &Request, reply: Reply) {
        if let Some((wake, reply)) = decode::<Wake>(request, reply) {
            self.host.wake(wake);
            reply.send(proto::encode(&()));
        }
    }

    fn alive(&self, request: &Request, reply: Reply) {
        if let Some((AreYouThere {}, reply)) = decode(request, reply) {
            match self.host.here_i_am(&request.peer) {
                Some(here) => reply.send(proto::encode(&here)),
                None => reply.fail(
                    ErrorCode::Unavailable,
                    "what this store sends to the one that asks gets no answer",
                ),
            }
        }
    }

    fn support(&self, request: &Request, reply: Reply) {
        if let Some((question, reply)) = decode::<AskSupport>(request, reply) {
            match self.host.support(&question, clock::now()) {
                Some(answer) => reply.send(proto::encode(&answer)),
                None => reply.fail(ErrorCode::Unavailable, "a store that is not known here"),
            }
        }
    }
}

impl StoreService {
    fn check(&self, request: &Request, reply: Reply) {
        let Some((check, reply)) = decode::<Check>(request, reply) else {
            return;
        };
        let host = self.host.clone();
        // Goes on even if nobody waits any more: what it finds has to be told.
        tokio::spawn(async move {
            let compared: Result<Report, StepError> = host.compare(check.range).await;
            reply.send(proto::encode(&compared));
        });
    }

    fn sum(&self, request: &Request, reply: Reply) {
        if let Some((question, reply)) = decode::<Question>(request, reply) {
            reply.send(proto::encode(&self.host.answer(&question)));
        }
    }

    fn compared(&self, request: &Request, reply: Reply) {
        if let Some((report, reply)) = decode::<Report>(request, reply) {
            self.host.learn(&report);
            reply.send(proto::encode(&()));
        }
    }
}

impl StoreService {
    fn feed(&self, request: &Request, reply: Reply) {
        let Some((watch, reply)) = decode::<FeedRequest>(request, reply) else {
            return;
        };
        match self.host.replica(watch.target.range) {
            Some(replica) => feed::serve(replica, watch, reply),
            None => {
                let error = missing(&self.host, watch.target, watch.span.start());
                // A stream of one item.
                reply.send(proto::encode(&Err::<Told, Refused>(error.into())));
            }
        }
    }

    fn keep(&self, request: &Request, reply: Reply) {
        if let Some((keep, reply)) = decode::<Keep>(request, reply) {
            self.host.keep(&keep);
            reply.send(proto::encode(&()));
        }
    }

    fn recall(&self, request: &Request, reply: Reply) {
        let Some((recall, reply)) = decode::<Recall>(request, reply) else {
            return;
        };
        match self.host.replica(recall.request.target.range) {
            Some(replica) => feed::remind(replica, recall, reply),
            None => reply.send(proto::encode(&Err::<Told, Refused>(Error::NoSuchRange.into()))),
        }
    }
}

impl StoreService {
    /// What is asked for now and then. Much of it makes tasks, which pass over the stack on their way: 50 KiB that would lie below every
    /// read, write and append if this were not out of line.
    #[inline(never)]
    fn call_seldom(&self, request: &Request, reply: Reply) {
        match request.method {
            method::KV_EXPLAIN_GET => self.explain_get(request, reply),
            method::KV_EXPLAIN_WRITE => self.explain_write(request, reply),
            method::KV_FEED => self.feed(request, reply),
            method::CUT_HOLD..=method::CUT_DECISION => export_snapshot::serve(&self.host, request, reply),
            method::STORE_STEP => self.step(request, reply),
            method::STORE_ABSORB => self.absorb(request, reply),
            method::STORE_SURVEY => self.survey(request, reply),
            method::STORE_SLEEP => self.sleep(request, reply),
            method::STORE_WAKE => self.wake(request, reply),
            method::STORE_ALIVE => self.alive(request, reply),
            method::STORE_SUPPORT => self.support(request, reply),
            method::STORE_CHECK => self.check(request, reply),
            method::STORE_SUM => self.sum(request, reply),
            method::STORE_COMPARED => self.compared(request, reply),
            method::STORE_KEEP => self.keep(request, reply),
            method::STORE_RECALL => self.recall(request, reply),
            method::STORE_SHORT => hear(&self.host.site.shortages, request, reply),
            method::STORE_SLOW => hear(&self.host.site.slow_disks.elsewhere, request, reply),
            method::STORE_LEAVING => hear(&self.host.site.leaving, request, reply),
            _ => reply.fail(ErrorCode::UnknownMethod, "not a method of a store"),
        }
    }
}

/// Another store says whether it has a trouble.
fn hear(complaints: &Complaints, request: &Request, reply: Reply) {
    if let Some((has_it, reply)) = decode::<bool>(request, reply) {
        complaints.hear(StoreId(request.peer.node_id), has_it, clock::now());
        reply.send(proto::encode(&()));
    }
}

impl Service for StoreService {
    fn call(&self, request: Request, reply: Reply) {
        match request.method {
            method::KV_GET => self.get(&request, reply),
            method::KV_WRITE => self.write(&request, reply),
            method::KV_WRITE_ONCE => self.write_once(&request, reply),
            method::KV_SCAN => self.scan(&request, reply),
            raft if is_raft(raft) => self.raft.handle(request, reply),
            _ => self.call_seldom(&request, reply),
        }
    }

    fn flush(&self, conn: ConnId) {
        let Some(mut gathered) = self.gathered.get_mut(&conn) else {
            return;
        };
        let Gathered { reads, proposers } = std::mem::take(&mut *gathered);
        gathered.reads.reserve(reads.len().min(EXPECTED_READS));
        drop(gathered);
        for replica in proposers {
            replica.propose();
        }
        if !reads.is_empty() {
            answer_soon(reads);
        }
    }

    fn closed(&self, conn: ConnId) {
        self.gathered.remove(&conn);
    }
}

/// What to say of a range that this store does not have. It may have gone into another one, which has `key` now: routers have to hear of
/// that here, too, since the placement driver may not be there to tell them.
#[cold]
fn missing(host: &Host, target: Target, key: &[u8]) -> Error {
    let current = host.site.ranges.around(target.range, key);
    if current.is_empty() {
        Error::NoSuchRange
    } else {
        Error::StaleEpoch { current }
    }
}

/// Reads a message; one that is none is answered.
pub(crate) fn decode<T: DeserializeOwned>(request: &Request, reply: Reply) -> Option<(T, Reply)> {
    match proto::decode(&request.body) {
        Ok(message) => Some((message, reply)),
        Err(error) => {
            reply.fail(ErrorCode::BadRequest, &error.to_string());
            None
        }
    }
}
