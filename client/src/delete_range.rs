//! Range deletes with progress reporting.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{Stream, stream};
use reqwest::Method;
use reqwest::header::{HeaderMap, HeaderValue};
use serde_json::{Value, json};

use crate::client::Client;
use crate::error::Error;
use crate::scan::Scan;
use crate::transport::encoding;
use crate::transport::lines::NdjsonStream;
use crate::transport::retry::StreamBackoff;

impl Client {
    /// Deletes every key that `scan` selects and streams the running count of deleted keys. The
    /// scan's direction and limit are ignored. The router rejects a scan at a revision or time.
    ///
    /// The delete is not atomic: the router reads one page at a time and deletes each key
    /// individually. A key written concurrently may or may not be deleted. If the connection
    /// breaks, the delete resumes with the remaining keys, and the count omits keys whose progress
    /// report was lost.
    ///
    /// Dropping the stream stops the delete after the current page. So does an error, which is the
    /// last item. Deleted keys are not restored, so once a router has started the delete, every
    /// error is [`Error::OutcomeUnknown`]. Any other error means that no key was deleted.
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use futures::TryStreamExt;
    /// use holdfast_client::Scan;
    ///
    /// let mut progress = std::pin::pin!(client.delete_range(Scan::prefix("sessions/")));
    /// while let Some(deleted) = progress.try_next().await? {
    ///     println!("{deleted} sessions deleted");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_range(
        &self,
        scan: Scan,
    ) -> impl Stream<Item = Result<u64, Error>> + Send + use<> {
        let state = DeleteRangeState {
            client: self.clone(),
            // The API deletes all keys only if given an explicit empty prefix.
            path: format!("/v1/kv?{}{}", scan.span_query(), scan.snapshot_param()),
            lines: None,
            backoff: StreamBackoff::new(self.options.timeout),
            deleted_earlier: 0,
            deleted: 0,
            started: false,
            finished: false,
        };
        stream::try_unfold(state, |mut state| async move {
            let next = state.next().await;
            let next = next.map_err(|error| state.classify_error(error))?;
            Ok(next.map(|deleted| (deleted, state)))
        })
    }

    /// Deletes the keys from `first` through `last` at one revision, if `first` exists and has this
    /// `revision`. Returns false if it does not, which can also be the effect of an attempt whose
    /// response was lost. The condition keeps a delayed attempt from deleting later writes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_range_if(
        &self,
        first: &[u8],
        last: &[u8],
        revision: u64,
    ) -> Result<bool, Error> {
        // Only the etcd API has an atomic range delete.
        let key = STANDARD.encode(first);
        let end = STANDARD.encode([last, &[0]].concat());
        let txn = json!({
            "compare": [
                {"key": key, "target": "VERSION", "result": "GREATER", "version": "0"},
                {"key": key, "target": "MOD", "mod_revision": revision.to_string()},
            ],
            "success": [{"request_delete_range": {"key": key, "range_end": end}}],
        });
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", HeaderValue::from_static("60S"));

        let response = self.send(Method::POST, "/v3/kv/txn", headers, txn.to_string().into());
        let response: Value = encoding::json(&response.await?.body).map_err(Error::for_write)?;
        Ok(response["succeeded"] == true)
    }
}

/// State of a running range delete.
struct DeleteRangeState {
    client: Client,
    path: String,
    lines: Option<NdjsonStream>,
    backoff: StreamBackoff,
    /// Number of keys deleted by earlier, interrupted requests.
    deleted_earlier: u64,
    /// Total number of keys deleted.
    deleted: u64,
    /// True once a router has started the delete. From then on, keys may be deleted without having
    /// been reported.
    started: bool,
    finished: bool,
}

impl DeleteRangeState {
    async fn next(&mut self) -> Result<Option<u64>, Error> {
        while !self.finished {
            let lines = match &mut self.lines {
                Some(lines) => lines,
                None => {
                    self.deleted_earlier = self.deleted;
                    let client = &self.client;
                    let path = &self.path;
                    let opened = client
                        .open_ndjson(&client.http, Method::DELETE, path)
                        .await?;
                    self.started = true;
                    self.lines.insert(opened)
                }
            };

            match lines.next().await {
                Ok(line) => {
                    let previous = self.deleted;
                    let deleted = self.record_progress(&line)?;
                    // Only real progress resets the backoff. If the next range is unreachable, the
                    // router reports zero deletions on every retry.
                    if deleted > previous {
                        self.backoff.reset();
                    }
                    return Ok(Some(deleted));
                }
                Err(error) => {
                    self.lines = None;
                    self.backoff.wait(error).await?;
                }
            }
        }
        Ok(None)
    }

    /// Converts an error into the result of the whole delete. Once the delete has started, no error
    /// may imply that nothing was applied.
    fn classify_error(&self, error: Error) -> Error {
        let reason = match error {
            error if !self.started => return error,
            Error::Unavailable(reason) | Error::OutcomeUnknown(reason) => reason,
            error => error.to_string(),
        };
        Error::OutcomeUnknown(reason)
    }

    /// Records a progress line and returns the total number of deleted keys.
    fn record_progress(&mut self, line: &Value) -> Result<u64, Error> {
        self.deleted = self.deleted_earlier + encoding::number(line, "deleted")?;
        self.finished = line.get("next_cursor").is_some_and(Value::is_null);
        Ok(self.deleted)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::TryStreamExt;

    use super::*;
    use crate::ClientOptions;
    use crate::mock_router::{MockRouter, reply, truncated_reply};

    #[tokio::test]
    async fn delete_all_keys_sends_explicit_empty_prefix() {
        let done = "{\"deleted\":3,\"next_cursor\":null}\n";
        let router = MockRouter::start(vec![reply(200, "", done)]).await;
        let client = Client::new(&router.address).expect("create the client");
        for (scan, path) in [
            (Scan::all(), "DELETE /v1/kv?prefix= "),
            (Scan::prefix("a"), "DELETE /v1/kv?prefix=a "),
        ] {
            let counts: Vec<u64> = client
                .delete_range(scan)
                .try_collect()
                .await
                .expect("delete succeeds");
            assert_eq!(counts, [3]);
            let requests = router.requests();
            assert!(
                requests.last().is_some_and(|last| last.starts_with(path)),
                "{requests:?}"
            );
        }
    }

    #[tokio::test]
    async fn delete_without_progress_times_out() {
        let router = MockRouter::start(vec![truncated_reply(200, "", "{\"deleted\":0}\n")]).await;
        let options = ClientOptions {
            timeout: Duration::from_millis(400),
            ..ClientOptions::default()
        };
        let client = Client::with_options(&router.address, options).expect("create the client");
        let counts = client.delete_range(Scan::all()).try_collect::<Vec<u64>>();
        let result = tokio::time::timeout(Duration::from_secs(60), counts).await;
        assert!(result.expect("stream ends before the timeout").is_err());
    }

    #[tokio::test]
    async fn errors_after_start_are_outcome_unknown() {
        let run = async |replies: Vec<String>| {
            let router = MockRouter::start(replies).await;
            let client = Client::new(&router.address).expect("create the client");
            let counts = client.delete_range(Scan::all());
            counts.try_collect::<Vec<u64>>().await
        };
        let (rejected, unavailable) = (reply(403, "", ""), reply(503, "Retry-After: 60\r\n", ""));
        let started = reply(200, "", "{\"deleted\":3}\n");
        let never_started = run(vec![rejected.clone()]).await;
        assert!(
            matches!(never_started, Err(Error::Rejected(_))),
            "{never_started:?}"
        );
        for second_reply in [rejected, unavailable] {
            let result = run(vec![started.clone(), second_reply]).await;
            assert!(
                matches!(result, Err(Error::OutcomeUnknown(_))),
                "{result:?}"
            );
        }
    }
}
