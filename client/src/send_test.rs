use super::*;
use crate::fake_router::{FakeRouter, cut, reply};
use crate::{Condition, Operation, Options, Txn, Written};

/// Nobody listens there, and no other test is given that port.
const DESERTED: &str = "http://127.0.0.1:1";

fn lost() -> String {
    String::new()
}

/// What becomes of a write that is answered so.
async fn put(replies: Vec<String>) -> Result<Written, Error> {
    let router = FakeRouter::start(replies).await;
    let client = Client::new(&router.address).expect("an address");
    client.put("k", "v").await
}

/// The value of a header of a request.
fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
    request.lines().find_map(|line| line.strip_prefix(name))
}

#[tokio::test]
async fn what_a_repetition_is_refused_for_says_nothing_of_the_first_attempt() {
    for status in [400, 401, 422, 500] {
        let unsure = put(vec![lost(), reply(status, "", "")]).await;
        assert!(
            matches!(unsure, Err(Error::OutcomeUnknown(_))),
            "{status}: {unsure:?}"
        );
        let sure = put(vec![reply(503, "", ""), reply(status, "", "")]).await;
        assert!(matches!(sure, Err(Error::Refused(_))), "{status}: {sure:?}");
    }
    let condition = put(vec![lost(), reply(412, "", "")]).await;
    assert!(condition.is_err_and(|error| error.is_precondition()));
}

#[tokio::test]
async fn a_write_that_may_be_applied_is_repeated_while_the_disks_are_full() {
    let written = reply(201, "ETag: \"7\"\r\n", "");
    let router = FakeRouter::start(vec![lost(), reply(507, "", ""), written]).await;
    let client = Client::new(&router.address).expect("an address");
    let expected = Written {
        created: true,
        revision: 7,
    };
    assert_eq!(client.put("k", "v").await.expect("an outcome"), expected);
    let asked = router.asked();
    let names: Vec<_> = asked
        .iter()
        .map(|request| header(request, "idempotency-key: "))
        .collect();
    assert!(names[0].is_some() && names == [names[0]; 3], "{asked:?}");
    let full = put(vec![reply(507, "", "")]).await;
    assert!(
        matches!(full, Err(Error::Refused(_))),
        "it was not applied: {full:?}"
    );
}

#[tokio::test]
async fn only_a_router_means_that_nothing_was_applied() {
    let unavailable = |body| put(vec![reply(503, "Retry-After: 60\r\n", body)]);
    let problem = r#"{"status":503,"code":"unavailable","detail":"no leader","request_id":"r"}"#;
    for said in ["", problem] {
        let ended = unavailable(said).await;
        assert!(matches!(ended, Err(Error::Unavailable(_))), "{said}: {ended:?}");
    }
    let by_a_proxy = unavailable("upstream connect error or disconnect/reset before headers").await;
    assert!(
        matches!(by_a_proxy, Err(Error::OutcomeUnknown(_))),
        "{by_a_proxy:?}"
    );
}

#[tokio::test]
async fn what_the_cluster_says_is_told_once() {
    let problem = r#"{"status":503,"code":"unavailable","detail":"range 7 has no leader","request_id":"r"}"#;
    let ended = put(vec![reply(503, "Retry-After: 60\r\n", problem)]).await;
    let told = ended.expect_err("no leader").to_string();
    assert_eq!(told, "unavailable: range 7 has no leader");
}

#[tokio::test]
async fn a_router_that_wants_tls_is_told_apart_from_one_that_is_lost() {
    // The alert of a server that has read a plain request.
    let alert = "\x15\x03\x03\x00\x02\x02\x32".to_owned();
    let router = FakeRouter::start(vec![alert]).await;
    let options = Options {
        unreachable_timeout: Duration::ZERO,
        ..Options::default()
    };
    let client = Client::with(&router.address, options).expect("an address");
    let ended = client.put("k", "v").await;
    assert!(
        matches!(&ended, Err(Error::Unavailable(why)) if why.contains("is it https?")),
        "{ended:?}"
    );
    assert_eq!(router.asked().len(), 1);
}

#[tokio::test]
async fn nobody_is_followed_elsewhere() {
    // Asked there, it would be a question.
    let elsewhere = reply(303, "Location: /elsewhere\r\n", "");
    let router = FakeRouter::start(vec![elsewhere, reply(200, "", "")]).await;
    let client = Client::new(&router.address).expect("an address");
    let removed = client.delete("k").await;
    assert!(matches!(removed, Err(Error::Refused(_))), "{removed:?}");
    assert_eq!(router.asked().len(), 1);
}

#[tokio::test]
async fn a_good_answer_that_makes_no_sense_does_not_say_that_nothing_was_applied() {
    let written = put(vec![reply(201, "", "")]).await;
    assert!(matches!(written, Err(Error::OutcomeUnknown(_))), "{written:?}");
    let router = FakeRouter::start(vec![reply(200, "", "<html>"), reply(200, "", "{}")]).await;
    let client = Client::new(&router.address).expect("an address");
    let txn = Txn::new().then(Operation::delete("k"));
    for _ in 0..2 {
        let done = client.txn(&txn).await;
        assert!(matches!(done, Err(Error::OutcomeUnknown(_))), "{done:?}");
    }
    let done = client.batch(&[Operation::delete("k")]).await;
    assert!(matches!(done, Err(Error::OutcomeUnknown(_))), "{done:?}");
}

#[tokio::test]
async fn keys_that_libraries_take_for_a_way_elsewhere_go_by_the_query() {
    let router = FakeRouter::start(vec![reply(200, "ETag: \"7\"\r\n", "v")]).await;
    let client = Client::new(&router.address).expect("an address");
    client.get("..").await.expect("an answer");
    client.get_stale(".", Duration::ZERO).await.expect("an answer");
    client.write("..", "v").ttl(5).send().await.expect("an answer");
    client.delete(".").await.expect("an answer");
    client.get("../..").await.expect("an answer");
    let expected = [
        "GET /v1/kv/?key=..&timeout_ms=",
        "GET /v1/kv/?key=.&consistency=stale&max_staleness=0&timeout_ms=",
        "PUT /v1/kv/?key=..&ttl=5&timeout_ms=",
        "DELETE /v1/kv/?key=.&timeout_ms=",
        "GET /v1/kv/..%2F..?timeout_ms=",
    ];
    for (asked, expected) in router.asked().iter().zip(expected) {
        assert!(asked.starts_with(expected), "{asked}");
    }
}

#[test]
fn a_write_is_repeated_for_as_long_as_its_name_is_remembered() {
    let hour = Duration::from_secs(3600);
    let options = Options {
        timeout: hour,
        ..Options::default()
    };
    let client = Client::with("http://a:1", options).expect("an address");
    let mut course = Course::begin(&client, true);
    assert!(course.left() > REMEMBERED);
    course.unsure_since = Some(Instant::now());
    assert!(course.left() <= REMEMBERED);
}

#[tokio::test]
async fn a_router_may_say_in_time_that_nothing_was_applied() {
    // It can't serve before the client's time is over.
    let router = FakeRouter::start(vec![reply(503, "Retry-After: 60\r\n", "")]).await;
    let client = Client::new(&router.address).expect("an address");
    let ended = client.put("k", "v").await;
    assert!(matches!(ended, Err(Error::Unavailable(_))), "{ended:?}");
    let asked = router.asked();
    let told = asked[0]
        .split_once("?timeout_ms=")
        .and_then(|(_, rest)| rest.split_once(' '));
    let told: u128 = told.expect("a time").0.parse().expect("a number");
    assert!(
        (1..Options::default().timeout.as_millis()).contains(&told),
        "{told}"
    );
}

#[tokio::test]
async fn an_answer_that_breaks_off_is_asked_for_again() {
    let etag = "ETag: \"7\"\r\n";
    let router = FakeRouter::start(vec![cut(200, etag, "val"), reply(200, etag, "value")]).await;
    let client = Client::new(&router.address).expect("an address");
    let record = client.get("k").await.expect("an answer").expect("a record");
    assert_eq!(&record.value[..], b"value");

    let done = r#"{"succeeded":true,"revision":"8","results":[{"status":204}]}"#;
    let router = FakeRouter::start(vec![cut(200, "", done), reply(200, "", done)]).await;
    let client = Client::new(&router.address).expect("an address");
    let txn = Txn::new()
        .when("k", Condition::Exists)
        .then(Operation::delete("k"));
    assert!(client.txn(&txn).await.expect("an outcome").succeeded);
}

#[tokio::test]
async fn another_router_is_asked_where_one_is_gone() {
    let written = reply(204, "ETag: \"7\"\r\n", "");
    let (alive, mute) = (
        FakeRouter::start(vec![written]).await,
        FakeRouter::start(vec![lost()]).await,
    );
    let options = Options {
        unreachable_timeout: Duration::ZERO,
        ..Options::default()
    };
    let routers = [DESERTED.to_owned(), mute.address.clone(), alive.address.clone()];
    // Which is asked first is left to chance.
    for _ in 0..6 {
        let client = Client::with_routers(&routers, options.clone()).expect("addresses");
        assert_eq!(client.put("k", "v").await.expect("one is there").revision, 7);
    }
    let nobody = Client::with_routers(&routers[..1], options).expect("an address");
    let ended = nobody.put("k", "v").await;
    assert!(matches!(ended, Err(Error::Unavailable(_))), "{ended:?}");
}

#[tokio::test]
async fn routers_that_were_there_once_are_waited_for() {
    let router = FakeRouter::start(vec![reply(200, "ETag: \"7\"\r\n", "v")]).await;
    let options = Options {
        unreachable_timeout: Duration::ZERO,
        ..Options::default()
    };
    let client = Client::with(&router.address, options).expect("an address");
    let patience = || {
        let mut course = Course::begin(&client, true);
        course.attempts = 1;
        course.patience(Ended::Unconnected)
    };
    assert_eq!(patience(), Duration::ZERO, "perhaps the address is wrong");
    client.get("k").await.expect("an answer");
    assert!(patience() > Duration::ZERO);
}

#[test]
fn no_attempt_is_cut_off_while_it_connects() {
    let minute = Duration::from_secs(60);
    let options = Options {
        timeout: minute,
        connect_timeout: minute,
        unreachable_timeout: minute,
        ..Options::default()
    };
    for routers in [&["http://a:1"][..], &["http://a:1", "http://b:1"]] {
        let client = Client::with_routers(routers, options.clone()).expect("addresses");
        let connecting = client.options.connect_timeout;
        let mut course = Course::begin(&client, true);
        assert!(course.limit() > connecting, "{routers:?}");
        course.attempts = 2;
        let patience = course.patience(Ended::Unconnected);
        assert!(patience <= minute - connecting, "{patience:?}");
    }
}

#[tokio::test]
async fn a_removal_may_have_been_applied_where_the_router_does_not_know() {
    let router = FakeRouter::start(vec![reply(504, "Retry-After: 60\r\n", "")]).await;
    let client = Client::new(&router.address).expect("an address");
    let opened = |method| client.lines(method, "/v1/kv?prefix=a");
    assert!(matches!(
        opened(Method::DELETE).await,
        Err(Error::OutcomeUnknown(_))
    ));
    assert!(matches!(opened(Method::GET).await, Err(Error::Unavailable(_))));
}
