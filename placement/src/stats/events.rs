//! The list of events, such as a server that went down.
//!
//! A placement leader often takes over in the middle of an incident. If it compared the cluster
//! with what it saw a moment ago, it would repeat the beginning of the incident or miss its end. So
//! it compares each [`Condition`] with the last event about the same subject, which may be from an
//! earlier leader. For example, leader `a` records "server c is down" and fails. Leader `b` also
//! finds `c` down and records nothing. When `c` responds, `b` records "server c is back".

use std::collections::BTreeMap;

use holdfast_api::event::Event;
use holdfast_common::proto::stats::HistorySeries;
use serde::{Deserialize, Serialize};

use super::history::History;
use crate::cluster::conditions::Condition;

/// An event as the history stores it.
#[derive(Serialize, Deserialize)]
struct Record {
    subject: String,
    event: Event,
}

/// Adds an event for each of the `conditions` that has changed, at `wall_ms` or after the last one.
pub(crate) fn record(history: &mut History, conditions: &[Condition], wall_ms: u64) {
    let last = BTreeMap::from_iter(records(history).map(|it| (it.subject, it.event.message)));
    for condition in conditions {
        let has_changed = match last.get(&condition.subject) {
            Some(message) => *message != condition.message,
            None => !condition.is_normal,
        };
        if !has_changed {
            continue;
        }

        let newest_ms = history.newest_ms(HistorySeries::Events).unwrap_or(0);
        let at_ms = wall_ms.max(newest_ms.saturating_add(1));
        let record = Record {
            subject: condition.subject.clone(),
            event: Event {
                at_ms,
                kind: condition.kind,
                severity: condition.severity,
                message: condition.message.clone(),
            },
        };
        history.record(HistorySeries::Events, at_ms, &record);
    }
}

/// Returns the events, newest first.
pub(crate) fn list(history: &History) -> Vec<Event> {
    records(history).rev().map(|record| record.event).collect()
}

/// Returns the records, oldest first. Skips those of a kind that a later release has added.
fn records(history: &History) -> impl DoubleEndedIterator<Item = Record> + use<> {
    let items = history
        .list(HistorySeries::Events, 0..=u64::MAX)
        .into_iter();
    items.filter_map(|(_, json)| serde_json::from_slice(&json).ok())
}
