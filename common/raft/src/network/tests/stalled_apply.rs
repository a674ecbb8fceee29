//! Tests in which a state machine stalls while its Raft group keeps running.

use bytes::Bytes;

use super::cluster::{Cluster, metrics, same_commands, wait_until, write};
use super::memory::MemoryStateMachine;
use crate::types::Raft;

/// Writes 20 commands. The last 10 are committed while the leader's state machine is stalled. It
/// resumes after `while_stalled` completes.
async fn write_stalled(
    leader: &Raft<MemoryStateMachine>,
    machine: &MemoryStateMachine,
    while_stalled: impl Future<Output = ()>,
) -> Vec<Bytes> {
    let mut commands = write(leader, 0, 10, 32).await;
    let last_index = metrics(leader).last_log_index.expect("entries");
    machine.set_stalled(true);
    let stall = async {
        wait_until("all entries are committed", || {
            let current = metrics(leader);
            current.last_log_index >= Some(last_index + 10)
                && current.local_committed.map(|last| last.index) == current.last_log_index
        })
        .await;
        assert_eq!(
            machine.commands().len(),
            10,
            "the state machine should be stalled"
        );
        while_stalled.await;
        machine.set_stalled(false);
    };
    let (more, ()) = tokio::join!(write(leader, 10, 10, 32), stall);
    commands.extend(more);
    commands
}

#[tokio::test]
async fn stalled_state_machine_does_not_block_the_core() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let machine = cluster.process(1).machine(1);
    let commands = write_stalled(&leader, &machine, async {}).await;
    let order = machine.commands();
    assert!(same_commands(&order, &commands));
    for store in 2..=3 {
        let machine = cluster.process(store).machine(1);
        wait_until("every replica applies the same commands", || {
            machine.commands() == order
        })
        .await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn committed_entries_are_applied_after_the_core_stops() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let machine = cluster.process(1).machine(1);
    let stop = async { leader.shutdown().await.expect("shut down") };
    let commands = write_stalled(&leader, &machine, stop).await;
    assert!(same_commands(&machine.commands(), &commands));
    cluster.stop().await;
}
