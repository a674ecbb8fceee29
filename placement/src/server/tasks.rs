//! The background tasks of a placement member that has started Raft.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::placement_client::revocations::RevocationSync;
use holdfast_common::process::Process;
use holdfast_common::proto::placement::{CatchUpRequest, Error as Rejection};
use holdfast_common::proto::relay::REPORT_INTERVAL;
use holdfast_common::proto::store_status::Fitness;
use holdfast_common::rpc::Client;
use holdfast_common::security::tls::Tls;
use holdfast_common::tasks::Tasks;
use holdfast_common::types::role::Role;
use holdfast_raft::log::LogEngine;
use holdfast_raft::rollback::RollbackDetector;
use holdfast_raft::types::Raft;
use openraft::async_runtime::watch::WatchReceiver;

use super::error::{Error, group_error};
use super::{fencing, links, stats};
use crate::api;
use crate::config::{Config, ConfiguredMembers};
use crate::coordinator::event_loop;
use crate::coordinator::member::Member;
use crate::coordinator::reconcile::transfer_leadership;
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::bootstrap::{self, SharedStatus, announce};
use crate::membership::identity::DataDir;

/// A leader resigns if most stores reach it only through relays. The other members may have the
/// same problem, and leadership would then keep moving. So one member resigns for this reason at
/// most once in this time.
const MIN_RESIGNATION_INTERVAL_MS: u64 = 600_000;

/// Time after which a new leader has heard from the stores that need relays to reach it.
const LINK_REPORT_DELAY_MS: u64 = 15_000;

/// Interval between updates of the Raft log's metrics.
const LOG_METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// Interval at which a server checks whether it must announce itself again.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// What the tasks of a member share.
pub(super) struct TaskContext {
    pub member: Arc<Member>,
    pub config: Config,
    pub configured: Arc<ConfiguredMembers>,
    /// The configured addresses of members, and those that the data directory has saved.
    pub seeds: Vec<String>,
    /// The client for probes. A peer of another cluster or release would reject the usual
    /// handshake, so this one has no cluster ID and claims to support every cluster version.
    pub prober: Client,
    pub status: Arc<SharedStatus>,
    pub process: Process,
    pub tls: Option<Tls>,
    pub revocations: RevocationSync,
    pub log: LogEngine,
    pub detector: Arc<RollbackDetector>,
}

impl TaskContext {
    /// Starts all tasks.
    pub(super) fn start(self: Arc<Self>, dir: &DataDir) -> Tasks<Error> {
        let mut tasks = Tasks::default();
        let member = || self.member.clone();

        // The work of the leader. These tasks are idle on other members.
        tasks.spawn_graceful(|stop| event_loop::run(member(), stop));
        tasks.spawn(api::recover_ranges_of_survivors(member()));
        tasks.spawn(resign_when_unfit(member()));

        // The work of every member.
        tasks.spawn_graceful(|stop| dir.sync_versions(stop));
        tasks.spawn(member().follow_cluster_version());
        tasks.spawn(member().track_leader_contact());
        tasks.spawn(links::report(member(), self.config.rpc_address()));
        tasks.spawn(self.clone().probe_addresses());
        tasks.spawn(self.clone().sync_revocations());
        tasks.spawn(self.clone().report_stats());
        tasks.spawn(stats::run(member()));
        tasks.spawn(update_log_metrics(self.log.clone()));

        // The watchdogs. The member exits if the cluster rejects it, its disk was rolled back, the
        // cluster version is one that it does not support, or its server is a second copy of the
        // cluster.
        tasks.spawn_watchdog(self.clone().announce_self(dir.nonce()));
        tasks.spawn_watchdog(self.clone().detect_rollback());
        let versions = self.member.client.versions().clone();
        tasks.spawn_watchdog(async move { Err(versions.refused().await.into()) });
        tasks.spawn_watchdog(self.clone().detect_duplicate());
        tasks
    }

    /// Returns the addresses of the other members. Also passes them to the server's store, which
    /// checks itself for a disk rollback against the same members.
    fn peers(&self) -> Vec<Arc<str>> {
        let peers = self.member.group.peers_of(self.member.id);
        self.process.set_other_members(peers.clone());
        peers
    }

    async fn probe_addresses(self: Arc<Self>) -> Infallible {
        let Member { group, client, .. } = &*self.member;
        let is_cut_off = || self.member.is_cut_off();
        group
            .probe_addresses(client, self.seeds.clone(), is_cut_off)
            .await
    }

    /// Returns a client for requests to the leader. It knows only this member's address, and
    /// follows the redirect from there.
    fn leader_client(&self) -> PlacementClient {
        PlacementClient::new(vec![self.config.rpc_address()], self.member.client.clone())
    }

    /// Keeps this process's list of revoked certificates up to date.
    async fn sync_revocations(self: Arc<Self>) {
        if self.tls.is_some() {
            self.revocations.clone().run(&self.leader_client()).await;
        }
    }

    /// Keeps reporting the process's statistics if the member runs on its own. In a server, the
    /// store reports them for the whole process.
    async fn report_stats(self: Arc<Self>) {
        if self.config.server.is_none() {
            self.leader_client().report_stats(&self.process, None).await;
        }
    }

    async fn detect_rollback(self: Arc<Self>) -> Result<(), Error> {
        Err(Error::RolledBack(self.detector.run(|| self.peers()).await))
    }

    /// Returns an error once this process turns out to serve a second copy of its cluster, for
    /// example because the cluster was recovered without it.
    async fn detect_duplicate(self: Arc<Self>) -> Result<(), Error> {
        let reason = fencing::run(&self.member, &self.prober, &self.status, &self.config).await;
        Err(bootstrap::Error::Fenced(reason).into())
    }

    /// Announces this member's addresses to the leader. `nonce` is the random ID of its data
    /// directory. On a server, then keeps checking that the member has not been removed.
    ///
    /// Returns only if the cluster rejects the member. The result is `Ok` if its server was removed
    /// while it ran, so that the process exits normally.
    async fn announce_self(self: Arc<Self>, nonce: u64) -> Result<(), Error> {
        let member = &self.member;
        let connect = || {
            let known = self.peers().into_iter().map(|peer| peer.to_string());
            let all = [self.config.rpc_address()].into_iter().chain(known);
            let all = all.chain(self.seeds.iter().cloned()).collect();
            PlacementClient::new(all, self.member.client.clone())
        };
        let placement = connect();
        self.announce_once(&placement, nonce).await?;
        if self.config.server.is_none() {
            return std::future::pending().await;
        }
        self.process.set_joined();

        // Record in the process's status when this member has caught up with the leader. Then log
        // any warnings about the server's configuration.
        let catch_up = async {
            let request = || CatchUpRequest::Member(member.id);
            placement.wait_until_caught_up(request, drop).await;
            self.process.set_catching_up(Role::Placement, false);
            if member.state().members.len() == 1 && self.config.seeds().is_empty() {
                tracing::warn!("a single server has no redundancy: start two more with --join");
            }

            // The cluster status has this warning only for the leader's own configuration, so each
            // server logs it too.
            loop {
                let warning = self
                    .config
                    .missing_peers_warning(member.state().members.len());
                if let Some(warning) = warning {
                    tracing::warn!("{warning}");
                    break;
                }
                clock::sleep(ANNOUNCE_INTERVAL).await;
            }
            std::future::pending().await
        };

        // Raft does not tell a member that it was removed, so ask whenever the leader is silent.
        let removal = async {
            loop {
                clock::sleep(ANNOUNCE_INTERVAL).await;
                if member.is_cut_off()
                    && let Err(error) = self.announce_once(&connect(), nonce).await
                {
                    return error;
                }
            }
        };
        match tokio::select! { biased; error = removal => error, never = catch_up => never } {
            bootstrap::Error::Rejected(reason @ Rejection::ServerRemoved(_)) => {
                tracing::warn!(%reason, "stopping");
                Ok(())
            }
            error => Err(error.into()),
        }
    }

    async fn announce_once(
        &self,
        placement: &PlacementClient,
        nonce: u64,
    ) -> Result<(), bootstrap::Error> {
        let local = (self.member.cluster, self.member.id);
        let joined = announce(
            &self.config,
            &self.configured,
            placement,
            nonce,
            Some(local),
        )
        .await?;
        let actual = (joined.cluster, joined.member);
        if local != actual {
            return Err(bootstrap::Error::IdentityMismatch { local, actual });
        }
        Ok(())
    }
}

/// Periodically updates the Raft log's metrics.
async fn update_log_metrics(log: LogEngine) -> Infallible {
    let mut ticks = clock::every(LOG_METRICS_INTERVAL);
    loop {
        ticks.tick().await;
        log.update_metrics();
    }
}

/// Waits until the Raft log or the group fails.
pub(super) async fn wait_for_failure(log: &LogEngine, raft: &Raft<PlacementStateMachine>) -> Error {
    let mut failed = log.failure();
    let mut metrics = raft.metrics();
    loop {
        if let Some(error) = failed.borrow_and_update().clone() {
            return Error::Group(error.to_string());
        }
        if let Err(error) = &metrics.borrow_watched().running_state {
            return Error::Group(error.to_string());
        }
        tokio::select! {
            changed = failed.changed() => if changed.is_err() {
                return group_error("Raft log closed");
            },
            changed = metrics.changed() => if changed.is_err() {
                return group_error("Raft group stopped");
            },
        }
    }
}

/// Transfers leadership in two cases:
///
/// * Most stores reach this member only through relays, which do not carry its admin API.
/// * This member's server is unfit to lead, for example because of a slow or full disk, and another
///   voter is on a fitter one.
async fn resign_when_unfit(member: Arc<Member>) -> Infallible {
    let me = crate::cluster::links::Process::Member(member.id);
    let mut next_resignation = 0;
    loop {
        clock::sleep(REPORT_INTERVAL).await;
        let Ok(leader) = member.leader_state() else {
            continue;
        };
        let fitness = member.fitness_of(member.id);
        let is_behind_relays = member.with_view(&leader, |view| view.is_behind_relays(&me));
        let now = member.now();

        // The stores have had time to report, and most reach this leader directly. The fault behind
        // its last transfer has thus ended, and must not delay the response to the next one.
        if !is_behind_relays && now >= leader.since + LINK_REPORT_DELAY_MS {
            next_resignation = now;
        }
        if is_behind_relays && now >= next_resignation {
            if transfer_leadership(&member, None).await {
                next_resignation = now + MIN_RESIGNATION_INTERVAL_MS;
            }
        } else if fitness != Fitness::Fit {
            transfer_leadership(&member, Some(fitness)).await;
        }
    }
}
