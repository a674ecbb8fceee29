//! Those who read a feed: how far each has come, and how he is woken.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::Notify;

use super::Changed;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Readers {
    /// How many there ever were.
    count: u64,
    present: BTreeMap<u64, Reader>,
}

#[derive(Debug)]
struct Reader {
    span: Span,
    /// He knows all that changed in his span up to here.
    at: Revision,
    /// The range has other bounds than when he came, or other rows: he gets no farther here.
    is_dismissed: bool,
    news: Arc<Notify>,
}

impl Readers {
    /// Somebody begins to read; his number, and what wakes him.
    pub(super) fn add(&mut self, span: &Span) -> (u64, Arc<Notify>) {
        let news = Arc::new(Notify::new());
        let reader = Reader {
            span: span.clone(),
            at: Revision::ZERO,
            is_dismissed: false,
            news: news.clone(),
        };
        self.count += 1;
        self.present.insert(self.count, reader);
        (self.count, news)
    }

    /// He has left.
    pub(super) fn remove(&mut self, number: u64) {
        self.present.remove(&number);
    }

    /// Whether nobody reads.
    pub(super) fn is_empty(&self) -> bool {
        self.present.is_empty()
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        self.present.len()
    }

    /// How far a reader has come, who knows everything up to `known`: maybe farther, if nothing of his has changed since.
    pub(super) fn at(&mut self, number: u64, known: Revision) -> Revision {
        let Some(reader) = self.present.get_mut(&number) else {
            return known;
        };
        if !reader.is_dismissed {
            reader.at = known.max(reader.at);
        }
        reader.at
    }

    /// Whether the range is not the one any more that a reader began with.
    pub(super) fn is_dismissed(&self, number: u64) -> bool {
        let reader = self.present.get(&number);
        reader.is_some_and(|reader| reader.is_dismissed)
    }

    /// Whom an entry concerns. The others know of it all that there is to know, and come along without being woken, however little of what
    /// changes is remembered.
    pub(super) fn concerned(&mut self, changed: &Changed) -> Vec<Arc<Notify>> {
        let mut concerned = Vec::new();
        if self.is_empty() {
            return concerned;
        }
        // There may be thousands of readers, and nothing is applied meanwhile: each is to cost a search, not a look at every key.
        let keys = changed.changes.iter().map(|change| change.key.as_ref());
        let mut keys: Vec<&[u8]> = keys.collect();
        keys.sort_unstable();
        for reader in self.present.values_mut() {
            let first = keys.partition_point(|key| **key < reader.span.start()[..]);
            if keys.get(first).is_some_and(|key| reader.span.contains(key)) {
                concerned.push(reader.news.clone());
            } else if reader.at == changed.before && !reader.is_dismissed {
                reader.at = changed.after;
            }
        }
        concerned
    }

    /// The range has other bounds now, or other rows: nobody gets any farther. Who is to hear of it.
    pub(super) fn dismiss(&mut self) -> Vec<Arc<Notify>> {
        let readers = self.present.values_mut();
        readers.for_each(|reader| reader.is_dismissed = true);
        self.everybody()
    }

    /// All of them.
    pub(super) fn everybody(&self) -> Vec<Arc<Notify>> {
        let readers = self.present.values();
        readers.map(|reader| reader.news.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::{Change, News};
    use holdfast_common::types::key::Key;

    use super::*;

    fn entry(before: u64, after: u64, keys: &[&'static str]) -> Changed {
        let change = |key: &&'static str| Change {
            key: Key::new(*key).unwrap(),
            revision: Revision(after),
            news: News::Deleted,
        };
        Changed {
            before: Revision(before),
            after: Revision(after),
            changes: keys.iter().map(change).collect(),
        }
    }

    #[test]
    fn who_is_not_concerned_comes_along_unless_he_is_behind() {
        let mut readers = Readers::default();
        let (one, news) = readers.add(&Span::new("a", "c").unwrap());
        let (other, _) = readers.add(&Span::new("x", "").unwrap());
        for reader in [one, other] {
            assert_eq!(readers.at(reader, Revision(5)), Revision(5));
        }
        let woken = readers.concerned(&entry(5, 7, &["m", "b"]));
        assert!(woken.len() == 1 && Arc::ptr_eq(&woken[0], &news));
        assert!(readers.concerned(&entry(7, 9, &["m"])).is_empty());
        let at = [one, other].map(|reader| readers.at(reader, Revision(5)));
        assert_eq!(at, [Revision(5), Revision(9)], "one has something to hear");
        readers.remove(one);
        assert_eq!(readers.everybody().len(), 1);
    }

    #[test]
    fn an_entry_concerns_whoever_watches_one_of_its_keys() {
        let changed = entry(5, 7, &["m", "b", "x", "b", "f"]);
        for (start, end, is_concerned) in [
            ("b", "b\0", true),
            ("x", "x\0", true),
            ("c", "g", true),
            ("n", "", true),
            ("", "", true),
            ("a", "b", false),
            ("c", "f", false),
            ("m\0", "x", false),
            ("y", "", false),
        ] {
            let mut readers = Readers::default();
            readers.add(&Span::new(start, end).unwrap());
            let woken = readers.concerned(&changed).len();
            assert_eq!(woken == 1, is_concerned, "{start:?} to {end:?}");
        }
    }

    /// What else has changed in his keys is in another range, and he would miss it.
    #[test]
    fn whoever_is_dismissed_stays_where_he_was() {
        let mut readers = Readers::default();
        let (reader, _) = readers.add(&Span::new("x", "").unwrap());
        readers.at(reader, Revision(5));
        assert!(!readers.is_dismissed(reader));
        assert_eq!(readers.dismiss().len(), 1);
        assert!(readers.is_dismissed(reader));
        readers.concerned(&entry(5, 7, &["a"]));
        assert_eq!(readers.at(reader, Revision(7)), Revision(5));
    }
}
