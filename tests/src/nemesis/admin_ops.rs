//! A continuous, seeded stream of admin operations: splits, merges, moves, leader transfers and
//! drains. Moves and transfers include the sequencer. Requests rotate over the placement members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::coordination::SPLIT_KEYS;
use crate::workload::KEY_PREFIXES;
use crate::{Admin, Range};

/// Maximum time to wait for one operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(8);

/// No split is requested once there are this many ranges.
const MAX_RANGES: usize = 14;

/// Number of (requested, completed) operations by kind.
pub type AdminOpCounts = BTreeMap<&'static str, (usize, usize)>;

/// Runs random admin operations until `stop` is set. Each drain is followed by a resume.
pub async fn run(admins: Vec<Admin>, seed: u64, stop: Arc<AtomicBool>) -> AdminOpCounts {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xc4a);
    let mut counts = AdminOpCounts::new();
    let mut iteration = 0;
    while !stop.load(Ordering::Relaxed) {
        iteration += 1;
        let admin = &admins[iteration % admins.len()];
        if let Ok(Some((kind, done))) = run_one(admin, &mut rng).await {
            let (requested, completed) = counts.entry(kind).or_default();
            *requested += 1;
            *completed += usize::from(done);
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..400))).await;
    }
    counts
}

/// Runs one operation. Returns its kind and true if it completed in time, or `None` if there was
/// nothing to do.
async fn run_one(admin: &Admin, rng: &mut StdRng) -> anyhow::Result<Option<(&'static str, bool)>> {
    let ranges = tokio::time::timeout(Duration::from_secs(2), admin.ranges()).await??;
    let Some((kind, path, body)) = choose(&ranges, admin, rng).await? else {
        return Ok(None);
    };
    let request = async {
        let (status, operator) = admin.post_json(&format!("{path}?wait=true"), &body).await?;
        anyhow::Ok(status == 200 && (operator["state"] == "done" || kind == "drain"))
    };
    let done = tokio::time::timeout(OPERATION_TIMEOUT, request).await;
    if kind == "drain" {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let _ = tokio::time::timeout(
            OPERATION_TIMEOUT,
            admin.post(&path.replace("/drain", "/resume")),
        )
        .await;
    }
    Ok(Some((kind, matches!(done, Ok(Ok(true))))))
}

/// The kind of an operation, and the path and the body of its request.
type AdminOp = (&'static str, String, Value);

/// Picks a split (30%), a merge (25%), a move (20%), a leader transfer (22%) or a drain (3%). A
/// split with too many ranges becomes a merge, and a merge of the last range becomes a move.
async fn choose(
    ranges: &[Range],
    admin: &Admin,
    rng: &mut StdRng,
) -> anyhow::Result<Option<AdminOp>> {
    let choice = rng.random_range(0..100);
    // The system range cannot be split or merged, so only the choices from 55 on may pick it.
    let range = if choice >= 55 && rng.random_bool(0.3) {
        tokio::time::timeout(Duration::from_secs(2), admin.system_range()).await??
    } else {
        ranges.choose(rng).context("no ranges")?.clone()
    };
    let id = range.id;
    let voters = range.voters();
    Ok(match choice {
        0..30 if ranges.len() < MAX_RANGES => {
            let prefix = KEY_PREFIXES.choose(rng).context("no key prefixes")?;
            // Under each prefix, every workload has its own kind of keys. Split between two kinds,
            // or within one. Some splits instead use `SPLIT_KEYS`, from the coordination workload.
            let suffix = [
                "",
                "-bank-1",
                "-cache",
                "-lease",
                "-register",
                "-set",
                "-set-001.2",
                "-value",
            ];
            let suffix = suffix.choose(rng).context("no split keys")?;
            let key = match SPLIT_KEYS.choose(rng) {
                Some(key) if choice < 9 => (*key).to_owned(),
                _ => format!("{prefix}{suffix}"),
            };
            (!ranges.iter().any(|range| range.start == key))
                .then(|| ("split", "/v1/ranges/split".to_owned(), json!({"key": key})))
        }
        0..55 if !range.end.is_empty() => {
            Some(("merge", format!("/v1/ranges/{id}/merge"), json!({})))
        }
        0..75 => {
            let stores = store_ids(admin).await?;
            let targets = Vec::from_iter(stores.iter().filter(|id| !voters.contains(id)));
            match (voters.choose(rng), targets.choose(rng)) {
                (Some(from), Some(to)) if keeps_two_voters(&voters, *from, &stores) => Some((
                    "move",
                    format!("/v1/ranges/{id}/move"),
                    json!({"from_store": from, "to_store": to}),
                )),
                _ => None,
            }
        }
        75..97 => voters.choose(rng).map(|to| {
            let path = format!("/v1/ranges/{id}/transfer-leader");
            ("transfer", path, json!({"to_store": to}))
        }),
        _ => {
            let stores = store_ids(admin).await?;
            let store = stores.choose(rng).context("no stores")?;
            Some(("drain", format!("/v1/stores/{store}/drain"), json!({})))
        }
    })
}

/// Returns true if two `voters` other than `from` are on current `stores`, not on a lost disk.
///
/// A store that has lost its disk returns under a new ID, and a fault may erase that disk again. If
/// a healthy voter had been moved there before the lost one was replaced, the range would then lose
/// two of its three replicas, which no cluster survives.
fn keeps_two_voters(voters: &[u64], from: u64, stores: &[u64]) -> bool {
    let remains = |id: &&u64| **id != from && stores.contains(id);
    voters.iter().filter(remains).count() >= 2
}

/// Returns the stores' current IDs. A rebuilt store keeps its name and gets a higher ID.
async fn store_ids(admin: &Admin) -> anyhow::Result<Vec<u64>> {
    let stores = admin.store_names().await?.into_iter();
    let latest: BTreeMap<_, _> = stores.map(|(id, name)| (name, id)).collect();
    Ok(latest.into_values().collect())
}
