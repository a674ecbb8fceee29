//! What a heartbeat has to say that the one before did not: pure.
//!
//! The driver keeps what it was told. A heartbeat carries the replicas that are new or whose report changed, and the ids
//! of those that are gone. It is full when it is the first, when the driver asks for it, and after one whose answer never
//! came, since what the driver has of that is not known. What does not fit in one message goes into several.

use std::collections::HashMap;

use holdfast_common::proto;
use holdfast_common::proto::placement::{Capacity, Heartbeat, ReplicaReport};
use holdfast_common::rpc::MAX_BODY_BYTES;
use holdfast_common::types::ids::{ReplicaId, StoreId};

/// Most bytes of reports in a message: there is room for what else is in it.
const MAX_REPORT_BYTES: usize = MAX_BODY_BYTES - (1 << 20);

/// What is sent at a time.
#[derive(Debug)]
pub(super) enum Message {
    /// Part of a full heartbeat, which the next message goes on with.
    Part(Heartbeat),
    /// A heartbeat, or the last part of one.
    Last(Heartbeat),
}

/// What the driver has been told.
#[derive(Debug)]
pub(super) struct Differ {
    store: StoreId,
    incarnation: u64,
    sequence: u64,
    full: bool,
    told: HashMap<ReplicaId, ReplicaReport>,
}

impl Differ {
    /// Nothing was told yet. `incarnation` is random, one per start of the process.
    pub(super) fn new(store: StoreId, incarnation: u64) -> Self {
        Self {
            store,
            incarnation,
            sequence: 0,
            full: true,
            told: HashMap::new(),
        }
    }

    /// What a store has to say next whose replicas are all of `reports`: at least one message, to be sent in this order.
    pub(super) fn next(&mut self, capacity: Capacity, reports: Vec<ReplicaReport>) -> Vec<Message> {
        let full = std::mem::take(&mut self.full);
        let mut before = std::mem::take(&mut self.told);
        let mut replicas = Vec::new();
        for report in reports {
            let known = before.remove(&report.replica);
            if full || known.as_ref() != Some(&report) {
                replicas.push(report.clone());
            }
            self.told.insert(report.replica, report);
        }
        let mut gone: Vec<ReplicaId> = if full {
            Vec::new()
        } else {
            before.into_keys().collect()
        };
        gone.sort_unstable();
        self.messages(capacity, full, replicas, gone)
    }

    /// Whether the next heartbeat has to say everything.
    pub(super) fn starts_over(&self) -> bool {
        self.full
    }

    /// What a store has to say next if only `reports` may have changed, and no replica is gone. Not when it [starts over](Self::starts_over).
    pub(super) fn next_of_some(
        &mut self,
        capacity: Capacity,
        mut reports: Vec<ReplicaReport>,
    ) -> Vec<Message> {
        reports.retain(|report| self.told.insert(report.replica, report.clone()).as_ref() != Some(report));
        self.messages(capacity, false, reports, Vec::new())
    }

    fn messages(
        &mut self,
        capacity: Capacity,
        full: bool,
        replicas: Vec<ReplicaReport>,
        mut gone: Vec<ReplicaId>,
    ) -> Vec<Message> {
        let lots = in_lots(replicas);
        let count = lots.len();
        let messages = lots.into_iter().enumerate().map(|(i, replicas)| {
            self.sequence += 1;
            let heartbeat = Heartbeat {
                store: self.store,
                incarnation: self.incarnation,
                sequence: self.sequence,
                full: full && i == 0,
                capacity,
                replicas,
                gone: std::mem::take(&mut gone),
            };
            // What only changed can be taken piece by piece.
            if full && i + 1 < count {
                Message::Part(heartbeat)
            } else {
                Message::Last(heartbeat)
            }
        });
        messages.collect()
    }

    /// The next heartbeat says everything: the driver asked for it, or the last one went unanswered.
    pub(super) fn start_over(&mut self) {
        self.full = true;
    }
}

/// The reports in lots that fit in a message each; at least one, though it be empty.
fn in_lots(reports: Vec<ReplicaReport>) -> Vec<Vec<ReplicaReport>> {
    let (mut full, mut lot, mut bytes) = (Vec::new(), Vec::new(), 0);
    for report in reports {
        let takes = proto::encoded_len(&report);
        if bytes + takes > MAX_REPORT_BYTES {
            full.push(std::mem::take(&mut lot));
            bytes = 0;
        }
        bytes += takes;
        lot.push(report);
    }
    full.push(lot);
    full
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
            leading: None,
        }
    }

    fn told(messages: Vec<Message>) -> (u64, bool, Vec<u64>, Vec<u64>) {
        let [Message::Last(heartbeat)] = &messages[..] else {
            panic!("more than a heartbeat: {messages:?}");
        };
        let ids = heartbeat.replicas.iter().map(|report| report.replica.0).collect();
        (
            heartbeat.sequence,
            heartbeat.full,
            ids,
            heartbeat.gone.iter().map(|id| id.0).collect(),
        )
    }

    #[test]
    fn only_what_changed_is_said_again() {
        let mut differ = Differ::new(StoreId(1), 9);
        let capacity = Capacity::default();
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 1), report(2, 1)])),
            (1, true, vec![1, 2], vec![])
        );
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 1), report(2, 1)])),
            (2, false, vec![], vec![])
        );
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 2), report(3, 1)])),
            (3, false, vec![1, 3], vec![2])
        );
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 2), report(3, 1)])),
            (4, false, vec![], vec![])
        );
    }

    #[test]
    fn who_is_not_looked_at_is_neither_gone_nor_forgotten() {
        let mut differ = Differ::new(StoreId(1), 9);
        let capacity = Capacity::default();
        differ.next(capacity, vec![report(1, 1), report(2, 1), report(3, 1)]);
        assert_eq!(
            told(differ.next_of_some(capacity, vec![report(1, 2), report(2, 1)])),
            (2, false, vec![1], vec![])
        );
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 2), report(3, 1)])),
            (3, false, vec![], vec![2])
        );
    }

    #[test]
    fn after_a_silence_everything_is_said() {
        let mut differ = Differ::new(StoreId(1), 9);
        let capacity = Capacity::default();
        differ.next(capacity, vec![report(1, 1), report(2, 1)]);
        differ.start_over();
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 1)])),
            (2, true, vec![1], vec![])
        );
        assert_eq!(
            told(differ.next(capacity, vec![report(1, 1)])),
            (3, false, vec![], vec![])
        );
    }

    #[test]
    fn what_does_not_fit_in_a_message_goes_into_several() {
        let span = Span::new(vec![1_u8; MAX_KEY_BYTES], vec![2_u8; MAX_KEY_BYTES]).unwrap();
        let reports = |term| {
            let reports = (0..2_500).map(|replica| {
                let mut report = report(replica, term);
                report.descriptor.span = span.clone();
                report
            });
            reports.collect::<Vec<_>>()
        };
        let mut differ = Differ::new(StoreId(1), 9);
        let mut shapes = |term| {
            let messages = differ.next(Capacity::default(), reports(term));
            let mut next = 0;
            let shapes = messages.iter().map(|message| {
                let (is_part, heartbeat) = match message {
                    Message::Part(heartbeat) => (true, heartbeat),
                    Message::Last(heartbeat) => (false, heartbeat),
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
