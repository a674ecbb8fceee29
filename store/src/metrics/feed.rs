//! Change feed metrics.

use std::sync::LazyLock;

use metrics::{Counter, Gauge, counter, gauge};

use crate::fsm::change_feed::FeedManager;

struct Handles {
    bytes: Gauge,
    streams: Gauge,
    changes: Counter,
    compacted: Counter,
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    bytes: gauge!("holdfast_store_feed_bytes"),
    streams: gauge!("holdfast_store_feed_streams"),
    changes: counter!("holdfast_store_feed_changes_total"),
    compacted: counter!("holdfast_store_watch_compacted_total"),
});

pub(super) fn init() {
    LazyLock::force(&HANDLES);
}

/// Sets the memory used by change feeds and the number of open streams.
pub(crate) fn set_feed_usage(feeds: &FeedManager) {
    HANDLES.bytes.set(feeds.bytes() as f64);
    HANDLES.streams.set(feeds.streams() as f64);
}

/// Counts events sent to a watcher.
pub(crate) fn record_feed_events(changes: usize) {
    HANDLES.changes.increment(changes as u64);
}

/// Counts a request for events that are not, or no longer, buffered.
pub(crate) fn record_watch_compacted() {
    HANDLES.compacted.increment(1);
}
