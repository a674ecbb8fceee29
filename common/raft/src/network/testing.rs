//! Entry points for the fuzzers in `fuzz/`. They decode and validate Raft messages with the
//! production code, without a Raft group behind it.

use bytes::Bytes;
use holdfast_common::proto::DecodeError;
use holdfast_common::proto::raft::{AppendRequest, SnapshotHeader};
use openraft::raft::AppendEntriesRequest;

use super::convert;
use crate::types::{SnapshotMeta, TypeConfig};

/// Decodes an append into the request that openraft would receive. Returns `None` if it fails
/// validation.
///
/// # Errors
/// The body is not a well-formed append.
pub fn append(body: Bytes) -> Result<Option<AppendEntriesRequest<TypeConfig>>, DecodeError> {
    Ok(convert::from_append(AppendRequest::decode(body)?).ok())
}

/// Converts a snapshot offer into the metadata that openraft would receive. Returns `None` if it
/// fails validation.
pub fn snapshot(header: SnapshotHeader) -> Option<SnapshotMeta> {
    convert::from_snapshot_header(header).ok()
}
