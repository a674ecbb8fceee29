//! Loads data into a cluster before a measurement.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use holdfast_tests::Client;

/// Writes `rows` rows, `concurrency` at a time, and backs off when a store applies backpressure.
pub(crate) async fn fill(
    client: &Client,
    rows: usize,
    concurrency: usize,
    row: impl Fn(usize) -> (String, Vec<u8>) + Copy,
) -> anyhow::Result<()> {
    stream::iter(0..rows)
        .map(|number| async move {
            let (key, value) = row(number);
            loop {
                let response = client.put(&key, value.clone()).await?;
                match response.status {
                    200..=204 => return anyhow::Ok(()),
                    429 | 503 => tokio::time::sleep(Duration::from_millis(200)).await,
                    _ => anyhow::bail!("{response:?}"),
                }
            }
        })
        .buffer_unordered(concurrency)
        .try_collect()
        .await
}
