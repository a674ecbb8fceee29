//! Removing many keys, with progress.

use futures::{Stream, stream};
use reqwest::Method;
use serde_json::Value;

use crate::client::Client;
use crate::error::Error;
use crate::lines::Lines;
use crate::retry::Patience;
use crate::scan::Scan;

impl Client {
    /// Removes every key that `which` selects (its direction and its limit do not count), as a stream of how many are gone so
    /// far. The router removes page by page, each page at once; a key that is written meanwhile may be removed or stay. When a
    /// connection breaks the removal goes on with what is left, and what a lost answer told of is then missing in the count.
    ///
    /// A stream that is dropped stops the removal after the page that is under way, and so does an error, which is the last
    /// item: what is removed by then stays removed. So once a router has begun it is [`Error::OutcomeUnknown`], whatever the reason;
    /// any other error means that no key was removed.
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use futures::TryStreamExt;
    /// use holdfast_client::Scan;
    ///
    /// let mut removal = std::pin::pin!(client.delete_all(Scan::prefix("sessions/")));
    /// while let Some(removed) = removal.try_next().await? {
    ///     println!("{removed} sessions are gone");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_all(&self, which: Scan) -> impl Stream<Item = Result<u64, Error>> + Send + use<> {
        let removing = Removing {
            client: self.clone(),
            // The API removes everything for those alone who say so.
            path: format!("/v1/kv?{}", which.named()),
            lines: None,
            patience: Patience::of(self.options.timeout),
            before: 0,
            removed: 0,
            begun: false,
            finished: false,
        };
        stream::try_unfold(removing, |mut removing| async move {
            let next = removing.next().await;
            let next = next.map_err(|error| removing.meaning(error))?;
            Ok(next.map(|removed| (removed, removing)))
        })
    }
}

/// A removal under way.
struct Removing {
    client: Client,
    path: String,
    lines: Option<Lines>,
    patience: Patience,
    /// Removed by requests that broke off.
    before: u64,
    /// Removed by all.
    removed: u64,
    /// Whether a router has begun: keys may be gone then, also some that none has told of.
    begun: bool,
    finished: bool,
}

impl Removing {
    async fn next(&mut self) -> Result<Option<u64>, Error> {
        while !self.finished {
            let lines = match &mut self.lines {
                Some(lines) => lines,
                None => {
                    self.before = self.removed;
                    let opened = self.client.lines(Method::DELETE, &self.path).await?;
                    self.begun = true;
                    self.lines.insert(opened)
                }
            };
            match lines.next().await {
                Ok(line) => {
                    let before = self.removed;
                    let removed = self.take(&line)?;
                    // Ahead of a range that can't be reached the router tells of nothing removed, each time it is asked.
                    if removed > before {
                        self.patience.renew();
                    }
                    return Ok(Some(removed));
                }
                Err(error) => {
                    self.lines = None;
                    self.patience.pause(error).await?;
                }
            }
        }
        Ok(None)
    }

    /// What an error means for all of the removal. Once that has begun, none may say that nothing was applied.
    fn meaning(&self, error: Error) -> Error {
        let why = match error {
            error if !self.begun => return error,
            Error::Unavailable(why) | Error::OutcomeUnknown(why) => why,
            error => error.to_string(),
        };
        Error::OutcomeUnknown(why)
    }

    /// How many are gone, as a line says.
    fn take(&mut self, line: &Value) -> Result<u64, Error> {
        let removed = line["deleted"].as_u64();
        let removed = removed.ok_or_else(|| Error::Nonsense("a removal without a count".to_owned()))?;
        self.removed = self.before + removed;
        self.finished = line.get("next_cursor").is_some_and(Value::is_null);
        Ok(self.removed)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::TryStreamExt;

    use super::*;
    use crate::Options;
    use crate::mock_router::{FakeRouter, cut, reply};

    #[tokio::test]
    async fn everything_is_removed_for_those_who_say_so() {
        let done = "{\"deleted\":3,\"next_cursor\":null}\n";
        let router = FakeRouter::start(vec![reply(200, "", done)]).await;
        let client = Client::new(&router.address).expect("an address");
        for (which, path) in [
            (Scan::everything(), "DELETE /v1/kv?prefix= "),
            (Scan::prefix("a"), "DELETE /v1/kv?prefix=a "),
        ] {
            let told: Vec<u64> = client.delete_all(which).try_collect().await.expect("a removal");
            assert_eq!(told, [3]);
            let asked = router.asked();
            assert!(
                asked.last().is_some_and(|last| last.starts_with(path)),
                "{asked:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_removal_that_gets_no_further_ends() {
        let router = FakeRouter::start(vec![cut(200, "", "{\"deleted\":0}\n")]).await;
        let options = Options {
            timeout: Duration::from_millis(400),
            ..Options::default()
        };
        let client = Client::with(&router.address, options).expect("an address");
        let removal = client.delete_all(Scan::everything()).try_collect::<Vec<u64>>();
        let ended = tokio::time::timeout(Duration::from_secs(60), removal).await;
        assert!(ended.expect("an end").is_err());
    }

    #[tokio::test]
    async fn once_it_has_begun_no_error_says_that_every_key_is_there() {
        let ended = async |replies: Vec<String>| {
            let router = FakeRouter::start(replies).await;
            let client = Client::new(&router.address).expect("an address");
            let removal = client.delete_all(Scan::everything());
            removal.try_collect::<Vec<u64>>().await
        };
        let (refused, unable) = (reply(403, "", ""), reply(503, "Retry-After: 60\r\n", ""));
        let begun = reply(200, "", "{\"deleted\":3}\n");
        let never_begun = ended(vec![refused.clone()]).await;
        assert!(matches!(never_begun, Err(Error::Refused(_))), "{never_begun:?}");
        for later in [refused, unable] {
            let stopped = ended(vec![begun.clone(), later]).await;
            assert!(matches!(stopped, Err(Error::OutcomeUnknown(_))), "{stopped:?}");
        }
    }
}
