//! The facts about the cluster whose changes are [events](crate::stats::events). Performs no I/O.
//!
//! A new placement leader knows little until the heartbeats arrive. It leaves out what it does not
//! know, so that a failover alone never looks like a failure or a recovery.
//!
//! A store is *absent* if it is lost or does not respond. It is *awaited* if it is not known to be
//! absent, but has not sent this leader a complete report yet.

use holdfast_api::event::{EventKind, EventSeverity};
use holdfast_api::range::RangeHealth;
use holdfast_api::upgrade::UpgradeState;

use super::routers::RouterState;
use super::upgrade::{self, MEMBER_DOWN_AFTER_MS};
use super::view::ClusterView;

/// The subject of the events about lost and restored quorums.
const QUORUM: &str = "quorum";

/// The present state of one subject, such as a server or its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) subject: String,
    pub(crate) kind: EventKind,
    pub(crate) severity: EventSeverity,
    /// Differs between the states of the subject, and does not change within one.
    pub(crate) message: String,
    /// True for the usual state of the subject, such as a store that is up. It is an event only
    /// when it follows another state.
    pub(crate) is_normal: bool,
}

impl Condition {
    /// Describes a state that is worth an event.
    fn new(subject: String, kind: EventKind, severity: EventSeverity, message: String) -> Self {
        Self {
            subject,
            kind,
            severity,
            message,
            is_normal: false,
        }
    }

    /// Describes the usual state of a subject.
    fn normal(subject: String, kind: EventKind, message: String) -> Self {
        Self {
            is_normal: true,
            ..Self::new(subject, kind, EventSeverity::Info, message)
        }
    }

    /// Describes a Raft group without a quorum.
    pub(crate) fn quorum_lost(message: &str) -> Self {
        Self::new(
            QUORUM.into(),
            EventKind::QuorumLost,
            EventSeverity::Critical,
            message.into(),
        )
    }

    /// Describes a cluster in which every Raft group has a quorum.
    fn quorum_restored() -> Self {
        let message = "every quorum is restored".to_owned();
        Self::normal(QUORUM.into(), EventKind::QuorumRestored, message)
    }

    /// Names the placement leader.
    pub(crate) fn placement_leader(name: &str) -> Self {
        let subject = "placement leader".to_owned();
        let message = format!("{name} is the placement leader");
        Self::new(
            subject,
            EventKind::PlacementLeader,
            EventSeverity::Info,
            message,
        )
    }
}

/// Returns the conditions that are known now. Causes come before their effects.
pub(crate) fn observe(view: &ClusterView<'_>) -> Vec<Condition> {
    let mut conditions = processes(view);
    conditions.extend(disks(view));
    conditions.extend(quorum(view));
    conditions.extend(upgrade(view));
    conditions
}

/// Returns for each process whether it is up or down. A server is one process, which counts as up
/// if its store is.
fn processes(view: &ClusterView<'_>) -> Vec<Condition> {
    let state = view.state;
    let mut known = Vec::new();
    for store in state.live_stores().filter(|it| !view.is_awaited(it.id)) {
        let kind = if state.is_server(&store.name) {
            "server"
        } else {
            "store"
        };
        known.push((format!("{kind} {}", store.name), !view.is_absent(store.id)));
    }

    for (address, router) in &state.routers {
        let router_state = view.router_state(address);
        if !state.is_server(&router.name) && router_state != RouterState::Unknown {
            known.push((
                format!("router {address}"),
                router_state != RouterState::Down,
            ));
        }
    }

    // A member that has not reported to this leader is unknown until the timeout has passed. A
    // *reserved* member has never started, so it is not reported as down.
    for (id, member) in &state.members {
        let reported_at = view.reports.members.get(id).map(|(at, _)| *at);
        let silence = view
            .now
            .saturating_sub(reported_at.unwrap_or(view.leader_since));
        let is_up = silence < MEMBER_DOWN_AFTER_MS;
        let is_known = reported_at.is_some() || !is_up;
        if is_known && !member.is_server && !member.is_reserved() {
            known.push((format!("placement member {}", member.name), is_up));
        }
    }

    let describe = |(process, is_up): (String, bool)| {
        if is_up {
            let message = format!("{process} is back");
            Condition::normal(process, EventKind::ProcessUp, message)
        } else {
            let message = format!("{process} is down");
            Condition::new(
                process,
                EventKind::ProcessDown,
                EventSeverity::Warning,
                message,
            )
        }
    };
    known.into_iter().map(describe).collect()
}

fn disks(view: &ClusterView<'_>) -> impl Iterator<Item = Condition> {
    let stores = view.state.live_stores();
    let reporting = stores.filter(|it| !view.is_awaited(it.id) && !view.is_absent(it.id));
    reporting.map(|store| {
        let subject = format!("the disk of {}", store.name);
        if view.is_full(store.id) {
            let message = format!("{subject} is full");
            Condition::new(
                subject,
                EventKind::DiskFull,
                EventSeverity::Critical,
                message,
            )
        } else {
            let message = format!("{subject} has space again");
            Condition::normal(subject, EventKind::DiskFreed, message)
        }
    })
}

fn quorum(view: &ClusterView<'_>) -> Option<Condition> {
    let sequencer = view.range_status(view.state.map.system()?).health;
    let has = |health| view.range_totals().count(health) > 0;
    if sequencer == RangeHealth::NoLeader {
        let message = "all writes fail: the sequencer has no leader or no quorum";
        Some(Condition::quorum_lost(message))
    } else if has(RangeHealth::NoLeader) {
        Some(Condition::quorum_lost(
            "some ranges have no leader or no quorum",
        ))
    } else if sequencer == RangeHealth::Unknown || has(RangeHealth::Unknown) || !is_informed(view) {
        None
    } else {
        Some(Condition::quorum_restored())
    }
}

fn upgrade(view: &ClusterView<'_>) -> Option<Condition> {
    if !is_informed(view) {
        return None;
    }
    let status = upgrade::status(view);
    let message = match status.state {
        UpgradeState::Current => {
            let message = format!("the cluster runs at version {}", status.cluster_version);
            return Some(Condition::normal(
                "upgrade".to_owned(),
                EventKind::Upgrade,
                message,
            ));
        }
        // A restart takes the state from `Ready` back to `Mixed`, which is no event of its own.
        UpgradeState::Mixed | UpgradeState::Ready => {
            format!("an upgrade from {} has begun", status.cluster_version)
        }
        UpgradeState::Finalizing => "the upgrade is being finalized".to_owned(),
    };
    Some(Condition::new(
        "upgrade".to_owned(),
        EventKind::Upgrade,
        EventSeverity::Info,
        message,
    ))
}

/// Returns true if every store has reported, or is known to be absent.
fn is_informed(view: &ClusterView<'_>) -> bool {
    view.state.live_stores().all(|it| !view.is_awaited(it.id))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::version::{SupportedVersions, VersionState};

    use super::*;
    use crate::cluster::reports::StoreReports;
    use crate::stats::events;
    use crate::stats::history::History;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn outage_is_listed_once_although_the_placement_leader_changes() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        // The mock's only member sends no reports.
        cluster.state.members.clear();
        cluster.state.version = VersionState::at(SupportedVersions::BINARY.newest);
        let mut history = History::default();
        let mut pass = |cluster: &mut MockCluster, leader_since, seconds| {
            for _ in 0..seconds {
                let view =
                    ClusterView::new(&cluster.state, &cluster.reports, cluster.now, leader_since);
                events::record(&mut history, &observe(&view), cluster.now);
                cluster.heartbeats();
            }
            let events = events::list(&history).into_iter().rev();
            Vec::from_iter(events.map(|event| event.message))
        };
        assert_eq!(pass(&mut cluster, 0, 10), [""; 0]);

        let victims = [StoreId(2), StoreId(3)];
        victims.iter().for_each(|it| cluster.stores.stop(*it));
        let outage = [
            // The sequencer's leader reports the loss before the heartbeats are overdue.
            "all writes fail: the sequencer has no leader or no quorum",
            "store store-2 is down",
            "store store-3 is down",
        ];
        assert_eq!(pass(&mut cluster, 0, 40), outage);
        cluster.reports = StoreReports::default();
        let failover = cluster.now;
        assert_eq!(pass(&mut cluster, failover, 40), outage);

        victims.iter().for_each(|it| cluster.stores.restart(*it));
        let recovery = [
            "store store-2 is back",
            "store store-3 is back",
            "every quorum is restored",
        ];
        assert_eq!(pass(&mut cluster, failover, 10)[3..], recovery);
    }
}
