//! Counts the stored values that the conditions of a write compare against the client's limit on
//! bytes per second.
//!
//! A condition of a few bytes can make every replica read a large value, and the store's response
//! does not include its size. The router therefore reads the value first. That costs a request, so
//! it does this only for a client with a byte limit.

use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Condition, Consistency, Operand};
use holdfast_common::types::key::Key;

use super::Client;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::kv::point::GetOp;

/// Maximum number of values that one request reads at once.
const CONCURRENCY: usize = 8;

/// Charges the client for each value that `conditions` compare. The caller must check that the
/// client may read these keys.
pub(super) fn charge<'a, 'k, C, I>(
    client: &'a C,
    conditions: I,
    deadline: Instant,
) -> impl Future<Output = Result<(), RequestError>> + Send + use<'a, C, I>
where
    C: Client,
    I: IntoIterator<Item = (&'k Key, &'k Condition)>,
{
    let mut keys = Vec::new();
    for (key, condition) in conditions {
        if let Condition::Value(_) | Condition::Compare(_, Operand::Value(_)) = condition
            && client.has_byte_limit()
        {
            keys.push(key.clone());
        }
    }

    // Boxed to keep the future of a write small.
    let reading = (!keys.is_empty()).then(|| read_values(client, keys, deadline).boxed());
    OptionFuture::from(reading).map(|result| result.unwrap_or(Ok(())))
}

async fn read_values(
    client: &impl Client,
    keys: Vec<Key>,
    deadline: Instant,
) -> Result<(), RequestError> {
    let sender = client.txn_sender();
    let read = |key| async move {
        // The size is needed only for the rate limit, so a stale read from any replica is enough.
        let mut get = GetOp::new(sender, key, Consistency::Stale);
        let record = sender.send(&mut get, deadline).await?.record;
        client.charge_check(record.map_or(0, |it| it.value.len()));
        Ok(())
    };
    let reads = stream::iter(keys).map(read).buffer_unordered(CONCURRENCY);
    reads.try_collect().await
}
