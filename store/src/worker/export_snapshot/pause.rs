//! Holding every range that a store leads, and taking a view of them while they stand still.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{LONGEST_HOLD, Refused};
use holdfast_common::proto::kv::Target;
use holdfast_common::types::key::Span;

use super::reader::{Part, Taken};
use crate::replica::Replica;
use crate::replica::context::Site;
use crate::replica::read::lease::{Lease, Standing};
use crate::replica::write_barrier::HeldWrites;
use crate::storage::engine::Engine;

/// How long a majority may take to say who leads, and what is under way to be applied. The rest of the hold is for the other stores.
const PATIENCE: Duration = Duration::from_millis(500);

/// Ranges whose majorities are asked at a time.
const AT_A_TIME: usize = 256;

/// All that a store leads, in the order of the keys. Once it is dropped, writes go on.
pub(super) struct HeldRanges {
    ranges: Vec<HeldRange>,
    /// Until when they may be held.
    pub(super) until: Instant,
}

/// A range whose writes are held back.
struct HeldRange {
    /// In which its leader leads.
    term: u64,
    /// The range, in the bounds that it had.
    target: Target,
    span: Span,
    writes: HeldWrites,
}

impl HeldRanges {
    /// Holds those of these replicas that lead, and waits until what they had proposed is applied. One that is being split, merged or handed
    /// over is left out.
    ///
    /// # Errors
    /// That takes too long.
    pub(super) async fn hold(replicas: Vec<Arc<Replica>>) -> Result<Self, Refused> {
        // Before any is held: it may take a round trip.
        let led = leading(replicas).await;
        let until = clock::now() + LONGEST_HOLD;
        let held: Vec<_> = led.into_iter().map(HeldWrites::begin).collect();
        let settling = async {
            for writes in &held {
                writes.settled().await;
            }
        };
        if clock::timeout(PATIENCE, settling).await.is_err() {
            return Err(broken("what was being written took long"));
        }
        let mut ranges: Vec<_> = held.into_iter().filter_map(HeldRange::of).collect();
        ranges.sort_by(|one, other| one.span.start().cmp(other.span.start()));
        Ok(Self { ranges, until })
    }

    /// What is held, neighbours as one.
    pub(super) fn spans(&self) -> Vec<Span> {
        joined(self.ranges.iter().map(|range| &range.span))
    }

    /// Takes the view, and lets writes go on.
    ///
    /// # Errors
    /// Some range may have been written to before the view was open.
    pub(super) async fn take(self, engine: &Engine) -> Result<Taken, Refused> {
        let replicas: Vec<_> = self.ranges.iter().map(HeldRange::replica).collect();
        let count = replicas.len();
        let opening = async {
            // The engine tells of its failure itself.
            let view = engine.view().await.map_err(|_| Refused::Gone)?;
            // Only now: what holds after the view was opened held before, too.
            let is_led = leading(replicas).await.len() == count;
            Ok::<_, Refused>((view, is_led))
        };
        let opened = clock::timeout_at(self.until, opening).await;
        let (view, is_led) = opened.map_err(|_| broken("they were held for too long"))??;
        let parts: Option<Vec<_>> = self.ranges.iter().map(HeldRange::unbroken).collect();
        match parts.filter(|_| is_led) {
            Some(parts) => Ok(Taken::new(engine.clone(), view, parts)),
            None => Err(broken("one has another leader, or other bounds")),
        }
    }
}

impl HeldRange {
    /// None if it can't be held now.
    fn of(writes: HeldWrites) -> Option<Self> {
        let replica = writes.replica();
        // Before the bounds: by then it has applied whatever changed them in earlier terms.
        let term = replica.standing().term;
        let descriptor = replica.descriptor()?;
        let range = Self {
            term,
            target: Target {
                range: replica.range,
                bounds: descriptor.epoch.bounds,
            },
            span: descriptor.span.clone(),
            writes,
        };
        range.unbroken().is_some().then_some(range)
    }

    fn replica(&self) -> Arc<Replica> {
        self.writes.replica().clone()
    }

    /// The range as a part of a cut, if its leader still leads in the same term, and serves all of it in the same bounds.
    fn unbroken(&self) -> Option<Part> {
        let replica = self.writes.replica();
        if replica.is_stopped() || !stands(&replica.standing(), self.term) {
            return None;
        }
        let last_revision_ms = replica.admit_span(self.target, &self.span).ok()?;
        Some(Part {
            span: self.span.clone(),
            now_ms: Site::expiry_now_ms(last_revision_ms),
        })
    }
}

/// Whether a replica leads in this term, has applied all that was acknowledged in earlier ones, and does not hand its leadership over.
fn stands(standing: &Standing, term: u64) -> bool {
    let leads = standing.leads && standing.term == term;
    leads && standing.applied_term == Some(term) && standing.renounced_term < term
}

/// Those of these replicas that nobody else has taken the lead from by now: by their leases, or else because a majority says so.
async fn leading(replicas: Vec<Arc<Replica>>) -> Vec<Arc<Replica>> {
    let (mut sure, mut unsure) = (Vec::new(), Vec::new());
    for replica in replicas {
        match replica.lease() {
            Lease::Held => sure.push(replica),
            // Mostly it sleeps, and nobody has read from it lately.
            Lease::Lapsed => unsure.push(replica),
            Lease::NotLeader => {}
        }
    }
    let asking = stream::iter(unsure).map(|replica| async move {
        let confirmed = clock::timeout(PATIENCE, replica.confirm()).await;
        matches!(confirmed, Ok(Ok(()))).then_some(replica)
    });
    let confirmed: Vec<_> = asking.buffer_unordered(AT_A_TIME).collect().await;
    sure.extend(confirmed.into_iter().flatten());
    sure
}

/// Spans in their order, neighbours as one.
fn joined<'a>(spans: impl Iterator<Item = &'a Span>) -> Vec<Span> {
    let mut joined: Vec<Span> = Vec::new();
    for span in spans {
        let longer = joined.last().and_then(|last| last.join(span));
        if longer.is_some() {
            joined.pop();
        }
        joined.push(longer.unwrap_or_else(|| span.clone()));
    }
    joined
}

fn broken(why: &str) -> Refused {
    Refused::Broken(why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::read::lease::Voting;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    #[test]
    fn neighbours_are_joined() {
        let held = [span("", "b"), span("b", "c"), span("d", "e"), span("e", "")];
        assert_eq!(joined(held.iter()), [span("", "c"), span("d", "")]);
        assert_eq!(joined([Span::everything()].iter()), [Span::everything()]);
        assert!(joined([].iter()).is_empty());
    }

    #[test]
    fn a_range_stands_while_the_same_leader_leads_in_the_same_term() {
        let leading = Standing {
            term: 4,
            leads: true,
            voting: Voting::OneOfMany,
            applied_term: Some(4),
            quorum_acked: None,
            renounced_term: 3,
        };
        let with = |change: fn(&mut Standing)| {
            let mut standing = leading;
            change(&mut standing);
            stands(&standing, 4)
        };
        assert!(with(|_| {}));
        assert!(!with(|standing| standing.leads = false));
        assert!(!with(|standing| standing.applied_term = Some(3)));
        assert!(!with(|standing| standing.renounced_term = 4));
        assert!(!with(|standing| standing.renounced_term = u64::MAX));
        // It was elected anew: others may have led in between.
        assert!(!with(|standing| {
            standing.term = 6;
            standing.applied_term = Some(6);
        }));
    }
}
