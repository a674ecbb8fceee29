//! Disk rollback detection: finds out that this process runs on an older copy of its disk, such as
//! a restored volume snapshot.
//!
//! Such a process has lost votes and acknowledged entries, so Raft is no longer safe if it takes
//! part. Its files are intact, and only its peers can tell. Each process therefore reports the
//! position of its last synced WAL batch to its peers. A peer persists the position and returns the
//! one that it has on record. If the local WAL lacks that batch, the disk was rolled back.
//!
//! A process that was rolled back writes the same batch numbers again. So a *position* consists of
//! a batch number and the *incarnation* that wrote it, a random number that is chosen at each
//! start.
//!
//! The first exchange precedes the start of any Raft group. Peers that are unreachable then are
//! checked when they return. See `docs/internals/disk-rollback.md`.

mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::process::Process;
use holdfast_common::proto::raft::{RaftRejection, WalPosition, WalPositionReport};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, Lane, PeerInfo};
use holdfast_common::types::role::Role;
use parking_lot::Mutex;
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

pub use self::history::WalHistory;
use self::history::supersedes;
use super::log::{self, LocalWrite, LogEngine};

/// Key of the [`WalHistory`] among the local records.
const HISTORY_KEY: &[u8] = b"incarnations";

/// Key prefix of the peers' positions. A hash of the peer's identity follows (8 bytes, big endian).
const PEER_PREFIX: &[u8] = b"peer-position/";

/// Maximum number of peers whose position is recorded.
const MAX_PEERS: usize = 65_536;

/// Maximum number of addresses that are learned from the reports of placement members.
const MAX_LEARNED_PEERS: usize = 16;

/// Minimum interval between two reports to a peer.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Lengthens the interval in large clusters, so that a process sends at most 100 reports a second.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(10);

/// Timeout of a report, and so the longest that an unresponsive peer delays startup.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Evidence that this process has lost writes that it had synced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the data directory was rolled back to an older state: {0}")]
pub struct DiskRollback(pub String);

/// The identity and settings of a [`RollbackDetector`].
pub struct DetectorConfig {
    /// This process's store or member ID.
    pub node: u64,
    /// Its RPC address, if it is a placement member.
    pub member_address: Option<String>,
    /// RPC addresses to report to in addition to the Raft peers.
    pub extra_peers: Vec<String>,
    /// The process, whose [other members](Process::other_members) get reports too.
    pub process: Process,
    /// If true, a rollback is only logged.
    pub accept_rollback: bool,
}

/// Checks this process for a rollback, and records the positions that let its peers do the same.
pub struct RollbackDetector {
    log: LogEngine,
    client: Client,
    config: DetectorConfig,
    incarnation: u64,
    history: WalHistory,
    /// Addresses of the placement members that have reported to this process.
    learned_peers: Mutex<BTreeSet<Arc<str>>>,
    /// The last position of each peer, by the hash of its identity.
    recorded: Mutex<BTreeMap<u64, WalPosition>>,
    /// The position that each peer has recorded for this process, by address.
    verified: Mutex<BTreeMap<Arc<str>, WalPosition>>,
    detected: watch::Sender<Option<DiskRollback>>,
}

impl RollbackDetector {
    /// Starts a new incarnation of this process. Must be the first write to `log`.
    ///
    /// # Errors
    /// Fails if the log cannot be read or written.
    pub async fn open(
        log: LogEngine,
        client: Client,
        config: DetectorConfig,
    ) -> Result<Arc<Self>, log::Error> {
        // The incarnation must be durable before a peer sees it. Otherwise the next start would not
        // recognize its own batches.
        let mut history: WalHistory = log.local_decode(HISTORY_KEY)?.unwrap_or_default();
        let incarnation = clock::random_id();
        history.push(WalPosition {
            incarnation,
            batch: log.commits() + 1,
        });
        let write = LocalWrite::Put(HISTORY_KEY.into(), proto::ROW.encode(&history));
        log.local_commit(vec![write]).await?;

        let records = log.local_scan(PEER_PREFIX)?;
        let recorded = records.iter().filter_map(|(key, value)| {
            Some((
                u64::from_be_bytes(*key.last_chunk()?),
                proto::ROW.decode(value).ok()?,
            ))
        });

        Ok(Arc::new(Self {
            log,
            client,
            config,
            incarnation,
            history,
            learned_peers: Mutex::default(),
            recorded: Mutex::new(recorded.collect()),
            verified: Mutex::default(),
            detected: watch::Sender::new(None),
        }))
    }

    /// Checks the WAL against those of the RPC addresses in `peers` that respond within a second.
    ///
    /// # Errors
    /// Fails if a peer has seen a batch that the WAL lacks.
    pub async fn check(&self, peers: Vec<Arc<str>>) -> Result<(), DiskRollback> {
        join_all(
            self.all_peers(peers)
                .into_iter()
                .map(|peer| self.report_to(peer)),
        )
        .await;
        self.rollback().map_or(Ok(()), Err)
    }

    /// Reports new positions to the RPC addresses that `peers` returns, until a rollback is
    /// detected. Sends nothing while the peers are up to date.
    pub async fn run(&self, peers: impl Fn() -> Vec<Arc<str>>) -> DiskRollback {
        let mut synced = self.log.synced_batch();
        let mut detected = self.detected.subscribe();
        let mut calls = FuturesUnordered::new();
        let mut in_flight = BTreeSet::new();
        let mut next_round = clock::now();
        loop {
            if let Some(rollback) = self.rollback() {
                return rollback;
            }

            // The first sync after an idle period is reported at once. The timeout covers new
            // peers and failed reports.
            let round_is_due = async {
                clock::sleep_until(next_round).await;
                let _ = clock::timeout_at(next_round + REPORT_INTERVAL, synced.changed()).await;
            };
            tokio::select! {
                biased;
                _ = detected.changed() => {}
                Some(peer) = calls.next() => {
                    in_flight.remove(&peer);
                }
                () = round_is_due => {
                    let peers = self.all_peers(peers());
                    let position = self.position();
                    let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
                    next_round = clock::now() + REPORT_INTERVAL.max(INTERVAL_PER_PEER * count);
                    for peer in peers {
                        let is_current = self.verified.lock().get(&peer) == Some(&position);
                        if !is_current && in_flight.insert(peer.clone()) {
                            calls.push(self.report_to(peer));
                        }
                    }
                }
            }
        }
    }

    /// Returns true once `peer` has confirmed that it has seen no newer state of this process.
    pub fn is_verified_by(&self, peer: &str) -> bool {
        self.verified.lock().contains_key(peer)
    }

    /// Returns the detected rollback, if any.
    pub fn rollback(&self) -> Option<DiskRollback> {
        self.detected.borrow().clone()
    }

    /// Handles a peer's report, and returns the position that is now on record for it.
    pub(crate) fn record(&self, sender: &PeerInfo, report: &WalPositionReport) -> WalPosition {
        if let (Role::Placement, Some(address)) = (sender.role, &report.member_address) {
            let mut learned = self.learned_peers.lock();
            if learned.len() < MAX_LEARNED_PEERS {
                learned.insert(address.as_str().into());
            }
        }

        // A certificate proves the role and the name, so no peer can report for another.
        let peer = xxh3_64(&proto::HASH.encode(&(sender.role as u8, &sender.name, report.node)));
        let mut recorded = self.recorded.lock();
        match recorded.get(&peer) {
            Some(previous) if !supersedes(report, *previous) => return *previous,
            None if recorded.len() >= MAX_PEERS => return report.position,
            _ => recorded.insert(peer, report.position),
        };

        // Do not sync the record. A sync would advance this process's own position, which it would
        // then report, so two idle peers would report to each other forever.
        let key = [PEER_PREFIX, &peer.to_be_bytes()].concat();
        self.log.local_put_unsynced(&key, &report.position);
        report.position
    }

    /// Signals a rollback. If `accept_rollback` is set, only logs it and returns false.
    pub(crate) fn raise(&self, evidence: String) -> bool {
        if self.config.accept_rollback {
            tracing::warn!(
                evidence,
                "ignoring a disk rollback because accept_rollback is set"
            );
            return false;
        }
        self.detected.send_replace(Some(DiskRollback(evidence)));
        true
    }

    /// Returns `raft_peers` and all other addresses that this process reports to.
    pub fn all_peers(&self, raft_peers: Vec<Arc<str>>) -> BTreeSet<Arc<str>> {
        let mut peers = self.learned_peers.lock().clone();
        peers.extend(
            self.config
                .extra_peers
                .iter()
                .map(|peer| peer.as_str().into()),
        );
        peers.extend(raft_peers);
        peers.extend(self.config.process.other_members());
        peers
    }

    fn position(&self) -> WalPosition {
        WalPosition {
            incarnation: self.incarnation,
            batch: *self.log.synced_batch().borrow(),
        }
    }

    /// Sends one report and checks the response. Returns `peer`.
    async fn report_to(&self, peer: Arc<str>) -> Arc<str> {
        let report = WalPositionReport {
            node: self.config.node,
            member_address: self.config.member_address.clone(),
            position: self.position(),
            verified: self.verified.lock().get(&peer).copied(),
        };
        let body = proto::encode(&report);
        let deadline = clock::now() + REPORT_TIMEOUT;
        let call = self
            .client
            .call(&peer, Lane::Fast, method::RAFT_WAL_POSITION, body, deadline);

        if let Ok(body) = call.await
            && let Ok(Ok(seen)) = proto::decode::<Result<WalPosition, RaftRejection>>(&body)
        {
            let batch = seen.batch;
            let is_rolled_back = self.history.lacks(seen, self.position().batch)
                && self.raise(format!(
                    "it lacks WAL batch {batch}, which was reported to {peer}"
                ));
            if !is_rolled_back {
                self.verified.lock().insert(peer.clone(), seen);
            }
        }
        peer
    }
}
