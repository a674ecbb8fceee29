//! Metrics of the sequencer service.

use std::sync::LazyLock;

use holdfast_common::proto::sequencer::{Rejection, Request, Response, RevisionBounds};
use metrics::{Counter, Gauge, counter, gauge};

pub(super) const RESULTS: [&str; 3] = ["ok", "redirected", "failed"];

struct Handles {
    requests: [Counter; 3],
    revisions: Counter,
    current: Gauge,
    compact: Gauge,
    holds: Gauge,
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    requests: RESULTS
        .map(|result| counter!("holdfast_sequencer_requests_total", "result" => result)),
    revisions: counter!("holdfast_sequencer_revisions_total"),
    current: gauge!("holdfast_sequencer_revision"),
    compact: gauge!("holdfast_sequencer_compact_revision"),
    holds: gauge!("holdfast_sequencer_holds"),
});

/// Counts a request and the revisions that it allocated.
pub(crate) fn record_response(request: Request, response: &Response) {
    let [ok, redirected, failed] = &HANDLES.requests;
    match response {
        Ok(_) => ok.increment(1),
        Err(Rejection::NotLeader(_)) => redirected.increment(1),
        Err(Rejection::Failed(_)) => failed.increment(1),
    }
    if let (Request::Allocate(count), Ok(_)) = (request, response) {
        HANDLES.revisions.increment(count.into());
    }
}

/// Sets the leader's bounds and number of holds, or zeros on any other store.
pub(crate) fn set_leader_state(state: Option<(RevisionBounds, usize)>) {
    let (current, compact, holds) = state.map_or((0, 0, 0), |(bounds, holds)| {
        (bounds.current.0, bounds.compact.0, holds)
    });
    HANDLES.current.set(current as f64);
    HANDLES.compact.set(compact as f64);
    HANDLES.holds.set(holds as f64);
}
