//! Client for the placement driver that finds and follows its leader (like TiKV's PD client).
//!
//! The client knows the members' addresses and sticks to one that works. It follows leader
//! redirects, moves to the next member after a timeout or a retryable error, and backs off
//! exponentially between failures. Every request to the placement driver is idempotent, so a
//! request whose response was lost is simply retried.
//!
//! While it watches the range map, the client also discovers members that were added later, because
//! all of the initially configured members may eventually be replaced.

pub mod revocations;
mod watch;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::env::clock;
use crate::env::clock::Instant;
use crate::process::Process;
use crate::proto::placement::{CatchUpRequest, Error as PlacementError};
use crate::proto::relay::{LinkReport, REPORT_INTERVAL};
use crate::proto::stats::{STATS_INTERVAL, StatsReport};
use crate::proto::{self, method};
use crate::rpc;
use crate::rpc::{Client, Lane};
use crate::types::ids::ClusterId;
use crate::types::version::{ClusterVersion, VersionCell};

/// Timeout for the first attempt, after which the next member is tried. It doubles each time that
/// it expires, because the leader may only be slow.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Backoff after the first failure. It doubles up to [`MAX_BACKOFF`], and jitter is added.
const MIN_BACKOFF: Duration = Duration::from_millis(25);

/// Maximum backoff, before jitter.
const MAX_BACKOFF: Duration = Duration::from_millis(800);

/// Interval at which a store or a member asks the leader whether its Raft replicas have caught up
/// since its start.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of discovered members, in addition to the configured ones.
const MAX_DISCOVERED_MEMBERS: usize = 16;

/// Maximum number of redirects followed without backoff. A longer chain means that the members do
/// not yet agree on a leader.
const MAX_REDIRECTS: u32 = 3;

/// A failed request to the placement driver.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The placement driver rejected the request with a non-retryable error.
    #[error("{0}")]
    Rejected(PlacementError),
    /// The process at the member's address belongs to another cluster.
    #[error("{0}")]
    WrongCluster(rpc::Error),
    /// No attempt succeeded before the deadline.
    #[error("placement driver request timed out, last error: {last_error}")]
    DeadlineExceeded {
        /// The error from the last attempt.
        last_error: String,
    },
}

impl Error {
    /// Returns true if the placement driver has no record of this process, because it has lost its
    /// state or was bootstrapped again. Its earlier state may yet return.
    pub fn is_state_lost(&self) -> bool {
        match self {
            Self::WrongCluster(error) => error.is_other_bootstrap(),
            other => matches!(other, Self::Rejected(PlacementError::StateLost(_))),
        }
    }
}

/// A client of the placement driver. Cheap to clone; clones share the leader hint and the member
/// list.
#[derive(Clone)]
pub struct PlacementClient(Arc<PlacementClientInner>);

struct PlacementClientInner {
    client: Client,
    /// The configured member addresses.
    seeds: Vec<String>,
    /// The configured addresses, followed by the discovered ones.
    members: RwLock<Vec<String>>,
    selector: Mutex<MemberSelector>,
}

/// Selects the member to contact. Performs no I/O.
#[derive(Debug, Default)]
struct MemberSelector {
    /// The leader's address, as reported by another member.
    leader_hint: Option<String>,
    /// Round-robin position in the member list, used when there is no leader hint.
    next_index: usize,
}

impl MemberSelector {
    fn target(&self, members: &[String]) -> String {
        let round_robin = || members.get(self.next_index % members.len().max(1)).cloned();
        self.leader_hint
            .clone()
            .or_else(round_robin)
            .unwrap_or_default()
    }

    /// Moves on to the next member after a request to `member` failed. This advances the
    /// round-robin position even if `member` came from a redirect, because a partitioned member
    /// would keep redirecting to it.
    ///
    /// Among concurrent callers, only the first to report the failure advances the position.
    /// Otherwise they would skip members.
    fn on_failure(&mut self, member: &str, members: &[String]) {
        if self.target(members) != member {
            return;
        }
        self.leader_hint = None;
        self.next_index = self.next_index.wrapping_add(1);
        if self.target(members) == member {
            self.next_index = self.next_index.wrapping_add(1);
        }
    }
}

/// The action to take after a failed attempt.
enum PlacementRetryAction {
    /// Retry immediately on the hinted leader.
    FollowRedirect,
    /// Retry on the next member after a backoff. Contains the error message.
    Backoff(String),
    /// Fail without retrying.
    Fatal(Error),
}

impl PlacementClient {
    /// Creates a client for the members at these RPC addresses.
    pub fn new(members: Vec<String>, client: Client) -> Self {
        client.set_placement_members(&members);
        Self(Arc::new(PlacementClientInner {
            client,
            seeds: members.clone(),
            members: RwLock::new(members),
            selector: Mutex::default(),
        }))
    }

    /// Returns the cluster ID, or [`ClusterId::NONE`] while it is unknown.
    pub fn cluster_id(&self) -> ClusterId {
        self.0.client.cluster().get()
    }

    /// Returns this process's versions.
    pub fn versions(&self) -> &VersionCell {
        self.0.client.versions()
    }

    /// Sends a request, retrying until the leader responds or `deadline` is reached.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] immediately, [`Error::WrongCluster`] if all configured members
    /// belong to other clusters, and [`Error::DeadlineExceeded`] at the deadline.
    pub async fn call<Request, Response>(
        &self,
        method: u16,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, Error>
    where
        Request: Serialize,
        Response: DeserializeOwned,
    {
        let body = proto::encode(request);
        let mut foreign = BTreeSet::new();
        let mut pacer = RetryPacer::default();
        let mut attempt_timeout = ATTEMPT_TIMEOUT;
        loop {
            // Each attempt has its own timeout, so that a member that hangs cannot use up the
            // deadline.
            let target = self.target();
            let attempt_deadline = deadline.min(clock::now() + attempt_timeout);
            let response = self
                .0
                .client
                .call(&target, Lane::Fast, method, body.clone(), attempt_deadline)
                .await;

            if let Err(rpc::Error::DeadlineExceeded { sent: true }) = response {
                attempt_timeout *= 2;
            }

            let decoded =
                response.map(|body| proto::decode::<Result<Response, PlacementError>>(&body));
            let action = match decoded {
                Ok(Ok(Ok(response))) => return Ok(response),
                Ok(Ok(Err(rejection))) => self.on_rejection(&target, rejection),
                Ok(Err(malformed)) => self.on_failure(&target, format!("{target}: {malformed}")),
                // One member that belongs to another cluster must not stop this process.
                Err(error @ rpc::Error::WrongCluster { .. }) => {
                    foreign.insert(target.clone());
                    if self.0.seeds.iter().all(|seed| foreign.contains(seed)) {
                        self.on_rpc_error(&target, error)
                    } else {
                        self.on_failure(&target, format!("{target}: {error}"))
                    }
                }
                Err(error) => self.on_rpc_error(&target, error),
            };
            pacer.wait(action, deadline).await?;
        }
    }

    /// Asks the leader until it confirms that the sender of `request` has caught up. After each
    /// other result, calls `on_attempt` with whether a leader responded.
    pub async fn wait_until_caught_up(
        &self,
        request: impl Fn() -> CatchUpRequest,
        on_attempt: impl Fn(bool),
    ) {
        loop {
            let request = request();
            let deadline = clock::now() + ATTEMPT_TIMEOUT;
            let call = self.call(method::PLACEMENT_HAS_CAUGHT_UP, &request, deadline);
            match call.await {
                Ok(true) => return,
                result => on_attempt(result.is_ok()),
            }
            clock::sleep(CATCH_UP_INTERVAL).await;
        }
    }

    /// Keeps reporting the broken links of this process: the peers that it reaches only through a
    /// relay. `address` is the address under which the process is registered.
    pub async fn report_broken_links(&self, address: &str) -> Infallible {
        loop {
            clock::sleep(REPORT_INTERVAL).await;
            let (from, to) = (address.to_owned(), self.0.client.broken_links());
            if !to.is_empty() {
                let report = LinkReport { from, to };
                let deadline = clock::now() + ATTEMPT_TIMEOUT;
                let call = self.call::<_, ()>(method::PLACEMENT_REPORT_LINKS, &report, deadline);
                // The next report replaces a lost one.
                let _ = call.await;
            }
        }
    }

    /// Keeps reporting the statistics of `process`. A router passes the address under which it
    /// registers. The three roles of a server share one process, so only its store calls this.
    pub async fn report_stats(&self, process: &Process, router: Option<&str>) -> Infallible {
        loop {
            let mut delay = STATS_INTERVAL;

            // A new method is normally used only after the upgrade to its release is finalized, but
            // the console would be empty until then. A report changes no replicated state, so it is
            // sent unless the member is known to run a release before 0.5. Such a leader scrapes
            // the metrics instead.
            let client = &self.0.client;
            if client.peer_supports(&self.target(), ClusterVersion::V0_5)
                && let Some(stats) = process.stats().await
            {
                let router = router.map(str::to_owned);
                let report = StatsReport { router, stats };
                let deadline = clock::now() + STATS_INTERVAL;
                // The next report replaces a lost one.
                let call = self.call(method::PLACEMENT_REPORT_STATS, &report, deadline);
                if let Ok(delay_ms) = call.await {
                    delay = Duration::from_millis(delay_ms).clamp(MIN_BACKOFF, STATS_INTERVAL);
                }
            }
            clock::sleep(delay).await;
        }
    }

    /// Learns the other members' addresses, if only one member is configured.
    ///
    /// If the link to the leader is broken, this process needs a relay to reach it. A router or a
    /// new store learns of the stores from the leader, so at first only the other members can be
    /// its relays. But the store and the router of a server are configured with just that server's
    /// own member.
    pub async fn discover_members(&self) {
        if let [seed] = &self.0.seeds[..] {
            self.refresh_members(seed).await;
        }
    }

    /// Refreshes the member list from `member`. Leaves the list unchanged on failure.
    async fn refresh_members(&self, member: &str) {
        let request = proto::encode(&());
        let deadline = clock::now() + ATTEMPT_TIMEOUT;
        let client = &self.0.client;
        let response = client.call(
            member,
            Lane::Fast,
            method::PLACEMENT_MEMBERS,
            request,
            deadline,
        );
        let response = response
            .await
            .map(|body| proto::decode::<Result<Vec<String>, PlacementError>>(&body));
        if let Ok(Ok(Ok(reported))) = response {
            let merged = merge_members(&self.0.seeds, reported);
            let mut members = self.0.members.write();
            if *members != merged {
                tracing::info!(members = ?merged, "discovered other placement members, updated the \
                    member list");
                client.set_placement_members(&merged);
                *members = merged;
            }
        }
    }

    fn target(&self) -> String {
        self.0.selector.lock().target(&self.0.members.read())
    }

    fn on_failure(&self, member: &str, reason: String) -> PlacementRetryAction {
        self.0
            .selector
            .lock()
            .on_failure(member, &self.0.members.read());
        PlacementRetryAction::Backoff(reason)
    }

    fn on_rejection(&self, member: &str, rejection: PlacementError) -> PlacementRetryAction {
        match rejection {
            PlacementError::NotLeader {
                leader: Some(leader),
            } => {
                self.0.selector.lock().leader_hint = Some(leader);
                PlacementRetryAction::FollowRedirect
            }
            PlacementError::NotLeader { leader: None }
            | PlacementError::NotBootstrapped
            | PlacementError::NotProposed
            | PlacementError::Unavailable(_) => self.on_failure(member, rejection.to_string()),
            PlacementError::StateLost(_) => {
                // Another member may still know the store.
                self.on_failure(member, rejection.to_string());
                PlacementRetryAction::Fatal(Error::Rejected(rejection))
            }
            PlacementError::WrongCluster { .. }
            | PlacementError::NameTaken { .. }
            | PlacementError::UnknownStore(_)
            | PlacementError::MemberReplaced { .. }
            | PlacementError::WouldLoseQuorum { .. }
            | PlacementError::StateOutdated
            | PlacementError::CannotReplace { .. }
            | PlacementError::ServerRemoved(_)
            | PlacementError::MustRejoin
            | PlacementError::Invalid(_) => PlacementRetryAction::Fatal(Error::Rejected(rejection)),
        }
    }

    fn on_rpc_error(&self, member: &str, error: rpc::Error) -> PlacementRetryAction {
        let action = self.on_failure(member, format!("{member}: {error}"));
        match error {
            // Later calls use another member, because this address may have been reassigned to
            // another cluster.
            rpc::Error::WrongCluster { .. } => {
                PlacementRetryAction::Fatal(Error::WrongCluster(error))
            }
            _ => action,
        }
    }
}

/// Returns the configured addresses followed by the additional ones that a member reported.
fn merge_members(seeds: &[String], reported: Vec<String>) -> Vec<String> {
    let discovered = reported
        .into_iter()
        .filter(|address| !seeds.contains(address));
    seeds
        .iter()
        .cloned()
        .chain(discovered.take(MAX_DISCOVERED_MEMBERS))
        .collect()
}

/// Applies the redirect limit and exponential backoff between attempts.
#[derive(Default)]
struct RetryPacer {
    redirects: u32,
    backoffs: u32,
}

impl RetryPacer {
    async fn wait(&mut self, action: PlacementRetryAction, deadline: Instant) -> Result<(), Error> {
        let last_error = match action {
            PlacementRetryAction::Fatal(error) => return Err(error),
            PlacementRetryAction::FollowRedirect if self.redirects < MAX_REDIRECTS => {
                self.redirects += 1;
                return Ok(());
            }
            PlacementRetryAction::FollowRedirect => {
                "the members do not agree on a leader".to_owned()
            }
            PlacementRetryAction::Backoff(reason) => reason,
        };
        self.redirects = 0;
        let delay = MIN_BACKOFF
            .saturating_mul(1 << self.backoffs.min(5))
            .min(MAX_BACKOFF);
        self.backoffs += 1;
        let retry_at = clock::now() + clock::jittered(delay);
        if retry_at >= deadline {
            return Err(Error::DeadlineExceeded { last_error });
        }
        clock::sleep_until(retry_at).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    mod partition;

    use super::*;

    fn members() -> Vec<String> {
        vec!["a".into(), "b".into(), "c".into()]
    }

    #[test]
    fn failures_rotate_members_despite_leader_hints() {
        let mut selector = MemberSelector::default();
        let members = members();
        assert_eq!(selector.target(&members), "a");
        selector.on_failure("a", &members);
        assert_eq!(selector.target(&members), "b");
        selector.leader_hint = Some("leader".into());
        assert_eq!(selector.target(&members), "leader");
        selector.on_failure("leader", &members);
        assert_eq!(
            selector.target(&members),
            "c",
            "b would return the same hint again"
        );
        selector.on_failure("leader", &members);
        assert_eq!(
            selector.target(&members),
            "c",
            "another caller already reported the failure"
        );
        selector.on_failure("c", &members);
        assert_eq!(selector.target(&members), "a");
        selector.leader_hint = Some("b".into());
        selector.on_failure("b", &members);
        assert_eq!(
            selector.target(&members),
            "c",
            "the failed member must be skipped"
        );
    }

    #[test]
    fn seeds_precede_discovered_members() {
        let others = merge_members(&members(), vec!["d".into(), "b".into(), "e".into()]);
        assert_eq!(others, ["a", "b", "c", "d", "e"]);
        let many = (0..100).map(|i| i.to_string()).collect();
        assert_eq!(
            merge_members(&members(), many).len(),
            3 + MAX_DISCOVERED_MEMBERS
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retries_back_off_and_stop_at_the_deadline() {
        let mut pacer = RetryPacer::default();
        let deadline = clock::now() + Duration::from_secs(5);
        let mut attempts = 0;
        let last_error = loop {
            attempts += 1;
            match pacer
                .wait(PlacementRetryAction::Backoff("silence".into()), deadline)
                .await
            {
                Ok(()) => assert!(attempts < 100, "retries must stop at the deadline"),
                Err(Error::DeadlineExceeded { last_error }) => break last_error,
                Err(other) => panic!("{other}"),
            }
        };
        assert_eq!(last_error, "silence");
        assert!(attempts > 5, "{attempts}");
        assert!(clock::now() <= deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn redirects_are_immediate_but_limited() {
        let mut pacer = RetryPacer::default();
        let started = clock::now();
        let far_deadline = started + Duration::from_secs(60);
        for _ in 0..MAX_REDIRECTS {
            pacer
                .wait(PlacementRetryAction::FollowRedirect, far_deadline)
                .await
                .unwrap();
        }
        assert_eq!(clock::now(), started);
        pacer
            .wait(PlacementRetryAction::FollowRedirect, far_deadline)
            .await
            .unwrap();
        assert!(clock::now() > started);
    }
}
