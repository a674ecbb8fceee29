//! Long-running operations: waiting for operators, and pre-splits.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_api::operator::{Operator, OperatorState};
use holdfast_api::range::{Presplit, SplitRequest};
use reqwest::Method;
use tokio::time::sleep;

use super::client::AdminClient;
use crate::error::Error;

/// Initial and maximum delay between polls of an operator. The delay doubles after each poll.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Maximum number of keys, and of key bytes, in one split request.
const CHUNK_KEYS: usize = 500;
const CHUNK_BYTES: usize = 24 << 10;

/// Interval between polls of a pre-split job.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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

    /// Splits at any number of sorted `keys`, and optionally scatters the new ranges. Returns the
    /// messages of the splits and scatters that have failed.
    ///
    /// If `progress` is given, waits for the end and reports the number of completed splits and
    /// scatters to it. Otherwise returns once all keys are submitted.
    pub async fn presplit(
        &self,
        keys: &[Vec<u8>],
        scatter: bool,
        mut progress: Option<impl FnMut(u64)>,
    ) -> Result<Vec<String>, Error> {
        let mut done = 0;
        let mut failed = Vec::new();
        for chunk in chunks(keys) {
            let request = SplitRequest {
                keys_base64: chunk.iter().map(|key| STANDARD.encode(key)).collect(),
                scatter,
                ..SplitRequest::default()
            };
            let submit = || self.call(Method::POST, "/v1/ranges/split", &request);
            let mut job: Presplit = submit().await?;

            while let (OperatorState::Running, Some(progress)) = (job.state, &mut progress) {
                progress((done + job.split + job.scattered) as u64);
                sleep(POLL_INTERVAL).await;
                let path = format!("/v1/presplits/{}", job.id);
                job = match self.polling().get(&path).await {
                    // The placement leader changed, and the new leader does not know the job.
                    // Resubmitting is safe because completed splits are skipped.
                    Err(error) if error.is_not_found() => submit().await?,
                    result => result?,
                };
            }

            done += job.split + job.scattered;
            failed.extend(job.failed);
        }
        Ok(failed)
    }
}

/// Divides the keys into chunks that fit the request limits.
fn chunks(keys: &[Vec<u8>]) -> Vec<&[Vec<u8>]> {
    let mut chunks = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (i, key) in keys.iter().enumerate() {
        bytes += key.len();
        if i > start && (bytes > CHUNK_BYTES || i - start >= CHUNK_KEYS) {
            chunks.push(&keys[start..i]);
            (start, bytes) = (i, key.len());
        }
    }
    if start < keys.len() {
        chunks.push(&keys[start..]);
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_respect_key_and_byte_limits() {
        let small: Vec<Vec<u8>> = (0..1_201u32).map(|n| n.to_be_bytes().to_vec()).collect();
        let sizes: Vec<usize> = chunks(&small).iter().map(|chunk| chunk.len()).collect();
        assert_eq!(sizes, [500, 500, 201]);
        let large: Vec<Vec<u8>> = (0..10u8).map(|n| vec![n; 4_096]).collect();
        let sizes: Vec<usize> = chunks(&large).iter().map(|chunk| chunk.len()).collect();
        assert_eq!(sizes, [6, 4]);
        assert!(chunks(&[]).is_empty());
    }
}
