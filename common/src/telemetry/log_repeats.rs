//! A limit on the lines that each log statement writes.
//!
//! A lasting fault, such as a dead store, can make one statement run for every range and every
//! retry. So a statement writes only its first lines of each [`INTERVAL`], and one more line then
//! reports the number of suppressed ones. While it stays over its limit, it writes one line per
//! interval. Audit lines and the levels below `INFO` are never suppressed.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Time between two calls of [`RepeatLimit::end_interval`].
pub(super) const INTERVAL: Duration = Duration::from_secs(30);

/// Lines per interval of a statement that logs a warning or an error.
const MAX_WARNINGS: u64 = 10;

/// Lines per interval of a statement at the level `INFO`. These record normal events, such as
/// splits.
const MAX_INFOS: u64 = 100;

/// The target of the lines that report suppressed ones.
const REPORT_TARGET: &str = "log_limit";

/// The log statements that have run recently. As a [`Layer`], it suppresses their excess lines.
#[derive(Default)]
pub(super) struct RepeatLimit(Mutex<HashMap<Identifier, Statement>>);

struct Statement {
    metadata: &'static Metadata<'static>,
    /// Number of times that it has run in this interval.
    count: u64,
    /// Number of lines that it may write in this interval.
    allowed: u64,
}

impl RepeatLimit {
    /// Counts a line, and returns true if it may be written.
    fn admit(&self, metadata: &'static Metadata<'static>) -> bool {
        if *metadata.level() > Level::INFO || ["audit", REPORT_TARGET].contains(&metadata.target())
        {
            return true;
        }
        let mut statements = self.0.lock();
        let statement = statements.entry(metadata.callsite()).or_insert(Statement {
            metadata,
            count: 0,
            allowed: max_lines(metadata),
        });
        statement.count += 1;
        statement.count <= statement.allowed
    }

    /// Logs the number of suppressed lines of each statement, and starts the next interval.
    pub(super) fn end_interval(&self) {
        let mut reports = Vec::new();
        self.0.lock().retain(|_, statement| {
            let count = std::mem::take(&mut statement.count);
            if count > statement.allowed {
                reports.push((statement.metadata, count - statement.allowed));
            }
            statement.allowed = 1;
            count > max_lines(statement.metadata)
        });

        for (metadata, lines) in reports {
            let source = format!("{}:{}", metadata.target(), metadata.line().unwrap_or(0));
            tracing::warn!(target: REPORT_TARGET, lines, source, "suppressed repeated log lines");
        }
    }
}

fn max_lines(metadata: &Metadata<'_>) -> u64 {
    match *metadata.level() {
        Level::INFO => MAX_INFOS,
        _ => MAX_WARNINGS,
    }
}

impl<S: Subscriber> Layer<S> for &'static RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        self.admit(event.metadata())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn lasting_condition_logs_at_a_fixed_rate() {
        let limit: &'static RepeatLimit = Box::leak(Box::default());
        let file = tempfile::NamedTempFile::new().expect("create a file");
        let writer = Arc::new(file.reopen().expect("open the file"));
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(writer);
        let _guard = tracing::subscriber::set_default(subscriber.finish().with(limit));

        let mut read = 0;
        for (ranges, written) in [(500, 10), (5_000, 1), (3, 1), (3, 3)] {
            for _ in 0..ranges {
                tracing::warn!("the follower is down");
                tracing::info!(target: "audit", "a request");
            }
            tracing::warn!("another problem");
            limit.end_interval();

            let log = std::fs::read_to_string(&file).expect("read the file");
            let count = |text: &str| log[read..].matches(text).count();
            assert_eq!(count("the follower is down"), written);
            assert_eq!((count("a request"), count("another problem")), (ranges, 1));
            let report = format!("lines={} ", ranges - written);
            assert_eq!(count(&report), usize::from(ranges > written));
            read = log.len();
        }
    }
}
