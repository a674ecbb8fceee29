//! Skips empty ranges during a scan. Several are probed concurrently, because each costs a round
//! trip and may have to wake from hibernation.

use futures::future::join_all;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;

use super::{ScanPageOp, Scanner};
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::routing::directory::remaining_span;

/// Maximum number of ranges that one scan probes concurrently.
pub(super) const MAX_PROBE_WIDTH: usize = 16;

impl Scanner {
    /// Probes the next ranges for rows and skips the leading empty ones. If all are empty, the next
    /// call probes twice as many. The first range with rows is then read normally.
    pub(super) async fn skip_empty(
        &mut self,
        sender: &RequestSender,
        remaining: &Span,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let (reverse, read_consistency) = (self.options.reverse, self.options.read_consistency);
        let parts = sender.split_by_range(remaining, reverse, self.probe_width);
        let probes = parts.iter().map(|part| {
            let mut probe = ScanPageOp {
                keys_only: true,
                limit: 1,
                ..self.page_op(
                    sender,
                    part,
                    read_consistency.consistency,
                    MAX_SCAN_PAGE_BYTES,
                )
            };
            async move {
                let response = sender.send(&mut probe, deadline).await?;
                let is_empty =
                    response.rows.is_empty() && probe.remaining_after(&response).is_none();
                Ok((is_empty, response.staleness_ms))
            }
        });
        let mut skipped = 0;
        for (part, result) in parts.iter().zip(join_all(probes).await) {
            match result {
                Ok((true, staleness_ms)) if !read_consistency.is_exceeded_by(staleness_ms) => {
                    self.staleness_ms = self.staleness_ms.max(staleness_ms);
                    self.remaining = remaining_span(remaining, part, reverse);
                    skipped += 1;
                }
                Err(error) if skipped == 0 => return Err(error),
                Ok(_) | Err(_) => break,
            }
        }
        let all_empty = skipped > 0 && skipped == parts.len();
        self.probe_width = if all_empty {
            (2 * self.probe_width).min(MAX_PROBE_WIDTH)
        } else {
            1
        };
        Ok(())
    }
}
