//! Tests of a placement member that runs on an old copy of its disk
//! (`docs/internals/disk-rollback.md`).

use std::fs;
use std::process::Command;

use holdfast_common::proto::placement::JoinRequest;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{ClusterId, MemberId};

use super::*;

/// In the old copy of its log, the member is the only voter, so it could elect itself while the
/// other two have their own leader. It must exit instead.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_from_before_the_group_grew_does_not_lead_alone() {
    let mut placement = TestPlacement::new(3);
    // Start a group of one, and copy its log.
    let added = placement.configs[0].members.split_off(1);
    placement.start(0);
    placement.wait_until_ready().await;
    placement.configs[0].bootstrap = false;
    placement.stop(0).await;
    let log = placement.path(0).join("raft");
    let snapshot = placement.path(0).with_extension("old");
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&log, &snapshot])
            .status()
            .unwrap()
            .success()
    );
    // Grow the group to three.
    placement.start(0);
    placement.wait_until_ready().await;
    placement
        .post(0, "/v1/placement/add", json!({"members": added}))
        .await;
    placement.start(1);
    placement.start(2);
    placement.wait_until_ready().await;

    // Restart the first member with the old log.
    placement.stop(0).await;
    placement.wait_until_ready().await;
    fs::remove_dir_all(&log).unwrap();
    fs::rename(&snapshot, &log).unwrap();
    placement.start(0);
    let result = placement.wait_for_exit(0).await;
    assert!(matches!(result, Err(Error::RolledBack(_))), "{result:?}");
}

/// A *clone* is a process that runs on a copy of a member's disk, and thus has its name and ID.
/// While member 3 is running, its clone must neither remove it from the group nor change its
/// address.
#[tokio::test(flavor = "multi_thread")]
async fn clone_cannot_retire_or_move_a_running_member() {
    let placement = TestPlacement::started(3).await;
    let identity = PeerInfo::new(Role::Placement, 0, "p3");
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let join = JoinRequest {
        name: "p3".into(),
        members: Vec::new(),
        identity: Some((ClusterId(1), MemberId(3))),
        directory_id: 1,
        rpc_address: "clone:1".into(),
        http_address: "clone:2".into(),
        kind: Default::default(),
    };
    for (method, body) in [
        (method::PLACEMENT_RETIRE_MEMBER, proto::encode(&MemberId(3))),
        (method::PLACEMENT_JOIN, proto::encode(&join)),
    ] {
        wait_until("the leader to reject the clone", async || {
            let leader = &placement.configs[placement.leader().await].rpc;
            let deadline = clock::now() + TIMEOUT;
            let call = client.call(leader, Lane::Fast, method, body.clone(), deadline);
            let result: Result<(), proto::placement::Error> =
                proto::decode(&call.await.unwrap()).unwrap();
            result.unwrap_err().to_string().contains("a copy")
        })
        .await;
    }
}
