//! Fault schedules: a pure function of the seed, the duration and the number of concurrent faults.

use std::fmt;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

/// The target of a fault. On servers, the fault hits all roles of the target's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The store that currently leads the range of the key prefix with this index.
    Leader(usize),
    /// The store that currently leads the sequencer.
    Sequencer,
    /// A store, by index.
    Store(usize),
    /// The placement leader.
    PlacementLeader,
    /// A placement member, by index.
    Placement(usize),
    /// A router, by index.
    Router(usize),
}

/// A network partition. A variant's index selects a key prefix, and "the leader" is the leader of
/// that prefix's range. On servers, a leader is isolated with its own router, and "the placement
/// members" are the server of the placement leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// Isolates the leader from all other members.
    IsolateLeader(usize),
    /// Isolates the leader together with one router, whose clients therefore never learn of a new
    /// leader.
    IsolateLeaderWithRouter(usize),
    /// Isolates the sequencer's leader together with the router with this index.
    IsolateSequencerWithRouter(usize),
    /// Separates every second member from the rest.
    Halves,
    /// Arranges the stores in a ring, and separates each from the opposite one.
    Ring,
    /// Drops all packets from the leader.
    DropFromLeader(usize),
    /// Drops all packets to the leader.
    DropToLeader(usize),
    /// Stores cannot reach each other, but all other members can reach them.
    BetweenStores,
    /// Separates one router from the leader.
    RouterFromLeader(usize),
    /// Breaks the links between the placement members and the routers, which then use stores as
    /// relays.
    PlacementFromRouters,
    /// Separates the placement members from the stores.
    PlacementFromStores,
    /// Isolates the placement members from all other members.
    IsolatePlacement,
}

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, followed by a restart when the fault ends.
    Kill(Victim),
    /// SIGTERM, as in a rolling upgrade, followed by a restart when the fault ends.
    Stop(Victim),
    /// SIGKILL of every process.
    KillAll,
    /// SIGKILL of all stores except one. Most ranges temporarily lose quorum.
    KillStoresExcept(usize),
    /// SIGSTOP, followed by SIGCONT when the fault ends.
    Pause(Victim),
    /// A network partition.
    Partition(Partition),
    /// Drops this percentage of the packets between members.
    PacketLoss(u8),
    /// Offsets one member's wall clock by this many seconds.
    ClockSkew(Victim, i64),
    /// Offsets the stores' wall clocks so that any two differ by a multiple of this many seconds.
    SkewStoreClocks(i64),
    /// Delays each fsync by this many milliseconds.
    SlowSync(Victim, u64),
    /// Fails each fsync. The process must exit.
    FailSync(Victim),
    /// Fills a store's disk until less than its reserve is free.
    DiskFull(Victim),
    /// Takes a disk snapshot, and restarts the process from it when the fault ends. Detection needs
    /// a reachable peer, so [`schedule`] does not mix this fault with the others.
    DiskRollback(Victim),
    /// Kills a store or a server, and restarts it with an empty disk when the fault ends. Losing
    /// two disks can lose data, so [`schedule`] does not use this fault.
    Wipe(Victim),
}

/// A fault with its start time and duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledFault {
    /// Start time, in milliseconds since the start of the schedule.
    pub at_ms: u64,
    /// Duration in milliseconds.
    pub duration_ms: u64,
    /// The fault to inject.
    pub fault: Fault,
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:>7.1} s, for {:>4.1} s: {:?}",
            self.at_ms as f64 / 1e3,
            self.duration_ms as f64 / 1e3,
            self.fault
        )
    }
}

/// Slightly more than two election timeouts, which is long enough to elect a new leader.
const PAUSE_MS: u64 = 2_000;

/// Returns a schedule that fits in `total_ms`. It overlays `concurrency` independent sequences of
/// faults. Each sequence uses every kind of fault once before it repeats any.
pub fn schedule(seed: u64, total_ms: u64, concurrency: u8) -> Vec<ScheduledFault> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut scheduled = Vec::new();
    for _ in 0..concurrency.max(1) {
        let mut at_ms = rng.random_range(1_000..3_000);
        let mut deck = Vec::new();
        loop {
            if deck.is_empty() {
                deck = fault_kinds(&mut rng);
                deck.shuffle(&mut rng);
            }
            let Some((fault, duration_ms)) = deck.pop() else {
                break;
            };
            let duration_ms = duration_ms * rng.random_range(70..130) / 100;
            if at_ms + duration_ms > total_ms {
                break;
            }
            scheduled.push(ScheduledFault {
                at_ms,
                duration_ms,
                fault,
            });
            at_ms += duration_ms + rng.random_range(500..3_000);
        }
    }
    scheduled.sort_by_key(|scheduled| scheduled.at_ms);
    scheduled
}

/// Returns one fault of each kind, with its mean duration in milliseconds.
fn fault_kinds(rng: &mut StdRng) -> Vec<(Fault, u64)> {
    let mut random_index = || rng.random_range(0..5);
    let partitions = [
        Partition::IsolateLeader(random_index()),
        Partition::IsolateLeaderWithRouter(random_index()),
        Partition::IsolateSequencerWithRouter(random_index()),
        Partition::Halves,
        Partition::Ring,
        Partition::DropFromLeader(random_index()),
        Partition::DropToLeader(random_index()),
        Partition::BetweenStores,
        Partition::RouterFromLeader(random_index()),
        Partition::PlacementFromRouters,
        Partition::PlacementFromStores,
        Partition::IsolatePlacement,
    ];
    let mut kinds: Vec<(Fault, u64)> = partitions
        .map(|partition| (Fault::Partition(partition), 5_000))
        .into();
    kinds.extend([
        // Long enough that readiness and health must report the outage.
        (
            Fault::Partition(Partition::IsolateSequencerWithRouter(random_index())),
            11_000,
        ),
        (Fault::Kill(Victim::Leader(random_index())), 3_000),
        (Fault::Kill(Victim::Leader(random_index())), 500),
        (Fault::Kill(Victim::Store(random_index())), 3_000),
        (Fault::Kill(Victim::PlacementLeader), 3_000),
        (Fault::Kill(Victim::Router(random_index())), 1_000),
        (Fault::Stop(Victim::Leader(random_index())), 3_000),
        (Fault::Stop(Victim::PlacementLeader), 1_000),
        (Fault::Stop(Victim::Router(random_index())), 1_000),
        (Fault::Kill(Victim::Sequencer), 2_000),
        (Fault::Stop(Victim::Sequencer), 1_000),
        (Fault::Pause(Victim::Sequencer), PAUSE_MS),
        (Fault::ClockSkew(Victim::Sequencer, 600), 4_000),
        (Fault::KillAll, 500),
        (Fault::Kill(Victim::Leader(random_index())), 50),
        (Fault::KillStoresExcept(random_index()), 1_500),
        (Fault::SkewStoreClocks(2), 8_000),
        (Fault::Pause(Victim::Leader(random_index())), PAUSE_MS),
        (Fault::Pause(Victim::Leader(random_index())), 700),
        (Fault::Pause(Victim::Leader(random_index())), PAUSE_MS),
        (Fault::Pause(Victim::PlacementLeader), PAUSE_MS),
        (Fault::Pause(Victim::Router(random_index())), PAUSE_MS),
        (Fault::PacketLoss(5), 5_000),
        (Fault::PacketLoss(25), 4_000),
        (Fault::ClockSkew(Victim::Leader(random_index()), 600), 4_000),
        (Fault::ClockSkew(Victim::Store(random_index()), -600), 4_000),
        (Fault::ClockSkew(Victim::PlacementLeader, 600), 4_000),
        (Fault::SlowSync(Victim::Leader(random_index()), 300), 4_000),
        (Fault::SlowSync(Victim::Store(random_index()), 5_000), 8_000),
        (Fault::FailSync(Victim::Leader(random_index())), 3_000),
        (Fault::DiskFull(Victim::Store(random_index())), 5_000),
    ]);
    kinds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_determined_by_the_seed() {
        let minute = 60_000;
        assert_eq!(schedule(5, minute, 2), schedule(5, minute, 2));
        assert_ne!(schedule(5, minute, 2), schedule(6, minute, 2));
    }

    #[test]
    fn schedule_covers_every_kind_and_ends_in_time() {
        let duration = 400_000;
        let scheduled = schedule(9, duration, 1);
        let kinds = fault_kinds(&mut StdRng::seed_from_u64(0));
        for (kind, _) in kinds {
            let is_scheduled = scheduled.iter().any(|scheduled| {
                std::mem::discriminant(&scheduled.fault) == std::mem::discriminant(&kind)
            });
            assert!(is_scheduled, "{kind:?}");
        }
        assert!(
            scheduled
                .iter()
                .all(|scheduled| scheduled.at_ms + scheduled.duration_ms <= duration)
        );
    }

    #[test]
    fn faults_overlap_only_with_concurrency() {
        let overlap = |scheduled: &[ScheduledFault]| {
            scheduled
                .windows(2)
                .any(|pair| pair[0].at_ms + pair[0].duration_ms > pair[1].at_ms)
        };
        assert!(!overlap(&schedule(1, 300_000, 1)));
        assert!(overlap(&schedule(1, 300_000, 2)));
    }
}
