//! Verifies that all replicas of a range have the same contents.
//!
//! Each replica is made leader in turn and all keys are read. The reads join the history, so the
//! checkers catch any conflict with earlier responses or with another replica. A consistency check
//! also compares the replicas at the same log index, which covers state that clients cannot see.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::workload::StoppedWorkload;
use crate::{Admin, Range};

/// Number of voters per range.
const VOTERS: usize = 3;

/// Runs a consistency check on every range, including the sequencer's, then reads all keys with
/// each replica as the leader.
///
/// # Errors
/// Fails if replicas have diverged, or if a replica cannot be made leader or cannot be read.
pub async fn verify_each_replica(
    admin: &Admin,
    workload: &mut StoppedWorkload,
) -> anyhow::Result<()> {
    admin.disable_schedulers().await?;
    check_all_ranges(admin).await?;
    for voter_index in 0..VOTERS {
        let ranges = admin.wait_settled(VOTERS, Duration::from_secs(60)).await?;
        for range in ranges.iter().chain([&admin.system_range().await?]) {
            make_leader(admin, range, range.voters()[voter_index]).await?;
        }
        workload.read_all().await?;
    }
    let on = json!({
        "balance": true, "balance_leaders": true, "hot": true, "merge": true, "split_by_load": true
    });
    admin.configure(json!({ "schedulers": on })).await
}

/// Runs a consistency check on every range, including the sequencer's. No range may be merging.
///
/// # Errors
/// Fails if replicas have diverged.
pub async fn check_all_ranges(admin: &Admin) -> anyhow::Result<()> {
    for range in admin.wait_settled(VOTERS, Duration::from_secs(60)).await? {
        check_consistency(admin, range.id).await?;
    }
    let sequencer = admin.system_range().await?;
    check_consistency(admin, sequencer.id).await
}

/// Repeats a range's consistency check until it is conclusive. Fails if the replicas have diverged.
async fn check_consistency(admin: &Admin, range: u64) -> anyhow::Result<()> {
    let path = format!("/v1/ranges/{range}/check");
    let mut last_response = Value::Null;
    let result = admin
        .wait_until(
            "the replicas are consistent",
            Duration::from_secs(60),
            async || {
                (_, last_response) = admin.post(&path).await?;
                ensure!(
                    last_response["verdict"] != "differ",
                    "the replicas of range {range} diverged: {last_response}"
                );
                Ok(last_response["verdict"] == "agree")
            },
        )
        .await;
    result.with_context(|| {
        format!("consistency check of range {range} failed; last response: {last_response}")
    })
}

/// Transfers a range's leadership to `store`, and retries for up to 90 seconds. A store stays
/// unfit to lead for up to a minute after a slow disk or a broken link.
pub async fn make_leader(admin: &Admin, range: &Range, store: u64) -> anyhow::Result<()> {
    let path = format!("/v1/ranges/{}/transfer-leader?wait=true", range.id);
    let mut last_response = Value::Null;
    let result = admin
        .wait_until(
            "the leader transfer is done",
            Duration::from_secs(90),
            async || {
                (_, last_response) = admin.post_json(&path, &json!({"to_store": store})).await?;
                Ok(last_response["state"] == "done")
            },
        )
        .await;
    result.with_context(|| {
        format!(
            "failed to make store {store} the leader of {range:?}; last response: {last_response}"
        )
    })
}
