//! Export snapshots in the mock cluster: each store reports the ranges that it leads and copies the
//! state when the snapshot is taken.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use holdfast_common::proto::export_snapshot::{
    ExportPage, ExportScanRequest, ExportSnapshotError, ExportSnapshotId, ExportTxnStatusRequest,
    PauseWritesRequest, PauseWritesResponse, ReleaseSnapshotRequest, TakeSnapshotRequest,
};
use holdfast_common::proto::kv::{Action, Record, Row};
use holdfast_common::proto::txn::{LockInfo, SecondaryActions, TxnId};
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;

use super::mock_cluster::{MockState, MockStoreService};

#[derive(Default)]
pub(super) struct MockSnapshots {
    /// Number of requests to take a snapshot that will be rejected.
    pub rejections: usize,
    /// If set, the snapshot is lost after this many pages.
    pub pages_until_lost: Option<usize>,
    /// Snapshot IDs of all requests to pause writes, in order.
    pub held: Vec<ExportSnapshotId>,
    /// Snapshot IDs of all release requests.
    pub released: Vec<ExportSnapshotId>,
    /// Snapshots that the stores currently hold.
    pub by_store: HashMap<(StoreId, ExportSnapshotId), MockSnapshot>,
}

/// Copy of the state at the time of a snapshot.
pub(super) struct MockSnapshot {
    rows: BTreeMap<Bytes, Record>,
    locks: BTreeMap<Bytes, (TxnId, Key)>,
    pending: BTreeMap<TxnId, Vec<Action>>,
}

impl MockStoreService {
    /// Serves an export snapshot request. Returns `None` if it is malformed.
    pub(super) fn serve_snapshot_request(
        &self,
        state: &mut MockState,
        method: u16,
        body: &[u8],
    ) -> Option<Bytes> {
        Some(match method {
            method::EXPORT_PAUSE_WRITES => {
                let PauseWritesRequest { snapshot_id } = proto::decode(body).ok()?;
                state.snapshots.held.push(snapshot_id);
                let led = state
                    .ranges
                    .iter()
                    .filter(|range| range.leader == Some(self.id));
                let spans = led.map(|range| range.descriptor.span.clone()).collect();
                proto::encode(&Ok::<_, ExportSnapshotError>(PauseWritesResponse { spans }))
            }
            method::EXPORT_TAKE_SNAPSHOT => {
                proto::encode(&self.take_snapshot(state, proto::decode(body).ok()?))
            }
            method::EXPORT_RELEASE => {
                let ReleaseSnapshotRequest { snapshot_id } = proto::decode(body).ok()?;
                state.snapshots.released.push(snapshot_id);
                state.snapshots.by_store.remove(&(self.id, snapshot_id));
                proto::encode(&())
            }
            method::EXPORT_SCAN => proto::encode(&self.page(state, &proto::decode(body).ok()?)),
            _ => proto::encode(&self.decision(state, &proto::decode(body).ok()?)),
        })
    }

    fn take_snapshot(
        &self,
        state: &mut MockState,
        TakeSnapshotRequest { snapshot_id }: TakeSnapshotRequest,
    ) -> Result<(), ExportSnapshotError> {
        if state.snapshots.rejections > 0 {
            state.snapshots.rejections -= 1;
            return Err(ExportSnapshotError::Interrupted(
                "injected fault".to_owned(),
            ));
        }
        let view = MockSnapshot {
            rows: state.rows.clone(),
            locks: state.transactions.locks.clone(),
            pending: state.transactions.pending.clone(),
        };
        state
            .snapshots
            .by_store
            .insert((self.id, snapshot_id), view);
        Ok(())
    }

    fn page(
        &self,
        state: &mut MockState,
        scan: &ExportScanRequest,
    ) -> Result<ExportPage, ExportSnapshotError> {
        let snapshots = &mut state.snapshots;
        if snapshots.pages_until_lost == Some(0) {
            return Err(ExportSnapshotError::NotFound);
        }
        snapshots.pages_until_lost = snapshots.pages_until_lost.map(|pages| pages - 1);
        let view = snapshots
            .by_store
            .get(&(self.id, scan.snapshot_id))
            .ok_or(ExportSnapshotError::NotFound)?;
        let key = |bytes: &Bytes| Key::new(bytes.clone()).expect("valid key");
        let (mut rows, mut bytes, mut resume) = (Vec::new(), 0, None);
        for (name, record) in view
            .rows
            .iter()
            .filter(|(name, _)| scan.span.contains(name))
        {
            if rows.len() == state.page_rows || bytes >= scan.max_bytes as usize {
                resume = Some(name.clone());
                break;
            }
            bytes += name.len() + record.value.len();
            rows.push(Row {
                key: key(name),
                record: record.clone(),
            });
        }
        let in_page = |name: &Bytes| {
            scan.span.contains(name) && resume.as_ref().is_none_or(|resume: &Bytes| name < resume)
        };
        let locks = view.locks.iter().filter(|(name, _)| in_page(name));
        let locked = locks.map(|(name, (txn, anchor))| LockInfo {
            key: key(name),
            txn: *txn,
            anchor: anchor.clone(),
        });
        Ok(ExportPage {
            rows,
            locks: locked.collect(),
            resume_key: resume,
        })
    }

    fn decision(
        &self,
        state: &MockState,
        request: &ExportTxnStatusRequest,
    ) -> Result<Option<SecondaryActions>, ExportSnapshotError> {
        let view = state
            .snapshots
            .by_store
            .get(&(self.id, request.snapshot_id))
            .ok_or(ExportSnapshotError::NotFound)?;
        let pending = view.pending.get(&request.txn).cloned();
        Ok(pending.map(|actions| SecondaryActions { actions }))
    }
}
