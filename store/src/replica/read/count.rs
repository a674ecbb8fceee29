//! Key counts at a revision (`docs/internals/etcd-api.md`).
//!
//! A count scans the records, but not their value rows. It runs on a blocking thread and stops at a
//! work limit.

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{CountRequest, CountResponse, Error};
use holdfast_common::rpc::Reply;
use holdfast_lsm::ScannedKey;

use super::history::{read_blocking, spawn_read};
use super::scan::deleted_keys;
use crate::replica::Replica;
use crate::storage::history::{ReadError, RevisionCursor};

/// [Cost](ScannedKey::cost) at which a request ends: this many small rows, or 16 MiB.
const MAX_COST: usize = 32_768;

/// Starts serving a count. The sender stops waiting at `deadline`.
pub(crate) fn start(replica: Arc<Replica>, request: CountRequest, deadline: Instant, reply: Reply) {
    spawn_read(
        reply,
        async move { count(&replica, request, deadline).await },
    );
}

pub(super) async fn count(
    replica: &Arc<Replica>,
    request: CountRequest,
    deadline: Instant,
) -> Result<CountResponse, Error> {
    let span = request.span;
    let revision = request.revision;
    replica.resolve(request.target, &span, revision).await?;
    replica.load.record_read(span.start(), span.start(), 0);

    let _permit = clock::timeout_at(deadline, replica.ctx.count_reads.acquire())
        .await
        .map_err(|_| Error::NotReady("too many counts are running".to_owned()))?;
    let reader = replica.clone();
    let keys = span.clone();
    read_blocking(replica, &span, move |view| {
        match deleted_keys(&reader, view, &keys, revision) {
            Ok(deleted) => {
                count_rows(RevisionCursor::new(view, &keys, false, revision, deleted)?).map(Ok)
            }
            Err(error) => Ok(Err(error)),
        }
    })
    .await?
}

/// Counts the present keys among `rows` up to the work limit.
fn count_rows(
    rows: impl Iterator<Item = Result<ScannedKey, ReadError>>,
) -> Result<CountResponse, ReadError> {
    let mut response = CountResponse::default();
    let mut cost = 0;
    for row in rows {
        let row = row?;
        if cost >= MAX_COST {
            response.resume_key = Some(row.key);
            break;
        }
        cost += row.cost;
        response.count += u32::from(row.value.is_some());
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn absent_keys_count_only_toward_the_work_limit() {
        let rows = (0..10_u8).map(|number| {
            Ok(ScannedKey {
                key: vec![number].into(),
                value: (number != 1).then(Bytes::new),
                cost: MAX_COST / 4,
            })
        });
        let response = count_rows(rows).unwrap();
        assert_eq!(response.count, 3);
        assert_eq!(response.resume_key, Some(vec![4].into()));
    }
}
