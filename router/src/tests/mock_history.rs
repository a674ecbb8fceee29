//! The sequencer and the MVCC history of the mock cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::history::{Change, ChangeKind, HistoryRequest, HistoryResponse};
use holdfast_common::proto::kv::{self, Consistency, Record};
use holdfast_common::proto::sequencer::{
    Error, Hold, Rejection, Request, Response, RevisionBounds,
};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::mock_cluster::{MockState, MockStoreService};

/// The sequencer's state other than the current revision. Every store serves it.
#[derive(Default)]
pub(super) struct MockSequencer {
    /// The oldest readable revision.
    pub compact: Revision,
    pub is_down: bool,
    /// Number of requests received.
    pub requests: usize,
    /// The holds by ID. A hold keeps a revision readable, for example during an export.
    pub holds: BTreeMap<u64, Hold>,
    /// If true, new holds are rejected.
    pub is_full: bool,
}

impl MockState {
    /// Serves a sequencer request. Revision N is current in second N after the Unix epoch.
    pub(super) fn serve_sequencer(&mut self, request: Request) -> Response {
        let sequencer = &mut self.sequencer;
        sequencer.requests += 1;
        let mut bounds = RevisionBounds {
            current: Revision(self.last_revision),
            compact: sequencer.compact,
            retained: sequencer.compact,
            ..RevisionBounds::default()
        };
        match request {
            _ if sequencer.is_down => return Err(Rejection::NotLeader(None)),
            Request::Current => {}
            Request::RevisionAt(unix_ms) => {
                let revision = Revision(unix_ms / 1_000);
                bounds.check(revision)?;
                bounds.current = revision;
            }
            Request::Hold(_) if sequencer.is_full => return Err(Error::TooManyHolds.into()),
            Request::Hold(hold) => {
                bounds.check(hold.revision)?;
                sequencer.holds.insert(hold.id, hold);
            }
            Request::Release(id) => {
                sequencer.holds.remove(&id);
            }
            other => panic!("a router must not send {other:?}"),
        }
        Ok((bounds, Vec::new()))
    }

    pub(super) fn allocate(&mut self) -> Revision {
        self.last_revision += 1;
        Revision(self.last_revision)
    }

    pub(super) fn put_at(&mut self, key: &Key, value: Bytes, expires_ms: u64, revision: Revision) {
        let previous = self.rows.get(key.as_bytes());
        let record = Record {
            revision,
            create_revision: previous.map_or(revision, |record| record.create_revision),
            version: previous.map_or(1, |record| record.version + 1),
            expires_ms,
            lease: Default::default(),
            value,
        };
        self.change_at(key, ChangeKind::Put(record), revision);
    }

    /// Applies a change and records it in the history, unless it deletes an absent key.
    pub(super) fn change_at(&mut self, key: &Key, kind: ChangeKind, revision: Revision) {
        let previous = match &kind {
            ChangeKind::Put(record) => self.rows.insert(key.as_bytes().clone(), record.clone()),
            _ if !self.rows.contains_key(key.as_bytes()) => return,
            _ => self.rows.remove(key.as_bytes()),
        };
        self.history.push(Change {
            key: key.clone(),
            revision,
            position: 0,
            kind,
            previous,
        });
    }

    /// Returns the rows of `span` that a read with `consistency` observes.
    pub(super) fn rows_in(
        &self,
        span: &Span,
        consistency: Consistency,
    ) -> Result<BTreeMap<Bytes, Record>, kv::Error> {
        let revision = match consistency {
            Consistency::Snapshot(revision) | Consistency::Local(revision) => revision,
            _ => Revision(self.last_revision),
        };
        assert!(revision.0 <= self.last_revision, "unvalidated revision");
        if revision < self.sequencer.compact {
            return Err(kv::Error::Compacted(self.sequencer.compact));
        }
        let mut rows: BTreeMap<_, _> = self
            .rows
            .range::<Bytes, _>(span.start()..)
            .take_while(|(key, _)| span.contains(key))
            .map(|(key, record)| (key.clone(), record.clone()))
            .collect();

        // Undo the changes after `revision`, newest first.
        for change in self.history.iter().rev() {
            let key = change.key.as_bytes();
            if change.revision > revision && span.contains(key) {
                match &change.previous {
                    Some(record) => rows.insert(key.clone(), record.clone()),
                    None => rows.remove(key),
                };
            }
        }
        Ok(rows)
    }
}

impl MockStoreService {
    /// Serves one page of a key's changes, newest first. They go back to the version that was
    /// current at the compact revision.
    pub(super) fn history(
        &self,
        state: &MockState,
        request: HistoryRequest,
    ) -> Result<HistoryResponse, kv::Error> {
        let span = Span::single(&request.key);
        let key = request.key.as_bytes();
        self.check_epoch_and_leader(state, request.target, &span, Consistency::Linearizable)?;
        let at_compact = state.rows_in(&span, Consistency::Snapshot(request.compact))?;
        let oldest = at_compact
            .get(key)
            .map_or(request.compact, |record| record.revision);
        let mut retained = state.history.iter().rev().filter(|change| {
            change.key == request.key && (oldest..=request.through).contains(&change.revision)
        });
        Ok(HistoryResponse {
            changes: retained
                .by_ref()
                .take(request.limit as usize)
                .cloned()
                .collect(),
            resume: retained.next().map(|change| change.revision),
        })
    }
}
