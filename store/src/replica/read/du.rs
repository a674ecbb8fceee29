//! A range's part of `holdfast kv du`, which reports the keys and bytes under each *child* of a
//! prefix, such as `a/b/` under the *parent* `a/`. It adds nothing to the range's load, so it
//! causes no split.
//!
//! A request has a *budget*: the number of SST blocks that it may read in this range. A large range
//! is therefore sampled, or estimated from its size and key count (see `storage::du`).

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{DuRequest, Error};
use holdfast_common::rpc::Reply;
use holdfast_common::types::du::{Breakdown, Parent, Usage};

use super::history::{read_blocking, spawn_read};
use crate::replica::Replica;
use crate::storage::{du, keys};

/// A range with more keys than this for each block of the budget is too large to count.
const KEYS_PER_BLOCK: u64 = 512;

/// The least budget for which a range that is too large to count reads its whole block index. A
/// smaller budget means that the request has too many ranges for that.
const MIN_BLOCKS_TO_SAMPLE: u32 = 64;

/// Starts serving a request. The sender stops waiting at `deadline`.
pub(crate) fn start(
    replica: Arc<Replica>,
    request: DuRequest,
    separator: u8,
    deadline: Instant,
    reply: Reply,
) {
    spawn_read(reply, async move {
        measure(&replica, request, separator, deadline).await
    });
}

async fn measure(
    replica: &Arc<Replica>,
    request: DuRequest,
    separator: u8,
    deadline: Instant,
) -> Result<Breakdown, Error> {
    // Wait until the writes up to the revision are applied, and then for the store's other `du`
    // requests, which run one at a time.
    let span = request.span.clone();
    replica
        .resolve(request.target, &span, request.revision)
        .await?;
    let _turn = clock::timeout_at(deadline, replica.ctx.du_mutex.lock())
        .await
        .map_err(|_| Error::NotReady("too many du requests are running".to_owned()))?;

    // The range's statistics, its key count and size, cover the whole range. So they must not be
    // used for a part of it.
    let (is_whole_range, key_count, size_bytes) = {
        let state = replica.shared.read();
        let is_whole_range = state.descriptor.as_ref().is_some_and(|it| it.span == span);
        (is_whole_range, state.keys, state.size_bytes)
    };
    let is_large = is_whole_range && key_count > KEYS_PER_BLOCK * u64::from(request.blocks);
    let is_coarse = is_large && request.blocks < MIN_BLOCKS_TO_SAMPLE;
    let parent = Parent {
        prefix: request.prefix.clone(),
        separator,
    };
    // If a large range lies within one child, its statistics are the answer.
    let only_child = parent.enclosing_child(&span).filter(|_| is_large);

    read_blocking(replica, &span, move |view| {
        let total = || du::from_statistics(view, &request.span, key_count, size_bytes);
        if let Some(child) = only_child {
            return Ok(Ok(Breakdown {
                children: vec![(child, total()?)],
                other: Usage::default(),
            }));
        }

        // If the budget is too small to sample the range (`is_coarse`), its totals are divided
        // evenly among parts of `stride` SST blocks. The largest stride exceeds one partition of an
        // SST's block index, so that only the top level of the index is read.
        let stride = if is_coarse {
            (key_count / 4_096).clamp(1, 128) as usize
        } else {
            1
        };
        let bounds = match view.block_bounds(&keys::records(&request.span), stride) {
            Ok(bounds) => bounds,
            // This opens files, and a lack of file descriptors must not stop the store.
            Err(error) => return Ok(Err(Error::NotReady(error.to_string()))),
        };
        let mut found = if is_coarse {
            du::apportion(&request, &parent, &bounds, total()?)
        } else {
            du::measure(view, &request, &parent, &bounds)?
        };
        // Make the estimates add up to the statistics.
        if is_coarse || (is_whole_range && found.total().estimated) {
            found.fit(total()?);
        }
        Ok(Ok(found))
    })
    .await?
}
