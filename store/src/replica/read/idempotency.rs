//! Looks up an idempotency key for a router.
//!
//! A router rejects puts that exceed a storage quota. But the retry of a write that was already
//! applied must still succeed, so the router asks whether the range has recorded its idempotency
//! key.

use std::sync::Arc;

use holdfast_common::proto::kv::{Error, IdempotencyQuery};
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_IDEMPOTENCY_KEY_BYTES;
use holdfast_common::types::revision::Revision;

use super::history::{read_blocking, spawn_read};
use crate::replica::Replica;
use crate::storage::keys;

/// Starts serving a query.
pub(crate) fn start(replica: Arc<Replica>, query: IdempotencyQuery, reply: Reply) {
    spawn_read(reply, async move { is_recorded(&replica, query).await });
}

/// Returns true if the range has a row for the idempotency key, even one that has expired.
async fn is_recorded(replica: &Arc<Replica>, query: IdempotencyQuery) -> Result<bool, Error> {
    if query.idempotency_key.len() > MAX_IDEMPOTENCY_KEY_BYTES {
        return Err(Error::Invalid("the idempotency key is too long".to_owned()));
    }

    // The first attempt may still be in replication, so wait for the pending writes of this key.
    let span = Span::single(&query.key);
    replica
        .wait_for_batches(query.target, &span, Revision::MAX)
        .await?;

    let row = keys::idempotency_key(query.key.as_bytes(), &query.idempotency_key);
    read_blocking(replica, &span, move |view| Ok(view.get(&row)?.is_some())).await
}
