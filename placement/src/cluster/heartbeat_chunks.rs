//! Reassembly of store heartbeats that are too large for one message. Performs no I/O.
//!
//! A *full* heartbeat lists all replicas of a store, and replaces its previous report. If its
//! chunks took effect one by one, the replicas in the later chunks would appear to be gone. So the
//! chunks are buffered, and the previous report stays in effect until the last one arrives.
//!
//! Each chunk is a heartbeat with the next sequence number, and only the first has `full` set. A
//! lost chunk leaves a gap in the sequence, and the placement driver then requests a new full
//! heartbeat.

use std::collections::HashMap;

use holdfast_common::proto::placement::{Error, StoreHeartbeat};
use holdfast_common::types::ids::StoreId;

/// Maximum number of chunks buffered per store. Enough for 100,000 replicas with boundary keys of
/// maximum length.
const MAX_CHUNKS: usize = 64;

/// Buffered heartbeat chunks, by store.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatChunks(HashMap<StoreId, Vec<StoreHeartbeat>>);

impl HeartbeatChunks {
    /// Buffers a chunk that is not the last of its heartbeat.
    ///
    /// # Errors
    /// Fails if the heartbeat has too many chunks.
    pub(crate) fn push(&mut self, chunk: StoreHeartbeat) -> Result<(), Error> {
        let chunks = self.0.entry(chunk.store).or_default();
        if chunks.last().is_some_and(|last| is_duplicate(&chunk, last)) {
            return Ok(());
        }

        // After a gap or a restart of the store, the buffered chunks can never be completed.
        let continues = chunks.last().is_some_and(|last| is_next(&chunk, last));
        if !continues {
            chunks.clear();
        }
        if chunks.len() == MAX_CHUNKS {
            return Err(Error::Invalid(format!(
                "heartbeat too large: more than {MAX_CHUNKS} chunks before the final one"
            )));
        }

        // A chunk whose predecessors are missing is useless, unless it starts a new heartbeat.
        if continues || chunk.full {
            chunks.push(chunk);
        }
        Ok(())
    }

    /// Returns the complete heartbeat that ends with `last`. Usually there are no earlier chunks.
    pub(crate) fn assemble(&mut self, last: StoreHeartbeat) -> StoreHeartbeat {
        let chunks = self.0.remove(&last.store).unwrap_or_default();
        if !chunks.last().is_some_and(|earlier| is_next(&last, earlier)) {
            return last;
        }
        let earlier = chunks.into_iter().flat_map(|chunk| chunk.replicas);
        StoreHeartbeat {
            full: true,
            replicas: earlier.chain(last.replicas).collect(),
            ..last
        }
    }
}

fn is_duplicate(chunk: &StoreHeartbeat, last: &StoreHeartbeat) -> bool {
    chunk.incarnation == last.incarnation && chunk.sequence <= last.sequence
}

fn is_next(chunk: &StoreHeartbeat, last: &StoreHeartbeat) -> bool {
    let follows = last.sequence.checked_add(1) == Some(chunk.sequence);
    chunk.incarnation == last.incarnation && follows && !chunk.full
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::{Capacity, ReplicaReport};
    use holdfast_common::types::ids::{RangeId, ReplicaId};
    use holdfast_common::types::range::Descriptor;

    use super::*;
    use crate::cluster::reports::StoreReports;

    const STORE: StoreId = StoreId(1);

    /// Returns a heartbeat that reports one replica, whose ID is the sequence number.
    fn heartbeat(sequence: u64, full: bool) -> StoreHeartbeat {
        let report = ReplicaReport {
            replica: ReplicaId(sequence),
            descriptor: Descriptor::unknown(RangeId(sequence)),
            term: 1,
            leader_stats: None,
            served: None,
        };
        StoreHeartbeat {
            versions: Default::default(),
            is_slow: false,
            store: STORE,
            incarnation: 1,
            sequence,
            full,
            capacity: Capacity::default(),
            replicas: vec![report],
            removed_replicas: Vec::new(),
            utilization: Default::default(),
            seen: Default::default(),
        }
    }

    fn replica_ids(reports: &StoreReports) -> Vec<u64> {
        let store = reports.store(STORE).unwrap();
        store.replicas.keys().map(|replica| replica.0).collect()
    }

    #[test]
    fn chunks_are_applied_together_with_the_last() {
        let mut chunks = HeartbeatChunks::default();
        let mut reports = StoreReports::default();
        reports.apply_heartbeat(&chunks.assemble(heartbeat(1, true)), 0);
        for (sequence, full) in [(2, true), (3, false), (3, false), (2, true)] {
            chunks.push(heartbeat(sequence, full)).unwrap();
        }
        let last = chunks.assemble(heartbeat(4, false));
        assert!(!reports.apply_heartbeat(&last, 0).needs_full);
        assert_eq!(replica_ids(&reports), [2, 3, 4]);
        assert!(reports.lacks_replica(STORE, ReplicaId(1)));
        assert!(
            !reports
                .apply_heartbeat(&chunks.assemble(heartbeat(5, false)), 0)
                .needs_full
        );
        assert_eq!(replica_ids(&reports), [2, 3, 4, 5]);
    }

    #[test]
    fn missing_chunk_triggers_full_heartbeat() {
        for received in [
            &[(1, true)][..],
            &[(1, true), (3, false)],
            &[(2, false), (3, false)],
        ] {
            let mut chunks = HeartbeatChunks::default();
            let mut reports = StoreReports::default();
            for (sequence, full) in received {
                chunks.push(heartbeat(*sequence, *full)).unwrap();
            }
            let last = chunks.assemble(heartbeat(4, false));
            assert!(reports.apply_heartbeat(&last, 0).needs_full, "{received:?}");
        }
    }

    #[test]
    fn too_many_chunks_are_rejected() {
        let mut chunks = HeartbeatChunks::default();
        chunks.push(heartbeat(1, true)).unwrap();
        let rejected_at =
            (2..1_000).find(|sequence| chunks.push(heartbeat(*sequence, false)).is_err());
        assert_eq!(rejected_at, Some(MAX_CHUNKS as u64 + 1));
    }
}
