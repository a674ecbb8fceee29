//! Summarizes cluster health as a status and a list of problems. Performs no I/O.
//!
//! A cluster is `ok` if every key can be read and written, all members of every role are up, every
//! replica is present and keeping up, no quorum depends on one zone, and repair is enabled. Any one
//! server or zone may then be stopped, except as [`redundancy_warnings`] describes.
//!
//! A dead server or store is one problem: the checks of replicas, routers and members ignore what
//! follows from it. A lost quorum is always reported.
//!
//! The checks use these terms for a store:
//!
//! * *present*: not removed from the cluster.
//! * *live*: present, and has not lost its data. It may still be down.
//! * *late*: has missed two heartbeats.
//! * *absent*: has lost its data or does not respond.
//! * *awaited*: not known to be absent, but this leader has no complete report from it yet.
//!
//! An *adoption* replaces a lost placement driver with a new one, which rebuilds the range map from
//! the reports of the stores.

use std::collections::BTreeMap;

use holdfast_api::cluster::{HealthProblem, HealthStatus};
use holdfast_api::range::RangeHealth;
use holdfast_api::store::StoreState;

use super::links::Process;
use super::routers::RouterState;
use super::rule_status;
use super::view::{ClusterView, StoreHealth};
use super::zones::{self, FAULT_TOLERANT_COUNT};
use crate::fsm::state::StoreRecord;

/// Maximum number of processes named in one reason. The rest are only counted.
const MAX_LISTED: usize = 8;

/// A health check. Returns the reason if it fails.
type Check = fn(&ClusterView<'_>) -> Option<String>;

/// The critical checks, most severe first, with their names in the admin API and in metrics.
const CRITICAL: &[(&str, Check)] = &[
    ("no_range_map", no_range_map),
    ("sequencer_unavailable", sequencer_unavailable),
    ("ranges_unavailable", ranges_unavailable),
    ("replicas_diverged", replicas_diverged),
    ("puts_rejected", puts_rejected),
    ("no_router", no_router),
];

/// The checks whose failure only degrades the cluster.
const DEGRADED: &[(&str, Check)] = &[
    ("server_not_up", server_not_up),
    ("store_not_up", store_not_up),
    ("duplicate_address", duplicate_address),
    ("no_redundancy", no_redundancy),
    ("not_settled", not_settled),
    ("unknown_spans", unknown_spans),
    ("under_replicated", under_replicated),
    ("sequencer_under_replicated", sequencer_under_replicated),
    ("zone_majority", zone_majority),
    ("rule_violated", rule_violated),
    ("replicas_lagging", replicas_lagging),
    ("disk_full", disk_full),
    ("disk_slow", disk_slow),
    ("link_broken", link_broken),
    ("router_not_up", router_not_up),
    ("tls_reload_failed", tls_reload_failed),
    ("revocations_missing", revocations_missing),
    ("restore_unfinished", restore_unfinished),
    ("repair_disabled", repair_disabled),
];

/// Names of the checks of the placement group, whose Raft state is not part of the view.
const MEMBER_CHECK: &str = "placement_member_not_up";
const MEMBER_ZONE_CHECK: &str = "placement_zone_majority";

/// Returns the names of all checks.
pub(crate) fn check_names() -> impl Iterator<Item = &'static str> {
    let checks = CRITICAL.iter().chain(DEGRADED).map(|(name, _)| *name);
    checks.chain([MEMBER_CHECK, MEMBER_ZONE_CHECK])
}

/// The state of the placement driver's Raft group.
#[derive(Default)]
pub(crate) struct GroupStatus {
    /// The names of the voters. There are several sets while the membership changes.
    pub(crate) voters: Vec<Vec<String>>,
    pub(crate) problems: Vec<MemberProblem>,
}

/// A problem of the placement group.
pub(crate) struct MemberProblem {
    /// The affected member, if there is one.
    pub(crate) name: Option<String>,
    pub(crate) reason: String,
}

/// Health summary of the cluster.
pub(crate) struct ClusterHealth {
    /// The failed checks, most severe first.
    pub(crate) problems: Vec<HealthProblem>,
}

impl ClusterHealth {
    /// Evaluates the leader's view of the cluster and the state of the placement group.
    pub(crate) fn evaluate(view: &ClusterView<'_>, group: GroupStatus) -> Self {
        let member_zones = placement_zone_majority(&group.voters, view);

        // Omit the problems of members whose whole server is reported by another check.
        let mut members = group.problems;
        members.retain(|it| !it.name.iter().any(|name| is_server_affected(name, view)));
        let members = join_truncated(members.into_iter().map(|it| it.reason));
        let run = |severity| move |(name, check): &(_, Check)| (*name, severity, check(view));
        let critical = CRITICAL.iter().map(run(HealthStatus::Critical));
        let problems = critical
            .chain(DEGRADED.iter().map(run(HealthStatus::Degraded)))
            .chain([(MEMBER_CHECK, HealthStatus::Degraded, members)])
            .chain([(MEMBER_ZONE_CHECK, HealthStatus::Degraded, member_zones)])
            .filter_map(|(check, severity, reason)| {
                Some(HealthProblem {
                    check: check.to_owned(),
                    severity,
                    reason: reason?,
                })
            });
        Self {
            problems: problems.collect(),
        }
    }

    /// Returns the severity of the worst problem.
    pub(crate) fn status(&self) -> HealthStatus {
        let severities = self.problems.iter().map(|problem| problem.severity);
        severities.max().unwrap_or(HealthStatus::Ok)
    }

    /// Returns the reasons why the status is not `ok`, most severe first.
    pub(crate) fn reasons(&self) -> Vec<String> {
        let problems = self.problems.iter();
        problems.map(|problem| problem.reason.clone()).collect()
    }
}

/// Describes the settings and rules that give up redundancy on purpose, and so leave health `ok`.
pub(crate) fn redundancy_warnings(view: &ClusterView<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    let factor = view.state.replication_factor();
    if factor < FAULT_TOLERANT_COUNT {
        warnings.push(format!(
            "replication_factor is {factor}, so stopping one store can make data unavailable"
        ));
    }

    let rules = view.state.rules.iter();
    for rule in rules.filter(|rule| rule.affects_placement()) {
        let name = &rule.name;
        if rule
            .replicas
            .is_some_and(|count| usize::from(count) < FAULT_TOLERANT_COUNT)
        {
            warnings.push(format!(
                "rule {name} has fewer than 3 replicas, so stopping one store can make its keys \
                 unavailable"
            ));
        } else if view.has_enough_zones(None) && !view.has_enough_zones(Some(rule)) {
            warnings.push(format!(
                "rule {name} can use fewer than 3 zones, so stopping one zone can make its keys \
                 unavailable"
            ));
        }
    }
    warnings
}

fn no_range_map(view: &ClusterView<'_>) -> Option<String> {
    // A foreign store belongs to a cluster that was bootstrapped separately with the same
    // certificates. If this cluster has no ranges, that suggests a placement driver that lost its
    // state and was bootstrapped again. If it has ranges, the new cluster is intended.
    let foreign = view.reports.foreign_stores.active(view.now);
    let foreign = foreign.filter(|_| view.state.map.is_empty());
    let unknown = view.reports.unknown_stores.active(view.now).chain(foreign);
    if let Some(stores) = join_truncated(unknown.map(|(id, name)| format!("{name} (ID {id})"))) {
        return Some(format!(
            "the placement driver has lost its state and does not know {stores}: see \
             HoldfastPlacementStateLost in docs/operations/runbook.md"
        ));
    }
    let reason = if view.state.is_adoption_in_progress() {
        "some keys have no known range: not all stores have registered since the cluster was \
         adopted"
    } else if view.state.map.is_empty() {
        "no range exists yet: the first store to join creates it"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

fn sequencer_unavailable(view: &ClusterView<'_>) -> Option<String> {
    let Some(range) = view.state.map.system() else {
        // `no_range_map` covers a cluster without any range.
        let reason = "no store has reported the sequencer, which all writes need";
        return (!view.state.map.is_empty()).then(|| reason.to_owned());
    };
    (view.range_status(range).health == RangeHealth::NoLeader).then(|| {
        format!(
            "all writes fail: the sequencer (range {}) has no leader or no quorum",
            range.id
        )
    })
}

fn sequencer_under_replicated(view: &ClusterView<'_>) -> Option<String> {
    let range = view.state.map.system()?;
    // `no_redundancy` covers a shortage of stores.
    let required = view.required_voters(range).min(view.target_voters(range));
    let voters = range.staying_voters().count();
    (voters < required).then(|| format!("the sequencer has {voters} of {required} required voters"))
}

fn ranges_unavailable(view: &ClusterView<'_>) -> Option<String> {
    let count = view.range_totals().count(RangeHealth::NoLeader);
    (count > 0).then(|| format!("unavailable ranges (no leader or no quorum): {count}"))
}

fn replicas_diverged(view: &ClusterView<'_>) -> Option<String> {
    let count = view.divergent_ranges().len();
    (count > 0).then(|| format!("ranges with diverged replicas: {count}"))
}

fn puts_rejected(view: &ClusterView<'_>) -> Option<String> {
    let (with_leaders, _) = full_stores(view);
    let stores = join_truncated(with_leaders.into_iter().map(store_label))?;
    Some(format!(
        "puts are rejected because the disk is full on {stores}"
    ))
}

fn no_router(view: &ClusterView<'_>) -> Option<String> {
    view.routers()
        .all(|(_, state)| matches!(state, RouterState::Down | RouterState::NotReady(_)))
        .then(|| "no router is serving requests".to_owned())
}

/// Fails while a new placement leader knows too little to report `ok`.
fn not_settled(view: &ClusterView<'_>) -> Option<String> {
    let awaited = view.state.live_stores().filter(|it| view.is_awaited(it.id));
    if let Some(stores) = join_truncated(awaited.map(store_label)) {
        return Some(format!(
            "not known yet: the placement leader is waiting for a full heartbeat from {stores}"
        ));
    }
    let count = view.range_totals().unconfirmed;
    (count > 0).then(|| {
        format!("ranges whose replicas the new placement leader has not seen catch up yet: {count}")
    })
}

fn zone_majority(view: &ClusterView<'_>) -> Option<String> {
    let system = view.state.map.system();
    let sequencer = system.and_then(|range| view.range_status(range).majority_zone);
    let sequencer = sequencer.map(|zone| format!("the sequencer in zone {zone}"));
    let ranges = view.range_totals().by_majority_zone.iter();
    let ranges = ranges.map(|(zone, count)| match count {
        1 => format!("1 range in zone {zone}"),
        _ => format!("{count} ranges in zone {zone}"),
    });
    let groups = join_truncated(sequencer.into_iter().chain(ranges))?;
    Some(format!(
        "stopping a zone would cost a quorum ({groups}): wait until replicas have moved, or add \
         stores in other zones if none move"
    ))
}

fn placement_zone_majority(voters: &[Vec<String>], view: &ClusterView<'_>) -> Option<String> {
    // Only stores have labels, so the zone of a separate member is unknown.
    let zone = |name: &String| view.state.store_named(name)?.zone();
    let mut sets = voters.iter().filter(|_| view.has_enough_zones(None));
    let zone = sets.find_map(|names| zones::find_majority(names.iter().map(zone)))?;
    Some(format!(
        "stopping zone {zone} would cost the placement driver its quorum: add servers in other \
         zones if this lasts"
    ))
}

/// Fails if keys belong to no range in the map, for longer than it takes to report a split.
fn unknown_spans(view: &ClusterView<'_>) -> Option<String> {
    if view.state.map.is_empty() || !view.reports.lag.has_lasting_holes(view) {
        return None;
    }
    let count = view.state.map.holes().len();
    (count > 0).then(|| format!("key spans for which no store has reported a range: {count}"))
}

fn rule_violated(view: &ClusterView<'_>) -> Option<String> {
    let statuses = rule_status::evaluate(&view.state.rules, view);
    join_truncated(statuses.into_iter().filter_map(|(name, status)| {
        let count = status.misplaced;
        let misplaced = || format!("ranges that rule {name} has yet to split or move: {count}");
        let problem = status.problems().into_iter().next();
        problem.or_else(|| (count > 0).then(misplaced))
    }))
}

fn replicas_lagging(view: &ClusterView<'_>) -> Option<String> {
    let counts = &view.range_totals().lagging;
    let stores = join_truncated(view.state.live_stores().filter_map(|store| {
        let count = counts.get(&store.id)?;
        Some(format!("{count} on {}", store_label(store)))
    }))?;
    Some(format!(
        "replicas that are missing or lag behind their leader: {stores}"
    ))
}

fn disk_full(view: &ClusterView<'_>) -> Option<String> {
    let (_, without_leaders) = full_stores(view);
    let stores = join_truncated(without_leaders.into_iter().map(store_label))?;
    Some(format!("disk is full on {stores}"))
}

fn disk_slow(view: &ClusterView<'_>) -> Option<String> {
    let slow = view
        .state
        .live_stores()
        .filter(|store| view.is_slow(store.id));
    let stores = join_truncated(slow.map(store_label))?;
    Some(format!("slow Raft log disk on {stores}"))
}

fn duplicate_address(view: &ClusterView<'_>) -> Option<String> {
    // The address of a stopped store may be reused.
    let stores = view.state.live_stores();
    let running = stores.filter(|it| view.reports.store(it.id).is_some() && !view.is_late(it.id));
    let mut names = BTreeMap::new();
    let pairs = join_truncated(running.filter_map(|store| {
        let name = &store.name;
        let address = &store.rpc_address;
        let other = names.insert(address, name)?;
        Some(format!("{other} and {name} both advertise {address}"))
    }))?;
    Some(format!(
        "{pairs}: restart the wrong one with its own address"
    ))
}

fn link_broken(view: &ClusterView<'_>) -> Option<String> {
    let links = view.reports.links.current(view.now);
    let links = join_truncated(links.filter_map(|(client, server)| {
        let client = client.label(view.state)?;
        let server = server.label(view.state)?;
        Some(format!("{client} cannot reach {server}"))
    }))?;
    Some(format!("traffic is relayed around broken links: {links}"))
}

/// Returns true if the problems of the member or router `name` follow from those of its server.
fn is_server_affected(name: &str, view: &ClusterView<'_>) -> bool {
    let mut stores = view.state.present_stores().filter(|it| it.name == name);
    view.state.is_server(name) && stores.any(|it| view.is_absent(it.id) || view.is_awaited(it.id))
}

fn server_not_up(view: &ClusterView<'_>) -> Option<String> {
    hosts_not_up(true, view)
}

fn store_not_up(view: &ClusterView<'_>) -> Option<String> {
    hosts_not_up(false, view)
}

/// Describes the servers, or else the separate stores, that are not up.
fn hosts_not_up(servers: bool, view: &ClusterView<'_>) -> Option<String> {
    let kind = if servers { "server" } else { "store" };
    let mut hosts = BTreeMap::new();
    let mut needs_start = false;
    // A store that replaces a lost one has the same name and a higher ID. It therefore comes later,
    // and its problem, if any, overwrites that of the lost store.
    for store in view.state.present_stores() {
        let is_replaced = || view.state.store_named(&store.name).is_some();
        let (problem, is_stopped) = match view.store_state(store) {
            StoreState::Lost if is_replaced() => ("is being rebuilt", false),
            StoreState::Lost => ("has lost its data", true),
            _ if store.is_leaving() => ("is decommissioning", false),
            StoreState::Down => ("is down", true),
            _ if view.is_absent(store.id) => ("is not responding", true),
            StoreState::Draining => ("is draining", false),
            _ => continue,
        };
        if view.state.is_server(&store.name) == servers {
            hosts.insert(&store.name, format!("{kind} {} {problem}", store.name));
            needs_start |= is_stopped;
        }
    }

    let remedy = match (needs_start, hosts.len()) {
        (false, _) => "",
        (true, 1) => ": start it again, with an empty directory if its data is lost",
        (true, _) => ": start those that have stopped",
    };
    Some(join_truncated(hosts.into_values())? + remedy)
}

fn router_not_up(view: &ClusterView<'_>) -> Option<String> {
    join_truncated(view.state.routers.iter().filter_map(|(address, router)| {
        let problem = match view.router_state(address) {
            RouterState::Up(heartbeat) => {
                // Report only the stores that are otherwise healthy.
                let unreachable = view.state.live_stores().filter(|store| {
                    heartbeat.unreachable_stores.contains(&store.id)
                        && view.store_health(store.id) == StoreHealth::Up
                        && !view.is_late(store.id)
                });
                format!(
                    "cannot reach {}",
                    join_truncated(unreachable.map(store_label))?
                )
            }
            _ if is_server_affected(&router.name, view) => return None,
            RouterState::NotReady(reason) => format!("is not ready ({reason})"),
            RouterState::Unknown if not_settled(view).is_some() => return None,
            RouterState::Unknown => "has not reported to the new placement leader yet".to_owned(),
            RouterState::Down if view.state.is_server(&router.name) => "is down".to_owned(),
            RouterState::Down => {
                format!("is down (start it, or run `holdfast router remove {address}`)")
            }
        };
        let label = Process::Router(address.clone()).label(view.state)?;
        Some(format!("{label} {problem}"))
    }))
}

fn tls_reload_failed(view: &ClusterView<'_>) -> Option<String> {
    let errors = view.reports.tls.reload_errors.current(view.now);
    let errors = join_truncated(errors.map(|(name, reason)| format!("{name} ({reason})")))?;
    Some(format!(
        "a TLS file cannot be reloaded on {errors}: correct it, or the process will not restart"
    ))
}

/// Fails if a process has revoked certificates in its own files that the cluster does not have.
fn revocations_missing(view: &ClusterView<'_>) -> Option<String> {
    let counts = view.reports.tls.unreplicated.current(view.now);
    let counts = join_truncated(counts.map(|(name, count)| format!("{count} on {name}")))?;
    Some(format!(
        "revoked certificates that the rest of the cluster still accepts ({counts}): send their \
         list with `holdfast cert revoke --crl`"
    ))
}

fn restore_unfinished(view: &ClusterView<'_>) -> Option<String> {
    let revision = view.state.unfinished_restore.as_ref()?.revision;
    Some(format!(
        "the restore of revision {revision} is unfinished, so keys may be missing: if `holdfast \
         backup restore` has stopped, run it again"
    ))
}

fn repair_disabled(view: &ClusterView<'_>) -> Option<String> {
    let reason = "lost replicas are not replaced because schedulers.repair is off";
    (!view.state.settings.schedulers.repair).then(|| reason.to_owned())
}

fn no_redundancy(view: &ClusterView<'_>) -> Option<String> {
    let factor = view.state.replication_factor();
    let stores = view.state.target_voters(None);
    if stores == 0 || stores >= factor {
        return None;
    }
    let degree = if stores < 3 { "no" } else { "reduced" };
    let (kind, how) = if view.state.members.values().any(|it| it.is_server) {
        ("servers", " with `holdfast server --join`")
    } else {
        ("stores", ", or lower replication_factor")
    };
    let missing = factor - stores;
    Some(format!(
        "{degree} redundancy with {stores} of {factor} {kind}: start {missing} more{how}"
    ))
}

fn under_replicated(view: &ClusterView<'_>) -> Option<String> {
    // Other checks cover failed voters and a shortage of stores.
    let count = view.range_totals().missing_voters;
    let configured = view.state.replication_factor();
    let or_rule = if view.state.rules.is_empty() {
        ""
    } else {
        " or their placement rule"
    };
    let reason = format!(
        "ranges with fewer replicas than replication_factor ({configured}){or_rule}: {count}"
    );
    (count > 0).then_some(reason)
}

/// Returns the stores that are full and reject puts, split into those with range leaders and those
/// without.
fn full_stores<'a>(view: &ClusterView<'a>) -> (Vec<&'a StoreRecord>, Vec<&'a StoreRecord>) {
    let stores = view.state.live_stores();
    stores
        .filter(|store| view.store_health(store.id) != StoreHealth::Down && view.is_full(store.id))
        .partition(|store| view.range_totals().leaders_on(store.id) > 0)
}

fn store_label(store: &StoreRecord) -> String {
    format!("store {}", store.name)
}

/// Lists `items`, or returns `None` if there are none.
fn join_truncated(items: impl Iterator<Item = String>) -> Option<String> {
    let mut all: Vec<String> = items.collect();
    let omitted = all.len().saturating_sub(MAX_LISTED);
    if omitted > 0 {
        all.truncate(MAX_LISTED);
        all.push(format!("and {omitted} more"));
    }
    (!all.is_empty()).then(|| all.join(", "))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{MemberId, RangeId, StoreId};

    use super::*;
    use crate::cluster::lag::LagTracker;
    use crate::fsm::state::{MemberRecord, RouterRecord};
    use crate::operator::SYSTEM_RANGE;
    use crate::tests::mock_cluster::{MockCluster, ROUTER};

    fn health_of(cluster: &MockCluster) -> (&'static str, Vec<String>) {
        let summary = ClusterHealth::evaluate(&cluster.view(), GroupStatus::default());
        (summary.status().name(), summary.reasons())
    }

    #[test]
    fn healthy_cluster_has_no_reasons() {
        let cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        assert_eq!(health_of(&cluster), ("ok", Vec::new()));
    }

    fn failed_checks(cluster: &MockCluster) -> Vec<String> {
        let problems = ClusterHealth::evaluate(&cluster.view(), GroupStatus::default()).problems;
        problems
            .iter()
            .map(|problem| problem.check.clone())
            .collect()
    }

    /// Returns a cluster that was healthy until `fault` happened, six seconds ago.
    fn after(fault: impl FnOnce(&mut MockCluster)) -> MockCluster {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        fault(&mut cluster);
        for _ in 0..6 {
            cluster.heartbeats();
            cluster.reports.lag = LagTracker::observe(&cluster.view());
        }
        cluster
    }

    #[test]
    fn stuck_or_missing_replica_is_degraded() {
        let stuck = after(|cluster| cluster.stores.range_mut(RangeId(1)).lag = 1);
        let missing = after(|cluster| cluster.stores.running.get_mut(&StoreId(2)).unwrap().clear());
        for (cluster, count) in [(stuck, 1), (missing, 2)] {
            assert_eq!(failed_checks(&cluster), ["replicas_lagging"]);
            assert!(health_of(&cluster).1[0].contains(&format!("{count} on store store-2")));
        }
    }

    #[test]
    fn sequencer_without_a_leader_is_critical() {
        let cluster = after(|cluster| cluster.stores.range_mut(SYSTEM_RANGE).leader = None);
        assert_eq!(failed_checks(&cluster), ["sequencer_unavailable"]);
        assert_eq!(health_of(&cluster).0, "critical");
    }

    #[test]
    fn dead_server_is_one_problem_at_all_times() {
        for has_new_leader in [false, true] {
            let mut cluster = after(|_| {});
            let name = || "store-2".to_owned();
            let member = MemberRecord {
                name: name(),
                is_server: true,
                ..Default::default()
            };
            let router = RouterRecord {
                name: name(),
                incarnation: 9,
            };
            cluster.state.members.insert(MemberId(9), member);
            cluster.state.routers.insert("b:7400".to_owned(), router);
            cluster.stores.running.remove(&StoreId(2));
            if has_new_leader {
                cluster.reports = Default::default();
            }

            let since = cluster.now;
            cluster.heartbeats();
            for _ in 0..40 {
                cluster.heartbeats();
                cluster.reports.lag = LagTracker::observe(&cluster.view());
                let (_, heartbeat) = cluster.reports.routers.get_mut(ROUTER).unwrap();
                heartbeat.unreachable_stores.insert(StoreId(2));

                let view = ClusterView::new(&cluster.state, &cluster.reports, cluster.now, since);
                let member = MemberProblem {
                    name: Some(name()),
                    reason: "unreachable".to_owned(),
                };
                let group = GroupStatus {
                    problems: vec![member],
                    ..GroupStatus::default()
                };
                let reasons = ClusterHealth::evaluate(&view, group).reasons();
                assert!(
                    reasons.len() == 1 && reasons[0].starts_with("server store-2 is"),
                    "{reasons:?}"
                );
            }
        }
    }

    #[test]
    fn duplicate_address_is_reported_while_both_stores_run() {
        for (is_running, check) in [(true, "duplicate_address"), (false, "store_not_up")] {
            let cluster = after(|cluster| {
                cluster
                    .state
                    .stores
                    .get_mut(&StoreId(3))
                    .unwrap()
                    .rpc_address = "s2:1".into();
                if !is_running {
                    cluster.stores.running.remove(&StoreId(2));
                }
            });
            assert_eq!(failed_checks(&cluster), [check]);
        }
    }

    #[test]
    fn disabled_repair_is_degraded() {
        let cluster = after(|cluster| cluster.state.settings.schedulers.repair = false);
        assert_eq!(failed_checks(&cluster), ["repair_disabled"]);
    }

    #[test]
    fn lost_quorum_is_critical_before_the_stores_are_down() {
        let cluster = after(|cluster| cluster.stores.running.clear());
        assert_eq!(
            failed_checks(&cluster),
            [
                "sequencer_unavailable",
                "ranges_unavailable",
                "store_not_up"
            ]
        );
    }

    #[test]
    fn placement_voters_must_survive_the_loss_of_one_of_three_zones() {
        for (zones, sets, is_safe) in [
            (["a", "a", "b", "c"], &[[1, 3, 4]][..], true),
            (["a", "a", "b", "c"], &[[1, 2, 3]], false),
            (["a", "a", "b", "c"], &[[1, 2, 3], [1, 3, 4]], false),
            (["a", "a", "b", "b"], &[[1, 2, 3]], true),
        ] {
            let cluster = MockCluster::with_sequencer(&zones);
            let names = |set: &[u64; 3]| set.map(|id| format!("store-{id}")).to_vec();
            let group = GroupStatus {
                voters: sets.iter().map(names).collect(),
                ..GroupStatus::default()
            };
            let reasons = ClusterHealth::evaluate(&cluster.view(), group).reasons();
            assert_eq!(reasons.is_empty(), is_safe, "{sets:?}: {reasons:?}");
        }
    }

    #[test]
    fn running_router_must_be_ready_and_reach_the_stores() {
        let mut cluster = after(|_| {});
        let (_, heartbeat) = cluster.reports.routers.get_mut(ROUTER).unwrap();
        heartbeat.unreachable_stores.insert(StoreId(2));
        assert_eq!(failed_checks(&cluster), ["router_not_up"]);
        let (_, heartbeat) = cluster.reports.routers.get_mut(ROUTER).unwrap();
        heartbeat.not_ready = Some("access rules are stale".to_owned());
        assert_eq!(failed_checks(&cluster), ["no_router", "router_not_up"]);
    }

    #[test]
    fn leader_change_is_critical_only_without_a_successor() {
        for (is_full, initial_health) in [(false, "ok"), (true, "critical")] {
            let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
            let store = StoreId(1);
            let last = cluster.reports.store(store).unwrap();
            let mut step_down =
                cluster
                    .stores
                    .heartbeat(store, last.incarnation, last.sequence + 1);
            (step_down.full, step_down.replicas[0].leader_stats) = (is_full, None);
            cluster.reports.apply_heartbeat(&step_down, cluster.now);
            assert_eq!(health_of(&cluster).0, initial_health);

            // Repeating the report does not restart the grace period.
            cluster.now += 2_000;
            step_down.sequence += 1;
            cluster.reports.apply_heartbeat(&step_down, cluster.now);
            assert_eq!(health_of(&cluster).0, "critical");
        }
    }

    #[test]
    fn single_store_has_no_redundancy() {
        let mut cluster = MockCluster::with_sequencer(&["a"]);
        let (health, reasons) = health_of(&cluster);
        assert_eq!((health, reasons.len()), ("degraded", 1), "{reasons:?}");
        assert!(reasons[0].contains("no redundancy"), "{reasons:?}");
        cluster.state.settings.replication_factor = 1;
        assert_eq!(
            health_of(&cluster),
            ("ok", Vec::new()),
            "one replica is now the target"
        );
        assert_eq!(redundancy_warnings(&cluster.view()).len(), 1);
    }

    #[test]
    fn full_store_is_critical_only_if_it_has_leaders() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        cluster.stores.usable_bytes.insert(StoreId(2), 0);
        cluster.heartbeats();
        let follower = "disk is full on store store-2".to_owned();
        assert_eq!(health_of(&cluster), ("degraded", vec![follower.clone()]));
        // Store 1 leads the only range.
        cluster.stores.usable_bytes.insert(StoreId(1), 0);
        cluster.heartbeats();
        let leader = "puts are rejected because the disk is full on store store-1".to_owned();
        assert_eq!(health_of(&cluster), ("critical", vec![leader, follower]));
    }

    #[test]
    fn slow_disk_is_reported_while_it_lasts() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        cluster.stores.slow = Some(StoreId(2));
        cluster.heartbeats();
        let reason = "slow Raft log disk on store store-2".to_owned();
        assert_eq!(health_of(&cluster), ("degraded", vec![reason]));
        cluster.stores.slow = None;
        cluster.heartbeats();
        assert_eq!(health_of(&cluster), ("ok", Vec::new()));
    }

    #[test]
    fn lost_state_is_not_reported_as_an_empty_cluster() {
        let mut cluster = MockCluster::new(&[]);
        let (health, reasons) = health_of(&cluster);
        assert!(
            health == "critical" && reasons[0].contains("first store"),
            "{reasons:?}"
        );
        cluster
            .reports
            .unknown_stores
            .record(StoreId(3), "store-3", cluster.now);
        let (health, reasons) = health_of(&cluster);
        assert_eq!((health, reasons.len()), ("critical", 1), "{reasons:?}");
        assert!(
            reasons[0].contains("does not know store-3 (ID 3)"),
            "{reasons:?}"
        );
    }

    #[test]
    fn long_store_lists_are_truncated() {
        let names = |count: u64| join_truncated((1..=count).map(|number| number.to_string()));
        assert_eq!(names(0), None);
        assert_eq!(names(2).unwrap(), "1, 2");
        assert_eq!(names(10).unwrap(), "1, 2, 3, 4, 5, 6, 7, 8, and 2 more");
    }
}
