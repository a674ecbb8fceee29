//! Executes a fault schedule and undoes each fault when it ends.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::schedule::{Fault, Partition, ScheduledFault, Victim};
use crate::disk_snapshot::DiskSnapshot;
use crate::liveness;
use crate::netns_cluster::{
    DiskFiller, MemberIndex, MemberRole, NetnsCluster, SyncFault, SyncFaultInjector,
};
use crate::workload::KEY_PREFIXES;

/// Free space left on a full disk. It is below the reserve at which a store starts to reject puts.
const FULL_DISK_FREE_BYTES: u64 = 64 << 20;

/// How long to wait for a leader to become known while no fault is active.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for a leader while a fault is active. The wait is short, because the fault may
/// make the leader unreachable and must still end on time.
const LEADER_TIMEOUT_DURING_FAULT: Duration = Duration::from_secs(1);

/// Time after the last fault within which a wiped member must rejoin.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Statistics of an executed schedule.
#[derive(Clone, Copy, Debug, Default)]
pub struct NemesisSummary {
    /// Number of faults injected.
    pub faults: usize,
    /// Number of faults that another fault prevented, and that were injected after the schedule.
    pub postponed: usize,
    /// Number of times a store kept running after a failed fsync. It is required to exit.
    pub survived_failed_syncs: usize,
}

/// A fault that is currently in effect.
struct ActiveFault {
    scheduled: ScheduledFault,
    until: Instant,
    undo: UndoAction,
}

/// The action that ends a fault.
enum UndoAction {
    Restart(Vec<MemberIndex>),
    Resume(MemberIndex),
    HealPartition(BTreeSet<(MemberIndex, MemberIndex)>),
    StopPacketLoss,
    ResetClocks(Vec<MemberIndex>),
    RestoreSync(SyncFaultInjector),
    RestartAfterFailedSync(SyncFaultInjector, MemberIndex),
    FreeDisk(DiskFiller),
    RestartFromSnapshot(DiskSnapshot, MemberIndex),
}

/// Injects faults into a cluster.
pub struct Nemesis<'a> {
    cluster: &'a mut NetnsCluster,
    onsets: &'a mut Vec<Range<Instant>>,
    active: Vec<ActiveFault>,
    /// A wiped member that has not rejoined yet, and the ID of its old store.
    wiped: Option<(MemberIndex, u64)>,
    /// Faults that could not be injected or had no effect.
    missed: Vec<ScheduledFault>,
    summary: NemesisSummary,
}

impl<'a> Nemesis<'a> {
    /// Creates a nemesis for `cluster`. For each fault, it adds the start and end time of the
    /// injection to `onsets`. The readiness check needs them, because health takes some time to
    /// report a new fault.
    pub fn new(cluster: &'a mut NetnsCluster, onsets: &'a mut Vec<Range<Instant>>) -> Self {
        Self {
            cluster,
            onsets,
            active: Vec::new(),
            wiped: None,
            missed: Vec::new(),
            summary: NemesisSummary::default(),
        }
    }

    /// Executes the schedule, calling `log` as each fault starts. On success, every fault has been
    /// injected and has ended.
    ///
    /// # Errors
    /// Fails if a fault cannot be injected even alone, or if a member exits unexpectedly or cannot
    /// be restarted.
    pub async fn run(
        mut self,
        schedule: &[ScheduledFault],
        mut log: impl FnMut(&str),
    ) -> anyhow::Result<NemesisSummary> {
        let mut previous = Instant::now();
        let mut previous_ms = 0;
        for scheduled in schedule {
            // A slow injection delays the later faults, so that they overlap only as scheduled.
            let due = previous + Duration::from_millis(scheduled.at_ms.saturating_sub(previous_ms));
            while Instant::now() < due {
                self.undo_expired(Instant::now())?;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            self.undo_expired(Instant::now())?;
            if self.active.is_empty() {
                self.check_rejoined().await;
            }
            if let Err(error) = self.start(*scheduled, &mut log).await {
                // Only another fault explains a failure, for example by hiding the target leader.
                if self.active.is_empty() && self.wiped.is_none() {
                    return Err(error);
                }
                log(&format!("{scheduled}: postponed: {}", error.root_cause()));
                self.missed.push(*scheduled);
            }
            previous = Instant::now();
            previous_ms = scheduled.at_ms;
        }
        self.wait_until_ended().await?;

        // Repeat the missed faults one at a time, on a cluster that serves requests.
        for scheduled in std::mem::take(&mut self.missed) {
            liveness::wait_writable(&self.cluster.router_urls()).await?;
            self.start(scheduled, &mut log).await?;
            self.wait_until_ended().await?;
            ensure!(
                self.missed.is_empty(),
                "{:?} had no effect",
                scheduled.fault
            );
            self.summary.postponed += 1;
        }
        self.summary.faults = schedule.len();
        Ok(self.summary)
    }

    async fn start(
        &mut self,
        scheduled: ScheduledFault,
        log: &mut impl FnMut(&str),
    ) -> anyhow::Result<()> {
        let fault = scheduled.fault;
        let started = Instant::now();
        let injected = self.inject(fault).await;
        let (undo, victim) = injected.with_context(|| format!("failed to inject {fault:?}"))?;
        self.onsets.push(started..Instant::now());
        log(&format!("{scheduled} {victim}"));
        self.active.push(ActiveFault {
            scheduled,
            until: Instant::now() + Duration::from_millis(scheduled.duration_ms),
            undo,
        });
        Ok(())
    }

    /// Waits until all faults have ended and a wiped member has rejoined.
    async fn wait_until_ended(&mut self) -> anyhow::Result<()> {
        while !self.active.is_empty() {
            self.undo_expired(Instant::now())?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let deadline = Instant::now() + REJOIN_TIMEOUT;
        while let Some((member, _)) = self.wiped {
            let name = self.cluster.name(member);
            ensure!(Instant::now() < deadline, "{name} did not rejoin");
            self.check_exits()?;
            self.check_rejoined().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Clears `wiped` once that member has rejoined. Its disk was erased, so it registers as a new
    /// store with a higher ID.
    async fn check_rejoined(&mut self) {
        if let Some((member, old)) = self.wiped
            && self.store_id(member).await.is_ok_and(|id| id > old)
        {
            self.wiped = None;
        }
    }

    /// Returns the ID of a member's store. Fails unless the store is running.
    async fn store_id(&self, member: MemberIndex) -> anyhow::Result<u64> {
        let stores = self.query_placement("/v1/stores").await?;
        let stores = stores["items"].as_array().into_iter().flatten();
        stores
            .filter(|store| store["name"] == self.cluster.name(member))
            .filter(|store| matches!(store["state"].as_str(), Some("up" | "draining" | "drained")))
            .filter_map(|store| store["id"].as_u64())
            .max()
            .context("the store is not up")
    }

    fn undo_expired(&mut self, now: Instant) -> anyhow::Result<()> {
        while let Some(index) = self.active.iter().position(|fault| fault.until <= now) {
            let fault = self.active.swap_remove(index);
            self.undo(fault)?;
        }
        self.check_exits()
    }

    /// Fails if a member has exited, unless its fsyncs are being made to fail. A wiped member may
    /// refuse to rejoin during other faults, and is restarted as a service manager would do.
    fn check_exits(&mut self) -> anyhow::Result<()> {
        for member in self.cluster.exited() {
            let expected = self.active.iter().any(|fault| {
                matches!(
                    fault.undo,
                    UndoAction::RestartAfterFailedSync(_, victim) if victim == member
                )
            });
            if !expected && self.wiped.is_some_and(|(wiped, _)| wiped == member) {
                self.cluster.restart(member)?;
                continue;
            }
            ensure!(
                expected,
                "{} exited unexpectedly",
                self.cluster.name(member)
            );
        }
        Ok(())
    }

    fn undo(&mut self, fault: ActiveFault) -> anyhow::Result<()> {
        match fault.undo {
            UndoAction::Restart(members) => {
                for member in members {
                    self.cluster.restart(member)?;
                }
                Ok(())
            }
            UndoAction::Resume(member) => self.cluster.resume(member),
            UndoAction::ResetClocks(members) => {
                let mut members = members.into_iter();
                members.try_for_each(|member| self.cluster.set_clock_offset(member, 0))
            }
            UndoAction::HealPartition(links) => self.cluster.heal(&links),
            UndoAction::StopPacketLoss => self.cluster.set_packet_loss(0),
            UndoAction::RestoreSync(injector) => {
                drop(injector);
                Ok(())
            }
            UndoAction::RestartFromSnapshot(snapshot, member) => {
                self.kill_to_undo(member)?;
                snapshot.restore()?;
                self.cluster.restart(member)
            }
            UndoAction::FreeDisk(filler) => {
                drop(filler);
                Ok(())
            }
            UndoAction::RestartAfterFailedSync(injector, member) => {
                let has_exited = self.cluster.exited().contains(&member);

                // If no fsync failed during the fault, it had no effect and is repeated later.
                if injector.has_injected_error() {
                    self.summary.survived_failed_syncs += usize::from(!has_exited);
                } else {
                    self.missed.push(fault.scheduled);
                }
                drop(injector);
                // The process may be about to exit.
                self.kill_to_undo(member)?;
                self.cluster.restart(member)
            }
        }
    }

    /// Kills a member in order to end a fault. Clients see the kill as a new fault, so it is added
    /// to `onsets`.
    fn kill_to_undo(&mut self, member: MemberIndex) -> anyhow::Result<()> {
        let started = Instant::now();
        self.cluster.kill(member)?;
        self.onsets.push(started..Instant::now());
        Ok(())
    }

    /// Starts a fault. Returns the action that ends it, and the name of its victim if it has a
    /// single one.
    async fn inject(&mut self, fault: Fault) -> anyhow::Result<(UndoAction, String)> {
        let victim = match fault {
            Fault::Kill(victim)
            | Fault::Stop(victim)
            | Fault::Pause(victim)
            | Fault::ClockSkew(victim, _)
            | Fault::SlowSync(victim, _)
            | Fault::FailSync(victim)
            | Fault::DiskRollback(victim)
            | Fault::Wipe(victim)
            | Fault::DiskFull(victim) => Some(self.resolve_victim(victim).await?),
            Fault::KillAll
            | Fault::KillStoresExcept(_)
            | Fault::SkewStoreClocks(_)
            | Fault::Partition(_)
            | Fault::PacketLoss(_) => None,
        };
        let name = victim.map_or(String::new(), |victim| self.cluster.name(victim).to_owned());
        ensure!(
            !victim.is_some_and(|victim| self.is_down(victim)),
            "{name} is down"
        );
        let undo = match (fault, victim) {
            (Fault::Kill(_), Some(victim)) => {
                self.cluster.kill(victim)?;
                UndoAction::Restart(vec![victim])
            }
            (Fault::Wipe(_), Some(victim)) => {
                let old = self.wait_for_leader(|| self.store_id(victim)).await?;
                self.cluster.wipe(victim)?;
                self.wiped = Some((victim, old));
                UndoAction::Restart(vec![victim])
            }
            (Fault::Stop(_), Some(victim)) => {
                self.cluster.stop(victim)?;
                UndoAction::Restart(vec![victim])
            }
            (Fault::Pause(_), Some(victim)) => {
                self.cluster.pause(victim)?;
                UndoAction::Resume(victim)
            }
            (Fault::ClockSkew(_, seconds), Some(victim)) => {
                self.cluster.set_clock_offset(victim, seconds)?;
                UndoAction::ResetClocks(vec![victim])
            }
            (Fault::SlowSync(_, ms), Some(victim)) => UndoAction::RestoreSync(
                self.cluster
                    .inject_sync_fault(victim, SyncFault::Delayed(ms))?,
            ),
            (Fault::FailSync(_), Some(victim)) => UndoAction::RestartAfterFailedSync(
                self.cluster.inject_sync_fault(victim, SyncFault::Fails)?,
                victim,
            ),
            (Fault::DiskFull(_), Some(victim)) => {
                UndoAction::FreeDisk(self.cluster.fill_disk(victim, FULL_DISK_FREE_BYTES)?)
            }
            (Fault::DiskRollback(_), Some(victim)) => {
                UndoAction::RestartFromSnapshot(self.cluster.snapshot_disk(victim)?, victim)
            }
            (Fault::PacketLoss(percent), _) => {
                self.cluster.set_packet_loss(percent)?;
                UndoAction::StopPacketLoss
            }
            (Fault::Partition(partition), _) => {
                let links = self.partitioned_links(partition).await?;
                ensure!(!links.is_empty(), "the partition breaks no link");
                self.cluster.partition(&links)?;
                UndoAction::HealPartition(links)
            }
            (Fault::SkewStoreClocks(seconds), _) => {
                let stores = self.cluster.with_role(MemberRole::Store);
                for (store, number) in stores.iter().zip(-1..) {
                    self.cluster.set_clock_offset(*store, seconds * number)?;
                }
                UndoAction::ResetClocks(stores)
            }
            (Fault::KillStoresExcept(number), _) => {
                let mut stores = self.cluster.with_role(MemberRole::Store);
                stores.remove(number % stores.len());
                self.kill(stores)?
            }

            // Only `Fault::KillAll` remains.
            (_, _) => self.kill(self.cluster.members())?,
        };
        Ok((undo, name))
    }

    /// Returns true if an active fault has killed or stopped `member`.
    fn is_down(&self, member: MemberIndex) -> bool {
        let mut undos = self.active.iter().map(|fault| &fault.undo);
        undos.any(|undo| matches!(undo, UndoAction::Restart(down) if down.contains(&member)))
    }

    fn kill(&mut self, members: Vec<MemberIndex>) -> anyhow::Result<UndoAction> {
        for member in &members {
            self.cluster.kill(*member)?;
        }
        Ok(UndoAction::Restart(members))
    }

    async fn resolve_victim(&self, victim: Victim) -> anyhow::Result<MemberIndex> {
        let one_of = |role, number: usize| {
            let members = self.cluster.with_role(role);
            members[number % members.len()]
        };
        match victim {
            Victim::Store(number) => Ok(one_of(MemberRole::Store, number)),
            Victim::Router(number) => Ok(one_of(MemberRole::Router, number)),
            Victim::Placement(number) => Ok(one_of(MemberRole::Placement, number)),
            Victim::Leader(prefix) => self.find_leader(prefix).await,
            Victim::Sequencer => {
                self.find_store("/v1/cluster", "/sequencer/leader_store")
                    .await
            }
            Victim::PlacementLeader => {
                self.wait_for_leader(|| self.try_find_placement_leader())
                    .await
            }
        }
    }

    async fn try_find_placement_leader(&self) -> anyhow::Result<MemberIndex> {
        let info = self.query_placement("/v1/cluster").await?;
        let leader = info["leader"].as_str().context("no placement leader")?;
        self.cluster
            .find_by_name(leader)
            .context("unknown placement leader")
    }

    /// Returns the leader of the range that holds a key prefix.
    async fn find_leader(&self, prefix: usize) -> anyhow::Result<MemberIndex> {
        let path = format!(
            "/v1/ranges?key={}-",
            KEY_PREFIXES[prefix % KEY_PREFIXES.len()]
        );
        self.find_store(&path, "/items/0/leader_store").await
    }

    /// Returns the store whose ID is at the JSON `pointer` in the response to `path`.
    async fn find_store(&self, path: &str, pointer: &str) -> anyhow::Result<MemberIndex> {
        self.wait_for_leader(|| self.try_find_store(path, pointer))
            .await
    }

    /// Retries `find`, because the previous fault may have caused an election.
    async fn wait_for_leader<T, F>(&self, find: impl Fn() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>>,
    {
        let timeout = if self.active.is_empty() {
            LEADER_TIMEOUT
        } else {
            LEADER_TIMEOUT_DURING_FAULT
        };
        let started = Instant::now();
        loop {
            match find().await {
                Err(_) if started.elapsed() < timeout => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                result => return result,
            }
        }
    }

    async fn try_find_store(&self, path: &str, pointer: &str) -> anyhow::Result<MemberIndex> {
        let response = self.query_placement(path).await?;
        let id = response
            .pointer(pointer)
            .and_then(serde_json::Value::as_u64)
            .context("the range has no known leader")?;
        let stores = self.query_placement("/v1/stores").await?;
        let stores = stores["items"]
            .as_array()
            .context("response has no `items`")?;
        let store = stores
            .iter()
            .find(|store| store["id"] == id)
            .context("the leader's store is not listed")?;
        let name = store["name"].as_str().context("store has no `name`")?;
        self.cluster.find_by_name(name).context("store not found")
    }

    /// Sends a GET to each placement member until one responds.
    async fn query_placement(&self, path: &str) -> anyhow::Result<serde_json::Value> {
        for admin in self.cluster.admins() {
            let response = tokio::time::timeout(Duration::from_millis(500), admin.get(path)).await;
            if let Ok(Ok(response)) = response {
                return Ok(response);
            }
        }
        anyhow::bail!("no placement member responded")
    }

    /// Returns the (source, destination) pairs whose packets a partition drops.
    async fn partitioned_links(
        &self,
        partition: Partition,
    ) -> anyhow::Result<BTreeSet<(MemberIndex, MemberIndex)>> {
        let [servers, stores, routers] =
            [MemberRole::Server, MemberRole::Store, MemberRole::Router]
                .map(|role| self.cluster.with_role(role));

        // In a cluster of servers, every member has all roles. The placement leader's server then
        // stands for the placement driver, and a store is already together with its own router.
        let placements = async || match servers[..] {
            [] => anyhow::Ok(self.cluster.with_role(MemberRole::Placement)),
            _ => Ok(vec![self.resolve_victim(Victim::PlacementLeader).await?]),
        };
        let with_router = |store, router: usize| match servers[..] {
            [] => vec![store, routers[router % routers.len()]],
            _ => vec![store],
        };
        let all = self.cluster.members();
        let others = |side: &[MemberIndex]| -> Vec<MemberIndex> {
            let others = all.iter().copied();
            others.filter(|member| !side.contains(member)).collect()
        };
        Ok(match partition {
            Partition::IsolateLeader(prefix) => {
                let leader = [self.find_leader(prefix).await?];
                between(&leader, &others(&leader))
            }
            Partition::IsolateLeaderWithRouter(prefix) => {
                let pair = with_router(self.find_leader(prefix).await?, prefix);
                between(&pair, &others(&pair))
            }
            Partition::IsolateSequencerWithRouter(router) => {
                let pair = with_router(self.resolve_victim(Victim::Sequencer).await?, router);
                between(&pair, &others(&pair))
            }
            Partition::Halves => {
                let half: Vec<MemberIndex> = all.iter().copied().step_by(2).collect();
                between(&half, &others(&half))
            }
            Partition::Ring => {
                let (first, second) = stores.split_at(stores.len() / 2);
                let pairs = first.iter().zip(second);
                pairs
                    .flat_map(|(one, opposite)| between(&[*one], &[*opposite]))
                    .collect()
            }
            Partition::DropFromLeader(prefix) => {
                let leader = [self.find_leader(prefix).await?];
                one_way(&leader, &others(&leader))
            }
            Partition::DropToLeader(prefix) => {
                let leader = [self.find_leader(prefix).await?];
                one_way(&others(&leader), &leader)
            }
            Partition::BetweenStores => one_way(&stores, &stores),
            Partition::RouterFromLeader(prefix) => {
                let leader = self.find_leader(prefix).await?;
                let remote = Vec::from_iter(routers.iter().filter(|router| **router != leader));
                between(&[leader], &[*remote[prefix % remote.len()]])
            }
            Partition::PlacementFromRouters => between(&placements().await?, &routers),
            Partition::PlacementFromStores => between(&placements().await?, &stores),
            Partition::IsolatePlacement => {
                let placements = placements().await?;
                between(&placements, &others(&placements))
            }
        })
    }
}

fn one_way(from: &[MemberIndex], to: &[MemberIndex]) -> BTreeSet<(MemberIndex, MemberIndex)> {
    let links = from
        .iter()
        .flat_map(|from| to.iter().map(|to| (*from, *to)));
    links.filter(|(from, to)| from != to).collect()
}

fn between(side: &[MemberIndex], others: &[MemberIndex]) -> BTreeSet<(MemberIndex, MemberIndex)> {
    let mut links = one_way(side, others);
    links.extend(one_way(others, side));
    links
}
