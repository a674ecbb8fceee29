//! The decisions of a rolling upgrade (`docs/internals/upgrades.md`). Performs no I/O.
//!
//! The cluster has two versions: every binary must support the *required* one, and processes use
//! the *active* one. Once all processes run the new release, an administrator *finalizes* the
//! upgrade. That raises `required`. When every member and store has *synced* that to its data
//! directory, no old binary can start there, and the leader raises `active`.
//!
//! In an *adoption*, a placement driver that has lost its state takes over the existing stores. It
//! learns of them, and of their versions, only as they report.

use holdfast_api::upgrade::{UpgradeProcess, UpgradeRole, UpgradeState, UpgradeStatus};
use holdfast_common::types::version::{
    ClusterVersion, SupportedVersions, VersionReport, VersionState,
};

use super::routers::RouterState;
use super::view::{ClusterView, Millis, StoreHealth};

/// Time without a report after which a placement member is down.
pub(super) const MEMBER_DOWN_AFTER_MS: Millis = 3_000;

/// A process that an upgrade must take into account.
struct Participant<'a> {
    role: UpgradeRole,
    name: &'a str,
    report: Option<&'a VersionReport>,
    is_up: bool,
}

impl Participant<'_> {
    /// Returns the state in the data directory. A router has none.
    fn synced(&self) -> Option<VersionState> {
        self.report.filter(|_| self.has_data())?.synced
    }

    fn has_data(&self) -> bool {
        self.role != UpgradeRole::Router
    }

    /// Returns true if the process must still sync `state`.
    fn lacks(&self, state: VersionState) -> bool {
        self.has_data() && self.synced().is_none_or(|it| it.merge(state) != it)
    }

    /// Returns true if the process is a router that has reported an earlier active version.
    fn is_router_behind(&self, state: VersionState) -> bool {
        let used = self.report.and_then(|report| report.synced);
        !self.has_data() && used.is_some_and(|it| it.active < state.active)
    }

    /// Returns the reason why the process may not be able to run at `version`.
    fn obstacle(&self, version: ClusterVersion) -> Option<String> {
        match self.report {
            None => Some("is down or has not reported yet".to_owned()),
            Some(_) if !self.is_up => Some("is down: start it or remove it".to_owned()),
            Some(report) if report.supported.newest < version => {
                Some(format!("must be restarted with release {version}"))
            }
            Some(_) => None,
        }
    }
}

/// Lists the members that have joined, the stores that may hold data and the running routers.
fn participants<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = Participant<'a>> {
    let (state, reports) = (view.state, view.reports);
    let joined = state.members.iter().filter(|(_, it)| !it.is_reserved());
    let members = joined.map(move |(id, member)| {
        let report = reports.members.get(id);
        Participant {
            role: UpgradeRole::Placement,
            name: &member.name,
            report: report.map(|(_, report)| report),
            is_up: report.is_some_and(|it| view.now.saturating_sub(it.0) < MEMBER_DOWN_AFTER_MS),
        }
    });
    let stores = state.live_stores().map(move |store| Participant {
        role: UpgradeRole::Store,
        name: &store.name,
        report: reports.store(store.id).map(|it| &it.versions),
        is_up: view.store_health(store.id) == StoreHealth::Up,
    });
    let running = state.routers.iter();
    let running = running.filter(move |it| view.router_state(it.0) != RouterState::Down);
    let routers = running.map(move |(address, router)| Participant {
        role: UpgradeRole::Router,
        // Separate routers may share a name.
        name: if state.is_server(&router.name) {
            &router.name
        } else {
            address
        },
        report: reports.routers.get(address).map(|it| &it.1.versions),
        is_up: true,
    });
    members.chain(stores).chain(routers)
}

/// Returns the latest version that any process supports.
fn target(view: &ClusterView<'_>) -> ClusterVersion {
    let newest = participants(view).filter_map(|it| Some(it.report?.supported.newest));
    newest.fold(view.state.version.required, Ord::max)
}

/// Describes the progress of an upgrade.
pub(crate) fn status(view: &ClusterView<'_>) -> UpgradeStatus {
    let version = view.state.version;
    let target = target(view);
    // Finalizing lasts until the processes have the new state. One that has not reported is ignored
    // here, or every new placement leader would at first report an upgrade.
    let is_finalizing = version.active < version.required
        || participants(view).any(|it| it.synced().is_some() && it.lacks(version))
        || participants(view).any(|it| it.is_router_behind(version));

    // Find what each process holds up: the finalizing if that has begun, and otherwise its start.
    let blocker = |it: &Participant<'_>| match is_finalizing {
        true if it.lacks(version) || it.is_router_behind(version) => {
            let required = version.required;
            let waiting = || {
                if it.role == UpgradeRole::Store && version.active == required {
                    format!("is still bringing its replicas to version {required}")
                } else {
                    format!("has not recorded version {required} yet")
                }
            };
            Some(it.obstacle(required).unwrap_or_else(waiting))
        }
        false if target > version.active => it.obstacle(target),
        _ => None,
    };
    let processes = Vec::from_iter(participants(view).map(|it| UpgradeProcess {
        role: it.role,
        name: it.name.to_owned(),
        release: it.report.map(|report| report.release.clone()),
        blocker: blocker(&it),
    }));

    let state = if is_finalizing {
        UpgradeState::Finalizing
    } else if target == version.active {
        UpgradeState::Current
    } else if processes.iter().any(|it| it.blocker.is_some()) {
        UpgradeState::Mixed
    } else {
        UpgradeState::Ready
    };
    UpgradeStatus {
        cluster_version: version.active.to_string(),
        finalizing_to: is_finalizing.then(|| version.required.to_string()),
        state,
        processes,
    }
}

/// Returns the state that begins finalizing, or `None` if it has begun or there is no upgrade.
///
/// # Errors
/// Names the processes that prevent it.
pub(crate) fn finalize(view: &ClusterView<'_>) -> Result<Option<VersionState>, String> {
    let status = status(view);
    match status.state {
        UpgradeState::Current | UpgradeState::Finalizing => Ok(None),
        UpgradeState::Mixed => Err(format!("cannot finalize: {}", status.blockers().join("; "))),
        UpgradeState::Ready if view.state.is_adoption_in_progress() => {
            Err("cannot finalize: the adoption has not found all stores yet".to_owned())
        }
        UpgradeState::Ready => Ok(Some(VersionState {
            required: target(view),
            ..view.state.version
        })),
    }
}

/// Returns a process that has not reported to this leader. That process may run a newer release, so
/// the leader cannot conclude yet that there is nothing to finalize.
pub(crate) fn unreported(view: &ClusterView<'_>) -> Option<String> {
    let silent = participants(view).find(|it| it.report.is_none())?;
    Some(format!("{} {}", silent.role, silent.name))
}

/// Returns the state that a leader with `supported` versions must commit next, if any.
pub(crate) fn next_state(
    view: &ClusterView<'_>,
    supported: SupportedVersions,
) -> Option<VersionState> {
    let version = view.state.version;

    // A process can have synced a later version than the replicated one if the placement driver has
    // lost state, through an adoption or a disk rollback. Catch up with it, `required` first.
    let synced = participants(view).filter_map(|it| it.synced());
    let synced = synced.filter(|it| it.required <= supported.newest);
    let highest = synced.fold(version, VersionState::merge);
    let required = highest.required;
    if required > version.required {
        return Some(VersionState {
            required,
            ..version
        });
    }

    // If a process reports the required version as active, it was activated before that loss, and
    // all stores had synced it by then. So wait only for the members, which may be new.
    let was_active = highest.active == required;
    let has_synced =
        |it: Participant<'_>| !it.lacks(version) || (was_active && it.role == UpgradeRole::Store);
    let is_due = version.active < required
        && participants(view).all(has_synced)
        && (was_active || !view.state.is_adoption_in_progress());
    is_due.then_some(VersionState::at(required))
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::router::RouterHeartbeat;
    use holdfast_common::types::ids::{MemberId, StoreId};

    use super::*;
    use crate::cluster::reports::StoreReports;
    use crate::fsm::state::StoreIntent;
    use crate::tests::mock_cluster::{MockCluster, ROUTER};

    const OLD: ClusterVersion = ClusterVersion(0, 3);
    const NEW: ClusterVersion = ClusterVersion(0, 4);
    const BEFORE: VersionState = VersionState::at(OLD);
    const AFTER: VersionState = VersionState::at(NEW);
    const REQUIRING: VersionState = VersionState {
        active: OLD,
        required: NEW,
    };
    const NEW_BINARY: SupportedVersions = SupportedVersions {
        oldest: OLD,
        newest: NEW,
    };

    /// The newest supported version and the synced state, or `None` for a silent process.
    type Report = Option<(ClusterVersion, VersionState)>;

    /// Returns a cluster at `version` with the reports of its member, two stores and its router.
    fn cluster(version: VersionState, reports: [Report; 4]) -> MockCluster {
        let mut cluster = MockCluster::registered(&["a", "b"]);
        cluster.state.version = version;
        cluster.reports = StoreReports::default();
        let now = cluster.now;
        let [member, first, second, router] = reports.map(|report| {
            report.map(|(newest, synced)| VersionReport {
                supported: SupportedVersions {
                    oldest: OLD,
                    newest,
                },
                synced: Some(synced),
                ..VersionReport::default()
            })
        });

        let member = member.map(|report| (MemberId(1), (now, report)));
        cluster.reports.members.extend(member);
        for (id, report) in [(1, first), (2, second)] {
            if let Some(report) = report {
                let mut heartbeat = cluster.stores.heartbeat(StoreId(id), 1, 1);
                heartbeat.versions = report;
                cluster.reports.apply_heartbeat(&heartbeat, now);
            }
        }
        if let Some(versions) = router {
            let heartbeat = RouterHeartbeat {
                versions,
                ..RouterHeartbeat::default()
            };
            cluster.reports.record_router(ROUTER.into(), heartbeat, now);
        }
        cluster
    }

    fn blocked(cluster: &MockCluster) -> Vec<usize> {
        let processes = status(&cluster.view()).processes.into_iter().enumerate();
        Vec::from_iter(processes.filter_map(|(i, it)| it.blocker.map(|_| i)))
    }

    #[test]
    fn any_old_or_silent_process_blocks_finalizing() {
        let old = cluster(BEFORE, [Some((OLD, BEFORE)); 4]);
        assert_eq!(finalize(&old.view()), Ok(None));
        assert_eq!(unreported(&old.view()), None);
        let upgraded = [Some((NEW, BEFORE)); 4];
        let ready = cluster(BEFORE, upgraded);
        assert_eq!(finalize(&ready.view()), Ok(Some(REQUIRING)));
        assert_eq!(next_state(&ready.view(), NEW_BINARY), None);

        for i in 0..4 {
            for report in [None, Some((OLD, BEFORE))] {
                let mut reports = upgraded;
                reports[i] = report;
                let mixed = cluster(BEFORE, reports);
                assert_eq!(blocked(&mixed), [i]);
                assert_eq!(unreported(&mixed.view()).is_some(), report.is_none());
                assert!(finalize(&mixed.view()).is_err());
            }
        }
    }

    #[test]
    fn down_members_and_stores_block_but_lost_stores_and_down_routers_do_not() {
        let mut cluster = cluster(BEFORE, [Some((NEW, BEFORE)); 4]);
        cluster.now += 3_600_000;
        assert_eq!(blocked(&cluster), [0, 1, 2]);
        cluster.state.stores.get_mut(&StoreId(2)).unwrap().intent = StoreIntent::Lost;
        assert_eq!(blocked(&cluster), [0, 1]);
    }

    #[test]
    fn each_step_waits_for_every_member_and_store() {
        for (version, earlier, next) in [(REQUIRING, BEFORE, Some(AFTER)), (AFTER, REQUIRING, None)]
        {
            let mut synced = [Some((NEW, version)); 4];
            synced[3] = Some((NEW, VersionState::at(version.active)));
            let done = cluster(version, synced);
            assert_eq!(next_state(&done.view(), NEW_BINARY), next);
            assert_eq!(status(&done.view()).finalizing_to.is_some(), next.is_some());

            for i in 0..3 {
                let mut reports = synced;
                reports[i] = Some((NEW, earlier));
                let waiting = cluster(version, reports);
                assert_eq!(next_state(&waiting.view(), NEW_BINARY), None);
                assert_eq!(status(&waiting.view()).state, UpgradeState::Finalizing);
                assert_eq!(blocked(&waiting), [i]);

                reports[i] = None;
                assert_eq!(
                    next_state(&cluster(version, reports).view(), NEW_BINARY),
                    None
                );
            }
        }
    }

    #[test]
    fn finalizing_ends_once_running_routers_use_the_version() {
        let mut reports = [Some((NEW, AFTER)); 4];
        reports[3] = Some((NEW, REQUIRING));
        let mut cluster = cluster(AFTER, reports);
        assert_eq!(status(&cluster.view()).state, UpgradeState::Finalizing);
        assert_eq!(blocked(&cluster), [3]);

        // The router is down.
        cluster.now += 3_600_000;
        assert_eq!(status(&cluster.view()).state, UpgradeState::Current);
    }

    #[test]
    fn lost_version_is_restored_from_a_store_but_not_from_a_router() {
        let next = |version, member, store, router| {
            let reports = [
                Some((NEW, member)),
                Some((NEW, store)),
                None,
                Some((NEW, router)),
            ];
            next_state(&cluster(version, reports).view(), NEW_BINARY)
        };
        assert_eq!(next(BEFORE, BEFORE, BEFORE, AFTER), None);
        assert_eq!(next(BEFORE, BEFORE, AFTER, BEFORE), Some(REQUIRING));
        assert_eq!(next(REQUIRING, BEFORE, AFTER, BEFORE), None);
        assert_eq!(next(REQUIRING, REQUIRING, AFTER, BEFORE), Some(AFTER));

        let unsupported = VersionState::at(ClusterVersion(0, 5));
        assert_eq!(next(BEFORE, BEFORE, unsupported, BEFORE), None);
    }
}
