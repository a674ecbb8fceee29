//! Putting a received snapshot in place of a replica's data.
//!
//! The rows of the old and of the new span (records, tokens, locks, decisions), the range's row and its outcome rows change in one atomic,
//! synced step ([`Engine::replace`]). A crash before it leaves the replica as it was, and the leader sends again; a crash after it
//! leaves a replica that has applied the snapshot, and openraft brings the log in line when it starts, by purging it up to
//! there. So no intent is recorded: there is no state in between to recover from.
//!
//! What replicas hold of ranges that were merged into this one goes in the same step: until then this replica may still have to take them
//! over, should the next leader have the log that the last one lacked. Their burial is what [takeovers](crate::lifecycle::subsume) leave to be done.

use std::path::Path;
use std::{io, iter};

use bytes::Bytes;
use holdfast_common::raft::types::SnapshotMeta;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;

use super::format::{self, Header, Reader};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::Identity;
use crate::fsm::state_machine::RangeHost;
use crate::storage::corruption::Damage;
use crate::storage::engine::{Engine, Error, Replacement};
use crate::storage::keys;
use crate::storage::keys::Interval;

/// Installs the snapshot in the file at `path`, and removes the file.
///
/// Refused with [`io::ErrorKind::ResourceBusy`] when another replica on this store holds part of its span: the receiver
/// checks that before it hands a snapshot to openraft, for which any error here is the end of the group.
pub(crate) async fn install(
    engine: &Engine,
    host: &dyn RangeHost,
    me: Identity,
    meta: &SnapshotMeta,
    path: &Path,
    old: Option<Span>,
) -> io::Result<()> {
    let opened = path.to_owned();
    let (header, rows) = blocking(move || Reader::open(&opened)).await??;
    check(&header, me, meta)?;
    failpoint::reached(Step::SnapshotReceived);
    let displaced = host.displace(me.replica, &header.row).await?;
    if let Some(other) = host.overlaps(me.replica, &header.row.span) {
        let why = format!(
            "range {other} still holds part of {} on this store",
            header.row.span
        );
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
    }
    let replacement = replacement(me, header, rows, old, &displaced);
    engine.replace(replacement).await?;
    failpoint::reached(Step::SnapshotInstalled);
    for (range, _) in displaced {
        host.taken_over(range);
    }
    // It has served its purpose. What stays behind here, or after a crash, is for the next start to remove.
    let staged = path.to_owned();
    if let Err(error) = blocking(move || std::fs::remove_file(staged)).await? {
        tracing::warn!(%error, path = %path.display(), "an installed snapshot could not be removed");
    }
    Ok(())
}

/// The snapshot must be of this range and be what its meta says.
fn check(header: &Header, me: Identity, meta: &SnapshotMeta) -> Result<(), Damage> {
    if header.range != me.range {
        let why = format!("it is of range {}, expected {}", header.range, me.range);
        return Err(Damage::new("snapshot", why));
    }
    if header.row.applied != meta.last_log_id || header.row.membership != meta.last_membership {
        return Err(Damage::new(
            "snapshot",
            "its position or membership is not what was announced",
        ));
    }
    Ok(())
}

fn replacement(
    me: Identity,
    header: Header,
    rows: Reader,
    old: Option<Span>,
    displaced: &[(RangeId, Span)],
) -> Replacement {
    let their_ranges = displaced.iter().map(|(range, _)| *range);
    let ranges: Vec<_> = their_ranges.chain([me.range]).collect();
    let their_spans = displaced.iter().map(|(_, span)| span);
    let spans: Vec<_> = their_spans.chain([&header.row.span]).chain(&old).collect();
    let all = |lie: fn(&Span) -> Interval| union(spans.iter().copied().map(lie));
    let intervals = [
        union(ranges.iter().copied().map(keys::range_row_interval)),
        all(keys::records),
        union(ranges.iter().copied().map(keys::all_outcomes)),
        all(keys::tokens),
        all(keys::locks),
        all(keys::decisions),
    ]
    .concat();

    let row = RangeRow {
        replica: me.replica,
        ..header.row
    };
    let first = (Bytes::copy_from_slice(&keys::range_row(me.range)), row.encode());
    let rows = rows.map(|row| {
        row.map_err(|error| match error {
            format::Error::Damaged(damage) => Error::Damaged(damage),
            format::Error::Io(error) => Error::File {
                what: "reading a snapshot".into(),
                error: error.into(),
            },
        })
    });
    Replacement {
        intervals,
        rows: Box::new(iter::once(Ok(first)).chain(rows)),
    }
}

/// The same keys as these intervals have, ascending and disjoint.
fn union(intervals: impl Iterator<Item = Interval>) -> Vec<Interval> {
    let mut intervals: Vec<_> = intervals.collect();
    intervals.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    intervals.dedup_by(|next, before| {
        let touches = next.start <= before.end;
        if touches && next.end > before.end {
            before.end = next.end.clone();
        }
        touches
    });
    intervals
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    Ok(holdfast_common::env::blocking::run(work).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    #[test]
    fn the_union_is_ascending_and_disjoint() {
        let records = |start, end| keys::records(&span(start, end));
        for (new, old, expected) in [
            (span("b", "d"), None, vec![records("b", "d")]),
            (span("b", "d"), Some(span("b", "")), vec![records("b", "")]),
            (span("b", "d"), Some(span("d", "e")), vec![records("b", "e")]),
            (
                span("x", ""),
                Some(span("a", "c")),
                vec![records("a", "c"), records("x", "")],
            ),
            (span("", ""), Some(span("a", "c")), vec![records("", "")]),
        ] {
            let both = iter::once(&new).chain(&old).map(keys::records);
            assert_eq!(union(both), expected, "{new} and {old:?}");
        }
    }
}
