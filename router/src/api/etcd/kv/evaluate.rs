//! Computes the branches, writes and responses of an etcd `Txn`.
//!
//! Comparisons and writes depend only on the state before the transaction. Range reads also see its
//! earlier writes, but no write depends on them, so the router serves them after the commit.
//!
//! For example, a transaction that commits at revision 10 reads these snapshots:
//! ```text
//! compare a    a before the transaction
//! put b
//! range a..z   b at 10, to include the earlier put; the rest at 9, to exclude the later delete
//! delete c     c before the transaction, to count it
//! range a..z   all keys at 10
//! ```

use std::collections::BTreeMap;
use std::mem;

use futures::{StreamExt, TryStreamExt};
use holdfast_common::env::{clock, table_limit};
use holdfast_common::proto::kv::{Action, ActionKind, Operand, Record, Row};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_ENTRY_BYTES;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_set::SpanSet;
use holdfast_grpc::etcdserverpb::response_op::Response;
use holdfast_grpc::etcdserverpb::{
    DeleteRangeResponse, PutResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use tonic::Status;

use super::key_value;
use super::reader::{Parts, Reader, concurrently};
use super::request::{Comparison, Delete, Op, Put, Transaction, single_key};
use crate::api::etcd::status;
use crate::data::txn::LockedSpans;

/// The size that a key counts for in [`Evaluation::listed_bytes`], in addition to its length.
const LISTED_KEY_BYTES: usize = 128;

/// The source of the state before a transaction.
pub(super) enum InitialState {
    /// A snapshot at this revision.
    At(Revision),
    /// The spans that the transaction has locked, each read at the revision of its lock.
    Locked(LockedSpans),
}

impl InitialState {
    /// Divides `span` into parts, each with the revision at which to read it. `None` has no keys.
    fn parts(&self, span: Option<&Span>) -> Parts {
        match (self, span) {
            (_, None) => Vec::new(),
            (Self::At(revision), Some(span)) => vec![(span.clone(), *revision)],
            (Self::Locked(locked), Some(span)) => locked.parts(span),
        }
    }
}

/// One evaluation of a transaction: it selects the branches, evaluates the writes, and responds.
pub(super) struct Evaluation {
    pub reader: Reader,
    initial: InitialState,
    /// The result of the comparisons of each executed transaction, including nested ones, in
    /// request order.
    pub succeeded: Vec<bool>,
    /// The writes, in the order in which watchers receive their events.
    pub writes: Vec<Action>,
    /// The bytes of values that the writes take from previous records, not from the request.
    pub copied_bytes: usize,
    /// The number of keys that range deletes remove.
    pub range_deleted_keys: usize,
    /// The spans of the deletes so far.
    deleted: SpanSet,
    /// A range delete adds one write for each key that it finds, and this is the size of those keys
    /// so far. Once they would fill a Raft entry, it adds one `DeleteSpan` for all its other keys
    /// instead, so that its memory use is bounded.
    listed_bytes: usize,
    /// One response per executed operation. It is `None` for a range read until [`Self::respond`].
    responses: Vec<Option<Response>>,
    /// Index of the first operation that changes a key.
    first_change: Option<usize>,
}

impl Evaluation {
    pub(super) fn new(reader: Reader, initial: InitialState) -> Self {
        Self {
            reader,
            initial,
            succeeded: Vec::new(),
            writes: Vec::new(),
            copied_bytes: 0,
            range_deleted_keys: 0,
            deleted: SpanSet::default(),
            listed_bytes: 0,
            responses: Vec::new(),
            first_change: None,
        }
    }

    /// Drops all rows of a transaction that took effect at `revision`, and keeps only its branches.
    /// [`Self::respond`] then reads the same results from the history.
    pub(super) fn without_rows(self, reader: Reader, revision: Revision) -> Self {
        // The locks kept the state from changing until the commit. So it is the state just before
        // `revision`, or at `revision` if the transaction changed nothing.
        let before = match self.initial {
            InitialState::At(before) => before,
            InitialState::Locked(_) if self.first_change.is_some() => revision.previous(),
            InitialState::Locked(_) => revision,
        };
        Self {
            succeeded: self.succeeded,
            ..Self::new(reader, InitialState::At(before))
        }
    }

    /// Sets the response of a transaction whose only operation has deleted this many keys.
    pub(super) fn set_deleted(&mut self, keys: u64) {
        let response = DeleteRangeResponse {
            deleted: keys.cast_signed(),
            ..DeleteRangeResponse::default()
        };
        self.responses = vec![Some(Response::ResponseDeleteRange(response))];
        self.first_change = (keys > 0).then_some(0);
    }

    /// Evaluates the comparisons of `txn` and of the nested transactions that run.
    pub(super) async fn select_branches(&mut self, txn: &Transaction) -> Result<(), Status> {
        let mut stack = vec![txn];
        while let Some(txn) = stack.pop() {
            let succeeded = self.compare_all(&txn.comparisons).await?;
            self.succeeded.push(succeeded);
            for op in txn.branch(succeeded).iter().rev() {
                if let Op::Txn(nested) = op {
                    stack.push(nested);
                }
            }
        }
        Ok(())
    }

    /// Returns true if all `comparisons` hold. The reads after the first false one are abandoned.
    async fn compare_all(&self, comparisons: &[Comparison]) -> Result<bool, Status> {
        let reads = Vec::from_iter(comparisons.iter().map(|it| self.compare(it)));
        let mut results = concurrently(reads);
        while let Some(holds) = results.next().await {
            if !holds? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn compare(&self, comparison: &Comparison) -> Result<bool, Status> {
        let parts = self.initial.parts(comparison.span.as_ref());
        let keys_only = !matches!(comparison.operand, Operand::Value(_));
        // A span without records counts as one absent key. Otherwise every record must pass.
        let mut holds = comparison.holds(None);
        let mut reader = self.reader.clone();
        let read = reader.for_each(parts, keys_only, |reader, row| {
            reader.charge_comparison(&row)?;
            holds = comparison.holds(Some(&row.record));
            Ok(holds)
        });
        read.await?;
        Ok(holds)
    }

    /// Returns the range reads, puts and deletes of the selected branches, in order.
    pub(super) fn ops<'a>(&self, txn: &'a Transaction) -> Vec<&'a Op> {
        let mut succeeded = self.succeeded.iter();
        let mut branch = |txn: &'a Transaction| txn.branch(succeeded.next() == Some(&true));
        let mut ops = Vec::new();
        let mut stack = Vec::from_iter(branch(txn).iter().rev());
        while let Some(op) = stack.pop() {
            match op {
                Op::Txn(nested) => stack.extend(branch(nested).iter().rev()),
                _ => ops.push(op),
            }
        }
        ops
    }

    /// Computes the changes and responses of the puts and deletes in the selected branches.
    pub(super) async fn evaluate_writes(&mut self, txn: &Transaction) -> Result<(), Status> {
        let ops = self.ops(txn);
        let reads = ops.iter().enumerate().filter_map(|(index, op)| {
            let (span, needs_value) = self.previous_read(op, txn)?;
            Some(self.read_previous(index, span, needs_value))
        });
        let reads = Vec::from_iter(reads);
        let mut rows: BTreeMap<usize, Option<Row>> = concurrently(reads).try_collect().await?;

        for (index, op) in ops.into_iter().enumerate() {
            let previous = rows.remove(&index);
            let response = match op {
                Op::Put(put) => Some(self.put(put, previous.flatten().map(|row| row.record))?),
                Op::Delete(delete) => Some(self.delete(delete, previous).await?),
                Op::Range(_) | Op::Txn(_) => None,
            };
            if !self.writes.is_empty() {
                self.first_change.get_or_insert(self.responses.len());
            }
            self.responses.push(response);
        }
        Ok(())
    }

    /// Returns the single key whose previous record `op` needs, and true if it needs the value too.
    fn previous_read(&self, op: &Op, txn: &Transaction) -> Option<(Span, bool)> {
        match op {
            Op::Put(put) => {
                // A put without a value or a lease (`ignore_value`, `ignore_lease`) keeps the
                // current one.
                let needs_value = put.prev_kv || put.value.is_none();
                (needs_value || put.lease.is_none()).then(|| (Span::single(&put.key), needs_value))
            }
            Op::Delete(delete) => {
                let span = delete
                    .span
                    .as_ref()
                    .filter(|span| single_key(span).is_some())?;

                // A successful comparison that a missing key would fail proves that the key exists.
                let needs_key = |it: &Comparison| it.span == delete.span && !it.holds(None);
                let exists =
                    self.succeeded.first() == Some(&true) && txn.comparisons.iter().any(needs_key);
                (delete.prev_kv || !exists).then(|| (span.clone(), delete.prev_kv))
            }
            Op::Range(_) | Op::Txn(_) => None,
        }
    }

    /// Reads the only key of `span` as it was before the transaction, for the operation `index`.
    async fn read_previous(
        &self,
        index: usize,
        span: Span,
        needs_value: bool,
    ) -> Result<(usize, Option<Row>), Status> {
        let mut previous = None;
        let mut reader = self.reader.clone();
        let parts = self.initial.parts(Some(&span));
        let read = reader.for_each(parts, !needs_value, |reader, row| {
            reader.keep(&row)?;
            previous = Some(row);
            Ok(true)
        });
        read.await?;
        Ok((index, previous))
    }

    fn put(&mut self, put: &Put, previous: Option<Record>) -> Result<Response, Status> {
        let write = put_action(put, previous.as_ref()).ok_or_else(status::key_not_found)?;
        self.writes.push(write);
        if let (None, Some(previous)) = (&put.value, &previous) {
            self.copied_bytes += previous.value.len();
        }
        let previous = previous.filter(|_| put.prev_kv);
        Ok(Response::ResponsePut(PutResponse {
            header: None,
            prev_kv: previous.map(|record| key_value(put.key.clone(), record)),
        }))
    }

    /// Evaluates a delete. For a single key, `read` is `Some` with the result of reading the key,
    /// or `None` if a comparison has proved that it exists.
    async fn delete(
        &mut self,
        delete: &Delete,
        mut read: Option<Option<Row>>,
    ) -> Result<Response, Status> {
        let mut response = DeleteRangeResponse::default();
        let Some(span) = &delete.span else {
            return Ok(Response::ResponseDeleteRange(response));
        };

        // The deletes of one transaction may overlap. A key counts only for the first of them.
        for part in self.deleted.missing_from(span) {
            match (single_key(span), read.take()) {
                (None, _) => {
                    self.delete_span(&part, delete.prev_kv, &mut response)
                        .await?
                }
                // The key was read, and does not exist.
                (Some(_), Some(None)) => {}
                (Some(key), read) => {
                    let kind = ActionKind::Delete;
                    self.writes.push(Action { key, kind });
                    response.deleted += 1;
                    let previous = read.flatten().filter(|_| delete.prev_kv);
                    response
                        .prev_kvs
                        .extend(previous.map(|row| key_value(row.key, row.record)));
                }
            }
        }
        if single_key(span).is_none() {
            self.range_deleted_keys += response.deleted as usize;
        }
        self.deleted.insert(span.clone());
        Ok(Response::ResponseDeleteRange(response))
    }

    /// Deletes the keys of `span`, and adds them to `response`.
    async fn delete_span(
        &mut self,
        span: &Span,
        prev_kv: bool,
        response: &mut DeleteRangeResponse,
    ) -> Result<(), Status> {
        let parts = self.initial.parts(Some(span));
        let is_single = single_key(span).is_some();
        // Add a delete for each key until `listed_bytes` reaches its limit. After that, keep
        // reading only if the client wants the previous records.
        let mut first_unlisted = None;
        let read = self.reader.for_each(parts, !prev_kv, |reader, row| {
            let key = row.key.clone();
            if is_single || self.listed_bytes < table_limit(MAX_ENTRY_BYTES, 1) {
                self.listed_bytes += LISTED_KEY_BYTES + key.as_bytes().len();
                let kind = ActionKind::Delete;
                self.writes.push(Action { key, kind });
            } else {
                first_unlisted.get_or_insert(key);
                if !prev_kv {
                    return Ok(false);
                }
            }
            reader.keep(&row)?;
            response.deleted += 1;
            response
                .prev_kvs
                .extend(prev_kv.then(|| key_value(row.key, row.record)));
            Ok(true)
        });
        read.await?;

        // One action deletes the remaining keys. If they were not read, count them for the
        // response.
        let Some(key) = first_unlisted else {
            return Ok(());
        };
        let kind = ActionKind::DeleteSpan {
            end: span.end().clone(),
            lease: LeaseId::NONE,
            is_expiry: false,
        };
        let rest = Action { key, kind };
        if !prev_kv {
            for (part, revision) in self.initial.parts(Some(&rest.span())) {
                response.deleted += self.reader.count(part, revision).await?.cast_signed();
            }
        }
        self.writes.push(rest);
        Ok(())
    }

    /// Serves the range reads of a transaction that took effect at `revision`, and returns its
    /// response.
    pub(super) async fn respond(
        &mut self,
        txn: &Transaction,
        revision: Revision,
    ) -> Result<TxnResponse, Status> {
        // There are no responses yet if the writes were not evaluated before the commit, or if
        // `without_rows` has dropped them. The writes are committed, so they are evaluated here
        // only for `prev_kv` and `deleted`, which describe the state just before the commit.
        if self.responses.is_empty() {
            self.evaluate_writes(txn).await?;
        }

        let ops = self.ops(txn);
        let written = Vec::from_iter(ops.iter().map(|op| op.written_span()));
        let mut reads = Vec::new();
        for (index, op) in ops.into_iter().enumerate() {
            let Op::Range(range) = op else { continue };
            let parts = match (&range.span, range.revision()) {
                (None, _) => Vec::new(),
                (Some(span), Some(chosen)) => vec![(span.clone(), chosen)],
                (Some(span), None) => visible_parts(span, written.split_at(index), revision),
            };
            let mut reader = self.reader.clone();
            reads.push(async move { (index, reader.range(range, parts).await) });
        }
        let mut results = concurrently(reads);
        while let Some((index, range)) = results.next().await {
            self.responses[index] = Some(Response::ResponseRange(range?));
        }

        for (index, response) in self.responses.iter_mut().enumerate() {
            // As in etcd, operations before the first change report the previous revision.
            let current = match self.first_change {
                Some(first) if index < first => revision.previous(),
                _ => revision,
            };

            let header = match response {
                Some(Response::ResponseRange(range)) => &mut range.header,
                Some(Response::ResponsePut(put)) => &mut put.header,
                Some(Response::ResponseDeleteRange(delete)) => &mut delete.header,
                Some(Response::ResponseTxn(_)) | None => continue,
            };
            // etcd sets no other field of an inner header.
            header.get_or_insert_default().revision = current.0.cast_signed();
        }

        let mut responses = mem::take(&mut self.responses).into_iter().flatten();
        Ok(nest(
            txn,
            &mut self.succeeded.iter().copied(),
            &mut responses,
        ))
    }
}

/// Returns the write for `put`, or `None` if it needs a `previous` record and there is none.
pub(super) fn put_action(put: &Put, previous: Option<&Record>) -> Option<Action> {
    let value = put
        .value
        .as_ref()
        .or(previous.map(|record| &record.value))?
        .clone();
    let (lease, ttl_ms) = match put.lease {
        Some(lease) => (lease, 0),
        None if previous?.expires_ms == 0 => (previous?.lease, 0),
        // `ignore_lease` also preserves a TTL that was set through the HTTP API.
        None => (
            LeaseId::NONE,
            previous?.expires_ms.saturating_sub(clock::wall_ms()).max(1),
        ),
    };
    Some(Action {
        key: put.key.clone(),
        kind: ActionKind::Put {
            value,
            ttl_ms,
            lease,
        },
    })
}

/// Divides `span` for a range read that comes between the `earlier` and `later` writes of a
/// transaction that committed at `revision`. If a later write overlaps the span, only the parts
/// that earlier writes cover are read at `revision`, and the rest at the previous revision. This is
/// correct because no later write changes a key in the span of an earlier one.
fn visible_parts(
    span: &Span,
    (earlier, later): (&[Option<Span>], &[Option<Span>]),
    revision: Revision,
) -> Parts {
    let overlap = |written: &Option<Span>| written.as_ref()?.intersection(span);
    if later.iter().find_map(overlap).is_none() {
        return vec![(span.clone(), revision)];
    }
    let written = SpanSet::from_iter(earlier.iter().filter_map(overlap));
    let unwritten = written.missing_from(span).into_iter();
    let mut parts = Vec::from_iter(written.iter().map(|part| (part.clone(), revision)));
    parts.extend(unwritten.map(|part| (part, revision.previous())));
    parts.sort_unstable_by(|(a, _), (b, _)| a.start().cmp(b.start()));
    parts
}

/// Arranges the responses of the operations in the shape of `txn`. As in etcd, a nested
/// transaction's header is empty.
fn nest(
    txn: &Transaction,
    results: &mut impl Iterator<Item = bool>,
    responses: &mut impl Iterator<Item = Response>,
) -> TxnResponse {
    let succeeded = results.next() == Some(true);
    let respond = |op: &Op| ResponseOp {
        response: match op {
            Op::Txn(nested) => Some(Response::ResponseTxn(nest(nested, results, responses))),
            _ => responses.next(),
        },
    };
    TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded,
        responses: txn.branch(succeeded).iter().map(respond).collect(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn range_sees_exactly_the_earlier_writes(bounds in vec((1..12u8, 0..12u8), 1..7)) {
            let spans = Vec::from_iter(bounds.into_iter().map(|(start, end)| {
                Span::new(vec![start], if end == 0 { vec![] } else { vec![end] }).ok()
            }));
            let span = spans[0].clone().unwrap_or_else(Span::everything);
            let earlier = &spans[1..];
            let later = [Some(Span::everything())];
            let parts = visible_parts(&span, (earlier, &later), Revision(1));
            prop_assert!(parts.is_sorted_by(|a, b| a.0.end() == b.0.start()));
            for key in 0..13 {
                let is_written = earlier.iter().flatten().any(|span| span.contains(&[key]));
                let expected = span.contains(&[key]).then_some(Revision(is_written.into()));
                let part = parts.iter().find(|part| part.0.contains(&[key]));
                prop_assert_eq!(part.map(|part| part.1), expected);
            }
        }
    }
}
