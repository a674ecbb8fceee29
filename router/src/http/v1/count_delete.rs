//! Many keys without their values: counting them (`GET /v1/kv?count=true`) and removing them (`DELETE /v1/kv`).
//!
//! Both walk the keys a page at a time and hold one page in memory. The answer is a number and, when the time was over
//! first, a cursor to go on from; or a stream that tells how far it is after each page. Removing is not atomic: each key of
//! a page is removed by itself, and one that is written meanwhile may stay or go. So it may fail in part, and what was removed
//! is told whatever came after: errors promise that nothing was applied.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Condition, Mutation, Row, WriteOutcome};
use holdfast_common::security::acl::Action;
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use tokio::sync::OwnedSemaphorePermit;

use super::listing::NDJSON;
use crate::dispatch::retry;
use crate::dispatch::sender::Failed;
use crate::http::authorization::Leave;
use crate::http::codec::request_id::RequestId;
use crate::http::problem::{Code, Problem};
use crate::http::transport::body::Body;
use crate::http::{Exchange, Front};
use crate::kv::point::Write;
use crate::kv::scan::{Plan, Walk};
use crate::metrics::{Op, Rejection};

/// Removals of one request that are under way at a time.
const CONCURRENCY: usize = 128;

/// What is done with the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Count,
    Delete,
}

impl Task {
    /// What the number is called.
    fn member(self) -> &'static str {
        match self {
            Self::Count => "count",
            Self::Delete => "deleted",
        }
    }
}

/// Keys being counted or removed.
pub(crate) struct Tally {
    leave: Leave,
    front: Arc<Front>,
    task: Task,
    walk: Walk,
    done: u64,
    /// How many the client has been told of.
    told: u64,
    /// For all of an answer, and for each page of a stream.
    timeout: Duration,
    id: RequestId,
    _permit: OwnedSemaphorePermit,
}

impl Tally {
    /// Begins, if there is a place for it.
    pub(crate) fn begin(
        exchange: &Exchange<'_>,
        task: Task,
        plan: Plan,
        timeout: Duration,
    ) -> Result<Self, Problem> {
        let action = match task {
            Task::Count => Action::Read,
            Task::Delete => Action::Write,
        };
        exchange.permit_span(action, plan.span.as_ref())?;
        let front = exchange.front;
        let permit = front.scans.clone().try_acquire_owned().map_err(|_| {
            front.metrics.rejected(Rejection::Scans);
            Problem::new(Code::Overloaded, "too many scans are running")
        })?;
        Ok(Self {
            leave: Leave::of(exchange),
            front: front.clone(),
            task,
            walk: Walk::new(Plan {
                keys_only: true,
                ..plan
            }),
            done: 0,
            told: 0,
            timeout,
            id: exchange.id.clone(),
            _permit: permit,
        })
    }

    /// Answers when all is done or the time is over, whichever comes first.
    pub(crate) async fn bounded(mut self) -> Result<Response<Body>, Problem> {
        let deadline = clock::now() + self.timeout;
        loop {
            match self.advance(deadline).await {
                Ok(()) if self.walk.is_over() || clock::now() >= deadline => break,
                Ok(()) => {}
                // What was done is told, and where to go on.
                Err(problem)
                    if self.done > 0 && (self.task == Task::Delete || is_late(&problem, deadline)) =>
                {
                    break;
                }
                Err(problem) => return Err(problem),
            }
        }
        Ok(typed(Body::full(self.count(true)), "application/json"))
    }

    /// Answers with a line after each page. The first is read before the answer begins, so that what fails at once fails
    /// with a status.
    pub(crate) async fn streamed(mut self) -> Result<Response<Body>, Problem> {
        let first = match self.advance(clock::now() + self.timeout).await {
            Err(problem) if self.done == 0 => return Err(problem),
            advanced => advanced,
        };
        let lines = stream::unfold((Some(self), Some(first)), |(tally, first)| async move {
            let mut tally = tally?;
            let advanced = match first {
                Some(advanced) => advanced,
                None => tally.advance(clock::now() + tally.timeout).await,
            };
            let (lines, is_last) = tally.tell(advanced);
            tally.front.metrics.response_bytes(Op::Scan, lines.len());
            Some((lines, ((!is_last).then_some(tally), None)))
        });
        Ok(typed(Body::stream(lines), NDJSON))
    }

    /// What is told after a page, and whether it is the last. Before an error comes what was done until then.
    fn tell(&mut self, advanced: Result<(), Problem>) -> (Bytes, bool) {
        let has_news = self.done > self.told;
        self.told = self.done;
        let Err(problem) = advanced else {
            let is_last = self.walk.is_over();
            return (self.count(is_last).into(), is_last);
        };
        self.front.metrics.broke_off(Op::Scan, problem.code.status());
        let mut lines = Vec::new();
        if has_news {
            lines.extend_from_slice(self.count(false).as_bytes());
        }
        lines.extend_from_slice(b"{\"error\":");
        lines.extend_from_slice(&problem.to_json(&self.id));
        lines.extend_from_slice(b"}\n");
        (lines.into(), true)
    }

    /// One page further, if the request still may.
    async fn advance(&mut self, deadline: Instant) -> Result<(), Problem> {
        self.leave.holds()?;
        Ok(self.step(deadline).await?)
    }

    /// Reads a page, and removes its keys if that is the task.
    async fn step(&mut self, deadline: Instant) -> Result<(), Failed> {
        let front = self.front.clone();
        let before = self.walk.clone();
        let rows = self
            .walk
            .next_page(&front.sender, MAX_SCAN_PAGE_BYTES, deadline)
            .await?;
        match self.task {
            Task::Count => self.done += rows.len() as u64,
            Task::Delete => {
                if let Err(failed) = self.remove(rows, deadline).await {
                    self.walk = before;
                    return Err(failed);
                }
            }
        }
        Ok(())
    }

    async fn remove(&mut self, rows: Vec<Row>, deadline: Instant) -> Result<(), Failed> {
        let front = self.front.clone();
        let removals = rows.into_iter().map(|row| {
            let sender = &front.sender;
            async move {
                let mut write = Write::new(sender, row.key, Condition::None, Mutation::Delete);
                sender.send(&mut write, deadline).await
            }
        });
        let mut removals = stream::iter(removals).buffer_unordered(CONCURRENCY);
        let mut failure: Option<Failed> = None;
        while let Some(removed) = removals.next().await {
            match removed {
                Ok(outcome) => self.done += u64::from(matches!(outcome, WriteOutcome::Deleted(_))),
                // Any other failure would say of all that nothing was applied.
                Err(failed) if failed.code == retry::Code::OutcomeUnknown => failure = Some(failed),
                Err(failed) => failure = failure.or(Some(failed)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// The number; and at the end, where to go on.
    fn count(&self, is_last: bool) -> String {
        let (member, done) = (self.task.member(), self.done);
        if !is_last {
            return format!("{{\"{member}\":{done}}}\n");
        }
        // A cursor's alphabet needs no escapes.
        let cursor = self
            .walk
            .cursor()
            .map(|cursor| format!("\"{}\"", cursor.encode()));
        let cursor = cursor.unwrap_or_else(|| "null".to_owned());
        format!("{{\"{member}\":{done},\"next_cursor\":{cursor}}}\n")
    }
}

/// Whether it failed because the time was over, and nothing else is wrong.
fn is_late(problem: &Problem, deadline: Instant) -> bool {
    problem.code == Code::Unavailable && clock::now() >= deadline
}

fn typed(body: Body, kind: &'static str) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
