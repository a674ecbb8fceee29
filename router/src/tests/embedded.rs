//! Tests of the embedded router.

use std::time::Duration;

use futures::TryStreamExt;

use super::mock_cluster::Fault;
use super::*;
use crate::embedded::{Condition, Consistency, Embedded, Error, Key, Settings, Span, WriteOutcome};

/// Returns an embedded router with the range map of `cluster` and a timeout of one second.
async fn join(cluster: &MockCluster) -> Embedded {
    let identity = PeerInfo::new(Role::Router, 0, "embedded");
    let client = rpc::Client::new(
        ClientConfig::default(),
        ClusterIdCell::known(CLUSTER),
        identity,
    );
    let map = cluster.map();
    let events = futures::stream::once(async { map }).chain(futures::stream::pending());
    let settings = Settings {
        timeout: Duration::from_secs(1),
        ..Settings::new(["unused"])
    };
    let joined = Embedded::with_client(client, events.boxed(), &settings).await;
    joined.expect("range map is available")
}

fn key(text: &str) -> Key {
    Key::new(text.to_owned()).expect("valid key")
}

#[tokio::test]
async fn put_get_and_delete_work() {
    let cluster = MockCluster::start().await;
    let router = join(&cluster).await;
    let put = |value: &'static str, condition| router.put(key("a"), value, None, condition);
    let created = put("1", Condition::Absent).await.expect("write outcome");
    assert!(matches!(created, WriteOutcome::Created(_)));
    let rejected = put("2", Condition::Absent).await.expect("write outcome");
    assert!(matches!(rejected, WriteOutcome::ConditionFailed(_)));
    let read = || router.get(key("a"), Consistency::Linearizable);
    assert_eq!(
        read()
            .await
            .expect("response")
            .expect("record exists")
            .value,
        "1"
    );
    let removed = router.delete(key("a"), Condition::None).await;
    assert!(matches!(
        removed.expect("write outcome"),
        WriteOutcome::Deleted(_)
    ));
    assert_eq!(read().await.expect("response"), None);
}

#[tokio::test]
async fn write_with_lost_response_is_applied_once() {
    let cluster = MockCluster::start().await;
    let router = join(&cluster).await;
    cluster.fail_next([Fault::LoseResponse, Fault::LoseResponse]);
    let written = router.put(key("a"), "1", None, Condition::None).await;
    assert!(matches!(
        written.expect("write outcome"),
        WriteOutcome::Created(_)
    ));
    assert_eq!(cluster.state.lock().applied, 1);
}

#[tokio::test]
async fn unknown_outcome_is_distinct_from_not_applied() {
    let cluster = MockCluster::start().await;
    let router = join(&cluster).await;
    cluster.set_leader(0, None);
    let rejected = router.put(key("a"), "1", None, Condition::None).await;
    assert!(
        matches!(rejected, Err(Error::NotApplied(_))),
        "{rejected:?}"
    );
    cluster.set_leader(0, Some(1));
    cluster.fail_next(std::iter::repeat_n(Fault::LoseResponse, 1_000));
    let unknown = router.put(key("a"), "1", None, Condition::None).await;
    assert!(
        matches!(unknown, Err(Error::OutcomeUnknown(_))),
        "{unknown:?}"
    );
}

#[tokio::test]
async fn scan_crosses_ranges_up_to_limit() {
    let cluster = MockCluster::start().await;
    for name in ["a", "b", "m", "n", "z"] {
        cluster.put(name.as_bytes(), b"value");
    }
    cluster.split("m", 2);
    let router = join(&cluster).await;
    let scan = |limit| router.scan(Span::everything(), limit).try_concat();
    let keys = |rows: Vec<crate::embedded::Row>| {
        let keys = rows.iter().map(|row| row.key.as_bytes().to_vec());
        keys.collect::<Vec<_>>().concat()
    };
    assert_eq!(keys(scan(4).await.expect("rows")), b"abmn");
    assert_eq!(keys(scan(100).await.expect("rows")), b"abmnz");
}

#[tokio::test]
async fn snapshot_read_validates_its_revision() {
    let cluster = MockCluster::start().await;
    cluster.put(b"a", b"old");
    let router = join(&cluster).await;
    let revision = router.revision().await.expect("current revision");
    let read = |revision| router.get(key("a"), Consistency::Snapshot(revision));
    let future = read(revision.next()).await.expect_err("not allocated");
    assert!(future.to_string().contains("in the future"), "{future}");
    cluster.put(b"a", b"new");
    let record = read(revision).await.expect("response");
    assert_eq!(record.expect("record exists").value, "old");
}
