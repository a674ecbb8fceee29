//! A router inside a program.

use std::time::Duration;

use futures::TryStreamExt;

use super::mock_cluster::Fault;
use super::*;
use crate::embedded::{Condition, Consistency, Embedded, Error, Key, Settings, Span, WriteOutcome};

/// One that has the map of `cluster`, with a second for everything.
async fn join(cluster: &Cluster) -> Embedded {
    let identity = PeerInfo::new(Role::Router, 0, "embedded");
    let client = rpc::Client::new(ClientConfig::default(), ClusterIdCell::known(CLUSTER), identity);
    let map = cluster.map();
    let events = futures::stream::once(async { map }).chain(futures::stream::pending());
    let settings = Settings {
        timeout: Duration::from_secs(1),
        ..Settings::new(["nobody"])
    };
    let joined = Embedded::with(client, events.boxed(), &settings).await;
    joined.expect("the map is there")
}

fn key(text: &str) -> Key {
    Key::new(text.to_owned()).expect("a key")
}

#[tokio::test]
async fn keys_are_written_read_and_removed_without_a_process_in_between() {
    let cluster = Cluster::start().await;
    let router = join(&cluster).await;
    let put = |value: &'static str, condition| router.put(key("a"), value, None, condition);
    let created = put("1", Condition::Absent).await.expect("an outcome");
    assert!(matches!(created, WriteOutcome::Created(_)));
    let refused = put("2", Condition::Absent).await.expect("an outcome");
    assert!(matches!(refused, WriteOutcome::ConditionFailed(_)));
    let read = || router.get(key("a"), Consistency::Linearizable);
    assert_eq!(read().await.expect("an answer").expect("a record").value, "1");
    let removed = router.delete(key("a"), Condition::None).await;
    assert!(matches!(removed.expect("an outcome"), WriteOutcome::Deleted(_)));
    assert_eq!(read().await.expect("an answer"), None);
}

#[tokio::test]
async fn a_write_whose_answer_is_lost_is_applied_once() {
    let cluster = Cluster::start().await;
    let router = join(&cluster).await;
    cluster.fail_next([Fault::LoseAnswer, Fault::LoseAnswer]);
    let written = router.put(key("a"), "1", None, Condition::None).await;
    assert!(matches!(written.expect("an outcome"), WriteOutcome::Created(_)));
    assert_eq!(cluster.state.lock().applied, 1);
}

#[tokio::test]
async fn what_may_have_been_applied_is_told_from_what_was_not() {
    let cluster = Cluster::start().await;
    let router = join(&cluster).await;
    cluster.lead(0, None);
    let refused = router.put(key("a"), "1", None, Condition::None).await;
    assert!(matches!(refused, Err(Error::NotApplied(_))), "{refused:?}");
    cluster.lead(0, Some(1));
    cluster.fail_next(std::iter::repeat_n(Fault::LoseAnswer, 1_000));
    let unknown = router.put(key("a"), "1", None, Condition::None).await;
    assert!(matches!(unknown, Err(Error::OutcomeUnknown(_))), "{unknown:?}");
}

#[tokio::test]
async fn a_scan_goes_over_ranges_up_to_its_limit() {
    let cluster = Cluster::start().await;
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
