//! Changes to a placement rule during faults, and the check that the last change takes effect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_tests::workload::KEY_PREFIXES;
use holdfast_tests::{Admin, liveness};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};

const PATH: &str = "/v1/rules/sim";

/// Interval between changes, and the timeout of each.
const INTERVAL: Duration = Duration::from_secs(2);

/// A scheduler backs off for a minute after a fault has failed its operator.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Changes the rule until `stop` is set. Then sets a rule with three replicas and waits for it.
pub(crate) async fn run(
    admins: Vec<Admin>,
    seed: u64,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    while !stop.load(Ordering::Relaxed) {
        // Half of the indexes are out of bounds, and select the empty prefix. A rule for that also
        // applies to the system range, so it moves the sequencer.
        let prefix = KEY_PREFIXES.get(rng.random_range(0..2 * KEY_PREFIXES.len()));
        let prefix = prefix.copied().unwrap_or_default();
        let labels = [format!("host=s{}", rng.random_range(1..=4))];
        // Fewer than three replicas would not survive a disk rollback.
        let (method, rule) = match rng.random_range(0..4) {
            0 => (Method::DELETE, json!({})),
            1 => (
                Method::PUT,
                json!({"prefix": prefix, "replicas": 4, "leader_preference": labels}),
            ),
            // The workload does not write here, so the quota is exceeded without affecting it.
            2 if rng.random() => (Method::PUT, json!({"prefix": "~quota/", "max_bytes": 0})),
            _ => (Method::PUT, json!({"prefix": prefix, "forbid": labels})),
        };
        let admin = &admins[rng.random_range(0..admins.len())];
        let rule = whole(rule);
        let _ = tokio::time::timeout(INTERVAL, admin.send_json(method, PATH, &rule)).await;
        tokio::time::sleep(INTERVAL).await;
    }
    converge(&admins[0]).await
}

async fn converge(admin: &Admin) -> anyhow::Result<()> {
    let rule = whole(json!({"prefix": "k", "forbid": ["host=s1"]}));
    // The request is repeated, because an earlier one that timed out may still replace the rule.
    let is_satisfied = async || {
        let response = admin.send_json(Method::PUT, PATH, &rule).await;
        Ok(liveness::resume_drained_stores(admin).await
            && response.is_ok_and(|(_, body)| body["status"]["state"] == "satisfied"))
    };
    admin
        .wait_until(
            "the placement rule is satisfied",
            CONVERGENCE_TIMEOUT,
            is_satisfied,
        )
        .await?;
    // An operator that started before the last rule change can still violate the rule temporarily.
    let is_placed = async || {
        let ranges = admin.wait_settled(3, CONVERGENCE_TIMEOUT).await?;
        let names = admin.store_names().await.unwrap_or_default();
        let is_bound = |key: &str| ranges.iter().any(|range| range.start == key);
        let inside = ranges.iter().filter(|range| range.start.starts_with('k'));
        let mut voters = inside.flat_map(|range| range.voters());
        Ok(is_bound("k")
            && is_bound("l")
            && voters.all(|store| names.get(&store).is_some_and(|name| name != "s1")))
    };
    admin
        .wait_until("the ranges follow the rule", CONVERGENCE_TIMEOUT, is_placed)
        .await?;
    // The remaining checks need a placement that no scheduler changes.
    let is_deleted = async || {
        let response = admin.send_json(Method::DELETE, PATH, &json!({})).await;
        Ok(matches!(response, Ok((200 | 404, _))))
    };
    admin
        .wait_until("the rule is deleted", CONVERGENCE_TIMEOUT, is_deleted)
        .await
}

/// A PUT keeps the fields that it omits. Returns a body that instead resets those that `rule`
/// lacks.
fn whole(rule: Value) -> Value {
    let mut body =
        json!({"replicas": null, "forbid": [], "leader_preference": [], "max_bytes": null});
    for (name, value) in rule.as_object().into_iter().flatten() {
        body[name] = value.clone();
    }
    body
}
