//! State machines that have to wait, while their groups go on.

use bytes::Bytes;

use super::cluster::{Cluster, metrics, same, until, write};
use super::memory::MemoryMachine;
use crate::raft::types::Raft;

/// Writes commands, half of which are committed while the leader's state machine waits. It goes on after `meanwhile`.
async fn write_stalled(
    leader: &Raft<MemoryMachine>,
    machine: &MemoryMachine,
    meanwhile: impl Future<Output = ()>,
) -> Vec<Bytes> {
    let mut commands = write(leader, 0, 10, 32).await;
    let before = metrics(leader).last_log_index.expect("entries");
    machine.stall(true);
    let standstill = async {
        until("all is committed", || {
            let now = metrics(leader);
            now.last_log_index >= Some(before + 10)
                && now.local_committed.map(|last| last.index) == now.last_log_index
        })
        .await;
        assert_eq!(machine.commands().len(), 10, "it waits");
        meanwhile.await;
        machine.stall(false);
    };
    let (more, ()) = tokio::join!(write(leader, 10, 10, 32), standstill);
    commands.extend(more);
    commands
}

#[tokio::test]
async fn a_state_machine_that_waits_does_not_hold_up_its_core() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.range(1, &[1, 2, 3]).await;
    let machine = cluster.process(1).machine(1);
    let commands = write_stalled(&leader, &machine, async {}).await;
    let order = machine.commands();
    assert!(same(&order, &commands));
    for store in 2..=3 {
        let machine = cluster.process(store).machine(1);
        until("every replica applies the same", || machine.commands() == order).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn what_is_committed_is_applied_after_its_core_has_stopped() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.range(1, &[1, 2, 3]).await;
    let machine = cluster.process(1).machine(1);
    let stop = async { leader.shutdown().await.expect("stops") };
    let commands = write_stalled(&leader, &machine, stop).await;
    assert!(same(&machine.commands(), &commands));
    cluster.stop().await;
}
