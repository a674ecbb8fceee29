//! Validated KV requests. The checks run in etcd's order, so that a request with several faults
//! gets the same error. Performs no I/O.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::proto::kv::{Operand, Record, Relation};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, MAX_BOUND_BYTES, Span};
use holdfast_common::types::limits::MAX_TXN_OPS;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_grpc::etcdserverpb::request_op::Request;
use holdfast_grpc::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tonic::Status;

use crate::api::etcd::status;

/// Returns the keys that etcd's `key` and `range_end` select, or `None` if no valid key is among
/// them. An empty `range_end` selects only `key`, and a zero byte all keys from `key` on.
pub(in crate::api::etcd) fn span(key: &Bytes, range_end: &Bytes) -> Option<Span> {
    // Truncation does not change how a bound compares with a valid key. The copy keeps a long-lived
    // span from pinning the request's buffer.
    let bound = |bytes: &Bytes| Bytes::copy_from_slice(&bytes[..bytes.len().min(MAX_BOUND_BYTES)]);
    let end = match range_end[..] {
        [] => return Some(Span::single(&Key::new(bound(key)).ok()?)),
        [0] => Bytes::new(),
        _ => bound(range_end),
    };
    let span = Span::new(bound(key), end).ok()?;
    span.first_key().map(|_| span)
}

/// Returns the only key of `span`, or `None` if the span is not a [`Span::single`].
pub(super) fn single_key(span: &Span) -> Option<Key> {
    let is_single = span.end().strip_suffix(&[0]) == Some(&span.start()[..]);
    is_single.then(|| Key::new(span.start().clone()).ok())?
}

fn require_key(key: &Bytes) -> Result<&Bytes, Status> {
    (!key.is_empty())
        .then_some(key)
        .ok_or_else(status::empty_key)
}

/// A read. In all operations, a span of `None` has no keys.
pub(super) struct Range {
    pub span: Option<Span>,
    pub options: RangeRequest,
}

impl Range {
    pub(super) fn new(options: RangeRequest) -> Result<Self, Status> {
        let span = span(require_key(&options.key)?, &options.range_end);
        SortOrder::try_from(options.sort_order)
            .and(SortTarget::try_from(options.sort_target))
            .map_err(|_| status::invalid_sort_option())?;
        Ok(Self { span, options })
    }

    /// Returns the revision that the client chose, if any.
    pub(super) fn revision(&self) -> Option<Revision> {
        (self.options.revision > 0).then_some(Revision(self.options.revision.cast_unsigned()))
    }
}

/// A put. `value` is `None` for `ignore_value`, and `lease` for `ignore_lease`. The key must then
/// exist, and keeps its current value or lease.
pub(super) struct Put {
    pub key: Key,
    pub value: Option<Bytes>,
    pub lease: Option<LeaseId>,
    pub prev_kv: bool,
}

impl Put {
    pub(super) fn new(put: PutRequest) -> Result<Self, Status> {
        require_key(&put.key)?;
        if put.ignore_value && !put.value.is_empty() {
            return Err(status::value_provided());
        }
        if put.ignore_lease && put.lease != 0 {
            return Err(status::lease_provided());
        }
        Ok(Self {
            key: Key::new(put.key).map_err(|error| Status::invalid_argument(error.to_string()))?,
            value: (!put.ignore_value).then_some(put.value),
            lease: (!put.ignore_lease).then_some(LeaseId(put.lease.cast_unsigned())),
            prev_kv: put.prev_kv,
        })
    }
}

/// A delete of all keys in a span.
pub(super) struct Delete {
    /// The `key` of the request, which may be too long to exist.
    pub start: Bytes,
    pub span: Option<Span>,
    pub prev_kv: bool,
}

impl Delete {
    pub(super) fn new(delete: DeleteRangeRequest) -> Result<Self, Status> {
        Ok(Self {
            span: span(require_key(&delete.key)?, &delete.range_end),
            start: delete.key,
            prev_kv: delete.prev_kv,
        })
    }
}

/// A condition on every key in a span. A span without records counts as one absent key.
pub(super) struct Comparison {
    /// The `key` of the request, which may be too long to exist.
    pub start: Bytes,
    pub span: Option<Span>,
    pub relation: Relation,
    pub operand: Operand,
}

impl Comparison {
    fn new(compare: Compare) -> Result<Self, Status> {
        let span = span(require_key(&compare.key)?, &compare.range_end);
        let unknown = |_| Status::invalid_argument("unknown result or target in a comparison");
        let relation = match CompareResult::try_from(compare.result).map_err(unknown)? {
            CompareResult::Equal => Relation::Equal,
            CompareResult::NotEqual => Relation::NotEqual,
            CompareResult::Less => Relation::Less,
            CompareResult::Greater => Relation::Greater,
        };

        let target = CompareTarget::try_from(compare.target).map_err(unknown)?;
        // An operand that is missing or belongs to another target counts as zero or empty.
        let (number, value) = match (target, compare.target_union) {
            (CompareTarget::Version, Some(TargetUnion::Version(number)))
            | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
            | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
            | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => (number, Bytes::new()),
            (_, Some(TargetUnion::Value(value))) => (0, value),
            _ => (0, Bytes::new()),
        };
        let operand = match target {
            CompareTarget::Version => Operand::Version(number),
            CompareTarget::Create => Operand::CreateRevision(number),
            CompareTarget::Mod => Operand::Revision(number),
            CompareTarget::Lease => Operand::Lease(number),
            CompareTarget::Value => Operand::Value(value),
        };

        Ok(Self {
            start: compare.key,
            span,
            relation,
            operand,
        })
    }

    pub(super) fn holds(&self, record: Option<&Record>) -> bool {
        self.relation.holds(&self.operand, record)
    }
}

/// An operation in a branch.
pub(super) enum Op {
    Range(Range),
    Put(Put),
    Delete(Delete),
    Txn(Transaction),
}

impl Op {
    /// Returns the keys that a put or delete may change.
    pub(super) fn written_span(&self) -> Option<Span> {
        match self {
            Self::Put(put) => Some(Span::single(&put.key)),
            Self::Delete(delete) => delete.span.clone(),
            Self::Range(_) | Self::Txn(_) => None,
        }
    }
}

/// A transaction in which no put can run together with another write to its key. The decoder's
/// recursion limit bounds its depth.
pub(super) struct Transaction {
    pub comparisons: Vec<Comparison>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Transaction {
    /// Validates a request with at most `max_ops` comparisons and as many operations per branch. As
    /// in etcd, a nested transaction shares the limit with the longest list of each of its parents.
    pub(super) fn new(request: TxnRequest, max_ops: usize) -> Result<Self, Status> {
        let txn = Self::parse(request, max_ops, 0, &mut 0)?;
        txn.check_duplicates(&mut WriteSet::default())?;
        Ok(txn)
    }

    /// Returns the transaction that always runs `op`.
    pub(super) fn of(op: Op) -> Self {
        Self {
            comparisons: Vec::new(),
            success: vec![op],
            failure: Vec::new(),
        }
    }

    /// Parses one transaction and those nested in it. `in_parents` is the part of `max_ops` that
    /// the enclosing transactions have used. `total` counts the comparisons and operations of the
    /// whole request.
    fn parse(
        request: TxnRequest,
        max_ops: usize,
        in_parents: usize,
        total: &mut usize,
    ) -> Result<Self, Status> {
        let TxnRequest {
            compare,
            success,
            failure,
        } = request;
        let used = in_parents + compare.len().max(success.len()).max(failure.len());
        *total += compare.len() + success.len() + failure.len();

        // With nested transactions, `max_ops` alone would allow exponentially many operations, so
        // limit the total too. A flat transaction, with its three lists, always fits.
        if used > max_ops || *total > MAX_TXN_OPS.max(3 * max_ops) {
            return Err(status::too_many_ops());
        }

        let mut parse_branch = |ops: Vec<RequestOp>| -> Result<Vec<Op>, Status> {
            let parse = |op: RequestOp| match op.request.ok_or_else(status::key_not_found)? {
                Request::RequestRange(range) => Range::new(range).map(Op::Range),
                Request::RequestPut(put) => Put::new(put).map(Op::Put),
                Request::RequestDeleteRange(delete) => Delete::new(delete).map(Op::Delete),
                Request::RequestTxn(txn) => Self::parse(txn, max_ops, used, total).map(Op::Txn),
            };
            ops.into_iter().map(parse).collect()
        };
        let comparisons = compare.into_iter().map(Comparison::new);
        Ok(Self {
            comparisons: comparisons.collect::<Result<_, _>>()?,
            success: parse_branch(success)?,
            failure: parse_branch(failure)?,
        })
    }

    /// Fails if a branch puts a key that it also writes in another operation. Only one branch runs,
    /// so the two may write the same keys. Adds the writes of both to `all`, for the parent's
    /// check.
    fn check_duplicates<'a>(&'a self, all: &mut WriteSet<'a>) -> Result<(), Status> {
        for branch in [&self.success, &self.failure] {
            let mut earlier = WriteSet::default();
            for op in branch {
                let mut writes = WriteSet::default();
                match op {
                    Op::Range(_) => {}
                    Op::Put(put) => writes.puts.extend([put.key.as_bytes()]),
                    Op::Delete(delete) => writes.deletes.extend(&delete.span),
                    Op::Txn(txn) => txn.check_duplicates(&mut writes)?,
                }
                if writes.conflicts_with(&earlier) {
                    return Err(status::duplicate_key());
                }
                earlier.extend(writes);
            }
            all.extend(earlier);
        }
        Ok(())
    }

    pub(super) fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded {
            &self.success
        } else {
            &self.failure
        }
    }

    /// Returns the operations of both branches at all levels.
    pub(super) fn all_ops(&self) -> impl Iterator<Item = &Op> {
        let mut stack = Vec::from_iter(self.success.iter().chain(&self.failure));
        std::iter::from_fn(move || {
            let op = stack.pop()?;
            if let Op::Txn(txn) = op {
                stack.extend(txn.success.iter().chain(&txn.failure));
            }
            Some(op)
        })
    }

    /// Returns the comparisons at all levels.
    pub(super) fn all_comparisons(&self) -> impl Iterator<Item = &Comparison> {
        let nested = self.all_ops().flat_map(|op| match op {
            Op::Txn(txn) => &txn.comparisons[..],
            _ => &[],
        });
        self.comparisons.iter().chain(nested)
    }

    /// Returns the spans of the comparisons at all levels.
    pub(super) fn compared_spans(&self) -> impl Iterator<Item = &Span> {
        self.all_comparisons().filter_map(|it| it.span.as_ref())
    }
}

/// The writes that some operations may make.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<&'a Span>,
}

impl WriteSet<'_> {
    /// Returns true if one set puts a key that the other writes. Deletes may overlap.
    fn conflicts_with(&self, other: &Self) -> bool {
        !self.puts.is_disjoint(&other.puts)
            || self.deletes.iter().any(|span| other.has_put_in(span))
            || other.deletes.iter().any(|span| self.has_put_in(span))
    }

    fn has_put_in(&self, span: &Span) -> bool {
        let from = (Bound::Included(span.start()), Bound::Unbounded);
        let first = self.puts.range::<Bytes, _>(from).next();
        first.is_some_and(|key| span.contains(key))
    }

    fn extend(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::limits::MAX_KEY_BYTES;

    use super::*;

    fn put(key: &'static str) -> Request {
        Request::RequestPut(PutRequest {
            key: key.into(),
            ..Default::default()
        })
    }

    fn delete(key: &'static str, end: &'static str) -> Request {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        })
    }

    fn txn(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let op = |request| RequestOp {
            request: Some(request),
        };
        TxnRequest {
            compare: Vec::new(),
            success: success.into_iter().map(op).collect(),
            failure: failure.into_iter().map(op).collect(),
        }
    }

    fn nested(success: Vec<Request>, failure: Vec<Request>) -> Request {
        Request::RequestTxn(txn(success, failure))
    }

    #[track_caller]
    fn check(ops: Vec<Request>, expected: Option<Status>) {
        let error = Transaction::new(txn(Vec::new(), ops), 128).err();
        assert_eq!(
            error.as_ref().map(Status::message),
            expected.as_ref().map(Status::message)
        );
    }

    #[test]
    fn put_conflicts_only_with_writes_that_can_run_with_it() {
        let either = |one, other| nested(vec![one], vec![other]);
        for (one, other, conflicts) in [
            (put("b"), put("b"), true),
            (put("b"), delete("b", ""), true),
            (put("b"), delete("a", "c"), true),
            (put("b"), delete("a", "\0"), true),
            (put("b"), delete("a", "b"), false),
            (put("b"), delete("c", "a"), false),
            (delete("b", ""), delete("a", "c"), false),
            (put("b"), either(put("a"), put("b")), true),
            (put("b"), either(put("a"), delete("a", "")), false),
        ] {
            let expected = || conflicts.then(status::duplicate_key);
            check(vec![one.clone(), other.clone()], expected());
            check(vec![nested(vec![other, one], Vec::new())], expected());
        }
    }

    #[test]
    fn enclosing_transactions_reduce_the_operation_limit() {
        let deletes = |count| vec![delete("a", ""); count];
        let too_many = || Some(status::too_many_ops());
        check(deletes(128), None);
        check(vec![put(""); 129], too_many());
        check(vec![nested(deletes(126), deletes(126)); 2], None);
        check(vec![nested(deletes(127), Vec::new()); 2], too_many());
        let wide = |op| nested(vec![op; 25], Vec::new());
        check(vec![wide(wide(wide(delete("a", ""))))], too_many());
        check(vec![put("a"), put("a"), put("")], Some(status::empty_key()));
    }

    #[test]
    fn overlong_bounds_select_the_same_keys() {
        let [longest, overlong] = [MAX_KEY_BYTES, 9_000].map(|len| Bytes::from(vec![b'k'; len]));
        assert_eq!(span(&overlong, &Bytes::new()), None);
        let from = span(&overlong, &"\0".into()).unwrap();
        assert!(!from.contains(&longest) && from.contains(b"l"));
        let to = span(&"a".into(), &overlong).unwrap();
        assert!(to.contains(&longest) && to.end().len() == MAX_BOUND_BYTES);
        assert_eq!(span(&vec![0xff; 9_000].into(), &"\0".into()), None);
    }
}
