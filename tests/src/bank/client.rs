//! One client of the bank workload.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::BankShared;
use super::checker::{
    Balance, BalanceRead, BankHistory, OPENING_AMOUNT, OPENING_ID, Transfer, TransferLeg,
    TransferOutcome,
};
use crate::history::Micros;
use crate::{Client, HttpResponse};

/// The `timeout_ms` sent to the router.
const ROUTER_TIMEOUT_MS: u64 = 3_000;

/// Client-side timeout for a response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after a failed request.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// Maximum number of retries of an idempotent transfer whose outcome is unknown.
const MAX_RETRIES: usize = 4;

/// Maximum amount of a transfer.
const MAX_AMOUNT: u64 = 10;

pub(super) struct BankClient {
    shared: Arc<BankShared>,
    number: usize,
    rng: StdRng,
    routers: Vec<Client>,
    /// Index of the router currently in use.
    router: usize,
    sequence: u64,
    history: BankHistory,
}

impl BankClient {
    pub(super) fn new(shared: Arc<BankShared>, number: usize, seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed ^ 0xba4c ^ ((number as u64) << 32)),
            routers: shared.routers.iter().cloned().map(Client::new).collect(),
            router: number % shared.routers.len(),
            shared,
            number,
            sequence: 0,
            history: BankHistory::default(),
        }
    }

    /// Writes the opening balance of every account. Returns true if the write was acknowledged.
    pub(super) async fn create_accounts(&mut self) -> bool {
        let value = format!("{OPENING_AMOUNT} {OPENING_ID}");
        let accounts = self.shared.accounts.iter();
        let puts = accounts.map(|key| json!({"put": {"key": key, "value": value}}));
        let body = json!({"then": puts.collect::<Vec<_>>()});
        let idempotency_key = format!("{:x}-{OPENING_ID}", self.shared.run_id);
        self.transact(&body, Some(&idempotency_key)).await.is_ok()
    }

    /// Transfers money and reads balances until the workload stops.
    pub(super) async fn run(mut self) -> BankHistory {
        while !self.shared.stop.load(Ordering::Relaxed) {
            match self.rng.random_range(0..10) {
                0..6 => self.transfer().await,
                6..9 => {
                    for account in 0..self.shared.accounts.len() {
                        self.read(account).await;
                    }
                }
                _ => {
                    self.read_all().await;
                    // Each export pauses writes, so only one client takes them.
                    if self.number == 0 {
                        self.export().await;
                    }
                }
            }
        }
        self.into_history()
    }

    /// Returns the recorded history.
    pub(super) fn into_history(self) -> BankHistory {
        self.history
    }

    /// Reads one account. Returns `None` if the read failed.
    pub(super) async fn read(&mut self, account: usize) -> Option<Balance> {
        let key = self.shared.accounts[account].clone();
        let path = format!("/v1/kv/{key}?timeout_ms={ROUTER_TIMEOUT_MS}");
        let (request, start) = (self.request(Method::GET, &path), self.shared.now());
        let response = self.send(request).await?;
        if matches!(response.status, 429 | 503 | 504) {
            return None;
        }
        let parsed = (response.status == 200)
            .then(|| Balance::parse(response.revision, &String::from_utf8_lossy(&response.body)))
            .flatten();
        match &parsed {
            Some(balance) => self.record_read(start, vec![(key, balance.clone())]),
            None => self.record_unexpected(&path, &response),
        }
        parsed
    }

    /// Reads all accounts in one transaction. Returns true if the transaction succeeded.
    pub(super) async fn read_all(&mut self) -> bool {
        let accounts = self.shared.accounts.iter();
        let gets = accounts.map(|key| json!({"get": {"key": key}}));
        let body = json!({"then": gets.collect::<Vec<_>>()});
        let start = self.shared.now();
        let Ok(response) = self.transact(&body, None).await else {
            return false;
        };
        let results = response["results"].as_array().into_iter().flatten();
        let balance = |result: &Value| Balance::parse(revision(result), result["value"].as_str()?);
        let balances: Option<Vec<Balance>> = results.map(balance).collect();
        match balances {
            Some(balances) if balances.len() == self.shared.accounts.len() => {
                let accounts = self.shared.accounts.iter().cloned();
                let snapshot = accounts.zip(balances).collect();
                self.record_read(start, snapshot);
            }
            _ => self.history.unexpected.push(format!(
                "unexpected response to reading all accounts: {response}"
            )),
        }
        true
    }

    /// Takes a consistent export and checks the total of all balances.
    async fn export(&mut self) {
        let path = format!("/v1/export?timeout_ms={ROUTER_TIMEOUT_MS}");
        let request = self.request(Method::GET, &path);
        let Some(response) = self.send(request).await else {
            return;
        };
        match response.status {
            200 => {}
            429 | 503 => return,
            _ => return self.record_unexpected(&path, &response),
        }
        let text = String::from_utf8_lossy(&response.body);
        let amount = |line: &str| {
            let row: Value = serde_json::from_str(line).ok()?;
            let key = row["key"].as_str()?;
            let is_account = self.shared.accounts.iter().any(|account| account == key);
            let balance = Balance::parse(Some(0), row["value"].as_str()?)?;
            is_account.then_some(balance.amount)
        };
        let total: u64 = text.lines().filter_map(amount).sum();
        let expected = OPENING_AMOUNT * self.shared.accounts.len() as u64;
        if total != expected {
            let message = format!("export total is {total} instead of {expected}: {text}");
            self.history.unexpected.push(message);
        }
    }

    /// Transfers a random amount between two accounts, unless either has changed since it was read.
    /// Half of the transfers have an idempotency key and are retried through the next router while
    /// their outcome is unknown.
    async fn transfer(&mut self) {
        let accounts = self.shared.accounts.len();
        let from = self.rng.random_range(0..accounts);
        let to = (from + self.rng.random_range(1..accounts)) % accounts;
        let (Some(payer), Some(payee)) = (self.read(from).await, self.read(to).await) else {
            return;
        };
        let amount = self.rng.random_range(1..=MAX_AMOUNT);
        let Some(remaining) = payer.amount.checked_sub(amount) else {
            return;
        };
        self.sequence += 1;
        let id = format!("{}.{}", self.number, self.sequence);
        let leg = |account: usize, balance: &Balance| TransferLeg {
            account: self.shared.accounts[account].clone(),
            expected_revision: balance.revision,
        };
        let legs = [leg(from, &payer), leg(to, &payee)];
        let body = transfer_body(&id, &legs, [remaining, payee.amount + amount]);
        let idempotent = self.rng.random_bool(0.5);
        let idempotency_key = idempotent.then(|| format!("{:x}-{id}", self.shared.run_id));
        let mut outcome = self.attempt(&body, idempotency_key.as_deref()).await;
        for _ in 0..MAX_RETRIES {
            if idempotency_key.is_none() || outcome != TransferOutcome::Unknown {
                break;
            }
            let retry_outcome = self.attempt(&body, idempotency_key.as_deref()).await;
            // A rejected retry does not reveal the outcome of the earlier attempt.
            if retry_outcome != TransferOutcome::Rejected {
                outcome = retry_outcome;
            }
        }
        let is_applied = matches!(outcome, TransferOutcome::Applied(_));
        let transfers = &self.shared.transfers;
        transfers.fetch_add(usize::from(is_applied), Ordering::Relaxed);
        self.history.transfers.push(Transfer {
            id,
            legs,
            end: self.shared.now(),
            outcome,
        });
    }

    async fn attempt(&mut self, body: &Value, idempotency_key: Option<&str>) -> TransferOutcome {
        match self.transact(body, idempotency_key).await {
            Ok(response) if response["succeeded"] == true => {
                let results = &response["results"];
                TransferOutcome::Applied([revision(&results[0]), revision(&results[1])])
            }
            Ok(_) => TransferOutcome::ConditionFailed,
            Err(outcome) => outcome,
        }
    }

    /// Runs a transaction. Returns the response body, or the outcome if the request failed.
    async fn transact(
        &mut self,
        body: &Value,
        idempotency_key: Option<&str>,
    ) -> Result<Value, TransferOutcome> {
        let path = format!("/v1/txn?timeout_ms={ROUTER_TIMEOUT_MS}");
        let mut request = self.request(Method::POST, &path).body(body.to_string());
        if let Some(idempotency_key) = idempotency_key {
            request = request.header("idempotency-key", idempotency_key);
        }
        let Some(response) = self.send(request).await else {
            return Err(TransferOutcome::Unknown);
        };
        match (response.status, serde_json::from_slice(&response.body)) {
            (200, Ok(response)) => Ok(response),
            (429 | 503 | 507, _) => Err(TransferOutcome::Rejected),
            (504, _) => Err(TransferOutcome::Unknown),
            _ => {
                self.record_unexpected(&path, &response);
                Err(TransferOutcome::Unknown)
            }
        }
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.routers[self.router]
            .request(method, path)
            .timeout(CLIENT_TIMEOUT)
    }

    /// Sends a request. Returns `None` if there is no response. In that case, or if the status is
    /// 429 or higher, switches to the next router.
    async fn send(&mut self, request: RequestBuilder) -> Option<HttpResponse> {
        let response = self.routers[self.router].send(request).await.ok();
        if response
            .as_ref()
            .is_none_or(|response| response.status >= 429)
        {
            self.router = (self.router + 1) % self.routers.len();
            tokio::time::sleep(ERROR_BACKOFF).await;
        }
        response
    }

    fn record_read(&mut self, start: Micros, balances: Vec<(String, Balance)>) {
        let end = self.shared.now();
        self.history.reads.push(BalanceRead {
            start,
            end,
            balances,
        });
    }

    /// Records a response that no injected fault can explain.
    fn record_unexpected(&mut self, request: &str, response: &HttpResponse) {
        let body = String::from_utf8_lossy(&response.body);
        let message = format!("{request}: {}: {body}", response.status);
        self.history.unexpected.push(message);
    }
}

/// Builds the transaction that sets both accounts to `amounts` if their revisions are unchanged.
fn transfer_body(id: &str, legs: &[TransferLeg; 2], amounts: [u64; 2]) -> Value {
    let conditions = legs.iter().map(
        |leg| json!({"key": leg.account, "revision_equals": leg.expected_revision.to_string()}),
    );
    let puts = legs.iter().zip(amounts).map(
        |(leg, amount)| json!({"put": {"key": leg.account, "value": format!("{amount} {id}")}}),
    );
    json!({"if": conditions.collect::<Vec<_>>(), "then": puts.collect::<Vec<_>>()})
}

fn revision(result: &Value) -> Option<u64> {
    result["revision"].as_str()?.parse().ok()
}
