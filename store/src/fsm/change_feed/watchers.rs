//! The watchers of a change feed, with their revisions and wake-up signals.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::Notify;

use super::EntryChanges;

/// The watchers registered with one feed.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// The last watcher ID assigned.
    last_id: u64,
    by_id: BTreeMap<u64, WatcherState>,
}

#[derive(Debug)]
struct WatcherState {
    span: Span,
    /// The watcher has all changes in its span up to this revision.
    revision: Revision,
    /// The range's bounds or data were replaced since the watcher subscribed, so it cannot advance
    /// here.
    is_invalidated: bool,
    notify: Arc<Notify>,
}

impl Watchers {
    /// Registers a watcher and returns its ID and wake-up signal.
    pub(super) fn add(&mut self, span: &Span) -> (u64, Arc<Notify>) {
        let notify = Arc::new(Notify::new());
        let watcher = WatcherState {
            span: span.clone(),
            revision: Revision::ZERO,
            is_invalidated: false,
            notify: notify.clone(),
        };
        self.last_id += 1;
        self.by_id.insert(self.last_id, watcher);
        (self.last_id, notify)
    }

    /// Unregisters a watcher.
    pub(super) fn remove(&mut self, id: u64) {
        self.by_id.remove(&id);
    }

    /// Returns true if there are no watchers.
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the number of watchers.
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Advances a watcher to at least `sent_through` and returns its revision. That may be higher
    /// if its span has not changed since.
    pub(super) fn advance(&mut self, id: u64, sent_through: Revision) -> Revision {
        let Some(watcher) = self.by_id.get_mut(&id) else {
            return sent_through;
        };
        if !watcher.is_invalidated {
            watcher.revision = sent_through.max(watcher.revision);
        }
        watcher.revision
    }

    /// Returns true if the range's bounds or data were replaced since the watcher subscribed.
    pub(super) fn is_invalidated(&self, id: u64) -> bool {
        let watcher = self.by_id.get(&id);
        watcher.is_some_and(|watcher| watcher.is_invalidated)
    }

    /// Returns the signals of the watchers whose spans an entry changes. The other watchers, if
    /// caught up, advance past the entry without being woken, so eviction cannot leave them behind.
    pub(super) fn on_entry(&mut self, entry: &EntryChanges) -> Vec<Arc<Notify>> {
        let mut affected = Vec::new();
        if self.is_empty() {
            return affected;
        }
        // There may be thousands of watchers and the apply path is blocked, so use a binary search
        // per watcher instead of a scan of all keys.
        let keys = entry.changes.iter().map(|change| change.key.as_ref());
        let mut keys: Vec<&[u8]> = keys.collect();
        keys.sort_unstable();
        for watcher in self.by_id.values_mut() {
            let first = keys.partition_point(|key| **key < watcher.span.start()[..]);
            if keys
                .get(first)
                .is_some_and(|key| watcher.span.contains(key))
            {
                affected.push(watcher.notify.clone());
            } else if watcher.revision == entry.before && !watcher.is_invalidated {
                watcher.revision = entry.after;
            }
        }
        affected
    }

    /// Stops all watchers from advancing because the range's bounds or data were replaced. Returns
    /// their signals.
    pub(super) fn invalidate_all(&mut self) -> Vec<Arc<Notify>> {
        let watchers = self.by_id.values_mut();
        watchers.for_each(|watcher| watcher.is_invalidated = true);
        self.all()
    }

    /// Returns the signals of all watchers.
    pub(super) fn all(&self) -> Vec<Arc<Notify>> {
        let watchers = self.by_id.values();
        watchers.map(|watcher| watcher.notify.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::{Change, ChangeKind};
    use holdfast_common::types::key::Key;

    use super::*;

    fn entry(before: u64, after: u64, keys: &[&'static str]) -> EntryChanges {
        let change = |key: &&'static str| Change {
            key: Key::new(*key).unwrap(),
            revision: Revision(after),
            kind: ChangeKind::Deleted,
        };
        EntryChanges {
            before: Revision(before),
            after: Revision(after),
            changes: keys.iter().map(change).collect(),
        }
    }

    #[test]
    fn unaffected_watcher_advances_unless_it_lags() {
        let mut watchers = Watchers::default();
        let (one, notify) = watchers.add(&Span::new("a", "c").unwrap());
        let (other, _) = watchers.add(&Span::new("x", "").unwrap());
        for watcher in [one, other] {
            assert_eq!(watchers.advance(watcher, Revision(5)), Revision(5));
        }
        let woken = watchers.on_entry(&entry(5, 7, &["m", "b"]));
        assert!(woken.len() == 1 && Arc::ptr_eq(&woken[0], &notify));
        assert!(watchers.on_entry(&entry(7, 9, &["m"])).is_empty());
        let revision = [one, other].map(|watcher| watchers.advance(watcher, Revision(5)));
        assert_eq!(
            revision,
            [Revision(5), Revision(9)],
            "the first watcher has an unread change"
        );
        watchers.remove(one);
        assert_eq!(watchers.all().len(), 1);
    }

    #[test]
    fn entry_affects_watchers_of_any_of_its_keys() {
        let changes = entry(5, 7, &["m", "b", "x", "b", "f"]);
        for (start, end, is_affected) in [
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
            let mut watchers = Watchers::default();
            watchers.add(&Span::new(start, end).unwrap());
            let woken = watchers.on_entry(&changes).len();
            assert_eq!(woken == 1, is_affected, "{start:?} to {end:?}");
        }
    }

    /// Later changes to its keys are in another range, and advancing would skip them.
    #[test]
    fn invalidated_watcher_does_not_advance() {
        let mut watchers = Watchers::default();
        let (watcher, _) = watchers.add(&Span::new("x", "").unwrap());
        watchers.advance(watcher, Revision(5));
        assert!(!watchers.is_invalidated(watcher));
        assert_eq!(watchers.invalidate_all().len(), 1);
        assert!(watchers.is_invalidated(watcher));
        watchers.on_entry(&entry(5, 7, &["a"]));
        assert_eq!(watchers.advance(watcher, Revision(7)), Revision(5));
    }
}
