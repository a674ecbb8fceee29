//! The admin requests with which `holdfast backup restore` loads a new cluster.

use serde_json::{Map, Value, json};

use crate::client::Client;
use crate::error::Error;
use crate::scan::ScanItem;
use crate::transport::encoding;

/// A lease for [`Client::ingest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IngestLease {
    /// The lease ID.
    pub id: u64,
    /// Time to live in seconds. It starts when the restore ends.
    pub ttl: u64,
    /// ID of the user who granted the lease. It counts toward that user's share of the lease
    /// limits.
    pub owner: Option<u64>,
}

impl Client {
    /// Stores up to 1,024 records with their metadata, and up to 1,024 leases, which must include
    /// those of the records. Returns the number of keys that exist with another revision and were
    /// left unchanged.
    ///
    /// Revisions must not exceed the compact revision. The call fails with status 412 unless a
    /// [restore](crate::admin::AdminClient::start_restore) is in progress.
    ///
    /// # Errors
    /// See [`Error`]. Some records may be stored despite an error, and the call is safe to repeat.
    pub async fn ingest(&self, items: &[ScanItem], leases: &[IngestLease]) -> Result<u64, Error> {
        let leases = leases.iter().map(
            |lease| json!({"id": lease.id.to_string(), "ttl": lease.ttl, "owner": lease.owner}),
        );
        let items = Value::from_iter(items.iter().map(item_json));
        let body = Value::from_iter([("items", items), ("leases", leases.collect())]).to_string();
        let response = self.post_repeatable("/v1/ingest", body.into()).await?;
        encoding::number(&response, "conflicts")
    }

    /// Makes the compact revision exceed `revision`, and returns the current revision. If the
    /// compact revision has to advance, the cluster discards all history and ends all watches. It
    /// cannot be undone.
    ///
    /// # Errors
    /// See [`Error`]. The history may be discarded despite an error.
    pub async fn discard_history(&self, revision: u64) -> Result<u64, Error> {
        let body = json!({"advance_to": revision.to_string(), "discard_history": true}).to_string();
        encoding::revision(&self.post_repeatable("/v1/revision", body.into()).await?)
    }
}

fn item_json(ScanItem { key, record }: &ScanItem) -> Map<String, Value> {
    let fields: [(&str, Value); 5] = [
        ("revision", record.revision.to_string().into()),
        ("create_revision", record.create_revision.to_string().into()),
        ("version", record.version.into()),
        ("expires_ms", record.expires_ms.into()),
        ("lease", record.lease.map(|id| id.to_string()).into()),
    ];
    let mut item = Map::from_iter(fields.map(|(name, value)| (name.to_owned(), value)));
    encoding::put_bytes(&mut item, "key", key);
    encoding::put_bytes(&mut item, "value", &record.value);
    item
}
