//! Incremental heartbeats: computes the changes since the previous heartbeat. Performs no I/O.
//!
//! The placement driver retains earlier reports, so a heartbeat carries only new or changed
//! replicas and the IDs of removed ones. A full heartbeat is sent first, on request, and after a
//! heartbeat that got no response, since the placement driver may or may not have processed that
//! one. A heartbeat that exceeds the message size limit is split into chunks.

use std::collections::HashMap;

use holdfast_common::proto;
use holdfast_common::proto::placement::{Capacity, ReplicaReport, StoreHeartbeat};
use holdfast_common::proto::rollback::SeenState;
use holdfast_common::rpc::MAX_BODY_BYTES;
use holdfast_common::types::ids::{ReplicaId, StoreId};

/// Maximum bytes of replica reports per message, leaving space for the other fields.
const MAX_REPORT_BYTES: usize = MAX_BODY_BYTES - (1 << 20);

/// One RPC of a heartbeat.
#[derive(Debug)]
pub(super) enum HeartbeatMessage {
    /// A chunk of a full heartbeat that continues in the next message.
    Part(StoreHeartbeat),
    /// A complete heartbeat, or the final chunk of one.
    Last(StoreHeartbeat),
}

/// Tracks the reports sent to the placement driver and encodes heartbeats as deltas.
#[derive(Debug)]
pub(super) struct DeltaEncoder {
    store: StoreId,
    incarnation: u64,
    sequence: u64,
    full: bool,
    reported: HashMap<ReplicaId, ReplicaReport>,
}

impl DeltaEncoder {
    /// Creates an encoder whose first heartbeat is full. `incarnation` is random and unique to each
    /// process start.
    pub(super) fn new(store: StoreId, incarnation: u64) -> Self {
        Self {
            store,
            incarnation,
            sequence: 0,
            full: true,
            reported: HashMap::new(),
        }
    }

    /// Builds the next heartbeat from the reports of all local replicas. Returns one or more
    /// messages, to be sent in order.
    pub(super) fn next(
        &mut self,
        capacity: Capacity,
        reports: Vec<ReplicaReport>,
    ) -> Vec<HeartbeatMessage> {
        let full = std::mem::take(&mut self.full);
        let mut previous = std::mem::take(&mut self.reported);
        let mut replicas = Vec::new();
        for report in reports {
            let last_report = previous.remove(&report.replica);
            if full || last_report.as_ref() != Some(&report) {
                replicas.push(report.clone());
            }
            self.reported.insert(report.replica, report);
        }
        let mut removed: Vec<ReplicaId> = if full {
            Vec::new()
        } else {
            previous.into_keys().collect()
        };
        removed.sort_unstable();
        self.messages(capacity, full, replicas, removed)
    }

    /// Returns true if the next heartbeat must be full.
    pub(super) fn needs_full(&self) -> bool {
        self.full
    }

    /// Builds the next heartbeat when only `reports` may have changed and no replica was removed.
    /// Must not be called while [`needs_full`](Self::needs_full) is true.
    pub(super) fn next_partial(
        &mut self,
        capacity: Capacity,
        mut reports: Vec<ReplicaReport>,
    ) -> Vec<HeartbeatMessage> {
        reports.retain(|report| {
            self.reported
                .insert(report.replica, report.clone())
                .as_ref()
                != Some(report)
        });
        self.messages(capacity, false, reports, Vec::new())
    }

    fn messages(
        &mut self,
        capacity: Capacity,
        full: bool,
        replicas: Vec<ReplicaReport>,
        mut removed: Vec<ReplicaId>,
    ) -> Vec<HeartbeatMessage> {
        let chunks = split_into_chunks(replicas);
        let count = chunks.len();
        let messages = chunks.into_iter().enumerate().map(|(i, replicas)| {
            self.sequence += 1;
            let heartbeat = StoreHeartbeat {
                versions: Default::default(),
                is_slow: false,
                store: self.store,
                incarnation: self.incarnation,
                sequence: self.sequence,
                full: full && i == 0,
                capacity,
                replicas,
                removed_replicas: std::mem::take(&mut removed),
                // These are set when the message is sent.
                utilization: Default::default(),
                seen: SeenState::default(),
            };

            // The chunks of an incremental heartbeat can be processed independently.
            if full && i + 1 < count {
                HeartbeatMessage::Part(heartbeat)
            } else {
                HeartbeatMessage::Last(heartbeat)
            }
        });
        messages.collect()
    }

    /// Makes the next heartbeat full, because the placement driver requested it or the previous one
    /// got no response.
    pub(super) fn force_full(&mut self) {
        self.full = true;
    }
}

/// Splits the reports into chunks that each fit in one message. Always returns at least one chunk,
/// which may be empty.
fn split_into_chunks(reports: Vec<ReplicaReport>) -> Vec<Vec<ReplicaReport>> {
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut bytes = 0;
    for report in reports {
        let size = proto::encoded_len(&report);
        if bytes + size > MAX_REPORT_BYTES {
            chunks.push(std::mem::take(&mut chunk));
            bytes = 0;
        }
        bytes += size;
        chunk.push(report);
    }
    chunks.push(chunk);
    chunks
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::limits::MAX_KEY_BYTES;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    fn report(replica: u64, term: u64) -> ReplicaReport {
        let descriptor = Descriptor {
            id: RangeId(1),
            span: Span::everything(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        ReplicaReport {
            replica: ReplicaId(replica),
            descriptor,
            term,
            leader_stats: None,
            served: None,
        }
    }

    fn summary(messages: Vec<HeartbeatMessage>) -> (u64, bool, Vec<u64>, Vec<u64>) {
        let [HeartbeatMessage::Last(heartbeat)] = &messages[..] else {
            panic!("expected a single heartbeat: {messages:?}");
        };
        let ids = heartbeat
            .replicas
            .iter()
            .map(|report| report.replica.0)
            .collect();
        (
            heartbeat.sequence,
            heartbeat.full,
            ids,
            heartbeat.removed_replicas.iter().map(|id| id.0).collect(),
        )
    }

    #[test]
    fn only_changed_reports_are_resent() {
        let mut encoder = DeltaEncoder::new(StoreId(1), 9);
        let capacity = Capacity::default();
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 1), report(2, 1)])),
            (1, true, vec![1, 2], vec![])
        );
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 1), report(2, 1)])),
            (2, false, vec![], vec![])
        );
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 2), report(3, 1)])),
            (3, false, vec![1, 3], vec![2])
        );
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 2), report(3, 1)])),
            (4, false, vec![], vec![])
        );
    }

    #[test]
    fn partial_heartbeat_keeps_skipped_replicas() {
        let mut encoder = DeltaEncoder::new(StoreId(1), 9);
        let capacity = Capacity::default();
        encoder.next(capacity, vec![report(1, 1), report(2, 1), report(3, 1)]);
        assert_eq!(
            summary(encoder.next_partial(capacity, vec![report(1, 2), report(2, 1)])),
            (2, false, vec![1], vec![])
        );
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 2), report(3, 1)])),
            (3, false, vec![], vec![2])
        );
    }

    #[test]
    fn force_full_resends_all_reports() {
        let mut encoder = DeltaEncoder::new(StoreId(1), 9);
        let capacity = Capacity::default();
        encoder.next(capacity, vec![report(1, 1), report(2, 1)]);
        encoder.force_full();
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 1)])),
            (2, true, vec![1], vec![])
        );
        assert_eq!(
            summary(encoder.next(capacity, vec![report(1, 1)])),
            (3, false, vec![], vec![])
        );
    }

    #[test]
    fn oversized_heartbeat_is_chunked() {
        let span = Span::new(vec![1_u8; MAX_KEY_BYTES], vec![2_u8; MAX_KEY_BYTES]).unwrap();
        let reports = |term| {
            let reports = (0..2_500).map(|replica| {
                let mut report = report(replica, term);
                report.descriptor.span = span.clone();
                report
            });
            reports.collect::<Vec<_>>()
        };
        let mut encoder = DeltaEncoder::new(StoreId(1), 9);
        let mut shapes = |term| {
            let messages = encoder.next(Capacity::default(), reports(term));
            let mut next = 0;
            let shapes = messages.iter().map(|message| {
                let (is_part, heartbeat) = match message {
                    HeartbeatMessage::Part(heartbeat) => (true, heartbeat),
                    HeartbeatMessage::Last(heartbeat) => (false, heartbeat),
                };
                assert!(proto::encode(heartbeat).len() <= MAX_BODY_BYTES);
                for report in &heartbeat.replicas {
                    assert_eq!(report.replica.0, next);
                    next += 1;
                }
                (is_part, heartbeat.full, heartbeat.sequence)
            });
            let shapes: Vec<_> = shapes.collect();
            assert_eq!(next, 2_500);
            shapes
        };
        assert_eq!(shapes(1), [(true, true, 1), (false, false, 2)]);
        assert_eq!(shapes(2), [(false, false, 3), (false, false, 4)]);
    }
}
