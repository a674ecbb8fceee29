//! A client that watches what others write. It loses its connection now and then, on purpose, and comes back with the last id that it was
//! told, maybe at another router; once it is told that something is forgotten, it begins anew. All of it is recorded.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::keys::is_of_another_round;
use super::recorder::{DEADLINE_MS, PATIENCE};
use super::{Recorded, Shared};
use crate::Client;
use crate::history::Micros;
use crate::history::watches::{Change, Connection, Known, News, Watch};
use crate::watch::{Block, Watching};

/// How long a connection lasts, milliseconds, unless it breaks by itself before.
const CONNECTED_MS: Range<u64> = 50..6_000;

/// How long it stays away after that.
const AWAY_MS: Range<u64> = 0..500;

/// A watcher at work.
pub(super) struct Watcher {
    record: Arc<Mutex<Record>>,
    span: Span,
    _task: AbortOnDropHandle<()>,
}

/// From the first key to the one behind the last.
type Span = (&'static str, &'static str);

/// What a watcher has been told until now.
#[derive(Default)]
struct Record {
    /// Watches that can't go on.
    over: Vec<Watch>,
    /// The one that does.
    present: Option<Watch>,
    /// Answers that no fault explains.
    unexpected: Vec<String>,
}

impl Watcher {
    /// Starts one.
    pub(super) fn start(shared: Arc<Shared>, span: Span, seed: u64) -> Self {
        let record = Arc::<Mutex<Record>>::default();
        let (from, to) = span;
        let ear = Ear {
            routers: shared.routers.iter().cloned().map(Client::new).collect(),
            shared,
            span,
            query: format!("start={from}&end={to}&timeout_ms={DEADLINE_MS}"),
            random: StdRng::seed_from_u64(seed),
            id: None,
            record: record.clone(),
        };
        Self {
            record,
            span,
            _task: AbortOnDropHandle::new(tokio::spawn(ear.listen())),
        }
    }

    /// Whether it has been told everything that the other clients know of.
    pub(super) fn has_been_told(&self, known: &Known) -> bool {
        let record = self.record.lock();
        let present = record.present.as_ref();
        present.is_some_and(|watch| known.check(watch, true).is_empty())
    }

    /// Ends it; nothing more is to come.
    pub(super) fn end(self) -> Recorded {
        let record = std::mem::take(&mut *self.record.lock());
        let mut last = record.present.unwrap_or_else(|| watch(self.span, 0));
        last.is_whole = true;
        let mut recorded = Recorded {
            unexpected: record.unexpected,
            ..Recorded::default()
        };
        recorded.history.watches = record.over;
        recorded.history.watches.push(last);
        recorded
    }
}

fn watch((from, to): Span, began: Micros) -> Watch {
    Watch {
        from: from.to_owned(),
        to: to.to_owned(),
        began,
        ..Watch::default()
    }
}

/// What a watcher's task has.
struct Ear {
    shared: Arc<Shared>,
    routers: Vec<Client>,
    span: Span,
    query: String,
    random: StdRng,
    /// The last id; none if nothing can go on from what was told.
    id: Option<String>,
    record: Arc<Mutex<Record>>,
}

impl Ear {
    /// Listens until it is ended.
    async fn listen(mut self) {
        loop {
            if let Some(answer) = self.connect().await {
                let lasts = Duration::from_millis(self.random.random_range(CONNECTED_MS));
                // Whichever comes first: the answer's end, or the connection's.
                let _ = timeout_at(Instant::now() + lasts, self.hear(answer)).await;
            }
            sleep(Duration::from_millis(self.random.random_range(AWAY_MS))).await;
        }
    }

    /// Begins, or comes back.
    async fn connect(&mut self) -> Option<Watching> {
        let router = self.routers.choose(&mut self.random)?;
        let answer = timeout(PATIENCE, router.watch(&self.query, self.id.as_deref())).await;
        match answer.ok()?.ok()? {
            Ok(watching) => {
                let mut record = self.record.lock();
                if self.id.is_none() {
                    record.end();
                }
                let began = || watch(self.span, self.shared.now());
                let present = record.present.get_or_insert_with(began);
                present.connections.push(Connection::default());
                Some(watching)
            }
            Err(refusal) => {
                self.refused(refusal.status, &String::from_utf8_lossy(&refusal.body));
                None
            }
        }
    }

    /// Takes what comes over a connection.
    async fn hear(&mut self, mut answer: Watching) {
        while let Ok(Some(block)) = answer.next().await {
            if let Err(error) = self.take(&block) {
                let what = format!("watching {}: {error:#}: {block:?}", self.query);
                return self.record.lock().unexpected.push(what);
            }
        }
    }

    fn take(&mut self, block: &Block) -> anyhow::Result<()> {
        if block.event == "end" {
            let problem: Value = serde_json::from_str(&block.data)?;
            let status = problem["status"].as_u64().context("no status")?;
            self.refused(u16::try_from(status)?, &block.data);
            return Ok(());
        }
        let change = change(block, self.shared.now())?;
        let round = self.shared.round;
        let change = change.filter(|change| !is_of_another_round(&change.key, round));
        let mut record = self.record.lock();
        let present = record.present.as_mut();
        let connection = present.and_then(|watch| watch.connections.last_mut());
        let connection = connection.context("it was not connected")?;
        connection.changes.extend(change);
        if block.id.is_some() {
            connection.settled = connection.changes.len();
            self.id.clone_from(&block.id);
        }
        Ok(())
    }

    /// The watch does not begin, or not go on.
    fn refused(&mut self, status: u16, problem: &str) {
        let mut record = self.record.lock();
        match status {
            410 if self.id.is_some() => {
                self.id = None;
                record.end();
            }
            429 | 503 | 504 => {}
            _ => record
                .unexpected
                .push(format!("watching {}: {problem}", self.query)),
        }
    }
}

impl Record {
    /// The present watch can't go on.
    fn end(&mut self) {
        self.over.extend(self.present.take());
    }
}

/// The change that a block tells, if it tells one.
fn change(block: &Block, at: Micros) -> anyhow::Result<Option<Change>> {
    if block.event.is_empty() {
        return Ok(None);
    }
    let row: Value = serde_json::from_str(&block.data)?;
    let text = |name: &str| {
        let text = row[name].as_str().map(str::to_owned);
        text.with_context(|| format!("no {name}"))
    };
    let news = match &*block.event {
        "put" => News::Put(text("value")?),
        "delete" => News::Deleted,
        "expire" => News::Expired,
        _ => bail!("an unknown event"),
    };
    Ok(Some(Change {
        at,
        key: text("key")?,
        revision: text("revision")?.parse()?,
        news,
    }))
}
