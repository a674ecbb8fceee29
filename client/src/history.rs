//! Revisions and the history of a key.

use bytes::Bytes;
use futures::Stream;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

use crate::client::{Client, Record};
use crate::error::Error;
use crate::transport::encoding::{self, append_query, key_path, url_encode};

/// The snapshot that a read uses. A `u64` converts to a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadAt {
    /// The state after all writes up to and including this revision.
    Revision(u64),
    /// The state at an RFC 3339 time, such as `2026-05-04T12:00:00Z`, to about one second.
    Time(String),
}

impl From<u64> for ReadAt {
    fn from(revision: u64) -> Self {
        Self::Revision(revision)
    }
}

impl ReadAt {
    pub(crate) fn to_query(&self) -> String {
        match self {
            Self::Revision(revision) => format!("revision={revision}"),
            Self::Time(time) => format!("at={}", url_encode(time.as_bytes())),
        }
    }
}

/// The readable revisions, `compact..=current`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// A revision that includes every write acknowledged before the request started.
    pub current: u64,
    /// The oldest revision that can be read or watched from.
    pub compact: u64,
}

/// The cluster that a router belongs to, and its current revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The cluster ID, as in the admin API.
    pub cluster: String,
    /// See [`Revisions::current`].
    pub revision: u64,
    /// The router's time after it read the revision, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// The result of checking an earlier [mark](Client::mark), a saved position in the cluster's
/// history. It shows whether the cluster has been *rolled back* to older copies of its disks since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuity {
    /// The history includes everything that was read before the new mark and after the earlier one.
    Uninterrupted,
    /// The history includes the earlier mark. The sequencer's leader has changed, so a rollback may
    /// have lost later writes.
    Extends,
    /// A rollback has lost the earlier mark.
    RolledBack,
    /// There is no earlier mark, or the cluster cannot check it.
    Unknown,
}

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// Revision of the change. Only the changes of one transaction share a revision.
    pub revision: u64,
    /// The kind of change.
    pub kind: ChangeKind,
    /// The record before the change, if the key existed and a watch
    /// [requested it](crate::Watch::with_previous).
    pub previous: Option<Record>,
}

/// The kind of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was created or updated.
    Put(Record),
    /// The key was deleted.
    Deleted,
    /// The key was deleted because its TTL or its lease expired.
    Expired,
}

impl Change {
    /// Parses a history item or the data of a watch event.
    pub(crate) fn parse(kind: &str, item: &Value) -> Result<Self, Error> {
        let kind = match kind {
            "put" => ChangeKind::Put(encoding::record(item)?),
            "delete" => ChangeKind::Deleted,
            "expire" => ChangeKind::Expired,
            _ => return Err(Error::InvalidResponse(format!("unknown change {kind:?}"))),
        };
        let previous = item.get("prev").filter(|previous| !previous.is_null());
        Ok(Self {
            key: encoding::key(item)?,
            revision: encoding::revision(item)?,
            kind,
            previous: previous.map(encoding::record).transpose()?,
        })
    }
}

impl Client {
    /// Returns the cluster's current and compact revisions.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn revision(&self) -> Result<Revisions, Error> {
        let response = self.get_json("/v1/revision").await?;
        Ok(Revisions {
            current: encoding::revision(&response)?,
            compact: encoding::decimal(&response, "compact_revision")?,
        })
    }

    /// Returns the cluster's ID, revision and time.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn status(&self) -> Result<Status, Error> {
        let response = self.send(Method::GET, "/v1/revision", HeaderMap::new(), Bytes::new());
        let headers = response.await?.headers;
        let cluster = headers
            .get("holdfast-cluster")
            .and_then(|id| id.to_str().ok());
        Ok(Status {
            cluster: cluster
                .ok_or_else(|| encoding::missing("holdfast-cluster"))?
                .to_owned(),
            revision: encoding::header_number(&headers, "holdfast-revision")?,
            time_ms: encoding::header_number(&headers, "holdfast-time-ms")?,
        })
    }

    /// Returns the revision that a read at an RFC 3339 time uses.
    ///
    /// # Errors
    /// See [`Error`], [`Error::is_compacted`] and [`Error::is_future_revision`].
    pub async fn revision_at(&self, time: &str) -> Result<u64, Error> {
        let path = format!("/v1/revision?at={}", url_encode(time.as_bytes()));
        encoding::revision(&self.get_json(&path).await?)
    }

    /// Creates a history hold, which keeps the compact revision from passing `revision` for `ttl`
    /// seconds (1 to 3,600). This replaces an earlier hold with the same ID, and requires the admin
    /// role.
    ///
    /// # Errors
    /// See [`Error`] and [`Error::is_compacted`]. The hold may exist despite an error.
    pub async fn hold_history(&self, id: u64, revision: u64, ttl: u64) -> Result<(), Error> {
        let path = format!("/v1/holds/{id}?revision={revision}&ttl={ttl}");
        let response =
            self.send_with_retries(Method::PUT, &path, HeaderMap::new(), Bytes::new(), false);
        response.await?.expect_no_content()
    }

    /// Adds a mark to the cluster's history. Returns the mark, and the relation of the history to a
    /// `previous` one. This requires the admin role.
    ///
    /// If all disks are rolled back to older copies, the cluster reuses revisions for different
    /// writes. A mark is a position in the history that is never reused, so a caller can detect
    /// such a rollback by passing a mark that it has saved.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn mark(&self, previous: Option<&str>) -> Result<(String, Continuity), Error> {
        let body = json!({"previous": previous}).to_string();
        // The request is safe to repeat, because an extra mark whose response was lost is harmless.
        let response = self.post_repeatable("/v1/marks", body.into()).await?;
        let continuity = match response["continuity"].as_str() {
            Some("uninterrupted") => Continuity::Uninterrupted,
            Some("extends") => Continuity::Extends,
            Some("rolled_back") => Continuity::RolledBack,
            _ => Continuity::Unknown,
        };
        let mark = response["mark"]
            .as_str()
            .ok_or_else(|| encoding::missing("mark"))?;
        Ok((mark.to_owned(), continuity))
    }

    /// Releases a hold, which need not exist.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn release_history(&self, id: u64) -> Result<(), Error> {
        let path = format!("/v1/holds/{id}");
        let response = self.send(Method::DELETE, &path, HeaderMap::new(), Bytes::new());
        response.await?.expect_no_content()
    }

    /// Makes the current revision exceed `revision`, for a migration from another cluster. This
    /// requires the admin role and cannot be undone.
    ///
    /// # Errors
    /// See [`Error`]. The revision may have advanced despite an error.
    pub async fn advance_revision(&self, revision: u64) -> Result<(), Error> {
        let body = json!({"advance_to": revision.to_string()}).to_string();
        self.post_repeatable("/v1/revision", body.into())
            .await
            .map(drop)
    }

    /// Streams the retained changes to a key, newest first, up to and including the revision or
    /// time `through`, or the present. The stream ends after the first error.
    pub fn history<K: AsRef<[u8]>>(
        &self,
        key: K,
        through: Option<ReadAt>,
    ) -> impl Stream<Item = Result<Change, Error>> + Send + use<K> {
        let path = key_path("history", key.as_ref());
        let first = match through {
            Some(at) => append_query(&path, &at.to_query()),
            None => path.clone(),
        };

        self.list(path, first, |item| {
            Change::parse(item["type"].as_str().unwrap_or_default(), item)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::mock_router::{MockRouter, item, record, reply};

    #[tokio::test]
    async fn history_follows_cursors() {
        let expire = json!({"type": "expire", "key": "..", "revision": "9"});
        let mut put = item("..", 7, "v");
        put["type"] = "put".into();
        let pages = [
            json!({"items": [expire], "next_cursor": "c"}),
            json!({"items": [put], "next_cursor": null}),
        ];
        let replies = pages.map(|page| reply(200, "", &page.to_string()));
        let router = MockRouter::start(replies.to_vec()).await;
        let client = Client::new(&router.address).expect("create the client");
        let kinds = client
            .history("..", Some(9.into()))
            .map_ok(|change| change.kind);
        let kinds: Vec<_> = kinds.try_collect().await.expect("read the history");
        assert_eq!(
            kinds,
            [ChangeKind::Expired, ChangeKind::Put(record(7, "v"))]
        );
        let requests = router.requests();
        assert!(requests[0].starts_with("GET /v1/history/?key=..&revision=9&"));
        assert!(requests[1].starts_with("GET /v1/history/?key=..&cursor=c&"));
    }
}
