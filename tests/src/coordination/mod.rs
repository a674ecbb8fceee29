//! The coordination workload: leases, a lock, range deletes and range comparisons, over the HTTP
//! API and etcd's JSON gateway.
//!
//! A watcher records every change to the workload's keys. Each value describes the request that
//! wrote it, so the checker also covers requests with an unknown outcome.
//!
//! All keys start with "m", and the constants below divide them by use. The *set* is a span of keys
//! that clients insert one by one and delete all at once. A *range comparison* is an etcd
//! transaction that deletes the set only if all its keys are older than a given revision.

mod check;
mod client;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use check::CoordinationHistory;
pub use client::CoordinationClient;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::history::KeySpan;
use crate::workload::{Watcher, retry_until};

/// Prefixes of the keys that get leases. A value is the key's lease ID, or 0.
pub const LEASED: [&str; 2] = ["m1", "m9"];

/// Prefixes of the set, whose keys only range deletes remove. A value is 0.
pub const SET: [&str; 2] = ["m4", "m5"];
const SET_END: &str = "m6";

/// Keys at which to split. The first lies between the two prefixes of both [`LEASED`] and [`SET`],
/// so that leases and range deletes span ranges.
pub const SPLIT_KEYS: [&str; 3] = ["m5", "m4-2", "m7"];

/// The ID of a lease that may outlive the clients, because an unfinished restore has loaded it.
pub const RESTORED_LEASE: &str = "4611686018427387904";

/// Prefix of the key that a range comparison sets to its result and the revision that it compared
/// with, such as `true 42`.
const COMPARISON: &str = "m8";

/// Prefix of the lock's keys.
const LOCK: &str = "m7";

/// Prefix of the key that the lock's holder sets to `LOCK_KEY LEASE_ID`.
const GUARDED: &str = "m2";

/// Maximum duration of each step before and after the faults.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running coordination workload.
pub struct Coordination {
    client: CoordinationClient,
    stop: CancellationToken,
    clients: JoinSet<()>,
    /// The watcher's last event ID.
    position: watch::Receiver<Option<u64>>,
    _watcher: AbortOnDropHandle<()>,
}

impl Coordination {
    /// Starts the watcher. Each `round` uses its own keys and lease IDs.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable for 30 seconds.
    pub async fn open(routers: &[String], seed: u64, round: u64) -> anyhow::Result<Self> {
        let mut client = CoordinationClient::new(routers, round);
        let (sender, position) = watch::channel(Some(client.current_revision().await?));
        let watcher = Watcher {
            recorder: client.recorder.fork(),
            rng: StdRng::seed_from_u64(seed),
            span: all_keys(),
            rewind: 0.0,
            position: sender,
        };
        Ok(Self {
            client,
            stop: CancellationToken::new(),
            clients: JoinSet::new(),
            position,
            _watcher: AbortOnDropHandle::new(tokio::spawn(watcher.run())),
        })
    }

    /// Returns a client that adds its operations to the history.
    pub fn client(&mut self) -> CoordinationClient {
        self.client.fork()
    }

    /// Starts clients whose operations `seed` determines.
    pub fn start_clients(&mut self, seed: u64) {
        for number in 0..4 {
            let mut client = self.client();
            let stop = self.stop.clone();
            let mut rng = StdRng::seed_from_u64(seed ^ 0x1ea5e ^ (number << 32));
            self.clients.spawn(async move {
                while !stop.is_cancelled() {
                    match number {
                        0 => change_set(&mut client, &mut rng).await,
                        1 => use_lease(&mut client, &mut rng).await,
                        _ => use_lock(&mut client, &mut rng).await,
                    };
                    pause(rng.random_range(0..300)).await;
                }
            });
        }
    }

    /// Lets the clients finish their current operations and abandon their leases.
    pub fn stop_clients(&self) {
        self.stop.cancel();
    }

    /// Waits until all leases have ended and the watcher has caught up. The history reports a
    /// timeout as a violation.
    pub async fn close(mut self) -> CoordinationHistory {
        self.stop_clients();
        std::mem::take(&mut self.clients).join_all().await;
        if let Err(error) = self.drain().await {
            self.client.recorder.report(error.to_string());
        }
        self.client.history()
    }

    async fn drain(&mut self) -> anyhow::Result<()> {
        let client = &mut self.client;
        let ended = async || client.have_leases_ended().await == Some(true);
        retry_until("abandoned leases end", TIMEOUT, ended).await?;
        // Delete the set, because the next round needs an empty one. Then write one last key, and
        // wait until the watcher has seen it.
        let mut last = None;
        let is_drained = async || {
            if last.is_none() && client.delete_set().await.is_some() {
                last = client.put(LEASED[0], 0, 0).await;
            }
            last.is_some() && *self.position.borrow() >= last
        };
        retry_until("the lease watcher catches up", TIMEOUT, is_drained).await
    }
}

fn all_keys() -> KeySpan {
    KeySpan::new("m", "n")
}

async fn pause(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// Deletes or compares the set while another router inserts into it.
async fn change_set(client: &mut CoordinationClient, rng: &mut StdRng) -> Option<()> {
    let [first, second] = [(); 2].map(|()| (SET[rng.random_range(0..2)], rng.random_range(0..4)));
    let revision = client.put(first.0, first.1, 0).await?;
    let mut other = client.fork();
    let delay = rng.random_range(0..20);
    let insert = async {
        pause(delay).await;
        other.put(second.0, second.1, 0).await
    };
    let delete = async {
        pause(5).await;
        if rng.random_bool(0.5) {
            client.delete_set().await
        } else {
            client.delete_set_if_older(revision + 1).await
        }
    };
    tokio::join!(biased; insert, delete).1
}

/// Attaches keys to a lease and renews it. Then abandons it, or revokes it and grants its ID again
/// while another router attaches or detaches a key. Later leases take over some of the keys.
async fn use_lease(client: &mut CoordinationClient, rng: &mut StdRng) -> Option<()> {
    let id = client.grant(None, rng.random_range(1..4)).await?;
    let number = rng.random_range(0..6);
    for _ in 0..rng.random_range(1..5) {
        let prefix = LEASED[rng.random_range(0..2)];
        let offset = rng.random_range(0..3);
        client.put(prefix, number + offset, id).await;
    }
    while rng.random_bool(0.5) {
        pause(rng.random_range(0..600)).await;
        client.keep_alive(id).await;
    }
    if rng.random_bool(0.3) {
        return None;
    }
    // Race the revocation with a put that either detaches a key (lease 0) or attaches another.
    let mut other = client.fork();
    let delay = rng.random_range(0..60);
    let prefix = LEASED[rng.random_range(0..2)];
    let (number, lease) = [(number, 0), (number + 1, id)][usize::from(rng.random_bool(0.7))];
    let is_txn = rng.random_bool(0.3);
    let put = async {
        pause(delay).await;
        if is_txn {
            other.put_both(number, [0, lease]).await
        } else {
            other.put(prefix, number, lease).await
        }
    };
    let revoke = async {
        pause(15).await;
        client.revoke(id).await?;
        if rng.random_bool(0.5) {
            client.grant(Some(id), 1).await?;
            client.put(prefix, number + 1, id).await;
        }
        Some(())
    };
    tokio::join!(biased; put, revoke).1
}

/// Holds the lock for a while, sometimes until the lease expires.
async fn use_lock(client: &mut CoordinationClient, rng: &mut StdRng) -> Option<()> {
    let id = client.grant(None, rng.random_range(1..3)).await?;
    if client.lock(id).await.is_some() {
        pause(rng.random_range(0..400)).await;
        if rng.random_bool(0.1) {
            return None;
        }
    }
    client.revoke(id).await
}
