//! Where requests arrive at a replica: they are let in, by the rules of [`admission`], or told where to go instead.

use holdfast_common::proto::kv::{self, LeaderHint, Target};
use holdfast_common::types::key::Span;

use super::Replica;
use super::admission::{self, Admitted, Refusal};
use crate::failpoint;
use crate::fsm::state::Merge;
use crate::hibernate::wake_queue;

impl Replica {
    /// The answer to a client that has come for the leader. Should that be lost, this range has another elected before those that nobody asks for.
    pub(crate) fn refer(&self) -> kv::Error {
        wake_queue::for_a_client(self);
        self.not_leader()
    }

    /// Where to go instead, with what this replica knows of the range.
    pub(crate) fn not_leader(&self) -> kv::Error {
        let Some(descriptor) = self.descriptor() else {
            return kv::Error::NotReady("the replica waits for its first snapshot".to_owned());
        };
        let leader = self
            .leader()
            .filter(|leader| *leader != self.id)
            .and_then(|leader| {
                let store = descriptor.replica(leader)?.store;
                Some(LeaderHint {
                    replica: leader,
                    store,
                    address: self.site.addresses.get(store).map(|address| address.to_string()),
                })
            });
        kv::Error::NotLeader {
            leader,
            descriptor: Box::new((*descriptor).clone()),
        }
    }

    /// Checks that `key` may be read or written here now.
    pub(crate) fn admit_key(&self, target: Target, key: &[u8]) -> Result<Admitted, kv::Error> {
        // Before the bounds are looked at: when it is lowered, they have changed.
        let is_hidden = self.fence.hides(key, || self.applied_term());
        let admitted = {
            let view = self.shared.read();
            let Some(descriptor) = &view.descriptor else {
                return Err(kv::Error::NoSuchRange);
            };
            // Bounds that are stale are refused as such, whatever the range is in the middle of.
            if view.merge != Merge::No
                && target.bounds == descriptor.epoch.bounds
                && !failpoint::merge_fence_is_ignored()
            {
                return Err(being_merged());
            }
            let admitted = Admitted {
                last_revision_ms: view.last_revision.millis(),
                locks: view.is_locked.then(|| view.locks.clone()),
            };
            if failpoint::bounds_are_unchecked() {
                return Ok(admitted);
            }
            admission::key(descriptor, target, key).map(|()| admitted)
        };
        match admitted {
            Ok(_) if is_hidden => Err(self.refused(Refusal::Splitting, key)),
            Ok(admitted) => Ok(admitted),
            Err(refusal) => Err(self.refused(refusal, key)),
        }
    }

    /// Checks that `span` may be scanned here now. With it comes the time of the last write.
    pub(crate) fn admit_span(&self, target: Target, span: &Span) -> Result<u64, kv::Error> {
        let is_cut = self.fence.cuts(span, || self.applied_term());
        let admitted = {
            let view = self.shared.read();
            let Some(descriptor) = &view.descriptor else {
                return Err(kv::Error::NoSuchRange);
            };
            if view.merge != Merge::No && !failpoint::merge_fence_is_ignored() {
                return Err(being_merged());
            }
            admission::span(descriptor, target, span).map(|()| view.last_revision.millis())
        };
        match admitted {
            Ok(_) if is_cut => Err(self.refused(Refusal::Splitting, span.start())),
            Ok(last_revision_ms) => Ok(last_revision_ms),
            Err(refusal) => Err(self.refused(refusal, span.start())),
        }
    }

    fn refused(&self, refusal: Refusal, key: &[u8]) -> kv::Error {
        match refusal {
            Refusal::StaleEpoch => kv::Error::StaleEpoch {
                current: self.site.ranges.around(self.range, key),
            },
            Refusal::OutOfRange => kv::Error::Invalid("outside the range whose bounds it names".to_owned()),
            Refusal::Splitting => kv::Error::NotReady("the range is being split".to_owned()),
        }
    }
}

fn being_merged() -> kv::Error {
    kv::Error::NotReady("the range is being merged".to_owned())
}
