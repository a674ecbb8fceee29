"""Everything that the test does not compare, apart from the batching of watch events.

The documented differences are those of docs/guide/etcd.md. The generator also stays within the size
limits of both servers, and uses no undefined enum values.
"""

import itertools
import operator

from aetcd import rpc

from .server import Error

# The field for each sort target.
SORT_FIELDS = ["key", "version", "create_revision", "mod_revision", "value"]


def normalize(request, response):
    """Removes the excluded parts from a response."""
    if isinstance(response, Error):
        return
    if response.HasField("header"):
        for name in "cluster_id", "member_id", "raft_term":
            response.header.ClearField(name)
    match response:
        case rpc.RangeResponse():
            _order_ties(request, response)
        case rpc.TxnResponse():
            branch = request.success if response.succeeded else request.failure
            for operation, result in zip(branch, response.responses):
                normalize(_inner(operation), _inner(result))
        case rpc.LeaseGrantResponse() if request.ID == 0:
            # The server has chosen a positive ID.
            response.ID = min(response.ID, 1)
        case rpc.LeaseTimeToLiveResponse():
            if 0 < response.TTL <= response.grantedTTL:
                response.TTL = response.grantedTTL
            # etcd returns the keys in random order, and the leases by remaining TTL.
            response.keys.sort()
        case rpc.LeaseLeasesResponse():
            response.leases.sort(key=lambda lease: lease.ID)


def _inner(operation):
    return operation.ListFields()[0][1]


def _order_ties(request, response):
    name = SORT_FIELDS[request.sort_target]
    # The generator never gives two keys the same value.
    if name in ("key", "value"):
        return
    field = operator.attrgetter(name)
    ties = [sorted(tie, key=lambda kv: kv.key) for _, tie in itertools.groupby(response.kvs, field)]
    if response.more and ties:
        # If the limit falls among rows with equal sort fields, each server may return different
        # ones.
        ties[-1] = [rpc.KeyValue(**{name: field(kv)}) for kv in ties[-1]]
    ordered = rpc.RangeResponse(kvs=itertools.chain(*ties))
    response.ClearField("kvs")
    response.MergeFrom(ordered)


def drop_compacted_values(events, compact_revision):
    """Only Holdfast has the previous values of the events at the compact revision."""
    for event in events:
        if event.kv.mod_revision == compact_revision:
            event.ClearField("prev_kv")


def free_compacted_watch(etcd, watch_id):
    """Only etcd keeps the ID of a compacted watch until the client cancels it."""
    etcd.call("Watch", rpc.WatchRequest(cancel_request={"watch_id": watch_id}))


def is_documented_difference(request):
    """Returns true for a request that must not be sent."""
    if isinstance(request, rpc.CompactionRequest):
        # Holdfast does not record these compactions.
        return request.revision in (0, 1)
    if isinstance(request, rpc.WatchCreateRequest):
        # Holdfast and etcd 3.7 reject this watch at once, but etcd 3.5.16 does not.
        return request.start_revision < 0
    return _has_missed_duplicate(request)


def _has_missed_duplicate(request):
    """Returns true for a transaction with a duplicate key that only Holdfast detects.

    etcd misses a put within a delete that has no upper bound, and a put in a nested transaction
    that a later nested transaction deletes.
    """
    if not isinstance(request, rpc.TxnRequest):
        return False
    for branch in request.success, request.failure:
        operations = [_inner(operation) for operation in branch if operation.ListFields()]
        if any(map(_has_missed_duplicate, operations)):
            return True
        puts, deletes = (
            [(index, leaf) for index, op in enumerate(operations) for leaf in _find(op, kind)]
            for kind in (rpc.PutRequest, rpc.DeleteRangeRequest)
        )
        for (first, put), (second, delete) in itertools.product(puts, deletes):
            are_nested = put is not operations[first] and delete is not operations[second]
            if delete.range_end == b"\0":
                is_missed = first != second and delete.key <= put.key
            else:
                end = delete.range_end or delete.key + b"\0"
                is_missed = are_nested and first < second and delete.key <= put.key < end
            if is_missed:
                return True
    return False


def _find(request, kind):
    if isinstance(request, kind):
        yield request
    elif isinstance(request, rpc.TxnRequest):
        for operation in (*request.success, *request.failure):
            if operation.ListFields():
                yield from _find(_inner(operation), kind)
