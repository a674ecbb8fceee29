//! Named failpoints of the store, for fault injection in tests; see [`failpoint`]. They are
//! compiled out without the `failpoints` feature.

use bytes::Bytes;
use holdfast_common::rpc::Reply;
use holdfast_common::testing::failpoint;

/// Sends a response to a client, or drops it if the `answer-lost` failpoint fires.
pub(crate) fn send_response(reply: Reply, body: Bytes) {
    #[cfg(feature = "failpoints")]
    if failpoint::fires("answer-lost") {
        return reply.drop_silently();
    }
    reply.send(body);
}

/// Planted bug: the leader serves reads without checking that it holds the lease.
pub(crate) fn reads_without_lease() -> bool {
    failpoint::fires("read-without-lease")
}

/// Planted bug: the range applies a retried write as if it were new.
pub(crate) fn dedup_is_disabled() -> bool {
    failpoint::fires("outcomes-forgotten")
}

/// Planted bug: the range does not check that it still owns the key that the router sent to it.
pub(crate) fn bounds_are_unchecked() -> bool {
    failpoint::fires("bounds-unchecked")
}

/// Planted bug: the source range of a merge keeps serving requests.
pub(crate) fn merge_fence_is_ignored() -> bool {
    failpoint::fires("merge-fence-ignored")
}

/// Planted bug: the applied index is written ahead of the applied data.
pub(crate) fn applied_index_is_written_early() -> bool {
    failpoint::fires("applied-apart")
}

/// Planted bug: reads ignore transaction locks.
pub(crate) fn locks_are_ignored() -> bool {
    failpoint::fires("locks-ignored")
}

/// Planted bug: a watch silently skips events that were evicted from the change feed.
pub(crate) fn feed_eviction_is_hidden() -> bool {
    failpoint::fires("forgetting-hidden")
}
