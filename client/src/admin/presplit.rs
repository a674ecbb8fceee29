//! Pre-splitting at many keys, with one operator per key.
//!
//! The range map is the only record of progress. Each attempt reads it first, so a pre-split
//! survives a change of the placement leader and can be repeated.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use holdfast_api::key::Span;
use holdfast_api::operator::{Operator, OperatorState};
use tokio::time::{Instant, sleep};

use super::client::AdminClient;
use super::wait::{INITIAL_BACKOFF, MAX_BACKOFF};
use crate::error::{Error, Problem};

/// Maximum number of operators that a pre-split runs at once.
const CONCURRENCY: usize = 16;

/// Time for which one split or scatter is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of [`AdminClient::presplit`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PresplitOptions {
    /// Scatter the ranges that start at the keys.
    pub scatter: bool,
    /// Let the ranges be merged once they are small and idle.
    pub temporary: bool,
    /// Return once the last operators have started, instead of when they have ended.
    pub no_wait: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step<'a> {
    /// Makes the key the start of a range.
    Split(&'a [u8]),
    /// Scatters the range that contains the key.
    Scatter(&'a [u8]),
}

impl AdminClient {
    /// Splits at any number of sorted `keys`. Reports the number of completed splits and scatters
    /// to `progress`.
    ///
    /// Stops early if splits or scatters keep failing for a minute, and returns their messages.
    ///
    /// # Errors
    /// Fails if the placement driver is unavailable at the start, or rejects a key or the
    /// credential. The completed splits remain.
    pub async fn presplit(
        &self,
        keys: &[Vec<u8>],
        options: PresplitOptions,
        mut progress: impl FnMut(u64),
    ) -> Result<Vec<String>, Error> {
        // Report a wrong address now, instead of after the retries.
        if let Some(key) = keys.first() {
            self.range_of(key).await?;
        }

        let mut rounds = split_rounds(keys);
        if options.scatter {
            rounds.push(keys.iter().map(|key| Step::Scatter(key)).collect());
        }

        let mut done = 0;
        let mut failed = Vec::new();
        let count = rounds.len();
        for (number, round) in (1..).zip(rounds) {
            // Each round needs the ranges of the previous one.
            let no_wait = options.no_wait && number == count;
            let options = PresplitOptions { no_wait, ..options };

            // Results are taken in order, so that new steps cannot starve one that is backing off
            // at the `max_operators` limit.
            let steps =
                Vec::from_iter(round.into_iter().map(|step| self.retry_step(step, options)));
            let mut results = stream::iter(steps).buffered(CONCURRENCY);
            while failed.len() < CONCURRENCY
                && let Some(result) = results.next().await
            {
                match result {
                    Ok(()) => done += 1,
                    Err(error) if is_retryable(&error) => failed.push(error.to_string()),
                    Err(error) => return Err(error),
                }
                progress(done);
            }
            if !failed.is_empty() {
                break;
            }
        }
        Ok(failed)
    }

    async fn retry_step(&self, step: Step<'_>, options: PresplitOptions) -> Result<(), Error> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut backoff = INITIAL_BACKOFF;
        loop {
            match Box::pin(self.try_step(step, options)).await {
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {}
                result => return result,
            }
            sleep(backoff).await;
            backoff = (2 * backoff).min(MAX_BACKOFF);
        }
    }

    async fn try_step(&self, step: Step<'_>, options: PresplitOptions) -> Result<(), Error> {
        let wait = !options.no_wait;
        let unknown = || Error::Unavailable("a new range is not in the range map yet".to_owned());
        match step {
            Step::Split(key) => {
                if self.starts_range(key).await? {
                    return Ok(());
                }
                let split = self.start_split(key, options.temporary).await?;
                self.finish(split, wait).await?;
                if wait && !self.starts_range(key).await? {
                    return Err(unknown());
                }
                Ok(())
            }
            Step::Scatter(key) => {
                let range = self.range_of(key).await?.ok_or_else(unknown)?;
                self.finish(self.scatter(range.id).await?, wait).await
            }
        }
    }

    async fn starts_range(&self, key: &[u8]) -> Result<bool, Error> {
        let wanted = Span::new(key, b"");
        Ok(self.range_of(key).await?.is_some_and(|range| {
            range.span.start == wanted.start && range.span.start_base64 == wanted.start_base64
        }))
    }

    /// Optionally waits for an operator. Returns a conflict if it has failed or was cancelled.
    async fn finish(&self, mut operator: Operator, wait: bool) -> Result<(), Error> {
        if wait {
            operator = self.wait(operator).await?;
        }
        if matches!(operator.state, OperatorState::Done | OperatorState::Running) {
            return Ok(());
        }
        let reason = operator.reason.unwrap_or_default();
        let detail = format!("operator {}: {}: {reason}", operator.id, operator.state);
        Err(Error::Rejected(Problem::new(409, "conflict", detail)))
    }
}

/// A conflict or a missing range means that another operator is changing or has changed the range.
fn is_retryable(error: &Error) -> bool {
    error.is_transient() || error.is_conflict() || error.is_not_found()
}

/// Groups the splits into rounds by bisection, so that a split of an earlier round lies between any
/// two keys of a round. Those keys are then in different ranges and can be split concurrently,
/// although a range runs only one operator at a time.
fn split_rounds(keys: &[Vec<u8>]) -> Vec<Vec<Step<'_>>> {
    let mut rounds = Vec::new();
    let mut stride = 1;
    while stride <= keys.len() {
        let round = keys[stride - 1..].iter().step_by(2 * stride);
        rounds.push(round.map(|key| Step::Split(key)).collect());
        stride *= 2;
    }
    rounds.reverse();
    rounds
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ClientOptions;
    use crate::mock_router::{MockRouter, reply};

    #[test]
    fn rounds_bisect_the_keys() {
        let keys = Vec::from_iter((1..=6).map(|byte| vec![byte]));
        let expected = [
            vec![Step::Split(&[4])],
            vec![Step::Split(&[2]), Step::Split(&[6])],
            vec![Step::Split(&[1]), Step::Split(&[3]), Step::Split(&[5])],
        ];
        assert_eq!(split_rounds(&keys), expected);
        assert_eq!(split_rounds(&keys[..1]), [[Step::Split(&[1])]]);
        assert!(split_rounds(&[]).is_empty());
    }

    fn range_from(start: &str) -> String {
        let range = json!({
            "id": 1, "start": start, "end": "", "system": false, "state": "ok", "replicas": [],
            "epoch": {"bounds": 1, "membership": 1}, "size_bytes": 0, "keys": 0, "load": 0,
            "reads_per_second": 0, "writes_per_second": 0, "apply_percent": 0,
            "read_bytes_per_second": 0, "written_bytes_per_second": 0,
        });
        reply(200, "", &json!({"items": [range]}).to_string())
    }

    /// Pre-splits at `m`. The split requests get `responses`, and then the range map has the split.
    async fn presplit_with(responses: &[String]) -> Result<Vec<String>, Error> {
        let mut replies = vec![range_from("")];
        for response in responses {
            replies.extend([range_from(""), response.clone()]);
        }
        replies.push(range_from("m"));
        let member = MockRouter::start(replies).await;
        let admin = AdminClient::new(&member.address, &ClientOptions::default())?;
        let result = admin
            .presplit(&[b"m".to_vec()], PresplitOptions::default(), |_| ())
            .await;

        let requests = member.requests();
        let splits = requests.iter().filter(|it| it.starts_with("POST"));
        assert_eq!(splits.count(), responses.len());
        result
    }

    #[tokio::test]
    async fn split_is_retried_until_the_range_map_has_it() {
        let rejected = |status| reply(status, "", "");
        let lost = String::new();
        let responses = [rejected(429), rejected(409), rejected(503), lost];
        assert!(presplit_with(&responses).await.unwrap().is_empty());
        assert!(presplit_with(&[]).await.unwrap().is_empty());
        assert!(presplit_with(&[rejected(403)]).await.is_err());
    }
}
