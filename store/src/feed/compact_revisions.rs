//! Up to which revision changes were forgotten, for each part of the key space. Pure.

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

/// Most parts that are told apart.
const MAX_PARTS: usize = 32;

/// See the module: every change above the floor of its part is remembered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Floors {
    /// Where each part begins, up to the next, and its floor. The first begins with the key space.
    parts: Vec<(Bytes, Revision)>,
}

impl Floors {
    /// The same floor for all keys.
    pub(super) fn at(floor: Revision) -> Self {
        let parts = vec![(Bytes::new(), floor)];
        Self { parts }
    }

    /// The highest of a span.
    pub(super) fn of(&self, span: &Span) -> Revision {
        let parts = self.parts[self.place(span.start())..].iter();
        let within = parts.take_while(|(start, _)| span.end().is_empty() || start < span.end());
        within.map(|(_, floor)| *floor).max().unwrap_or_default()
    }

    /// Has a span's floor be its own from now on, if there is room for that.
    pub(super) fn set_apart(&mut self, span: &Span) {
        for bound in [span.start(), span.end()] {
            let place = self.place(bound);
            let (start, floor) = &self.parts[place];
            if start != bound {
                let part = (bound.clone(), *floor);
                self.parts.insert(place + 1, part);
            }
        }
        self.make_room();
    }

    /// A change of `key` was forgotten.
    pub(super) fn raise(&mut self, key: &[u8], revision: Revision) {
        let place = self.place(key);
        let floor = &mut self.parts[place].1;
        *floor = revision.max(*floor);
    }

    /// Those of the keys from `at` on, which are another's now.
    pub(super) fn split_off(&mut self, at: &[u8]) -> Self {
        let mut parts = self.parts[self.place(at)..].to_vec();
        parts[0].0 = Bytes::new();
        self.end(at);
        Self { parts }
    }

    /// Takes over those of the keys from `at` on.
    pub(super) fn join(&mut self, at: &[u8], right: &Self) {
        self.end(at);
        let mut parts = right.parts[right.place(at)..].to_vec();
        parts[0].0 = Bytes::copy_from_slice(at);
        self.parts.append(&mut parts);
        self.make_room();
    }

    /// The part that holds `key`.
    fn place(&self, key: &[u8]) -> usize {
        let behind = self.parts.partition_point(|(start, _)| start[..] <= *key);
        behind.saturating_sub(1)
    }

    /// Drops the parts that begin at `at` or later.
    fn end(&mut self, at: &[u8]) {
        self.parts
            .retain(|(start, _)| start.is_empty() || start[..] < *at);
    }

    fn make_room(&mut self) {
        while self.parts.len() > MAX_PARTS {
            self.join_closest();
        }
    }

    /// Makes one of the two neighbours that lose the least by it.
    fn join_closest(&mut self) {
        let distance = |place: &usize| self.parts[*place].1.0.abs_diff(self.parts[place + 1].1.0);
        let closest = (0..self.parts.len() - 1).min_by_key(distance);
        if let Some(place) = closest {
            let (_, floor) = self.parts.remove(place + 1);
            let joined = &mut self.parts[place].1;
            *joined = floor.max(*joined);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floors(parts: &[(&'static str, u64)]) -> Floors {
        let part = |(start, floor): &(&'static str, u64)| (Bytes::from(*start), Revision(*floor));
        Floors {
            parts: parts.iter().map(part).collect(),
        }
    }

    #[test]
    fn a_span_has_the_highest_floor_of_the_parts_that_it_touches() {
        let floors = floors(&[("", 5), ("f", 9), ("m", 2)]);
        for (start, end, floor) in [
            ("a", "c", 5),
            ("a", "f", 5),
            ("a", "f\0", 9),
            ("f", "g", 9),
            ("m", "", 2),
            ("x", "z", 2),
            ("", "", 9),
        ] {
            let span = Span::new(start, end).unwrap();
            assert_eq!(floors.of(&span), Revision(floor), "{span}");
        }
    }

    #[test]
    fn what_is_forgotten_raises_the_floor_of_its_part_alone() {
        let mut floors = floors(&[("", 5), ("f", 9)]);
        floors.raise(b"e", Revision(7));
        floors.raise(b"f", Revision(8));
        assert_eq!(floors, self::floors(&[("", 7), ("f", 9)]));
    }

    #[test]
    fn what_is_forgotten_beside_a_span_that_is_set_apart_is_not_forgotten_in_it() {
        let mut floors = Floors::at(Revision(5));
        for (start, end) in [("f", "m"), ("f", "m"), ("", "f"), ("x", "")] {
            floors.set_apart(&Span::new(start, end).unwrap());
        }
        assert_eq!(floors, self::floors(&[("", 5), ("f", 5), ("m", 5), ("x", 5)]));
        floors.raise(b"e", Revision(7));
        floors.raise(b"m", Revision(8));
        assert_eq!(floors.of(&Span::new("f", "m").unwrap()), Revision(5));
    }

    #[test]
    fn parts_go_and_come_with_their_keys() {
        let whole = floors(&[("", 5), ("f", 9), ("m", 2)]);
        for (at, left, right) in [
            ("c", &[("", 5)][..], &[("", 5), ("f", 9), ("m", 2)][..]),
            ("f", &[("", 5)], &[("", 9), ("m", 2)]),
            ("p", &[("", 5), ("f", 9), ("m", 2)], &[("", 2)]),
        ] {
            let mut kept = whole.clone();
            let gone = kept.split_off(at.as_bytes());
            assert_eq!((&kept, &gone), (&floors(left), &floors(right)), "{at}");
            kept.join(at.as_bytes(), &gone);
            for key in ["a", "c", "e", "f", "l", "m", "p", "z"] {
                let one = Span::new(key, format!("{key}\0")).unwrap();
                assert_eq!(kept.of(&one), whole.of(&one), "{key} after {at}");
            }
        }
    }

    #[test]
    fn there_are_never_more_parts_than_may_be_and_no_floor_falls() {
        let mut all = Floors::at(Revision(1_000));
        for part in 1..=40u64 {
            let floor = if part == 20 { 9_000_000 } else { part };
            let at = format!("{part:02}");
            all.join(at.as_bytes(), &Floors::at(Revision(floor)));
        }
        assert_eq!(all.parts.len(), MAX_PARTS);
        for part in 1..=40u64 {
            let at = format!("{part:02}");
            let floor = all.of(&Span::prefix(at)).0;
            let is_high = floor == 9_000_000;
            assert!(floor >= part && is_high == (part == 20), "{part}: {floor}");
        }
    }
}
