//! History holds, which keep the revision of a running export readable.
//!
//! An export reads at one revision, and can take longer than the cluster retains its MVCC history.
//! A *hold* asks the sequencer not to compact the history past that revision. It expires unless the
//! router renews it.
//!
//! Correctness does not depend on a hold. If it lapses, the export fails with `compacted`.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::sequencer::{Error, Hold, MAX_HOLD_TTL_MS, MIN_RETENTION_SECONDS};
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use tokio::sync::oneshot;

use super::revisions::optional_call_deadline;
use super::sender::{RequestError, RequestSender};

/// Interval between renewals, and the timeout of each.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);

/// Minimum time for which a hold outlasts an interrupted export, so that the client can resume it.
const RESUME_WINDOW: Duration = Duration::from_secs(60);

// Otherwise the sequencer would shorten the hold, and it would end within the window.
const _: () =
    assert!(RENEWAL_INTERVAL.as_millis() + RESUME_WINDOW.as_millis() <= MAX_HOLD_TTL_MS as u128);

/// A hold that is renewed until it is dropped. It then lasts for at least [`RESUME_WINDOW`].
pub(crate) struct HistoryHold {
    release: oneshot::Sender<()>,
}

impl HistoryHold {
    /// Holds `revision` for `owner`. If the sequencer is unavailable, and thus compacts nothing,
    /// the hold is created in the background.
    ///
    /// # Errors
    /// The revision is compacted, or `owner` has too many holds.
    pub(crate) async fn acquire(
        sender: &RequestSender,
        owner: PrincipalId,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Self, RequestError> {
        let hold = Hold {
            id: clock::random_id(),
            owner,
            revision,
            ttl_ms: (RENEWAL_INTERVAL + RESUME_WINDOW).as_millis() as u64,
        };
        let sequencer = sender.sequencer.clone();
        let first_renewal = match sequencer.hold(hold, optional_call_deadline(deadline)).await {
            Ok(()) => clock::now() + RENEWAL_INTERVAL,
            Err(Error::Unavailable(_)) => clock::now(),
            Err(error) => return Err(error.into()),
        };
        let (release, released) = oneshot::channel();
        tokio::spawn(maintain(sequencer, hold, first_renewal, released));
        Ok(Self { release })
    }

    /// Stops the renewals. If the export took less than the minimum history retention, a background
    /// task also releases the hold. Otherwise the hold expires.
    pub(crate) fn release(self) {
        // The task has ended only if the runtime is shutting down.
        let _ = self.release.send(());
    }
}

/// Renews a hold until its [`HistoryHold`] is released or dropped.
async fn maintain(
    sequencer: SequencerClient,
    hold: Hold,
    mut next_renewal: Instant,
    mut released: oneshot::Receiver<()>,
) {
    let started = clock::now();
    let is_released = loop {
        if let Ok(signal) = clock::timeout_at(next_renewal, &mut released).await {
            break signal.is_ok();
        }
        next_renewal = clock::now() + RENEWAL_INTERVAL;
        if let Err(error) = sequencer.hold(hold, next_renewal).await {
            tracing::warn!(%error, revision = %hold.revision, "cannot renew an export's hold");
        }
    };
    let deadline = clock::now() + RENEWAL_INTERVAL;
    // The client may still lose the last rows and resume. After a short export, the normal
    // retention keeps its revision readable. After a long one only the hold does, so it is left to
    // expire.
    if is_released
        && started.elapsed() < Duration::from_secs(MIN_RETENTION_SECONDS)
        && let Err(error) = sequencer.release(hold.id, deadline).await
    {
        tracing::debug!(%error, "cannot release an export's hold; it will expire");
    }
}
