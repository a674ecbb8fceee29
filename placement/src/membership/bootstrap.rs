//! Startup of a placement member: bootstrap a cluster, join one, or restart.
//!
//! **Bootstrap.** A member started with `--bootstrap` probes every other configured member until
//! each has responded. If any of them belongs to a cluster or is bootstrapping too, the bootstrap
//! is rejected. A cluster ID is generated only if all are empty, so a second cluster cannot replace
//! the first while any member's data directory survives. The member then *founds* the cluster: the
//! Raft group starts with it as the only voter.
//!
//! **Adoption.** If all members are lost but the stores survive, `--adopt` creates a new placement
//! driver for them. That works like a bootstrap, but keeps the cluster ID (see `adoption`).
//!
//! **Join.** Every other member sends a join request with its *nonce*, a random number that
//! identifies its data directory. The leader records the nonce in the replicated state before
//! responding. Only then does the member take part in the group, first as a learner and then as a
//! voter. A member that has lost its directory presents a different nonce and is rejected, because
//! it has lost its votes and the entries it acknowledged. Once an administrator removes it, it can
//! join under a new member ID, which has never voted.
//!
//! **Servers** have no member list, only *seeds*: the addresses in `--join` or `--initial-cluster`.
//! The leader assigns their slots (the positions that such a list would give them), and removes the
//! predecessor of a server that has lost its directory. See [`Founding`] for when a server
//! bootstraps. A server also keeps probing the members to which it has no connection, with an
//! *invitation* that names its cluster. An invited server with an empty directory joins that
//! cluster instead of founding another.
//!
//! **Restart.** A member announces itself at every start. This updates its addresses, and lets a
//! member that was removed in the meantime find out.
//!
//! **Rollback.** A member whose disk was [rolled back](holdfast_raft::rollback) has lost votes too.
//! It asks the leader to *retire* (remove) it, moves its data aside and joins as a new member.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::placement_client::{self, PlacementClient};
use holdfast_common::proto::placement::Invitation;
use holdfast_common::proto::placement::{
    Error as PlacementError, JoinRequest, JoinResponse, MemberKind, MemberStatus, ProbeRequest,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, ClusterIdCell, Lane};
use holdfast_common::types::ids::{ClusterId, MemberId};
use holdfast_common::types::version::{VersionError, VersionState};
use parking_lot::RwLock;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::founding::{self, Decision};
use super::identity;
use super::identity::{DataDir, JoinPhase};
use crate::config::INIT_FILE;
use crate::config::{Config, ConfigError, ConfiguredMembers, Founding, ServerMember};
use crate::fsm::adoption;
use crate::fsm::member_slot::MemberSlot;

/// Timeout for probing a member's status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between rounds of probes.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time spent looking for the leader before logging a message and trying again.
const JOIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which a server waits for an invitation before it founds a cluster. Safety does not
/// depend on the wait, because a later invitation stops the server. The wait only saves the user
/// from having to clear the directory and join by hand.
const INVITATION_TIME: Duration = Duration::from_millis(1_200);

/// Reason why a member cannot bootstrap or join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A member may not bootstrap a cluster.
    #[error("--bootstrap rejected: {0}")]
    NotBootstrapping(String),
    /// A server may not found or adopt a cluster.
    #[error("not founding a cluster: {0}")]
    NotFounding(String),
    /// A peer has shown that this server is a duplicate, or that its cluster was replaced.
    #[error(
        "this server does not serve because {0}. Its data is unchanged. If a recovery has named it \
         as a survivor, run the command that the recovery printed. Otherwise, to join that \
         cluster, move the data directory aside and start with --join. To use this data instead, \
         retire that cluster's servers and start once with --accept-rollback, which discards all \
         history"
    )]
    Fenced(String),
    /// The cluster rejected this member.
    #[error("{0}")]
    Rejected(PlacementError),
    /// The peers, the certificate or the data directory belong to different clusters.
    #[error("{0}; check the addresses of the other members and the data directory")]
    WrongCluster(String),
    /// The leader's record of this member differs from the data directory.
    #[error(
        "member identity mismatch: the data directory has {local:?}, the placement leader has \
         {actual:?}"
    )]
    IdentityMismatch {
        /// Cluster and member ID in the data directory.
        local: (ClusterId, MemberId),
        /// Cluster and member ID in the leader's response.
        actual: (ClusterId, MemberId),
    },
    /// This binary does not support the cluster's version.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// State that a starting member shares with its RPC service.
#[derive(Default)]
pub struct SharedStatus {
    /// The response to probes.
    published: RwLock<MemberStatus>,
    /// The last invitation from a cluster that this member is not part of.
    invitation: RwLock<Option<Invitation>>,
}

impl SharedStatus {
    /// Returns true if the data directory already belongs to a cluster.
    pub fn has_cluster(&self) -> bool {
        self.published.read().cluster.is_some()
    }

    /// Takes the last invitation.
    pub(crate) fn take_invitation(&self) -> Option<Invitation> {
        self.invitation.write().take()
    }

    /// Records the probe's invitation, if any, and returns the response.
    pub fn handle_probe(&self, probe: ProbeRequest) -> MemberStatus {
        let status = self.published.read().clone();

        // An invitation counts if it is for this server, which is not yet a member of that cluster.
        let is_news = |it: &Invitation| {
            it.name == status.name && Some(it.cluster) != status.member.and(status.cluster)
        };
        if let Some(invitation) = probe.invitation.filter(is_news) {
            *self.invitation.write() = Some(invitation);
        }
        status
    }
}

/// Drives a starting member through bootstrap or join.
pub struct Bootstrapper<'a> {
    /// This member's configuration.
    pub config: &'a Config,
    /// All configured members.
    pub peers: &'a ConfiguredMembers,
    /// RPC client for contacting them. It may open connections before the cluster ID is known, so
    /// Raft must use another client.
    pub client: &'a Client,
    /// The status returned to probes, updated as the phase changes.
    pub status: &'a SharedStatus,
    /// Set as soon as the cluster is known.
    pub cluster: &'a ClusterIdCell,
    /// The cluster named in this member's certificate, if any. The certificate is valid in all
    /// clusters whose IDs have the same low half, the *trust domain*. The member may bootstrap or
    /// belong to only one of those.
    pub cert_cluster: Option<ClusterId>,
}

impl Bootstrapper<'_> {
    /// Records `--bootstrap` in the data directory. Must be called before the member serves probes.
    ///
    /// # Errors
    /// Fails on an I/O error, if `--bootstrap` is given for a directory that already belongs to a
    /// cluster, or if the certificate is for another cluster.
    pub fn prepare(&self, dir: &mut DataDir) -> Result<(), Error> {
        // An earlier run may have recorded that the cluster continues without this server. Its data
        // is then served only if the administrator overrides that with `--accept-rollback`.
        match dir.fence() {
            Some(_) if self.config.accept_rollback => dir.set_fence(None)?,
            Some(reason) => return Err(Error::Fenced(reason.clone())),
            None => {}
        }

        // If a server accepted `--adopt` at every start, the flag could stay in its configuration.
        // It would then adopt the cluster again if this directory were ever lost.
        if self.config.server.is_some()
            && self.config.adopt.is_some()
            && matches!(dir.phase(), JoinPhase::Admitted { .. })
        {
            return Err(Error::NotFounding(
                "this server has placement data; start it without --adopt".to_owned(),
            ));
        }

        if let (Some((dir_cluster, _)), Some(cert_cluster)) = (dir.phase().ids(), self.cert_cluster)
            && !dir_cluster.shares_trust_domain(cert_cluster)
        {
            return Err(Error::WrongCluster(format!(
                "the certificate is for cluster {cert_cluster}, but the data directory belongs to \
                 cluster {dir_cluster}"
            )));
        }
        let adopted = self
            .config
            .adopt_cluster_id()?
            .filter(|_| self.config.bootstrap);
        if let (Some(adopted), Some(cert_cluster)) = (adopted, self.cert_cluster)
            && !adopted.shares_trust_domain(cert_cluster)
        {
            return Err(Error::WrongCluster(format!(
                "the certificate is for cluster {cert_cluster}, but --adopt names cluster {adopted}"
            )));
        }

        if let Some((cluster, _)) = dir.phase().ids().filter(|_| self.config.bootstrap) {
            return Err(Error::NotBootstrapping(format!(
                "{} already belongs to cluster {cluster}; start it without --bootstrap",
                self.config.name
            )));
        }

        // Persist `--bootstrap`, so that a member that crashes now resumes the bootstrap without
        // the flag. With `--accept-rollback`, a rolled-back member that still has its log keeps its
        // ID instead of joining again.
        match (dir.phase(), self.config.bootstrap) {
            (_, true) => dir.set_phase(adopted.map_or(JoinPhase::Bootstrapping, |cluster| {
                JoinPhase::Adopting { cluster }
            }))?,
            (JoinPhase::RolledBack { cluster, member }, false)
                if self.config.accept_rollback && dir.raft_dir().is_dir() =>
            {
                dir.set_phase(JoinPhase::Admitted { cluster, member })?;
            }
            (_, false) => {}
        }
        self.publish_status(dir);
        Ok(())
    }

    /// Returns the cluster and member ID once they are persisted in `dir`. Waits indefinitely for
    /// other members.
    ///
    /// # Errors
    /// Returns only errors that retrying cannot fix.
    pub async fn bootstrap_or_join(
        &self,
        dir: &mut DataDir,
    ) -> Result<(ClusterId, MemberId), Error> {
        let identity = match dir.phase() {
            JoinPhase::Founding { cluster, member } | JoinPhase::Admitted { cluster, member } => {
                (cluster, member)
            }
            JoinPhase::Bootstrapping => self.bootstrap(dir, None).await?,
            JoinPhase::Adopting { cluster } => self.bootstrap(dir, Some(cluster)).await?,
            JoinPhase::New => match (&self.config.server, self.config.adopt_cluster_id()?) {
                (Some(server), Some(cluster)) if dir.peers().is_empty() => {
                    self.check_adoption(server, cluster).await?;
                    self.found(dir, Some(cluster))?
                }
                (Some(server), _) if self.should_found(server, dir).await? => {
                    self.found(dir, None)?
                }
                _ => self.join(dir).await?,
            },
            JoinPhase::RolledBack { member, .. } => {
                // The leader does not retire a member that still responds to its probe.
                self.status.published.write().member = None;
                self.retire(member, dir).await?;
                dir.reset(member)?;
                self.join(dir).await?
            }
        };

        // Remove the file from `holdfast server init`, if there is one, so that it cannot cause a
        // second founding later.
        if self.config.server.is_some() {
            let _ = std::fs::remove_file(self.config.data_dir.with_file_name(INIT_FILE));
        }

        if let Err(other) = self.cluster.set(identity.0) {
            return Err(Error::WrongCluster(format!(
                "this is cluster {other}, but the data directory belongs to cluster {}",
                identity.0
            )));
        }
        self.publish_status(dir);
        Ok(identity)
    }

    fn publish_status(&self, dir: &DataDir) {
        let phase = dir.phase();
        let (cluster, member) = phase.ids().unzip();
        *self.status.published.write() = MemberStatus {
            name: self.config.name.clone(),
            cluster: cluster.or(self.config.store_cluster()),
            bootstrapping: matches!(phase, JoinPhase::Bootstrapping | JoinPhase::Adopting { .. }),
            member,
            directory_id: dir.nonce(),
            rpc_address: self.config.rpc_address(),
            replaces: Vec::new(),
        };
    }

    async fn probe_seeds(&self, server: &ServerMember) -> Vec<Option<MemberStatus>> {
        join_all(server.seeds.iter().map(|seed| probe(self.client, seed))).await
    }

    /// Returns true if a server without a member ID must found a cluster instead of joining one.
    async fn should_found(&self, server: &ServerMember, dir: &mut DataDir) -> Result<bool, Error> {
        // A server that has saved the addresses of other members knows that a cluster exists. If it
        // has no seeds either, it first gives an existing cluster the time to invite it.
        match server.founding {
            _ if !dir.peers().is_empty() => return Ok(false),
            Founding::IfFirst if server.store_cluster.is_none() => {
                return self.is_initial_founder(server, dir).await;
            }
            Founding::IfFirst | Founding::Never => return Ok(false),
            Founding::OnRequest if server.store_cluster.is_none() => self.wait_for_init().await,
            Founding::Alone | Founding::OnRequest => clock::sleep(INVITATION_TIME).await,
        }

        // The server that founded a cluster looks like a new one after the loss of its disk. If it
        // founded another, its clients would find all keys missing. So it founds one only if
        // neither an invitation nor its store shows that a cluster exists.
        match (self.status.take_invitation(), server.store_cluster) {
            (Some(invitation), _) => {
                dir.set_phase_and_peers(JoinPhase::New, [invitation.sender])?;
                Ok(false)
            }
            (None, None) => Ok(true),
            (None, Some(cluster)) => Err(Error::NotFounding(format!(
                "the store belongs to cluster {cluster}, but the placement data is missing; start \
                 with --join, or see docs/operations/unsafe-recovery.md if no other server is left"
            ))),
        }
    }

    /// Waits for `holdfast server init` or an invitation.
    async fn wait_for_init(&self) {
        let request = self.config.data_dir.with_file_name(INIT_FILE);
        let mut log_at = clock::now();
        while !request.exists() && self.status.invitation.read().is_none() {
            if clock::now() >= log_at {
                log_at = clock::now() + JOIN_ATTEMPT_TIMEOUT;
                tracing::warn!(
                    "the data directory is empty: to found a new cluster, run `holdfast server \
                     init --data-dir DIR` once; to join an existing one, restart with --join"
                );
            }
            clock::sleep(PROBE_RETRY_DELAY).await;
        }
    }

    /// Probes the servers in `--initial-cluster` until one has a cluster or this one may found it.
    async fn is_initial_founder(
        &self,
        server: &ServerMember,
        dir: &mut DataDir,
    ) -> Result<bool, Error> {
        let mut log_at = clock::now() + PROBE_TIMEOUT;
        loop {
            let listed = self.probe_seeds(server).await;
            // The cluster may have grown beyond the listed servers. Then all of those can be empty,
            // and only an invitation from another server shows that the cluster exists.
            if let Some(invitation) = self.status.take_invitation().filter(|it| it.has_quorum) {
                dir.set_phase_and_peers(JoinPhase::New, [invitation.sender])?;
                return Ok(false);
            }
            let decision = founding::decide(&self.status.published.read(), &listed);
            match decision {
                Decision::Join => return Ok(false),
                Decision::Found => return Ok(true),
                Decision::Announce => self.status.published.write().bootstrapping = true,
                Decision::Wait => clock::sleep(clock::jittered(PROBE_RETRY_DELAY)).await,
                Decision::Duplicate(peer) => {
                    tracing::warn!(
                        peer,
                        "two addresses in --initial-cluster reach one server; \
                        correct the list or the DNS records"
                    );
                    clock::sleep(PROBE_TIMEOUT).await;
                }
                Decision::Conflict(peer) => {
                    return Err(Error::NotFounding(format!(
                        "{peer} is also first in its --initial-cluster; give every server the same \
                         list"
                    )));
                }
            }

            if clock::now() >= log_at {
                log_at = clock::now() + JOIN_ATTEMPT_TIMEOUT;
                let missing = server.seeds.iter().zip(listed).filter(|it| it.1.is_none());
                let unreachable = Vec::from_iter(missing.map(|(seed, _)| seed));
                tracing::info!(?unreachable, "waiting for the servers in --initial-cluster");
            }
        }
    }

    /// Checks that a server may adopt `cluster`: its store has data of that cluster, and no seed
    /// already has a placement member or is about to create one.
    async fn check_adoption(&self, server: &ServerMember, cluster: ClusterId) -> Result<(), Error> {
        if server.store_cluster != Some(cluster) {
            return Err(Error::NotFounding(format!(
                "--adopt needs a server whose store has data of cluster {cluster}"
            )));
        }

        // Announce before probing, so that of two adopting servers, at least one sees the other.
        self.status.published.write().bootstrapping = true;
        let listed = self.probe_seeds(server).await;
        founding::check_adoption(&self.status.published.read(), &listed).map_err(Error::NotFounding)
    }

    /// Verifies that no member belongs to a cluster, then generates a cluster ID or uses `adopted`.
    async fn bootstrap(
        &self,
        dir: &mut DataDir,
        adopted: Option<ClusterId>,
    ) -> Result<(ClusterId, MemberId), Error> {
        // A majority is not enough: any one member may hold the data of an existing cluster.
        let mut pending = BTreeMap::from_iter(self.peers.list.clone());
        pending.remove(&self.config.name);
        let mut rounds = 0_u32;
        while !pending.is_empty() {
            for (name, address) in pending.clone() {
                if let Some(status) = probe(self.client, &address).await {
                    self.check_peer(&name, &address, status)?;
                    pending.remove(&name);
                }
            }
            if !pending.is_empty() {
                // Log after 10 rounds, and then every 50.
                if rounds % 50 == 10 {
                    tracing::info!(members = ?pending.keys(), "waiting for these members to \
                        confirm that they belong to no cluster before bootstrapping");
                }
                rounds = rounds.wrapping_add(1);
                clock::sleep(clock::jittered(PROBE_RETRY_DELAY)).await;
            }
        }
        self.found(dir, adopted)
    }

    /// Chooses and persists the IDs of a cluster and its first member.
    fn found(
        &self,
        dir: &mut DataDir,
        adopted: Option<ClusterId>,
    ) -> Result<(ClusterId, MemberId), Error> {
        let listed = self.peers.initial_member_id(&self.config.name);
        let member = listed.unwrap_or(MemberId(1));

        // A new cluster may use the certificates of an earlier one, whose processes may still run.
        // So the cluster ID gets a new random half, the bootstrap ID, which keeps them out.
        let random = clock::random_id();
        let trust_domain = self.cert_cluster.unwrap_or(ClusterId(random));
        let cluster = adopted.unwrap_or(trust_domain.with_bootstrap_id(random));

        // A member of the lost placement driver may reappear, so an adoption must not reuse its ID.
        // The new ID is derived from the current time.
        let member = match adopted {
            Some(_) => MemberSlot::of(member).member_id(adoption::generation(clock::wall_ms())),
            None => member,
        };

        // An adoption loses all users, so write a token for the administrator to the directory.
        let admin_token = adopted.map(|_| dir.create_admin_token()).transpose()?;

        // The adopted cluster may be in the middle of an upgrade, which the newest version would
        // finalize. So start at the oldest one. The stores then report the real version.
        let version = VersionState::at(match adopted {
            Some(_) => self.config.versions.oldest,
            None => self.config.versions.newest,
        });

        // Persist the IDs before Raft starts, so that a restart cannot choose others.
        dir.create_log_and_set_phase(JoinPhase::Founding { cluster, member }, version)?;
        tracing::info!(%cluster, adopted = adopted.is_some(), "bootstrapping cluster");
        if let Some(admin_token) = admin_token {
            tracing::warn!(
                ?admin_token,
                "adoption does not restore users and tokens: recreate them and run `holdfast token \
                 require on`, or run `holdfast token require off`, so that routers can serve"
            );
        }
        Ok((cluster, member))
    }

    fn check_peer(&self, expected: &str, address: &str, status: MemberStatus) -> Result<(), Error> {
        let name = &self.config.name;
        let peer = status.name;
        let reason = if peer != expected {
            format!("the member at {address} is named {peer}, expected {expected}: check --members")
        } else if let Some(cluster) = status.cluster {
            format!(
                "member {peer} already belongs to cluster {cluster}; to join that cluster, move \
                 the data directory of {name} aside and start it without --bootstrap"
            )
        } else if status.bootstrapping {
            format!(
                "member {peer} is also bootstrapping; move one data directory aside and \
                 pass the flag to only one member"
            )
        } else {
            return Ok(());
        };
        Err(Error::NotBootstrapping(reason))
    }

    pub(crate) fn other_addresses(&self, dir: &DataDir) -> Vec<String> {
        let mut addresses = [&self.config.seeds(), dir.peers()].concat();
        addresses.retain(|address| *address != self.config.rpc_address());
        addresses
    }

    /// Asks the leader to remove this member, retrying until the other members have a quorum.
    async fn retire(&self, member: MemberId, dir: &DataDir) -> Result<(), Error> {
        let others = self.other_addresses(dir);
        if others.is_empty() {
            let reason = "list all members, so that this one can rejoin after its disk rollback";
            return Err(ConfigError::Members(reason.to_owned()).into());
        }
        let placement = PlacementClient::new(others, self.client.clone());
        call_leader(
            self.config,
            &placement,
            method::PLACEMENT_RETIRE_MEMBER,
            &member,
        )
        .await
    }

    /// Sends join requests until the leader admits or rejects this member.
    async fn join(&self, dir: &mut DataDir) -> Result<(ClusterId, MemberId), Error> {
        let others = self.other_addresses(dir);
        match self.config.server {
            Some(_) => tracing::info!(through = ?others, "waiting to join the cluster"),
            None => tracing::info!(
                "waiting to join the placement group; a new cluster needs one member started with \
                 --bootstrap"
            ),
        }
        let placement = PlacementClient::new(others, self.client.clone());
        let joined = announce(self.config, self.peers, &placement, dir.nonce(), None).await?;
        let (cluster, member) = (joined.cluster, joined.member);
        self.config.versions.check(joined.version)?;
        dir.create_log_and_set_phase(JoinPhase::Admitted { cluster, member }, joined.version)?;
        tracing::info!(%cluster, %member, "joined the placement group");
        Ok((cluster, member))
    }
}

/// Requests a member's status. Returns `None` if there is no valid response.
pub(crate) async fn probe(client: &Client, address: &str) -> Option<MemberStatus> {
    send_probe(client, address, ProbeRequest::default()).await
}

/// Like [`probe`], for any request.
pub(crate) async fn send_probe(
    client: &Client,
    address: &str,
    probe: ProbeRequest,
) -> Option<MemberStatus> {
    let call = client.call(
        address,
        Lane::Fast,
        method::PLACEMENT_PROBE,
        proto::encode(&probe),
        clock::now() + PROBE_TIMEOUT,
    );
    let error = match call.await.map(|body| proto::decode(&body)) {
        Ok(Ok(status)) => return Some(status),
        Ok(Err(error)) => format!("invalid response: {error}"),
        Err(error) => error.to_string(),
    };
    tracing::debug!(address, error, "member probe failed");
    None
}

/// Sends a join request, retrying until the leader has recorded it.
///
/// # Errors
/// Fails if the leader rejects the member or belongs to another cluster.
pub async fn announce(
    config: &Config,
    peers: &ConfiguredMembers,
    placement: &PlacementClient,
    directory_id: u64,
    identity: Option<(ClusterId, MemberId)>,
) -> Result<JoinResponse, Error> {
    let join = JoinRequest {
        name: config.name.clone(),
        members: peers.names(),
        identity,
        directory_id,
        rpc_address: config.rpc_address(),
        http_address: config.http_address(),
        kind: match &config.server {
            Some(server) => MemberKind::Server {
                has_store: server.store_cluster.is_some(),
            },
            None => MemberKind::Separate,
        },
    };
    call_leader(config, placement, method::PLACEMENT_JOIN, &join).await
}

/// Repeats a call until the leader responds.
async fn call_leader<T: DeserializeOwned>(
    config: &Config,
    placement: &PlacementClient,
    method: u16,
    request: &impl Serialize,
) -> Result<T, Error> {
    loop {
        match placement
            .call(method, request, clock::now() + JOIN_ATTEMPT_TIMEOUT)
            .await
        {
            Ok(response) => return Ok(response),
            Err(placement_client::Error::Rejected(error)) => return Err(Error::Rejected(error)),
            // The peer may have founded a second cluster by mistake, or may have taken over the
            // address of a removed server. Neither is a reason for this server to exit.
            Err(placement_client::Error::WrongCluster(error)) if config.server.is_some() => {
                tracing::warn!(%error, "ignoring a server of another cluster");
                clock::sleep(PROBE_TIMEOUT).await;
            }
            Err(placement_client::Error::WrongCluster(error)) => {
                return Err(Error::WrongCluster(error.to_string()));
            }
            Err(placement_client::Error::DeadlineExceeded { last_error })
                if ["TLS", "certificate", "fatal alert"]
                    .iter()
                    .any(|it| last_error.contains(it)) =>
            {
                tracing::warn!(
                    last_error,
                    "cannot join: use the cluster's --tls-ca, and a valid certificate from it"
                )
            }
            Err(placement_client::Error::DeadlineExceeded { last_error: last }) => {
                tracing::warn!(
                    last,
                    "waiting for the placement leader: if a majority of the servers or members is \
                     down, start them; if their disks are lost, see \
                     docs/operations/unsafe-recovery.md"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_counts_only_with_the_own_name_and_another_cluster() {
        let status = SharedStatus::default();
        *status.published.write() = MemberStatus {
            name: "a".into(),
            cluster: Some(ClusterId(1)),
            member: Some(MemberId(1)),
            ..MemberStatus::default()
        };
        for (name, cluster, counts) in [("b", 2, false), ("a", 1, false), ("a", 2, true)] {
            let invitation = Some(Invitation {
                name: name.into(),
                cluster: ClusterId(cluster),
                sender: "c:1".into(),
                member: MemberId(3),
                has_quorum: true,
            });
            status.handle_probe(ProbeRequest { invitation });
            assert_eq!(status.take_invitation().is_some(), counts);
        }
    }
}
