//! Downloads the file of `etcdctl snapshot save`, which is a Holdfast backup, and adds its rows to
//! the test's history as a scan of all keys. The checkers then verify it like any other scan.

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_backup::catalog::{Catalog, Target};
use holdfast_backup::format::Entry;
use reqwest::Method;
use serde_json::{Deserializer, Value};

use super::Recorder;
use super::recorder::CLIENT_TIMEOUT;
use crate::history::{KeySpan, Record, Snapshot};

impl Recorder {
    /// Saves a snapshot through the next router. Returns false if the stream reports a failure.
    ///
    /// # Errors
    /// The stream ended normally, but is not a valid backup.
    pub async fn save_snapshot(&mut self) -> Result<bool> {
        let start = self.shared.now();
        let router = self.next_router();
        let request = router.request(Method::POST, "/v3/maintenance/snapshot");
        let response = router
            .send(request.body("{}").timeout(CLIENT_TIMEOUT))
            .await;
        let Some(response) = response.ok().filter(|it| it.status == 200) else {
            return Ok(false);
        };
        let time = start..self.shared.now();
        let mut contents = Vec::new();
        for message in Deserializer::from_slice(&response.body).into_iter::<Value>() {
            match message?["result"]["blob"].as_str() {
                Some(blob) => BASE64_STANDARD.decode_vec(blob, &mut contents)?,
                None => return Ok(false),
            }
        }

        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, contents)?;
        let catalog = Catalog::open(&file.path().to_string_lossy()).await?;
        let point = catalog.resolve_verified(Target::Latest).await?;
        let mut rows = Vec::new();
        for chunk in &point.last.chunks {
            for entry in point.storage.read_data::<Entry>(chunk.file).await? {
                let key = String::from_utf8_lossy(&entry.key).into_owned();
                let saved = entry.into_row().1.context("the snapshot has a delete")?;
                let record = Record {
                    revision: saved.revision,
                    create_revision: saved.create_revision,
                    version: saved.version,
                    value: String::from_utf8_lossy(&saved.value).into_owned(),
                };
                rows.extend(self.shared.includes(&key).then_some((key, record)));
            }
        }

        self.shared.lock().history.snapshots.push(Snapshot {
            time,
            revision: point.revision,
            is_current: true,
            span: KeySpan::new("", ""),
            rows,
        });
        Ok(true)
    }
}
