//! Entries that pass by those who need not wake for them: a core by its own disk, a stream by what the core sends and hears itself.

use std::time::Duration;

use super::cluster::{Cluster, PATIENCE, metrics, replica, same, until, write};
use crate::raft::network::Patience;

const WRITES: Patience = |_| true;

/// Disks that are slower than the network, and some that are done before anybody has asked.
const LAGS: [Duration; 2] = [Duration::ZERO, Duration::from_millis(3)];

#[tokio::test]
async fn entries_arrive_everywhere_whoever_is_woken_for_them() {
    for lag in LAGS {
        let cluster = Cluster::start_with(3, WRITES, lag).await;
        let leader = cluster.range(1, &[1, 2, 3]).await;
        // One at a time, so that nothing else wakes anybody, and then many.
        let mut commands = Vec::new();
        for number in 0..50 {
            commands.extend(write(&leader, number, 1, 32).await);
        }
        commands.extend(write(&leader, 50, 1_000, 32).await);
        let order = cluster.process(1).machine(1).commands();
        assert!(same(&order, &commands));
        for store in 2..=3 {
            let machine = cluster.process(store).machine(1);
            until("every replica applies the same", || machine.commands() == order).await;
        }
        cluster.stop().await;
    }
}

#[tokio::test]
async fn a_group_of_one_commits_what_its_own_disk_has() {
    for lag in LAGS {
        let cluster = Cluster::start_with(1, WRITES, lag).await;
        let leader = cluster.range(1, &[1]).await;
        for number in 0..10 {
            write(&leader, number, 1, 32).await;
        }
        cluster.stop().await;
    }
}

/// The next leader waits until the log is on its disk, of which its core is not told.
#[tokio::test]
async fn leadership_moves_right_after_a_write() {
    let cluster = Cluster::start_with(3, WRITES, LAGS[1]).await;
    let mut leader = cluster.range(1, &[1, 2, 3]).await;
    let mut commands = Vec::new();
    for (number, store) in [2, 3, 1, 2].into_iter().enumerate() {
        commands.extend(write(&leader, number as u64, 1, 32).await);
        let next = replica(1, store);
        leader.trigger().transfer_leader(next).await.expect("begins");
        leader = cluster.process(store).raft(1);
        let moved = leader.wait(Some(PATIENCE));
        let moved = moved.metrics(|now| now.current_leader == Some(next), "the target leads");
        moved.await.expect("transferred");
    }
    commands.extend(write(&leader, 4, 1, 32).await);
    let machine = cluster.process(1).machine(1);
    until("all is applied", || same(&machine.commands(), &commands)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_follower_that_was_cut_off_catches_up() {
    let cluster = Cluster::start_with(3, WRITES, LAGS[1]).await;
    let leader = cluster.range(1, &[1, 2, 3]).await;
    let mut commands = write(&leader, 0, 10, 32).await;
    cluster.world.isolate(3);
    commands.extend(write(&leader, 10, 200, 32).await);
    cluster.world.heal();
    // What is under way to the other is lost, and its answers.
    cluster.process(1).client.forget(&cluster.world.address(2));
    commands.extend(write(&leader, 210, 10, 32).await);
    let machine = cluster.process(3).machine(1);
    until("the follower has everything", || {
        same(&machine.commands(), &commands)
    })
    .await;
    assert_eq!(metrics(&leader).current_leader, Some(replica(1, 1)));
    cluster.stop().await;
}
