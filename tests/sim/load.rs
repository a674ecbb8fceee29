//! Checks that the schedulers *spread* leaders over the stores if the workload saturates one, and
//! otherwise *gather* them on the store that leads the sequencer. The seed selects the case.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_tests::Admin;
use serde_json::json;

/// Time to wait for the schedulers. An injected crash can make an operator fail, so this is longer
/// than the time for which the scheduler then backs off.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the stores' `modeled_capacity`: the load at which they report full CPU utilization. Real
/// CPU readings would not be deterministic. The workload saturates a store of the lower capacity,
/// and never one of the higher.
pub(crate) fn capacity(seed: u64) -> u64 {
    if seed % 7 < 3 { 200 } else { 1_000_000 }
}

/// In some seeds, waits until leaders have spread or gathered. The faults that follow rarely leave
/// the leaders in place for long enough.
pub(crate) async fn run(admin: &Admin, seed: u64) -> anyhow::Result<()> {
    let sequencer = async || admin.system_range().await.ok()?.leader_store;
    // The wait is expensive, so it avoids the first seeds, which most mutation tests run. Remainder
    // 8 implies the lower `capacity`, and 11 the higher.
    match seed % 21 {
        8 => {
            let is_spread = async || {
                let ranges = admin.ranges().await.unwrap_or_default();
                let leaders = ranges.iter().filter_map(|range| range.leader_store);
                Ok(BTreeSet::from_iter(leaders).len() > 1)
            };
            admin.wait_until("leaders spread", TIMEOUT, is_spread).await
        }
        11 => {
            // Move the sequencer's leader, so that the other leaders have to follow. An injected
            // crash can make these requests fail.
            if let Ok(range) = admin.system_range().await {
                let to = range
                    .voters()
                    .into_iter()
                    .find(|to| Some(*to) != range.leader_store);
                let path = format!("/v1/ranges/{}/transfer-leader?wait=true", range.id);
                let _ = admin.post_json(&path, &json!({"to_store": to})).await;
            }
            let is_gathered = async || {
                let (Some(store), Ok(ranges)) = (sequencer().await, admin.ranges().await) else {
                    return Ok(false);
                };
                let mut local = ranges
                    .iter()
                    .filter(|range| range.voters().contains(&store));
                Ok(local.all(|range| range.leader_store == Some(store)))
            };
            admin
                .wait_until("leaders gather", TIMEOUT, is_gathered)
                .await
        }
        _ => Ok(()),
    }
}
