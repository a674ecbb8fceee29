//! The bank workload, as in Jepsen: clients transfer money between accounts across the key space in
//! transactions. Every read-only transaction, paged scan and export must find the same total. The
//! clients also record a [`crate::history`], which must be strictly serializable.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::HttpResponse;
use crate::history::{KeySpan, Mutation, Outcome, Record};
use crate::workload::{
    ACCOUNT_MARKER, ClockMode, KEY_PREFIXES, Recorder, Recording, SharedRecording, WriteRequest,
    account_key, retry_until,
};

/// The opening balance of every account.
const OPENING_AMOUNT: u64 = 100;

/// Maximum amount of a transfer.
const MAX_AMOUNT: u64 = 10;

/// Timeout for writing the opening balances.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for reading an account after all faults have ended. Locks left by a dead router must be
/// resolved by then.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a final transaction on all accounts, which may hit several such locks in sequence.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(15);

/// A running bank workload.
pub struct Bank {
    auditor: BankClient,
    stop: CancellationToken,
    clients: Vec<JoinHandle<()>>,
}

impl Bank {
    /// Like [`Self::with_accounts`], with two accounts under each key prefix, so that some
    /// transfers stay within a range.
    pub async fn open(routers: Vec<String>, clients: usize, seed: u64) -> anyhow::Result<Self> {
        Self::with_accounts(routers, clients, seed, 2).await
    }

    /// Creates `per_prefix` accounts under each key prefix and starts `clients` clients against
    /// `routers`. `seed` determines their operations.
    ///
    /// # Errors
    /// Fails if the accounts cannot be written within 30 seconds.
    pub async fn with_accounts(
        routers: Vec<String>,
        clients: usize,
        seed: u64,
        per_prefix: usize,
    ) -> anyhow::Result<Self> {
        let accounts = |prefix| (0..per_prefix).map(move |number| account_key(prefix, number));
        let shared = SharedRecording::new(ACCOUNT_MARKER.to_owned(), ClockMode::Skewed);
        let mut auditor = BankClient {
            recorder: Recorder::new(shared, &routers),
            accounts: KEY_PREFIXES.into_iter().flat_map(accounts).collect(),
            transfers: Arc::default(),
            scans: Arc::default(),
        };
        let create = async || auditor.create_accounts().await;
        retry_until("the accounts are created", OPEN_TIMEOUT, create).await?;
        let stop = CancellationToken::new();
        let spawn_client = |number: usize| {
            let client = BankClient {
                recorder: auditor.recorder.fork(),
                ..auditor.clone()
            };
            let rng = StdRng::seed_from_u64(seed ^ 0xba4c ^ ((number as u64) << 32));
            tokio::spawn(client.run(rng, stop.clone()))
        };
        let clients = (0..clients).map(spawn_client).collect();
        Ok(Self {
            auditor,
            stop,
            clients,
        })
    }

    /// Returns a client that shares the bank's history.
    pub fn recorder(&self) -> Recorder {
        self.auditor.recorder.clone()
    }

    /// Waits until `transfers` more transfers and one more paged scan have completed.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_progress(
        &self,
        transfers: usize,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let transferred = || self.auditor.transfers.load(Ordering::Relaxed);
        let scanned = || self.auditor.scans.load(Ordering::Relaxed);
        let target = transferred() + transfers;
        let scans = scanned();
        let is_done = async || transferred() >= target && scanned() > scans;
        retry_until("transfers and scans make progress", timeout, is_done).await
    }

    /// Stops the clients, reads every account, and checks that no account is still locked.
    ///
    /// # Errors
    /// Fails if a client panicked, or if an account is unavailable although all faults have ended.
    pub async fn close(self) -> anyhow::Result<Recording> {
        let Self {
            mut auditor,
            stop,
            clients,
        } = self;
        stop.cancel();
        for client in clients {
            client.await?;
        }
        for key in &auditor.accounts {
            let read = async || auditor.recorder.get(key).await.is_some();
            retry_until(&format!("{key} is readable"), READ_TIMEOUT, read).await?;
        }
        // Creating the accounts again changes nothing, but has to lock them.
        let audit = async || auditor.read_all().await && auditor.create_accounts().await;
        retry_until("all accounts can be read and locked", AUDIT_TIMEOUT, audit).await?;
        Ok(auditor.recorder.recording())
    }
}

#[derive(Clone)]
struct BankClient {
    recorder: Recorder,
    accounts: Vec<String>,
    /// Number of acknowledged transfers of all clients.
    transfers: Arc<AtomicUsize>,
    /// Number of completed scans of all clients.
    scans: Arc<AtomicUsize>,
}

impl BankClient {
    async fn run(mut self, mut rng: StdRng, stop: CancellationToken) {
        while !stop.is_cancelled() {
            match rng.random_range(0..100) {
                0..70 => {
                    let is_applied =
                        matches!(self.transfer(&mut rng).await, Some(Outcome::Applied(_)));
                    self.transfers
                        .fetch_add(usize::from(is_applied), Ordering::Relaxed);
                }
                70..85 => {
                    for key in &self.accounts {
                        self.recorder.get(key).await;
                    }
                }
                85..92 => {
                    self.read_all().await;
                }
                92..99 => self.scan(rng.random_bool(0.3)).await,
                _ => self.export().await,
            }
            self.recorder.think().await;
        }
    }

    /// Returns the mutation that sets a balance. Values have the form `AMOUNT UNIQUE_TAG`.
    fn set_balance(&self, key: &str, amount: u64) -> (String, Mutation) {
        let value = format!("{amount} {}", self.recorder.unique_value());
        (key.to_owned(), Mutation::Put(value, None))
    }

    /// Creates the accounts unless they exist. Returns true if the transaction completed.
    async fn create_accounts(&mut self) -> bool {
        let keys = self.accounts.iter();
        let request = WriteRequest {
            conditions: keys.clone().map(|key| (key.clone(), None)).collect(),
            mutations: keys
                .map(|key| self.set_balance(key, OPENING_AMOUNT))
                .collect(),
            ..WriteRequest::default()
        };
        let outcome = self.recorder.write(request).await;
        matches!(outcome, Outcome::Applied(_) | Outcome::ElseBranch(_))
    }

    /// Transfers a random amount between two accounts, unless either has changed since it was read.
    async fn transfer(&mut self, rng: &mut StdRng) -> Option<Outcome> {
        let count = self.accounts.len();
        let from = rng.random_range(0..count);
        let to = (from + rng.random_range(1..count)) % count;
        let (from, to) = (&self.accounts[from], &self.accounts[to]);
        let payer = self.recorder.get(from).await??;
        let payee = self.recorder.get(to).await??;
        let amount = rng.random_range(1..=MAX_AMOUNT);
        let request = WriteRequest {
            conditions: vec![
                (from.clone(), Some(payer.revision)),
                (to.clone(), Some(payee.revision)),
            ],
            mutations: vec![
                self.set_balance(from, balance(&payer.value)?.checked_sub(amount)?),
                self.set_balance(to, balance(&payee.value)? + amount),
            ],
            gets: Vec::new(),
            is_idempotent: rng.random_bool(0.5),
        };
        Some(self.recorder.write(request).await)
    }

    /// Reads all accounts in one transaction. Returns true if the transaction completed.
    async fn read_all(&mut self) -> bool {
        let Some(records) = self.recorder.get_many(self.accounts.clone()).await else {
            return false;
        };
        self.check_total("transaction", &values(records.into_iter().flatten()));
        true
    }

    async fn scan(&mut self, reverse: bool) {
        if let Some(records) = self.recorder.scan(KeySpan::default(), reverse, None).await {
            self.check_total("scan", &values(records));
            self.scans.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn export(&mut self) {
        let parse = |response: &HttpResponse| {
            let text = String::from_utf8_lossy(&response.body);
            let value = |line| {
                let row: Value = serde_json::from_str(line).ok()?;
                row["value"].as_str().map(str::to_owned)
            };
            let lines = text.lines().filter(|line| line.contains(ACCOUNT_MARKER));
            let values: Option<Vec<String>> = lines.map(value).collect();
            values.filter(|_| response.status == 200)
        };
        if let Some(values) = self.recorder.fetch("/v1/export", None, parse).await {
            self.check_total("export", &values);
        }
    }

    fn check_total(&self, source: &str, values: &[String]) {
        if !is_balanced(values, self.accounts.len()) {
            self.recorder
                .report(format!("wrong total in {source}: {values:?}"));
        }
    }
}

fn values(records: impl IntoIterator<Item = Record>) -> Vec<String> {
    records.into_iter().map(|record| record.value).collect()
}

fn balance(value: &str) -> Option<u64> {
    value.split_once(' ')?.0.parse().ok()
}

fn is_balanced(values: &[String], accounts: usize) -> bool {
    let total: Option<u64> = values.iter().map(|value| balance(value)).sum();
    values.len() == accounts && total == Some(OPENING_AMOUNT * accounts as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_wrong_total_or_missing_account() {
        assert!(is_balanced(&["90 a", "110 b"].map(str::to_owned), 2));
        assert!(!is_balanced(&["90 a", "100 b"].map(str::to_owned), 2));
        assert!(!is_balanced(&["200 a".to_owned()], 2));
    }
}
