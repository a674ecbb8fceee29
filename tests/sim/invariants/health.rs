//! Health: while it is `ok`, every range and the placement driver keep a quorum without any one
//! machine, and without any one zone.
//!
//! The client machine samples the cluster's reported health throughout a run. For each `ok`, it
//! checks that claim. It takes only the lists of voters from the placement driver. The zones, and
//! which machines are down, come from the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context;
use holdfast_tests::Admin;
use parking_lot::Mutex;
use serde_json::Value;

use crate::cluster::SimCluster;
use crate::layout::Layout;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);

/// A sample that takes longer is dropped, because it may describe an earlier time.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time after which health must reflect a fault: `store_suspect_after_ms`, plus a heartbeat that
/// was in flight and [`SAMPLE_TIMEOUT`].
const DETECTION_MS: u64 = 6_500;

/// Time allowed for a repair. A scheduler backs off for a minute after a fault has failed its
/// operator.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);

/// The machines' condition, and the findings.
#[derive(Default)]
pub(crate) struct HealthMonitor {
    /// Milliseconds since the start of the simulation.
    now: Mutex<u64>,
    /// Milliseconds for which each machine has been stopped, paused or out of disk space.
    outages: Mutex<BTreeMap<IpAddr, u64>>,
    /// Number of samples in which health was `ok`.
    ok_samples: Mutex<usize>,
    violation: Mutex<Option<String>>,
}

/// A Raft group at a time when health was `ok`.
struct Group {
    name: String,
    /// The names of the voters' machines.
    voters: Vec<String>,
    /// True if a placement rule applies, which may allow too few zones.
    has_rule: bool,
}

impl HealthMonitor {
    /// Records a machine's condition during the millisecond `now`.
    pub(crate) fn record(&self, now: u64, machine: IpAddr, is_impaired: bool) {
        *self.now.lock() = now;
        let mut outages = self.outages.lock();
        let outage_ms = outages.entry(machine).or_default();
        *outage_ms = if is_impaired { *outage_ms + 1 } else { 0 };
    }

    /// Returns the number of samples that were checked.
    pub(crate) fn ok_samples(&self) -> usize {
        *self.ok_samples.lock()
    }

    /// Returns the first violation of this invariant, if any.
    pub(crate) fn violation(&self) -> Option<String> {
        self.violation.lock().clone()
    }

    /// Samples health through each placement member in turn, until the future is dropped.
    pub(crate) async fn run(&self, layout: Layout) {
        let admins = Vec::from_iter(layout.admin_urls().into_iter().map(Admin::new));
        for admin in admins.iter().cycle() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.check_now(admin, layout).await;
        }
    }

    /// Moves a voter so that its range depends on one zone, checks health at once, and waits for
    /// the repair. The periodic samples rarely see that state, because it is brief.
    pub(crate) async fn check_zone_majority(
        &self,
        admin: &Admin,
        layout: Layout,
    ) -> anyhow::Result<()> {
        let admin = &admin.clone().waiting_for_elections();
        let range = admin.wait_settled(3, REPAIR_TIMEOUT).await?.remove(0);
        let voters = range.voters();
        let names = admin.store_names().await?;
        let zone = |store: &u64| layout.zone_of(names.get(store)?);

        // Choose a machine without a voter. A store that has replaced another has the same name and
        // a higher ID, so search from the end. Then move a voter there from another zone.
        let is_unused = |name| voters.iter().all(|voter| names.get(voter) != Some(name));
        let to = names
            .iter()
            .rfind(|(_, name)| is_unused(*name))
            .map(|(id, _)| id);
        let from = voters.iter().find(|voter| zone(voter) != to.and_then(zone));
        if let Some((from, to)) = from.zip(to) {
            // A scheduler may be changing the range.
            let _ = admin.move_replica(range.id, *from, *to).await;
            self.check_now(admin, layout).await;
        }

        let is_spread = async || {
            let cluster = admin.cluster().await?;
            let is_failing = items(&cluster["problems"]).any(|it| it["check"] == "zone_majority");
            Ok(cluster["settled"] == true && !is_failing)
        };
        admin
            .wait_until("no range depends on one zone", REPAIR_TIMEOUT, is_spread)
            .await
    }

    async fn check_now(&self, admin: &Admin, layout: Layout) {
        let sample = tokio::time::timeout(SAMPLE_TIMEOUT, sample(admin)).await;
        let Ok(Ok(Some(groups))) = sample else {
            return;
        };

        *self.ok_samples.lock() += 1;
        if let Some(found) = groups.iter().find_map(|group| self.check(group, layout)) {
            let now = *self.now.lock();
            let found = format!("{now} ms: health is ok, but {found}");
            self.violation.lock().get_or_insert(found);
        }
    }

    /// Describes a machine or zone that the group cannot spare.
    fn check(&self, group: &Group, layout: Layout) -> Option<String> {
        let Group { name, voters, .. } = group;
        let outages = self.outages.lock();

        // A voter that failed only recently still counts, because health cannot know of it yet.
        let is_usable = |machine: &&String| {
            let outage_ms = SimCluster::ip_of(machine).and_then(|ip| outages.get(&ip));
            outage_ms.is_some_and(|ms| *ms <= DETECTION_MS)
        };
        let usable = Vec::from_iter(voters.iter().filter(is_usable));
        let lacks_quorum_without = |stopped: usize| 2 * (usable.len() - stopped) <= voters.len();

        if lacks_quorum_without(usable.len().min(1)) {
            return Some(format!("{name} has only {usable:?} of {voters:?}"));
        }
        let zones = BTreeSet::from_iter(usable.iter().filter_map(|it| layout.zone_of(it)));
        let needed = zones.into_iter().find(|zone| {
            let inside = usable.iter().filter(|it| layout.zone_of(it) == Some(zone));
            !group.has_rule && lacks_quorum_without(inside.count())
        })?;
        Some(format!("{name} on {voters:?} depends on zone {needed}"))
    }
}

/// Returns the groups if health is `ok`, without those that changed during the sample.
async fn sample(admin: &Admin) -> anyhow::Result<Option<Vec<Group>>> {
    const RANGES: &str = "/v1/ranges?system=true&limit=1000";
    let before = admin.get(RANGES).await?;
    let cluster = admin.cluster().await?;
    // A scenario in `directed.rs` lowers the replication factor to 1 on purpose.
    if cluster["health"] != "ok" || cluster["replication_factor"] == 1 {
        return Ok(None);
    }
    let after = admin.get(RANGES).await?;
    let stores = admin.store_names().await?;

    let mut groups = Vec::new();
    for range in items(&after["items"]) {
        let is_same =
            |other: &Value| other["rule"] == range["rule"] && voter_ids(other) == voter_ids(range);
        if !items(&before["items"]).any(is_same) {
            continue;
        }
        let voters = items(&range["replicas"]).filter(|replica| replica["role"] == "voter");
        let voters = voters.map(|voter| stores.get(&voter["store_id"].as_u64()?).cloned());
        groups.push(Group {
            name: format!("range {}", range["id"]),
            voters: voters.collect::<Option<_>>().context("unknown store")?,
            has_rule: !range["rule"].is_null(),
        });
    }

    // A sole member is configured without redundancy.
    if items(&cluster["members"]).count() > 1 {
        let voters = items(&cluster["members"])
            .filter(|it| matches!(it["role"].as_str(), Some("leader" | "follower" | "leaving")));
        groups.push(Group {
            name: "the placement driver".to_owned(),
            voters: Vec::from_iter(voters.filter_map(|it| Some(it["name"].as_str()?.to_owned()))),
            has_rule: false,
        });
    }
    Ok(Some(groups))
}

/// Returns the replica IDs of a range's voters. No ID is used twice.
fn voter_ids(range: &Value) -> Vec<&Value> {
    let voters = items(&range["replicas"]).filter(|replica| replica["role"] == "voter");
    voters.map(|voter| &voter["id"]).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
