//! A cut, read in the order of its keys: a page at a time, of which the next is on its way meanwhile.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{CutDecision, CutPage, CutScan};
use holdfast_common::proto::kv::{Action, Row};
use holdfast_common::proto::txn::{Holder, Left, TxnId};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Lane};
use holdfast_common::types::key::Span;
use serde::de::DeserializeOwned;

use super::coverage::Flaw;
use super::resolved_locks::settle;
use super::{Cut, Error, told};
use crate::dispatch::retry::Failure;
use crate::routing::directory::{Host, beyond};

/// Least time until a store is asked again that could not be reached.
const PAUSE: Duration = Duration::from_millis(50);

/// Bytes of what transactions had left to do that are remembered. With more all of it is forgotten, and asked for anew.
const MAX_REMEMBERED_BYTES: usize = 16 << 20;

/// See the module.
pub(crate) struct Reading {
    cut: Cut,
    /// What is not read yet.
    rest: Option<Span>,
    /// Of a page.
    max_bytes: u32,
    /// For a page.
    timeout: Duration,
    /// The next page.
    ahead: Option<Asked>,
    /// What transactions had left to do that had committed; nothing if they had not.
    decided: HashMap<TxnId, Vec<Action>>,
    remembered_bytes: usize,
}

/// A page that was asked for.
struct Asked {
    span: Span,
    question: Question,
    answer: Call,
}

/// What one store is asked, as often as it takes: of a cut it always says the same.
struct Question {
    host: Host,
    lane: Lane,
    method: u16,
    body: Bytes,
}

impl Reading {
    /// Reads this part of a cut, pages of about `max_bytes` at a time, for each of which there is `timeout`.
    pub(crate) fn new(cut: Cut, span: Span, max_bytes: usize, timeout: Duration) -> Self {
        Self {
            cut,
            rest: Some(span),
            max_bytes: u32::try_from(max_bytes).unwrap_or(u32::MAX),
            timeout,
            ahead: None,
            decided: HashMap::new(),
            remembered_bytes: 0,
        }
    }

    /// The next rows, at least one; none at the end.
    ///
    /// # Errors
    /// A store has lost the cut, or could not be reached in time. There is no more to be read then.
    pub(crate) async fn next_page(&mut self) -> Result<Vec<Row>, Error> {
        while let Some(rest) = self.rest.take() {
            let asked = match self.ahead.take() {
                Some(asked) => asked,
                None => self.ask_for(&rest)?,
            };
            let deadline = clock::now() + self.timeout;
            let page: CutPage = asked.question.answered(asked.answer, deadline).await?;
            let Some(read) = read_by(&asked.span, &page) else {
                let store = asked.question.host.id;
                tracing::error!(%store, "a store's page contradicts the request");
                let failure = Failure::Nonsense;
                return Err(Error::Failed { store, failure });
            };
            self.rest = beyond(&rest, &read, false);
            if let Some(rest) = &self.rest {
                self.ahead = Some(self.ask_for(rest)?);
            }
            let rows = self.settled(page, deadline).await?;
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        Ok(Vec::new())
    }

    /// Asks for what the store at the near end has of the rest.
    fn ask_for(&self, rest: &Span) -> Result<Asked, Error> {
        let part = self.cut.part_at(rest.start())?;
        let span = rest.intersection(&part.span);
        let span = span.ok_or_else(|| Flaw::Gap(rest.start().clone()))?;
        let request = CutScan {
            cut: self.cut.id(),
            span: span.clone(),
            max_bytes: self.max_bytes,
        };
        let question = Question {
            host: part.holder.clone(),
            lane: Lane::Bulk,
            method: method::CUT_SCAN,
            body: proto::encode(&request),
        };
        let answer = question.ask(clock::now() + self.timeout);
        Ok(Asked {
            span,
            question,
            answer,
        })
    }

    /// The rows of a page, with what transactions had made of those that they had locked.
    async fn settled(&mut self, page: CutPage, deadline: Instant) -> Result<Vec<Row>, Error> {
        let mut left = Vec::new();
        for holder in &page.locked {
            let actions = self.left_by(holder, deadline).await?;
            left.extend(actions.iter().find(|action| action.key == holder.key).cloned());
        }
        Ok(settle(page.rows, left, self.cut.at_ms))
    }

    /// What a transaction had left to do, if it had committed.
    async fn left_by(&mut self, holder: &Holder, deadline: Instant) -> Result<&[Action], Error> {
        if !self.decided.contains_key(&holder.txn) {
            let request = CutDecision {
                cut: self.cut.id(),
                anchor: holder.anchor.clone(),
                txn: holder.txn,
            };
            let question = Question {
                host: self.cut.part_at(holder.anchor.as_bytes())?.holder.clone(),
                lane: Lane::Fast,
                method: method::CUT_DECISION,
                body: proto::encode(&request),
            };
            let asked = question.ask(deadline);
            let left: Option<Left> = question.answered(asked, deadline).await?;
            self.remember(holder.txn, left.map_or_else(Vec::new, |left| left.actions));
        }
        let actions = self.decided.get(&holder.txn);
        Ok(actions.map(Vec::as_slice).unwrap_or_default())
    }

    fn remember(&mut self, txn: TxnId, left: Vec<Action>) {
        let bytes = size_of::<TxnId>() + proto::encoded_len(&left);
        if self.remembered_bytes + bytes > MAX_REMEMBERED_BYTES {
            self.decided.clear();
            self.remembered_bytes = 0;
        }
        self.remembered_bytes += bytes;
        self.decided.insert(txn, left);
    }
}

impl Question {
    fn ask(&self, by: Instant) -> Call {
        let peer = self.host.peer(self.lane);
        peer.call(self.method, self.body.clone(), by)
    }

    /// The answer, which is asked for anew while the store can't be reached.
    async fn answered<A: DeserializeOwned>(&self, mut asked: Call, deadline: Instant) -> Result<A, Error> {
        loop {
            let error = match told(self.host.id, asked).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let next = clock::now() + clock::jittered(PAUSE);
            if !error.is_of_the_way() || next >= deadline {
                return Err(error);
            }
            clock::sleep_until(next).await;
            asked = self.ask(deadline);
        }
    }
}

/// The part of a span that a page has told; none if it can't be a page of that span.
fn read_by(span: &Span, page: &CutPage) -> Option<Span> {
    let read = match &page.resume {
        None => span.clone(),
        Some(resume) if resume.is_empty() => return None,
        Some(resume) => Span::new(span.start().clone(), resume.clone()).ok()?,
    };
    let (rows, locked) = (&page.rows, &page.locked);
    let are_in_order = rows.is_sorted_by(|a, b| a.key < b.key) && locked.is_sorted_by(|a, b| a.key < b.key);
    let mut keys = rows
        .iter()
        .map(|row| &row.key)
        .chain(locked.iter().map(|holder| &holder.key));
    let is_possible = span.covers(&read) && are_in_order && keys.all(|key| read.contains(key.as_bytes()));
    is_possible.then_some(read)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::Record;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).expect("a span")
    }

    fn page(rows: &[&'static str], locked: &[&'static str], resume: Option<&'static str>) -> CutPage {
        let key = |name: &&'static str| Key::new(*name).expect("a key");
        let row = |name: &&'static str| Row {
            key: key(name),
            record: Record {
                revision: Revision(1),
                expires_ms: 0,
                value: Bytes::new(),
            },
        };
        let holder = |name: &&'static str| Holder {
            key: key(name),
            txn: TxnId {
                begun: Revision(1),
                router: 1,
            },
            anchor: key(name),
        };
        CutPage {
            rows: rows.iter().map(row).collect(),
            locked: locked.iter().map(holder).collect(),
            resume: resume.map(Bytes::from),
        }
    }

    #[test]
    fn a_page_tells_how_far_it_goes() {
        let asked = span("b", "m");
        let read = |page: CutPage| read_by(&asked, &page);
        assert_eq!(read(page(&["b", "c"], &["c", "d"], None)), Some(span("b", "m")));
        assert_eq!(read(page(&["b"], &["c"], Some("d"))), Some(span("b", "d")));
        assert_eq!(read(page(&[], &[], Some("m"))), Some(span("b", "m")));
    }

    #[test]
    fn a_page_that_would_repeat_skip_or_loop_is_none() {
        let asked = span("b", "m");
        for page in [
            page(&["c", "b"], &[], None),
            page(&["c", "c"], &[], None),
            page(&["a"], &[], None),
            page(&[], &["m"], None),
            page(&[], &["d", "c"], None),
            page(&["d"], &[], Some("d")),
            page(&[], &["e"], Some("d")),
            page(&[], &[], Some("b")),
            page(&[], &[], Some("n")),
            page(&[], &[], Some("")),
        ] {
            assert_eq!(read_by(&asked, &page), None, "{page:?}");
        }
    }
}
