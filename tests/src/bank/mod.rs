//! Money in accounts all over the key space, and clients that move it by transactions and look whether all of it is there.
//!
//! A transfer depends on the revisions of both accounts and leaves its name in both. So what clients were told decides whether every
//! transaction was seen whole or not at all, by everybody, from one moment on: see [`Statement::violations`].

mod checker;
mod client;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
pub use checker::Statement;
use client::Teller;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::history::Micros;
use crate::workload::{LETTERS, account};

/// Accounts under each letter: some transfers stay within a range.
const PER_LETTER: usize = 2;

/// How long it may take to open.
const OPEN: Duration = Duration::from_secs(30);

/// With every fault over, an account is read within this: what a dead router has left locked is free by then.
const READABLE: Duration = Duration::from_secs(5);

/// The same for all accounts at one moment, which may find one such lock after the other.
const ALL_READABLE: Duration = Duration::from_secs(15);

/// What every client shares.
struct Shared {
    stop: AtomicBool,
    /// Transfers that were acknowledged.
    transfers: AtomicUsize,
    begun: Instant,
    /// Of this bank, so that a cluster that has seen another takes no transfer for a repetition.
    name: u64,
    routers: Vec<String>,
    /// The keys of the accounts, ascending.
    accounts: Vec<String>,
}

impl Shared {
    fn now(&self) -> Micros {
        self.begun.elapsed().as_micros() as Micros
    }
}

/// A bank whose clients are at work.
pub struct Bank {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Statement>>,
}

impl Bank {
    /// Gives every account the same, and starts so many clients of the routers at these addresses. The seed chooses what they do.
    ///
    /// # Errors
    /// The accounts could not be written within half a minute.
    pub async fn open(routers: Vec<String>, clients: usize, seed: u64) -> anyhow::Result<Self> {
        let accounts = LETTERS
            .into_iter()
            .flat_map(|letter| (0..PER_LETTER).map(move |number| account(letter, number)));
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            transfers: AtomicUsize::new(0),
            begun: Instant::now(),
            name: rand::random(),
            routers,
            accounts: accounts.collect(),
        });
        let mut founder = Teller::new(shared.clone(), clients, seed);
        in_time("the bank is open", OPEN, async || founder.open().await).await?;
        let work = |client: usize| tokio::spawn(Teller::new(shared.clone(), client, seed).work());
        Ok(Self {
            clients: (0..clients).map(work).collect(),
            shared,
        })
    }

    /// Waits for so many more transfers.
    ///
    /// # Errors
    /// They were not acknowledged in this time.
    pub async fn progress(&self, transfers: usize, within: Duration) -> anyhow::Result<()> {
        let done = || self.shared.transfers.load(Ordering::Relaxed);
        let (wanted, begun) = (done() + transfers, Instant::now());
        while done() < wanted {
            ensure!(
                begun.elapsed() < within,
                "no {transfers} transfers within {within:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Ends the clients, and reads every account: each by itself, then all at one moment.
    ///
    /// # Errors
    /// A client broke, or an account can't be read although every fault is over.
    pub async fn close(self) -> anyhow::Result<Statement> {
        let Self { shared, clients } = self;
        shared.stop.store(true, Ordering::Relaxed);
        let mut auditor = Teller::new(shared.clone(), clients.len(), 0);
        let mut statement = Statement::default();
        for client in clients {
            statement.merge(client.await?);
        }
        for (account, key) in shared.accounts.iter().enumerate() {
            let what = format!("{key} is read, with every fault over");
            in_time(&what, READABLE, async || auditor.read(account).await.is_some()).await?;
        }
        let what = "all accounts are read at one moment, with every fault over";
        in_time(what, ALL_READABLE, async || auditor.read_all().await).await?;
        statement.merge(auditor.end());
        Ok(statement)
    }
}

/// Tries until it is done.
async fn in_time(what: &str, within: Duration, mut attempt: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let is_done = attempt().await;
        ensure!(begun.elapsed() < within, "not within {within:?}: {what}");
        if is_done {
            return Ok(());
        }
    }
}
