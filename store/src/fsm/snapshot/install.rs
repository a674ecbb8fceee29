//! Installs a received Raft snapshot in place of a replica's data.
//!
//! [`Engine::ingest`] atomically and durably replaces the range row, the outcome rows, and all rows
//! in the old and new spans (see [`keys::SPAN_INTERVALS`] for their kinds). After a crash before
//! it, the replica is unchanged and the leader sends the snapshot again. After a crash following
//! it, the snapshot is applied, and openraft purges the log up to it at startup. Large values are
//! stored in separate rows. If a crash leaves some that no other row refers to, the engine itself
//! removes them.
//!
//! The same operation deletes the local data of ranges that were merged into this one. It must not
//! be deleted earlier: this replica may still have to apply those merges, if the next leader has
//! log entries that the previous one lacked. [Merge cleanup](crate::lifecycle::subsume) then
//! tombstones their replicas.
//!
//! The *range row* holds a replica's descriptor and applied index. The *outcome rows* hold the
//! results of recent writes, from which retries are answered.

use std::fs::File;
use std::path::Path;
use std::{io, iter};

use bytes::Bytes;
use holdfast_common::env::blocking;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;
use holdfast_raft::types::SnapshotMeta;

use super::format::{self, SnapshotHeader, SnapshotReader};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::ReplicaIdentity;
use crate::fsm::state_machine::RangeHost;
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Engine, Error, IngestRequest};
use crate::storage::keys;
use crate::storage::keys::Interval;

/// Installs the snapshot file at `path`, then removes the file.
///
/// Fails with [`io::ErrorKind::ResourceBusy`] if another replica on this store overlaps the
/// snapshot's span. The receiver checks this before it passes a snapshot to openraft, because any
/// error here stops the Raft group.
pub(crate) async fn install(
    engine: &Engine,
    host: &dyn RangeHost,
    identity: ReplicaIdentity,
    meta: &SnapshotMeta,
    path: &Path,
    old_span: Option<Span>,
) -> io::Result<()> {
    // The file stays open, because it is deleted if the replica stops. The installation must then
    // still finish, or the merged sources below would stay locked.
    let owned_path = path.to_owned();
    let file = blocking::run(move || File::open(owned_path)).await??;
    let read = || {
        let file = file.try_clone();
        blocking::run(move || SnapshotReader::from_start(file?))
    };
    let (header, _) = read().await??;
    check_header(&header, identity, meta)?;
    host.supported_versions()
        .check_stored(header.row.version)
        .map_err(io::Error::other)?;
    failpoint::reached(CrashPoint::SnapshotReceived);

    // All replicas of a store share one keyspace, so the install would overwrite the rows of any
    // other replica in the span.
    let merged_sources = host
        .stop_merged_sources(identity.replica, &header.row)
        .await?;
    if let Some(other) = host.find_overlap(identity.replica, &header.row.span) {
        let reason = format!(
            "range {other} still overlaps {} on this store",
            header.row.span
        );
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
    }

    // The snapshot has no history below its sender's GC revision. Raise this store's GC revision
    // first, so that older reads fail instead of returning wrong results from the new rows.
    engine.advance_gc_revision(header.gc_revision).await?;
    let replacement = || async {
        let (header, rows) = read().await??;
        let old_span = old_span.clone();
        let request = build_replacement(identity, header, rows, old_span, &merged_sources);
        Ok(request)
    };
    engine.ingest_with_retries(replacement).await?;
    failpoint::reached(CrashPoint::SnapshotInstalled);
    for (range, _) in merged_sources {
        host.after_merge(range);
    }

    // The file is no longer needed. If removal fails or the store crashes first, the next startup
    // removes it.
    let staged = path.to_owned();
    let remove = move || {
        drop(file);
        std::fs::remove_file(staged)
    };
    if let Err(error) = blocking::run(remove).await? {
        tracing::warn!(%error, path = %path.display(), "failed to remove the installed snapshot \
            file");
    }
    Ok(())
}

/// Checks that the snapshot belongs to this range and matches its Raft metadata.
fn check_header(
    header: &SnapshotHeader,
    identity: ReplicaIdentity,
    meta: &SnapshotMeta,
) -> Result<(), Corruption> {
    if header.range != identity.range {
        let reason = format!(
            "belongs to range {}, expected {}",
            header.range, identity.range
        );
        return Err(Corruption::new("snapshot", reason));
    }
    if header.row.applied != meta.last_log_id || header.row.membership != meta.last_membership {
        return Err(Corruption::new(
            "snapshot",
            "applied index or membership does not match the snapshot metadata",
        ));
    }
    Ok(())
}

/// Returns the request that clears all rows of this replica and of the ranges that were merged into
/// it (`merged_sources`), and writes the snapshot's rows instead.
fn build_replacement(
    identity: ReplicaIdentity,
    header: SnapshotHeader,
    rows: SnapshotReader,
    old_span: Option<Span>,
    merged_sources: &[(RangeId, Span)],
) -> IngestRequest {
    let source_ranges = merged_sources.iter().map(|(range, _)| *range);
    let ranges: Vec<_> = source_ranges.chain([identity.range]).collect();
    let source_spans = merged_sources.iter().map(|(_, span)| span);
    let spans: Vec<_> = source_spans
        .chain([&header.row.span])
        .chain(&old_span)
        .collect();
    let by_range = ranges
        .iter()
        .flat_map(|range| [keys::range_row_interval(*range), keys::all_outcomes(*range)]);
    let by_span = spans
        .iter()
        .flat_map(|span| keys::SPAN_INTERVALS.map(|rows| rows(span)));
    let intervals = union(by_range.chain(by_span));

    // The snapshot has the sender's range row. Store it under this replica's ID.
    let row = RangeRow {
        replica: identity.replica,
        ..header.row
    };
    let range_row = (
        Bytes::copy_from_slice(&keys::range_row(identity.range)),
        row.encode(),
    );
    let rows = rows.map(|row| {
        row.map_err(|error| match error {
            format::Error::Corrupt(corruption) => Error::Corrupt(corruption),
            format::Error::Io(error) => Error::File {
                context: "reading a snapshot".into(),
                error: error.into(),
            },
        })
    });
    IngestRequest {
        intervals,
        rows: Box::new(iter::once(Ok(range_row)).chain(rows)),
    }
}

/// Merges intervals into a sorted, disjoint list that covers the same keys.
fn union(intervals: impl Iterator<Item = Interval>) -> Vec<Interval> {
    let mut intervals: Vec<_> = intervals.collect();
    intervals.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    intervals.dedup_by(|next, previous| {
        let adjoins = next.start <= previous.end;
        if adjoins && next.end > previous.end {
            previous.end = next.end.clone();
        }
        adjoins
    });
    intervals
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    #[test]
    fn union_is_sorted_and_disjoint() {
        let records = |start, end| keys::records(&span(start, end));
        for (new, old_span, expected) in [
            (span("b", "d"), None, vec![records("b", "d")]),
            (span("b", "d"), Some(span("b", "")), vec![records("b", "")]),
            (
                span("b", "d"),
                Some(span("d", "e")),
                vec![records("b", "e")],
            ),
            (
                span("x", ""),
                Some(span("a", "c")),
                vec![records("a", "c"), records("x", "")],
            ),
            (span("", ""), Some(span("a", "c")), vec![records("", "")]),
        ] {
            let both = iter::once(&new).chain(&old_span).map(keys::records);
            assert_eq!(union(both), expected, "{new} and {old_span:?}");
        }
    }
}
