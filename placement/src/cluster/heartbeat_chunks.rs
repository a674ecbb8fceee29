//! Heartbeats that do not fit in a message, until their last part is here. Pure.
//!
//! Each part is a heartbeat with the next number. What the store said before stands until the last is here, so nothing seems to be
//! gone that only has not been told yet. A part that is missing shows by its number: the driver then asks for everything anew.

use std::collections::HashMap;

use holdfast_common::proto::placement::{Error, Heartbeat};
use holdfast_common::types::ids::StoreId;

/// Most parts that are kept of one store: they tell of 100,000 replicas even if all bounds are as long as can be.
const MAX_PARTS: usize = 64;

/// By store, the parts that are here.
#[derive(Debug, Default)]
pub(crate) struct Parts(HashMap<StoreId, Vec<Heartbeat>>);

impl Parts {
    /// Keeps a part that is not the last.
    ///
    /// # Errors
    /// There are too many.
    pub(crate) fn keep(&mut self, part: Heartbeat) -> Result<(), Error> {
        let parts = self.0.entry(part.store).or_default();
        if parts.last().is_some_and(|last| is_repeated(&part, last)) {
            return Ok(());
        }
        let goes_on = parts.last().is_some_and(|last| is_next(&part, last));
        if !goes_on {
            parts.clear();
        }
        if parts.len() == MAX_PARTS {
            return Err(Error::Invalid(format!(
                "a heartbeat has at most {MAX_PARTS} parts before the last"
            )));
        }
        if goes_on || part.full {
            parts.push(part);
        }
        Ok(())
    }

    /// The heartbeat that ends with this one: often that alone.
    pub(crate) fn whole(&mut self, last: Heartbeat) -> Heartbeat {
        let parts = self.0.remove(&last.store).unwrap_or_default();
        if !parts.last().is_some_and(|before| is_next(&last, before)) {
            return last;
        }
        let before = parts.into_iter().flat_map(|part| part.replicas);
        Heartbeat {
            full: true,
            replicas: before.chain(last.replicas).collect(),
            ..last
        }
    }
}

fn is_repeated(part: &Heartbeat, last: &Heartbeat) -> bool {
    part.incarnation == last.incarnation && part.sequence <= last.sequence
}

fn is_next(part: &Heartbeat, last: &Heartbeat) -> bool {
    let follows = last.sequence.checked_add(1) == Some(part.sequence);
    part.incarnation == last.incarnation && follows && !part.full
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::{Capacity, ReplicaReport};
    use holdfast_common::types::ids::{RangeId, ReplicaId};
    use holdfast_common::types::range::Descriptor;

    use super::*;
    use crate::cluster::reports::Reports;

    const STORE: StoreId = StoreId(1);

    /// A heartbeat that tells of one replica, which has its number.
    fn beat(sequence: u64, full: bool) -> Heartbeat {
        let report = ReplicaReport {
            replica: ReplicaId(sequence),
            descriptor: Descriptor::unknown(RangeId(sequence)),
            term: 1,
            leading: None,
        };
        Heartbeat {
            store: STORE,
            incarnation: 1,
            sequence,
            full,
            capacity: Capacity::default(),
            replicas: vec![report],
            gone: Vec::new(),
        }
    }

    fn held(reports: &Reports) -> Vec<u64> {
        let store = reports.store(STORE).unwrap();
        store.replicas.keys().map(|replica| replica.0).collect()
    }

    #[test]
    fn parts_count_as_one_once_the_last_is_here() {
        let (mut parts, mut reports) = (Parts::default(), Reports::default());
        reports.accept(&parts.whole(beat(1, true)), 0);
        for (sequence, full) in [(2, true), (3, false), (3, false), (2, true)] {
            parts.keep(beat(sequence, full)).unwrap();
        }
        let last = parts.whole(beat(4, false));
        assert!(!reports.accept(&last, 0).want_full);
        assert_eq!(held(&reports), [2, 3, 4]);
        assert!(reports.lacks(STORE, ReplicaId(1)));
        assert!(!reports.accept(&parts.whole(beat(5, false)), 0).want_full);
        assert_eq!(held(&reports), [2, 3, 4, 5]);
    }

    #[test]
    fn without_one_of_its_parts_a_heartbeat_is_asked_for_anew() {
        for kept in [
            &[(1, true)][..],
            &[(1, true), (3, false)],
            &[(2, false), (3, false)],
        ] {
            let (mut parts, mut reports) = (Parts::default(), Reports::default());
            for (sequence, full) in kept {
                parts.keep(beat(*sequence, *full)).unwrap();
            }
            let last = parts.whole(beat(4, false));
            assert!(reports.accept(&last, 0).want_full, "{kept:?}");
        }
    }

    #[test]
    fn a_heartbeat_without_end_is_refused() {
        let mut parts = Parts::default();
        parts.keep(beat(1, true)).unwrap();
        let refused = (2..1_000).find(|sequence| parts.keep(beat(*sequence, false)).is_err());
        assert_eq!(refused, Some(MAX_PARTS as u64 + 1));
    }
}
