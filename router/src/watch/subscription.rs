//! What a range is asked to tell of a part of the watched keys, and how far it has. Pure.
//!
//! When ranges merge, one may have been told further than the other. What lies behind is then caught up first, by itself and no further
//! than the rest: from there on a single stream tells all of the range, in the order of its log, and no transaction in pieces.

use bytes::Bytes;
use holdfast_common::proto::feed::{FeedRequest, Told};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::cursor::Cursor;
use crate::dispatch::sender::Operation;
use crate::routing::directory::{Ask, Place};
use crate::routing::range_cache::Route;

/// See the module.
#[derive(Debug)]
pub(super) struct Part {
    span: Span,
    /// How far it was told. None until something is heard, where only what comes from then on counts.
    told: Option<Cursor>,
    keys_only: bool,
    /// What was asked for last: all of the span; or what lags behind, and up to which revision.
    asked: Span,
    until: Option<Revision>,
}

impl Part {
    /// These keys, which were told so far.
    pub(super) fn new(span: Span, told: Option<Cursor>, keys_only: bool) -> Self {
        Self {
            asked: span.clone(),
            until: None,
            span,
            told,
            keys_only,
        }
    }

    /// The keys.
    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Keeps only the keys `here`, and gives away the `rest`.
    pub(super) fn split(&mut self, here: Span, rest: Span) -> Self {
        let told = |span| self.told.as_ref().map(|told| told.of(span));
        let (kept, given) = (told(&here), told(&rest));
        *self = Self::new(here, kept, self.keys_only);
        Self::new(rest, given, self.keys_only)
    }

    /// Whether nothing was heard yet, and only what comes from then on counts.
    pub(super) fn is_new(&self) -> bool {
        self.told.is_none()
    }

    /// Takes in what was heard: what counts of it, for which keys, and whether the same stream tells what is wanted next.
    pub(super) fn take(&mut self, mut heard: Told) -> (Span, Told, bool) {
        if let Some(until) = self.until {
            let count = heard.changes.partition_point(|change| change.revision <= until);
            heard.changes.truncate(count);
            heard.through = heard.through.min(until);
        }
        let told = self
            .told
            .get_or_insert_with(|| Cursor::new(self.span.clone(), heard.through));
        let is_further = told.raise(&self.asked, heard.through);
        if !is_further && self.until.is_some_and(|until| heard.through < until) {
            // The range has not come as far as it was told: it was recovered from a replica without the newest entries, by a store whose
            // clock is behind. With a right one all that was told before counts as forgotten. It is followed from where it is; the watch
            // knows by its own cursor what comes again.
            *told = Cursor::new(self.span.clone(), told.least());
        }
        (self.asked.clone(), heard, self.until.is_none())
    }
}

impl Operation for Part {
    type Answer = Told;
    const WRITES: bool = false;

    fn place(&self) -> Place<'_> {
        Place::At(self.span.start())
    }

    fn method(&self) -> u16 {
        method::KV_FEED
    }

    fn ask(&self) -> Ask {
        Ask::Leader
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn request(&mut self, route: &Route) -> Bytes {
        let lagging = self.told.as_ref().and_then(Cursor::lagging);
        (self.asked, self.until) = match lagging {
            Some((part, most)) => (part, Some(most)),
            None => (self.span.clone(), None),
        };
        let told = self.told.as_ref();
        proto::encode(&FeedRequest {
            target: route.target(),
            span: self.asked.clone(),
            after: told.map(|told| told.at(self.asked.start())),
            keys_only: self.keys_only,
        })
    }

    fn accepts(&self, told: &Told) -> bool {
        let changes = &told.changes;
        changes.is_sorted_by_key(|change| change.revision)
            && changes.last().is_none_or(|last| last.revision <= told.through)
            && changes
                .iter()
                .all(|change| self.asked.contains(change.key.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_common::proto::feed::{Change, News};
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).expect("a span")
    }

    fn told(changes: &[(&'static str, u64)], through: u64) -> Told {
        let change = |(key, revision): &(&'static str, u64)| Change {
            key: Key::new(*key).expect("a key"),
            revision: Revision(*revision),
            news: News::Deleted,
        };
        Told {
            changes: changes.iter().map(change).collect(),
            through: Revision(through),
            held: Vec::new(),
        }
    }

    /// What a part asks a range for that holds all keys: which of them, and after which revision.
    fn asked(part: &mut Part) -> (Span, Option<u64>) {
        let epoch = Epoch {
            bounds: 1,
            membership: 1,
        };
        let descriptor = Descriptor {
            id: RangeId(1),
            span: Span::everything(),
            epoch,
            replicas: Vec::new(),
        };
        let route = Route::new(Span::everything(), Arc::new(descriptor), None);
        let request: FeedRequest = proto::decode(&part.request(&route)).expect("a request");
        (request.span, request.after.map(|after| after.0))
    }

    #[test]
    fn a_part_goes_on_from_where_it_was_told() {
        let mut part = Part::new(span("a", "z"), None, false);
        assert_eq!(asked(&mut part), (span("a", "z"), None));
        assert!(part.is_new());
        let heard = part.take(told(&[], 5));
        assert_eq!(heard, (span("a", "z"), told(&[], 5), true));
        assert!(!part.is_new());
        part.take(told(&[("b", 6), ("c", 7)], 8));
        let mut rest = part.split(span("a", "m"), span("m", "z"));
        part.take(told(&[], 9));
        assert_eq!(asked(&mut part), (span("a", "m"), Some(9)));
        assert_eq!(asked(&mut rest), (span("m", "z"), Some(8)));
    }

    #[test]
    fn what_lags_behind_is_caught_up_before_all_is_told_together() {
        let mut cursor = Cursor::new(span("a", "z"), Revision(5));
        cursor.raise(&span("m", "z"), Revision(9));
        let mut part = Part::new(span("a", "z"), Some(cursor), false);
        assert_eq!(asked(&mut part), (span("a", "m"), Some(5)));
        let (of, heard, goes_on) = part.take(told(&[("b", 7)], 7));
        assert_eq!(
            (of, heard, goes_on),
            (span("a", "m"), told(&[("b", 7)], 7), false)
        );
        assert_eq!(asked(&mut part), (span("a", "m"), Some(7)));
        // The last is half of a transaction, perhaps.
        let (_, heard, _) = part.take(told(&[("c", 8), ("d", 12)], 12));
        assert_eq!(heard, told(&[("c", 8)], 9));
        assert_eq!(asked(&mut part), (span("a", "z"), Some(9)));
    }

    #[test]
    fn a_range_that_is_not_as_far_as_it_was_told_is_followed_from_where_it_is() {
        let mut cursor = Cursor::new(span("a", "z"), Revision(5));
        cursor.raise(&span("m", "z"), Revision(9));
        let mut part = Part::new(span("a", "z"), Some(cursor), false);
        for _ in 0..2 {
            assert_eq!(asked(&mut part).0, span("a", "m"));
            part.take(told(&[], 6));
        }
        assert_eq!(asked(&mut part), (span("a", "z"), Some(6)));
    }

    #[test]
    fn what_was_not_asked_for_or_comes_out_of_order_is_no_answer() {
        let mut part = Part::new(span("a", "m"), None, false);
        asked(&mut part);
        assert!(part.accepts(&told(&[], 0)));
        assert!(part.accepts(&told(&[("a", 3), ("b", 3), ("a", 4)], 4)));
        assert!(!part.accepts(&told(&[("a", 4), ("b", 3)], 4)), "out of order");
        assert!(!part.accepts(&told(&[("m", 3)], 4)), "outside");
        assert!(
            !part.accepts(&told(&[("a", 5)], 4)),
            "it does not know how far it is"
        );
    }
}
