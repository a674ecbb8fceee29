//! Hibernation: the replicas of a range stop their timers, all of them together, and work in their sleep.
//!
//! A Raft group ticks, and its leader sends heartbeats, for the sake of two things: a lease for the next read, and the news
//! that the leader is gone. A majority confirms a lease when it is wanted; and that a leader is gone is known when its
//! *store* is, which one exchange between two stores says for all the ranges that they share. `docs/internals/hibernation.md` tells the
//! protocol and what could go wrong with it. In short:
//!
//! - a leader that has led undisturbed for some time asks the others to stop their timers ([`quiesce`]), and stops its own when
//!   all have agreed; those on a store that does not answer are left behind;
//! - reads, writes and what their leader sends find sleepers at work; whatever else is asked of a replica, and every other
//!   Raft message to it, wakes it (`replica::rest`), and so does work that does not get on ([`activity`]);
//! - leaders that are read from in their sleep do so on the word of their followers' stores ([`store_support`]);
//! - a store watches the stores that its sleepers rely on, and wakes those whose leader's store is gone or was started
//!   again ([`failure_detector`], [`liveness`], [`wake_queue`]), unless it may be this store that is out of order ([`stall_guard`]). The same watch tells
//!   replicas that are awake, too, that their leader's store is lost (`replica::succession`);
//! - while too many are awake, all of this is done so that they get fewer ([`overload`]).
//!
//! What is decided, is decided by pure functions ([`policy`]). Safety rests on none of this but on [`store_support`]: terms, logs and
//! leases are what they are, and a lease runs out by the clock whether anybody sleeps or not.

pub(crate) mod activity;
mod failure_detector;
pub(crate) mod liveness;
pub(crate) mod overload;
pub(crate) mod pause_detector;
pub(crate) mod policy;
mod quiesce;
mod stall_guard;
pub(crate) mod store_support;
pub(crate) mod wake_queue;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::{HereIAm, MAX_REPLICAS, Sleep, SleepAnswer, Wake};
use holdfast_common::raft::log::Progress;
use holdfast_common::rpc::{PeerInfo, Role};
use holdfast_common::types::ids::StoreId;
use holdfast_common::{proto, rpc};
use tokio_util::sync::CancellationToken;

use self::liveness::Liveness;
use self::overload::Crowd;
use self::pause_detector::Pulse;
use self::store_support::Supports;
use crate::host::Host;
use crate::metrics::Cause;

/// For how long the disk may hold the log up before this store counts as lost. Disks that take some seconds now and then are not rare:
/// what is led here is better off with that than with thousands of elections. What is written to [leaves sooner](crate::health::slow_disk).
const MAX_HOLD_UP: Duration = Duration::from_secs(10);

/// What all replicas of a store share of it.
pub(crate) struct Dormitory {
    /// Drawn at each start of the process.
    pub incarnation: u64,
    /// How long a leader must have led undisturbed; none for never.
    pub after: Option<Duration>,
    /// Time between two heartbeats, and between two questions whether a store lives.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_min: Duration,
    /// Who is awake here.
    pub crowd: Crowd,
    /// Which of the other stores live.
    pub liveness: Liveness,
    /// Whether this one can tell news from what is old.
    pub pulse: Pulse,
    /// What they and this one have promised each other.
    pub supports: Supports,
    /// Whether the log here gets on.
    pub log: Progress,
    /// Whether it [hung](Self::hangs) at the last look, a heartbeat interval ago at most: for those who ask too often to look themselves.
    pub hung: AtomicBool,
}

impl Dormitory {
    /// Whether the disk under the log hangs, as far as can be told. Nobody should rely on what is led here then, though the process
    /// lives.
    pub(crate) fn hangs(&self, now: Instant) -> bool {
        self.hangs_for(now).is_some()
    }

    /// For how long it has, if it does.
    pub(crate) fn hangs_for(&self, now: Instant) -> Option<Duration> {
        Some(self.log.held_up_for(now)).filter(|held_up| *held_up >= MAX_HOLD_UP)
    }
}

/// Looks after who sleeps here, and who follows a leader elsewhere, until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let settle = async {
        if let Some(after) = host.site.dormitory.after {
            quiesce::run(&host, after).await;
        }
    };
    let both = async { tokio::join!(settle, failure_detector::run(&host)) };
    shutdown.run_until_cancelled(both).await;
}

/// The incarnation in which `store` answered, if it did and is the one that was asked.
pub(crate) fn incarnation(store: StoreId, answer: Result<Bytes, rpc::Error>) -> Option<u64> {
    let here = proto::decode::<HereIAm>(&answer.ok()?).ok()?;
    (here.store == store).then_some(here.incarnation)
}

impl Host {
    /// Puts to sleep what may sleep of the replicas that a leader's store names.
    pub(crate) fn sleep(&self, request: &Sleep) -> SleepAnswer {
        let asleep = request.replicas.iter().take(MAX_REPLICAS).map(|bedtime| {
            let replica = self.replica(bedtime.route.range);
            let replica = replica.filter(|replica| replica.id == bedtime.route.to);
            replica.is_some_and(|replica| replica.tuck_in(bedtime, request.incarnation))
        });
        SleepAnswer {
            incarnation: self.site.dormitory.incarnation,
            asleep: asleep.collect(),
        }
    }

    /// Wakes a replica, for somebody asks something of another one of its group.
    pub(crate) fn wake(&self, request: Wake) {
        let replica = self.replica(request.route.range);
        if let Some(replica) = replica.filter(|replica| replica.id == request.route.to) {
            replica.wake(Cause::Asked);
        }
    }

    /// Says to `asker` that this store lives; nothing if what is sent there gets no answer, or if the log here hangs. Its replicas would
    /// follow leaders that they can't hear, or that may commit nothing.
    pub(crate) fn here_i_am(&self, asker: &PeerInfo) -> Option<HereIAm> {
        let (dormitory, now) = (&self.site.dormitory, clock::now());
        let reaches = |store| dormitory.liveness.reaches(store, now);
        let is_mute = asker.role == Role::Store && !reaches(StoreId(asker.node_id));
        (!is_mute && !dormitory.hangs(now)).then_some(HereIAm {
            store: self.site.store,
            incarnation: dormitory.incarnation,
        })
    }
}
