//! The bank workload, as in Jepsen: clients transfer money between accounts across the key space in
//! transactions, and check that the total never changes.
//!
//! A transfer is conditional on the revisions of both accounts and writes its ID to both. The
//! responses are therefore enough to verify that each transaction became visible atomically, to all
//! clients at the same point in time. See [`BankHistory::violations`].

mod checker;
mod client;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
pub use checker::BankHistory;
use client::BankClient;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::history::Micros;
use crate::workload::{KEY_PREFIXES, account_key};

/// Number of accounts under each key prefix. With more than one, some transfers stay within a
/// range.
const ACCOUNTS_PER_PREFIX: usize = 2;

/// Timeout for writing the opening balances.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for reading an account after all faults have ended. Locks left by a dead router must be
/// resolved by then.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for reading all accounts in one transaction, which may hit several such locks in
/// sequence.
const READ_ALL_TIMEOUT: Duration = Duration::from_secs(15);

/// State shared by all bank clients.
struct BankShared {
    stop: AtomicBool,
    /// Number of acknowledged transfers.
    transfers: AtomicUsize,
    started: Instant,
    /// Random prefix for idempotency keys, so that a cluster does not mistake a transfer for a
    /// retry from an earlier run.
    run_id: u64,
    routers: Vec<String>,
    /// Account keys, in ascending order.
    accounts: Vec<String>,
}

impl BankShared {
    fn now(&self) -> Micros {
        self.started.elapsed().as_micros() as Micros
    }
}

/// A running bank workload.
pub struct Bank {
    shared: Arc<BankShared>,
    clients: Vec<JoinHandle<BankHistory>>,
}

impl Bank {
    /// Gives every account the same opening balance and starts `clients` clients against `routers`.
    /// `seed` determines their operations.
    ///
    /// # Errors
    /// Fails if the accounts cannot be written within 30 seconds.
    pub async fn open(routers: Vec<String>, clients: usize, seed: u64) -> anyhow::Result<Self> {
        let accounts = KEY_PREFIXES.into_iter().flat_map(|prefix| {
            (0..ACCOUNTS_PER_PREFIX).map(move |number| account_key(prefix, number))
        });
        let shared = Arc::new(BankShared {
            stop: AtomicBool::new(false),
            transfers: AtomicUsize::new(0),
            started: Instant::now(),
            run_id: rand::random(),
            routers,
            accounts: accounts.collect(),
        });
        let mut initializer = BankClient::new(shared.clone(), clients, seed);
        retry_until("the accounts are created", OPEN_TIMEOUT, async || {
            initializer.create_accounts().await
        })
        .await?;
        let spawn_client =
            |client: usize| tokio::spawn(BankClient::new(shared.clone(), client, seed).run());
        Ok(Self {
            clients: (0..clients).map(spawn_client).collect(),
            shared,
        })
    }

    /// Waits until `transfers` more transfers have been acknowledged.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_progress(
        &self,
        transfers: usize,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let done = || self.shared.transfers.load(Ordering::Relaxed);
        let (target, started) = (done() + transfers, Instant::now());
        while done() < target {
            ensure!(
                started.elapsed() < timeout,
                "fewer than {transfers} transfers were acknowledged within {timeout:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Stops the clients, then reads every account, first individually and then in one transaction.
    ///
    /// # Errors
    /// Fails if a client panicked, or if an account is unreadable although all faults have ended.
    pub async fn close(self) -> anyhow::Result<BankHistory> {
        let Self { shared, clients } = self;
        shared.stop.store(true, Ordering::Relaxed);
        let mut auditor = BankClient::new(shared.clone(), clients.len(), 0);
        let mut history = BankHistory::default();
        for client in clients {
            history.merge(client.await?);
        }
        for (account, key) in shared.accounts.iter().enumerate() {
            let description = format!("{key} is readable after the faults ended");
            retry_until(&description, READ_TIMEOUT, async || {
                auditor.read(account).await.is_some()
            })
            .await?;
        }
        let description = "all accounts are readable in one transaction after the faults ended";
        retry_until(description, READ_ALL_TIMEOUT, async || {
            auditor.read_all().await
        })
        .await?;
        history.merge(auditor.into_history());
        Ok(history)
    }
}

/// Repeats `attempt` until it returns true. Fails after `timeout`.
async fn retry_until(
    description: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let is_done = attempt().await;
        ensure!(
            started.elapsed() < timeout,
            "timed out after {timeout:?} waiting until: {description}"
        );
        if is_done {
            return Ok(());
        }
    }
}
