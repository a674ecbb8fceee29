//! Waiting for operators.

use std::time::Duration;

use holdfast_api::operator::{Operator, OperatorState};
use tokio::time::sleep;

use super::client::AdminClient;
use crate::error::Error;

/// Initial and maximum delay between polls of an operator. The delay doubles after each poll.
pub(super) const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(500);

impl AdminClient {
    /// Polls an operator until it stops running. Returns its final state, which can be a failure.
    ///
    /// # Errors
    /// See [`Self::polling`]. The placement driver retains only recently finished operators, so a
    /// late call fails with [`Error::is_not_found`].
    pub async fn wait(&self, mut operator: Operator) -> Result<Operator, Error> {
        let mut backoff = INITIAL_BACKOFF;
        while operator.state == OperatorState::Running {
            sleep(backoff).await;
            backoff = (2 * backoff).min(MAX_BACKOFF);
            operator = self.polling().operator(operator.id).await?;
        }
        Ok(operator)
    }
}
