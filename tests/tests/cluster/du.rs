//! Tests that `kv du` is exact for small data in several ranges, and stays within its prefix.

use anyhow::{Result, ensure};
use holdfast_client::Usage;
use serde_json::{Value, json};

use crate::import_export::kv_command;
use crate::shared::shared_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_lists_live_keys_and_bytes_by_child() -> Result<()> {
    let cluster = shared_cluster().await?;
    let client = cluster.client();
    let client = holdfast_client::Client::new(client.url())?;
    let splits = ["du/a/2", "du/a/3", "du/c"].map(str::to_owned);
    cluster.admin().presplit(&splits).await?;
    for (key, length) in [
        ("du/a/1", 94),
        ("du/a/2", 94),
        ("du/a/3", 900),
        ("du/a/3", 94),
        ("du/b/x/1", 4_992),
        ("du/c", 6),
        ("du/deleted/1", 9_000),
        ("du0/outside", 9_000),
    ] {
        client.put(key, vec![b'v'; length]).await?;
    }
    client.delete("du/deleted/1").await?;

    let exact = |keys, bytes| Usage {
        keys,
        bytes,
        estimated: false,
    };
    let found = client.du("du/", 10).await?;
    let expected = [("du/b/", 1, 5_000), ("du/a/", 3, 300), ("du/c", 1, 10)];
    let expected = expected.map(|(name, keys, bytes)| (name.into(), exact(keys, bytes)));
    ensure!(found.children == expected, "{found:?}");
    ensure!(found.other == exact(0, 0), "{found:?}");
    ensure!(client.du("du/none/", 10).await?.total == exact(0, 0));
    let by_letter = client.du_with_separator("du/", b'a', 10).await?;
    ensure!(
        by_letter.children[1] == ("du/a".into(), exact(3, 300)),
        "{by_letter:?}"
    );

    let output = kv_command(&cluster, &["du", "du/", "--limit", "1", "-o", "json"]).output()?;
    ensure!(output.status.success(), "{output:?}");
    let printed: Value = serde_json::from_slice(&output.stdout)?;
    let expected = json!({
        "children": [{"name": "du/b/", "keys": 1, "bytes": 5_000, "estimated": false}],
        "other": {"keys": 4, "bytes": 310, "estimated": false},
        "total": {"keys": 5, "bytes": 5_310, "estimated": false},
    });
    ensure!(printed == expected, "{printed}");
    Ok(())
}
