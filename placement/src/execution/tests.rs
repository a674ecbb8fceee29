//! End-to-end operator tests, which check the sequence of commands sent to the stores.
//!
//! Ranges and replicas take their IDs from one counter. The first range is 1, and its replica on
//! store 1 is 2. `start` takes the ID of a range, and `run` executes the operators and returns
//! their commands. Each call of `heartbeats` advances the time by one second.

use holdfast_api::operator::StepName;
use holdfast_common::proto::placement::{Step, StoreStopping, VoterChange};
use holdfast_common::types::ids::{OperatorId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::Role;

use crate::cluster::links::Process;
use crate::cluster::view::StoreHealth;
use crate::execution::{OperatorProgress, check_progress};
use crate::fsm::command::Command;
use crate::operator::*;
use crate::tests::mock_cluster::MockCluster;

/// Returns four stores. Range 1 has the replicas 2 (the leader), 3 and 4 on stores 1, 2 and 3.
fn replicated_cluster() -> MockCluster {
    let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
    cluster.replicate(&[2, 3]);
    cluster
}

fn stores_of(cluster: &MockCluster, range: u64) -> Vec<u64> {
    let range = cluster.state.map.get(RangeId(range)).unwrap();
    let mut stores: Vec<u64> = range.voters().map(|voter| voter.store.0).collect();
    stores.sort_unstable();
    stores
}

#[test]
fn first_store_creates_first_range() {
    let cluster = MockCluster::new(&["a"]);
    let first = cluster.operator(OperatorId(1));
    assert_eq!(
        (first.intent.kind.name(), &first.status),
        ("create_first", &OperatorStatus::Done)
    );
    assert_eq!(stores_of(&cluster, 1), [1]);
}

#[test]
fn replica_is_added_as_learner_first() {
    let mut cluster = MockCluster::new(&["a", "b"]);
    let id = cluster
        .start(1, OperatorKind::AddReplica { to: StoreId(2) })
        .unwrap();
    assert_eq!(
        cluster.run(),
        [
            "store 2: create replica 3 of range 1",
            "store 1: add learner 3 on store 2",
            "store 1: promote [(3)], remove []"
        ]
    );
    assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
    assert_eq!(stores_of(&cluster, 1), [1, 2]);
}

#[test]
fn replica_moves_in_one_joint_change() {
    let mut cluster = replicated_cluster();
    let id = cluster
        .start(
            1,
            OperatorKind::MoveReplica {
                from: StoreId(2),
                to: StoreId(4),
            },
        )
        .unwrap();
    assert_eq!(
        cluster.run(),
        [
            "store 4: create replica 5 of range 1",
            "store 1: add learner 5 on store 4",
            "store 1: promote [(5)], remove [(3)]",
            "store 2: destroy replica 3",
        ]
    );
    assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
    assert_eq!(stores_of(&cluster, 1), [1, 3, 4]);
}

#[test]
fn moved_leader_transfers_leadership_first() {
    let mut cluster = replicated_cluster();
    cluster
        .start(
            1,
            OperatorKind::MoveReplica {
                from: StoreId(1),
                to: StoreId(4),
            },
        )
        .unwrap();
    assert_eq!(
        cluster.run(),
        [
            "store 4: create replica 5 of range 1",
            "store 1: add learner 5 on store 4",
            "store 1: transfer leader to 3",
            "store 2: promote [(5)], remove [(2)]",
            "store 1: destroy replica 2",
        ]
    );
    assert_eq!(stores_of(&cluster, 1), [2, 3, 4]);
}

#[test]
fn only_voter_moves_in_two_changes() {
    let mut cluster = MockCluster::new(&["a", "b"]);
    cluster
        .start(
            1,
            OperatorKind::MoveReplica {
                from: StoreId(1),
                to: StoreId(2),
            },
        )
        .unwrap();
    assert_eq!(
        cluster.run(),
        [
            "store 2: create replica 3 of range 1",
            "store 1: add learner 3 on store 2",
            "store 1: promote [(3)], remove []",
            "store 1: transfer leader to 3",
            "store 2: promote [], remove [(2)]",
            "store 1: destroy replica 2",
        ]
    );
    assert_eq!(stores_of(&cluster, 1), [2]);
}

#[test]
fn learner_is_promoted_only_after_catching_up() {
    let mut cluster = replicated_cluster();
    cluster.stores.range_mut(RangeId(1)).lag = 100_000;
    let id = cluster
        .start(
            1,
            OperatorKind::MoveReplica {
                from: StoreId(2),
                to: StoreId(4),
            },
        )
        .unwrap();
    cluster.run();
    assert_eq!(
        cluster.operator(id).current_step().map(OperatorStep::name),
        Some(StepName::CatchUp)
    );
    assert_eq!(stores_of(&cluster, 1), [1, 2, 3]);
    cluster.stores.range_mut(RangeId(1)).lag = 0;
    cluster.run();
    assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
}

#[test]
fn move_fails_and_keeps_voters_when_target_goes_down() {
    let mut cluster = replicated_cluster();
    cluster.stores.range_mut(RangeId(1)).lag = 100_000;
    let id = cluster
        .start(
            1,
            OperatorKind::MoveReplica {
                from: StoreId(2),
                to: StoreId(4),
            },
        )
        .unwrap();
    cluster.tick();
    cluster.stores.running.remove(&StoreId(4));
    cluster.run();
    assert!(matches!(
        &cluster.operator(id).status,
        OperatorStatus::Failed(reason) if reason.contains("store-4 is down")
    ));
    assert_eq!(stores_of(&cluster, 1), [1, 2, 3]);
}

const MOVE_2_TO_4: OperatorKind = OperatorKind::MoveReplica {
    from: StoreId(2),
    to: StoreId(4),
};

/// Stops a store gracefully, so that it tells the placement driver. In the mock cluster, the
/// incarnation of a store is its ID.
fn shut_down(cluster: &mut MockCluster, store: u64) {
    cluster.reports.record_stopping(StoreStopping {
        store: StoreId(store),
        incarnation: store,
    });
    cluster.stores.stop(StoreId(store));
}

#[test]
fn stopping_store_is_suspect_until_it_restarts() {
    let mut cluster = replicated_cluster();
    let store = StoreId(2);
    // A delayed heartbeat of the stopped incarnation (2), and the first of a new one (77).
    let late = cluster.stores.heartbeat(store, 2, 1_000);
    let restarted = cluster.stores.heartbeat(store, 77, 1);
    shut_down(&mut cluster, 2);
    for (heartbeat, health) in [(late, StoreHealth::Suspect), (restarted, StoreHealth::Up)] {
        cluster.reports.apply_heartbeat(&heartbeat, cluster.now);
        assert_eq!(cluster.view().store_health(store), health);
    }
}

#[test]
fn operators_do_not_wait_for_stopped_stores() {
    let transfer = || OperatorKind::TransferLeader { to: StoreId(2) };
    for (kind, stores, is_killed, expected) in [
        (transfer(), &[2][..], false, "store-2 has stopped"),
        (transfer(), &[2], true, "store-2 has stopped"),
        (MOVE_2_TO_4, &[4], false, "store-4 has stopped"),
        (
            OperatorKind::Split { at: Vec::new() },
            &[2, 3],
            false,
            "no quorum",
        ),
    ] {
        let mut cluster = replicated_cluster();
        let id = cluster.start(1, kind).unwrap();
        let started = cluster.now;
        for store in stores {
            if is_killed {
                cluster.stores.stop(StoreId(*store))
            } else {
                shut_down(&mut cluster, *store)
            }
        }
        // A killed store sends no notice, so it takes longer to detect.
        for _ in 0..if is_killed { 5 } else { 2 } {
            cluster.heartbeats();
        }
        match check_progress(cluster.operator(id), started, &cluster.view()) {
            OperatorProgress::End(OperatorStatus::Failed(reason)) if reason.contains(expected) => {}
            other => panic!("expected {expected:?}, got {other:?}"),
        }
    }
}

#[test]
fn moving_replica_counts_only_on_its_target() {
    let mut cluster = replicated_cluster();
    cluster.start(1, MOVE_2_TO_4).unwrap();
    for _ in 0..10 {
        let counts = [1, 2, 3, 4].map(|store| cluster.view().replica_count(StoreId(store)));
        assert_eq!(counts, [1, 0, 1, 1]);
        cluster.tick();
        cluster.heartbeats();
    }
}

#[test]
fn split_is_done_when_both_halves_are_reported() {
    let mut cluster = replicated_cluster();
    let id = cluster
        .start(
            1,
            OperatorKind::Split {
                at: vec![Key::new("g").unwrap()],
            },
        )
        .unwrap();
    assert_eq!(cluster.run(), ["store 1: split off 5 at g"]);
    assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
    assert_eq!(stores_of(&cluster, 5), [1, 2, 3]);
    assert_eq!(cluster.state.map.holes(), []);
}

#[test]
fn split_fails_when_bounds_changed() {
    let mut cluster = replicated_cluster();
    let at = vec![Key::new("g").unwrap()];
    let id = cluster.start(1, OperatorKind::Split { at }).unwrap();
    cluster.stores.range_mut(RangeId(1)).descriptor.epoch.bounds += 1;
    cluster.run();
    let status = &cluster.operator(id).status;
    assert!(matches!(status, OperatorStatus::Failed(_)), "{status:?}");
}

#[test]
fn split_at_range_start_is_rejected() {
    let mut cluster = replicated_cluster();
    cluster
        .start(
            1,
            OperatorKind::Split {
                at: vec![Key::new("g").unwrap()],
            },
        )
        .unwrap();
    cluster.run();
    let result = cluster.start(
        5,
        OperatorKind::Split {
            at: vec![Key::new("g").unwrap()],
        },
    );
    assert!(matches!(result, Err(PlanError::Conflict(_))), "{result:?}");
}

#[test]
fn leader_transfer_requires_a_voter() {
    let mut cluster = replicated_cluster();
    assert!(matches!(
        cluster.start(1, OperatorKind::TransferLeader { to: StoreId(4) }),
        Err(PlanError::Conflict(_))
    ));
    assert!(matches!(
        cluster.start(1, OperatorKind::TransferLeader { to: StoreId(9) }),
        Err(PlanError::NoSuchStore(_))
    ));
    cluster
        .start(1, OperatorKind::TransferLeader { to: StoreId(3) })
        .unwrap();
    assert_eq!(cluster.run(), ["store 1: transfer leader to 4"]);
}

#[test]
fn range_has_one_operator_at_a_time() {
    let mut cluster = replicated_cluster();
    let first = cluster
        .start(1, OperatorKind::TransferLeader { to: StoreId(3) })
        .unwrap();
    let second = cluster.start(
        1,
        OperatorKind::MoveReplica {
            from: StoreId(2),
            to: StoreId(4),
        },
    );
    assert_eq!(second, Err(PlanError::RangeBusy(RangeId(1), first)));
}

#[test]
fn step_timeout_ends_the_operator() {
    let mut cluster = replicated_cluster();
    let id = cluster
        .start(1, OperatorKind::TransferLeader { to: StoreId(3) })
        .unwrap();
    let progress_since =
        |step_started| check_progress(cluster.operator(id), step_started, &cluster.view());
    // A leader transfer may take 15 seconds.
    assert_eq!(progress_since(cluster.now - 15_000), OperatorProgress::Wait);
    assert!(matches!(
        progress_since(cluster.now - 15_001),
        OperatorProgress::End(OperatorStatus::TimedOut(_))
    ));
}

#[test]
fn catch_up_timeout_scales_with_size_and_move_rate() {
    const HOUR: u64 = 3_600_000;
    let mut cluster = replicated_cluster();
    cluster.state.settings.move_bytes_per_second = 64 << 10;
    cluster.stores.range_mut(RangeId(1)).lag = 100_000;
    cluster.stores.range_mut(RangeId(1)).size_bytes = 96 << 20;
    let (from, to) = (StoreId(2), StoreId(4));
    let id = cluster
        .start(1, OperatorKind::MoveReplica { from, to })
        .unwrap();
    cluster.run();
    cluster.now += 4 * HOUR;
    cluster.heartbeats();
    assert_eq!(
        cluster.operator(id).current_step().map(OperatorStep::name),
        Some(StepName::CatchUp)
    );
    let progress_since =
        |step_started| check_progress(cluster.operator(id), step_started, &cluster.view());
    // Eight concurrent moves of this size take 3.4 hours.
    assert_eq!(
        progress_since(cluster.now - 3 * HOUR),
        OperatorProgress::Wait
    );
    assert!(matches!(
        progress_since(cluster.now - 4 * HOUR),
        OperatorProgress::End(OperatorStatus::TimedOut(_))
    ));
}

#[test]
fn advance_and_end_are_idempotent() {
    let mut cluster = replicated_cluster();
    let id = cluster
        .start(
            1,
            OperatorKind::MoveReplica {
                from: StoreId(2),
                to: StoreId(4),
            },
        )
        .unwrap();
    for _ in 0..2 {
        cluster.apply(Command::AdvanceOperator {
            id,
            step: 0,
            now_ms: cluster.now,
        });
    }
    assert_eq!(cluster.operator(id).current, 1);
    for end in [
        OperatorStatus::Cancelled("cancelled manually".into()),
        OperatorStatus::Done,
    ] {
        cluster.apply(Command::EndOperator {
            id,
            status: end,
            now_ms: cluster.now,
        });
    }
    assert_eq!(cluster.operator(id).status.name(), "cancelled");
}

#[test]
fn removed_leader_does_not_transfer_to_an_unfit_store() {
    for (unfit, fit) in [(2, 3), (3, 2)] {
        let mut cluster = replicated_cluster();
        // Two of the three other stores cannot connect to this one, which makes it unfit to lead.
        for client in [1, 4] {
            let [client, server] = [client, unfit].map(|id| Process::Store(StoreId(id)));
            cluster.reports.links.record(client, server, cluster.now);
        }

        let range = cluster.state.map.get(RangeId(1)).unwrap();
        let on = |store| range.replica_on(StoreId(store)).unwrap().id;
        let change = VoterChange {
            from: Vec::new(),
            promote: Vec::new(),
            remove: vec![on(1)],
        };
        let command = super::step::change_voters_command(range.id, &change, &cluster.view());
        let (range, to) = (range.id, on(fit));
        assert_eq!(
            command,
            Some((StoreId(1), Step::TransferLeader { range, to }))
        );
    }
}

#[test]
fn removed_leader_transfers_to_a_live_voter() {
    let mut cluster = replicated_cluster();
    let leader = cluster.stores.ranges[&RangeId(1)].leader.unwrap();
    // Store 2 stops responding, which leaves the voter on store 3.
    cluster.stores.running.remove(&StoreId(2));
    for _ in 0..10 {
        cluster.heartbeats();
    }
    let command = super::step::change_voters_command(
        RangeId(1),
        &VoterChange {
            from: Vec::new(),
            promote: Vec::new(),
            remove: vec![leader],
        },
        &cluster.view(),
    );
    let to_store_3 = Step::TransferLeader {
        range: RangeId(1),
        to: ReplicaId(4),
    };
    assert_eq!(command, Some((StoreId(1), to_store_3)));
    assert!(
        cluster
            .state
            .map
            .get(RangeId(1))
            .unwrap()
            .replicas
            .iter()
            .all(|replica| replica.role == Role::Voter)
    );
}

/// Returns a cluster with ranges 1 and 5, split at `m`. The replicas of range 5 are on stores 1, 3
/// and 4.
fn misaligned_neighbors() -> MockCluster {
    let mut cluster = replicated_cluster();
    let at = vec![Key::new("m").unwrap()];
    cluster.start(1, OperatorKind::Split { at }).unwrap();
    cluster.run();
    let (from, to) = (StoreId(2), StoreId(4));
    cluster
        .start(5, OperatorKind::MoveReplica { from, to })
        .unwrap();
    cluster.run();
    assert_eq!(
        (stores_of(&cluster, 1), stores_of(&cluster, 5)),
        (vec![1, 2, 3], vec![1, 3, 4])
    );
    cluster
}

#[test]
fn merge_colocates_replicas_first() {
    let mut cluster = misaligned_neighbors();
    let into = RangeId(1);
    let id = cluster.start(5, OperatorKind::Merge { into }).unwrap();
    assert!(cluster.view().has_operator(RangeId(1)) && cluster.view().has_operator(RangeId(5)));
    assert_eq!(
        cluster.run(),
        [
            "store 2: create replica 10 of range 5",
            "store 1: add learner 10 on store 2",
            "store 1: promote [(10)], remove [(9)]",
            "store 4: destroy replica 9",
            "store 1: merge range 5 into its left neighbor",
        ]
    );
    assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
    assert!(cluster.state.map.get(RangeId(5)).is_none());
    assert_eq!(cluster.state.map.holes(), []);
    assert_eq!(cluster.state.map.find(b"z").unwrap().id, RangeId(1));
}

#[test]
fn operator_fails_if_its_range_was_already_merged() {
    let mut cluster = misaligned_neighbors();
    let at = vec![Key::new("t").unwrap()];
    let id = cluster.start(5, OperatorKind::Split { at }).unwrap();

    let mut merged = cluster.state.map.get(RangeId(1)).unwrap().clone();
    (merged.span, merged.epoch.bounds) = (Span::everything(), 9);
    cluster.apply(Command::UpdateRanges(vec![merged]));
    let view = cluster.view();
    let failed = OperatorStatus::Failed("range 5 was merged into another range".to_owned());
    assert_eq!(
        check_progress(cluster.operator(id), view.now, &view),
        OperatorProgress::End(failed)
    );
}

#[test]
fn merge_requires_adjacency_and_locks_both_ranges() {
    let mut cluster = misaligned_neighbors();
    let at = vec![Key::new("t").unwrap()];
    cluster.start(5, OperatorKind::Split { at }).unwrap();
    cluster.run();
    let last = cluster.state.map.iter().last().unwrap().id;
    let into = RangeId(1);
    let result = cluster.start(last.0, OperatorKind::Merge { into });
    assert!(matches!(result, Err(PlanError::Conflict(_))), "{result:?}");
    cluster.start(5, OperatorKind::Merge { into }).unwrap();
    for (range, kind) in [
        (1, OperatorKind::TransferLeader { to: StoreId(2) }),
        (5, OperatorKind::TransferLeader { to: StoreId(3) }),
        (last.0, OperatorKind::Merge { into: RangeId(5) }),
    ] {
        let result = cluster.start(range, kind);
        assert!(
            matches!(result, Err(PlanError::RangeBusy(..))),
            "{result:?}"
        );
    }
}

#[test]
fn merge_fails_on_rollback_or_down_store() {
    let mut cluster = misaligned_neighbors();
    cluster
        .start(
            5,
            OperatorKind::MoveReplica {
                from: StoreId(4),
                to: StoreId(2),
            },
        )
        .unwrap();
    cluster.run();
    let merge = OperatorKind::Merge { into: RangeId(1) };
    let rolled_back = cluster.start(5, merge.clone()).unwrap();
    // A merge that is rolled back leaves its source with a higher bounds version.
    cluster.stores.range_mut(RangeId(5)).descriptor.epoch.bounds += 2;
    cluster.run();
    assert!(matches!(
        cluster.operator(rolled_back).status,
        OperatorStatus::Failed(_)
    ));

    let store_down = cluster.start(5, merge).unwrap();
    cluster.stores.stop(StoreId(3));
    cluster.now += cluster.state.settings.store_down_after_ms;
    cluster.run();
    assert!(matches!(
        cluster.operator(store_down).status,
        OperatorStatus::Failed(_)
    ));
}
