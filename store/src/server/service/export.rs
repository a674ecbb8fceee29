//! Dispatch of a router's export snapshot requests.

use holdfast_common::proto::export_snapshot::{
    ExportScanRequest, ExportTxnStatusRequest, PauseWritesRequest, ReleaseSnapshotRequest,
    TakeSnapshotRequest,
};
use holdfast_common::proto::method;
use holdfast_common::rpc::{ErrorCode, Reply, Request};

use super::decode;
use crate::host::Host;
use crate::worker::export_snapshot::{self, ExportSnapshots};

/// Decodes and handles an export snapshot RPC.
pub(super) fn serve(host: &Host, exports: &ExportSnapshots, request: &Request, reply: Reply) {
    match request.method {
        method::EXPORT_PAUSE_WRITES => {
            if let Some((PauseWritesRequest { snapshot_id }, reply)) = decode(request, reply) {
                export_snapshot::start_pause(exports, host, snapshot_id, reply);
            }
        }
        method::EXPORT_TAKE_SNAPSHOT => {
            if let Some((TakeSnapshotRequest { snapshot_id }, reply)) = decode(request, reply) {
                export_snapshot::start_capture(exports, &host.ctx, snapshot_id, reply);
            }
        }
        method::EXPORT_RELEASE => {
            if let Some((ReleaseSnapshotRequest { snapshot_id }, reply)) = decode(request, reply) {
                export_snapshot::release(exports, snapshot_id, reply);
            }
        }
        method::EXPORT_SCAN => {
            if let Some((scan, reply)) = decode::<ExportScanRequest>(request, reply) {
                export_snapshot::scan(exports, scan, reply);
            }
        }
        method::EXPORT_TXN_STATUS => {
            if let Some((query, reply)) = decode::<ExportTxnStatusRequest>(request, reply) {
                export_snapshot::txn_status(exports, query, reply);
            }
        }
        _ => reply.fail(ErrorCode::UnknownMethod, "not an export snapshot method"),
    }
}
