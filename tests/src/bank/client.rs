//! One client of the bank.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::Shared;
use super::checker::{Balance, Leg, OPENING, OPENING_AMOUNT, Outcome, Reading, Statement, Transfer};
use crate::history::Micros;
use crate::{Answer, Client};

/// How long a router may try.
const DEADLINE_MS: u64 = 3_000;

/// How long a client waits for its answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// After an answer that was not what was asked for.
const PAUSE: Duration = Duration::from_millis(20);

/// How often a transfer of unknown outcome is repeated under its name.
const REPETITIONS: usize = 4;

/// The largest transfer.
const LARGEST: u64 = 10;

pub(super) struct Teller {
    shared: Arc<Shared>,
    number: usize,
    random: StdRng,
    routers: Vec<Client>,
    /// The router that it talks to now.
    router: usize,
    named: u64,
    statement: Statement,
}

impl Teller {
    pub(super) fn new(shared: Arc<Shared>, number: usize, seed: u64) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed ^ 0xba4c ^ ((number as u64) << 32)),
            routers: shared.routers.iter().cloned().map(Client::new).collect(),
            router: number % shared.routers.len(),
            shared,
            number,
            named: 0,
            statement: Statement::default(),
        }
    }

    /// Gives every account what it begins with; whether that is known to be done.
    pub(super) async fn open(&mut self) -> bool {
        let value = format!("{OPENING_AMOUNT} {OPENING}");
        let accounts = self.shared.accounts.iter();
        let puts = accounts.map(|key| json!({"put": {"key": key, "value": value}}));
        let body = json!({"then": puts.collect::<Vec<_>>()});
        let name = format!("{:x}-{OPENING}", self.shared.name);
        self.transact(&body, Some(&name)).await.is_ok()
    }

    /// Moves money and looks after it until the bank closes.
    pub(super) async fn work(mut self) -> Statement {
        while !self.shared.stop.load(Ordering::Relaxed) {
            match self.random.random_range(0..10) {
                0..6 => self.transfer().await,
                6..9 => {
                    for account in 0..self.shared.accounts.len() {
                        self.read(account).await;
                    }
                }
                _ => {
                    self.read_all().await;
                    // Writes wait for each: one client does for all.
                    if self.number == 0 {
                        self.export().await;
                    }
                }
            }
        }
        self.end()
    }

    /// What it has done and was told.
    pub(super) fn end(self) -> Statement {
        self.statement
    }

    /// Reads an account; none if it was not answered.
    pub(super) async fn read(&mut self, account: usize) -> Option<Balance> {
        let key = self.shared.accounts[account].clone();
        let path = format!("/v1/kv/{key}?timeout_ms={DEADLINE_MS}");
        let (request, start) = (self.request(Method::GET, &path), self.shared.now());
        let answer = self.send(request).await?;
        if matches!(answer.status, 429 | 503 | 504) {
            return None;
        }
        let found = (answer.status == 200)
            .then(|| Balance::of(answer.revision, &String::from_utf8_lossy(&answer.body)))
            .flatten();
        match &found {
            Some(balance) => self.note(start, vec![(key, balance.clone())]),
            None => self.unexpected(&path, &answer),
        }
        found
    }

    /// Reads all accounts by one transaction; whether it was answered.
    pub(super) async fn read_all(&mut self) -> bool {
        let accounts = self.shared.accounts.iter();
        let gets = accounts.map(|key| json!({"get": {"key": key}}));
        let body = json!({"then": gets.collect::<Vec<_>>()});
        let start = self.shared.now();
        let Ok(told) = self.transact(&body, None).await else {
            return false;
        };
        let results = told["results"].as_array().into_iter().flatten();
        let balance = |result: &Value| Balance::of(revision(result), result["value"].as_str()?);
        let balances: Option<Vec<Balance>> = results.map(balance).collect();
        match balances {
            Some(balances) if balances.len() == self.shared.accounts.len() => {
                let accounts = self.shared.accounts.iter().cloned();
                let found = accounts.zip(balances).collect();
                self.note(start, found);
            }
            _ => self.statement.unexpected.push(format!("reading all: {told}")),
        }
        true
    }

    /// Takes an export of one moment: all money is in it.
    async fn export(&mut self) {
        let path = format!("/v1/export?timeout_ms={DEADLINE_MS}");
        let request = self.request(Method::GET, &path);
        let Some(answer) = self.send(request).await else {
            return;
        };
        match answer.status {
            200 => {}
            429 | 503 => return,
            _ => return self.unexpected(&path, &answer),
        }
        let text = String::from_utf8_lossy(&answer.body);
        let amount = |line: &str| {
            let row: Value = serde_json::from_str(line).ok()?;
            let key = row["key"].as_str()?;
            let is_account = self.shared.accounts.iter().any(|account| account == key);
            let balance = Balance::of(Some(0), row["value"].as_str()?)?;
            is_account.then_some(balance.amount)
        };
        let found: u64 = text.lines().filter_map(amount).sum();
        let there_is = OPENING_AMOUNT * self.shared.accounts.len() as u64;
        if found != there_is {
            let missing = format!("an export has {found} of {there_is}: {text}");
            self.statement.unexpected.push(missing);
        }
    }

    /// Moves some money from one account to another, unless either changes meanwhile. Half of the transfers have a name, under which they
    /// are repeated through the other router while their outcome is unknown.
    async fn transfer(&mut self) {
        let accounts = self.shared.accounts.len();
        let from = self.random.random_range(0..accounts);
        let to = (from + self.random.random_range(1..accounts)) % accounts;
        let (Some(payer), Some(payee)) = (self.read(from).await, self.read(to).await) else {
            return;
        };
        let amount = self.random.random_range(1..=LARGEST);
        let Some(rest) = payer.amount.checked_sub(amount) else {
            return;
        };
        self.named += 1;
        let id = format!("{}.{}", self.number, self.named);
        let leg = |account: usize, found: &Balance| Leg {
            account: self.shared.accounts[account].clone(),
            after: found.revision,
        };
        let legs = [leg(from, &payer), leg(to, &payee)];
        let body = body(&id, &legs, [rest, payee.amount + amount]);
        let is_named = self.random.random_bool(0.5);
        let name = is_named.then(|| format!("{:x}-{id}", self.shared.name));
        let mut outcome = self.attempt(&body, name.as_deref()).await;
        for _ in 0..REPETITIONS {
            if name.is_none() || outcome != Outcome::Maybe {
                break;
            }
            let again = self.attempt(&body, name.as_deref()).await;
            // That a repetition was refused says nothing about the one before.
            if again != Outcome::Refused {
                outcome = again;
            }
        }
        let is_done = matches!(outcome, Outcome::Done(_));
        let transfers = &self.shared.transfers;
        transfers.fetch_add(usize::from(is_done), Ordering::Relaxed);
        self.statement.transfers.push(Transfer {
            id,
            legs,
            end: self.shared.now(),
            outcome,
        });
    }

    async fn attempt(&mut self, body: &Value, name: Option<&str>) -> Outcome {
        match self.transact(body, name).await {
            Ok(told) if told["succeeded"] == true => {
                let results = &told["results"];
                Outcome::Done([revision(&results[0]), revision(&results[1])])
            }
            Ok(_) => Outcome::Failed,
            Err(outcome) => outcome,
        }
    }

    /// The answer to a transaction, or what became of one that has none.
    async fn transact(&mut self, body: &Value, name: Option<&str>) -> Result<Value, Outcome> {
        let path = format!("/v1/txn?timeout_ms={DEADLINE_MS}");
        let mut request = self.request(Method::POST, &path).body(body.to_string());
        if let Some(name) = name {
            request = request.header("idempotency-key", name);
        }
        let Some(answer) = self.send(request).await else {
            return Err(Outcome::Maybe);
        };
        match (answer.status, serde_json::from_slice(&answer.body)) {
            (200, Ok(told)) => Ok(told),
            (429 | 503 | 507, _) => Err(Outcome::Refused),
            (504, _) => Err(Outcome::Maybe),
            _ => {
                self.unexpected(&path, &answer);
                Err(Outcome::Maybe)
            }
        }
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.routers[self.router].request(method, path).timeout(PATIENCE)
    }

    /// Sends a request; none if no answer came. The next one goes to the other router then, and also if this one could not help.
    async fn send(&mut self, request: RequestBuilder) -> Option<Answer> {
        let answer = self.routers[self.router].send(request).await.ok();
        if answer.as_ref().is_none_or(|answer| answer.status >= 429) {
            self.router = (self.router + 1) % self.routers.len();
            tokio::time::sleep(PAUSE).await;
        }
        answer
    }

    fn note(&mut self, start: Micros, found: Vec<(String, Balance)>) {
        let end = self.shared.now();
        self.statement.readings.push(Reading { start, end, found });
    }

    /// Nothing that a fault may do leads to such an answer.
    fn unexpected(&mut self, what: &str, answer: &Answer) {
        let body = String::from_utf8_lossy(&answer.body);
        let unexpected = format!("{what}: {}: {body}", answer.status);
        self.statement.unexpected.push(unexpected);
    }
}

/// A transfer that gives two accounts these amounts.
fn body(id: &str, legs: &[Leg; 2], amounts: [u64; 2]) -> Value {
    let held = legs
        .iter()
        .map(|leg| json!({"key": leg.account, "revision_equals": leg.after.to_string()}));
    let puts = legs
        .iter()
        .zip(amounts)
        .map(|(leg, amount)| json!({"put": {"key": leg.account, "value": format!("{amount} {id}")}}));
    json!({"if": held.collect::<Vec<_>>(), "then": puts.collect::<Vec<_>>()})
}

fn revision(result: &Value) -> Option<u64> {
    result["revision"].as_str()?.parse().ok()
}
