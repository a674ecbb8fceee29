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

/// Planted bug: a watch silently skips the changes that must be read from disk.
pub(crate) fn feed_eviction_is_hidden() -> bool {
    failpoint::fires("forgetting-hidden")
}

/// Planted bug: a batch uses revisions that were allocated before it was sealed.
pub(crate) fn revisions_are_prefetched() -> bool {
    failpoint::fires("revisions-prefetched")
}

/// Planted bug: apply accepts a batch that was sealed in another term.
pub(crate) fn sealed_term_is_unchecked() -> bool {
    failpoint::fires("sealed-term-unchecked")
}

/// Planted bug: apply accepts a batch that was sealed under other bounds.
pub(crate) fn sealed_bounds_are_unchecked() -> bool {
    failpoint::fires("sealed-bounds-unchecked")
}

/// Planted bug: a transaction's secondary writes are proposed ahead of batches sealed earlier.
pub(crate) fn secondaries_overtake() -> bool {
    failpoint::fires("secondaries-overtake")
}

/// Planted bug: a snapshot read does not wait for batches that have no revisions yet.
pub(crate) fn unallocated_batches_are_ignored() -> bool {
    failpoint::fires("unallocated-ignored")
}

/// Planted bug: a snapshot read does not wait for locks that were taken before its revision.
pub(crate) fn snapshots_pass_locks() -> bool {
    failpoint::fires("snapshot-passes-locks")
}

/// Planted bug: a secondary write gets its own revision instead of its transaction's.
pub(crate) fn secondaries_get_new_revisions() -> bool {
    failpoint::fires("secondary-new-revision")
}

/// Planted bug: a linearizable read does not wait for sealed writes to its key.
pub(crate) fn get_ignores_pending_writes() -> bool {
    failpoint::fires("get-ignores-pending")
}

/// Planted bug: a span lock does not block a put to an absent key.
pub(crate) fn span_locks_admit_inserts() -> bool {
    failpoint::fires("span-locks-admit-inserts")
}

/// Planted bug: a lease accepts keys after it has ended.
pub(crate) fn ended_leases_attach() -> bool {
    failpoint::fires("ended-lease-attaches")
}

/// Planted bug: a new leader gives each lease only half of its TTL.
pub(crate) fn lease_ttls_shortened() -> bool {
    failpoint::fires("lease-ttl-shortened")
}
