//! How requests are sent: again and again, until an answer is final or the time is over. [`retry`] decides.

use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{ACCEPT, ETAG, HeaderMap, HeaderName, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use tokio::time::Instant;

use crate::body_stream::Incoming;
use crate::client::Client;
use crate::error::{Error, Problem};
use crate::retry::{self, Decision, Ended};

/// The most that one attempt is given.
const LONGEST_ATTEMPT: Duration = Duration::from_secs(60);

/// What an attempt is given once it is connected, if there is so much, however many other routers there are.
const FAIR_ATTEMPT: Duration = Duration::from_secs(1);

/// How long a write is repeated once it may have been applied. A range remembers its name for two minutes at least; after that it would apply
/// it again.
const REMEMBERED: Duration = Duration::from_secs(100);

/// What hyper says of an answer that is no HTTP. A router that wants TLS turns a plain request away so, and has taken nothing.
const NO_HTTP: &str = "invalid HTTP version parsed";

const EXPIRES_MS: HeaderName = HeaderName::from_static("holdfast-expires-ms");

/// A good answer, whole.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Whether an earlier attempt of the write may have been applied. A refusal within the answer then speaks of the last attempt only.
    pub(crate) unsure: bool,
}

impl Answer {
    /// The revision that it is about.
    ///
    /// # Errors
    /// It names none.
    pub(crate) fn revision(&self) -> Result<u64, Error> {
        revision(&self.headers).ok_or_else(|| Error::Nonsense("the answer has no revision".to_owned()))
    }

    /// When the record ceases to exist, if it does.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        self.headers.get(EXPIRES_MS)?.to_str().ok()?.parse().ok()
    }
}

impl Client {
    /// Sends a request until it has an answer that is final, and returns that if it is a good one.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Answer, Error> {
        let writes = !matches!(method, Method::GET | Method::HEAD);
        let mut course = Course::begin(self, writes);
        let joint = if path.contains('?') { '&' } else { '?' };
        loop {
            let limit = course.limit();
            let asked = self.routers.chosen();
            let told = retry::timeout_ms(limit);
            let request = self
                .http
                .request(
                    method.clone(),
                    format!("{}{path}{joint}timeout_ms={told}", asked.1),
                )
                .headers(headers.clone())
                .body(body.clone())
                .timeout(limit);
            match whole(request).await {
                Ok(answer) => {
                    self.routers.note_reached();
                    return Ok(Answer {
                        unsure: course.unsure_since.is_some(),
                        ..answer
                    });
                }
                Err(setback) => course.go_on(setback, asked).await?,
            }
        }
    }

    /// Sends a request that may be repeated until it is answered by a stream, of the media type `accept`, over a connection of `http`.
    pub(crate) async fn open(
        &self,
        http: &reqwest::Client,
        method: Method,
        path: &str,
        accept: &str,
    ) -> Result<Incoming, Error> {
        let mut course = Course::begin(self, method == Method::DELETE);
        loop {
            let asked = self.routers.chosen();
            let request = http
                .request(method.clone(), format!("{}{path}", asked.1))
                .header(ACCEPT, accept);
            // Not the request's own timeout: that would end the stream, too.
            let answer = tokio::time::timeout(course.limit(), begun(request)).await;
            match answer.unwrap_or(Err(Setback::Silence)) {
                Ok(response) => {
                    self.routers.note_reached();
                    return Ok(Incoming::of(response, &self.routers, asked.0));
                }
                Err(setback) => {
                    // How many streams there may be is each router's own bound.
                    if setback.ended() == Ended::Answered(429) {
                        self.routers.leave(asked.0);
                    }
                    course.go_on(setback, asked).await?;
                }
            }
        }
    }
}

/// Why an attempt brought no good answer.
enum Setback {
    /// A router refused; with when to come back, if it said so.
    Refusal(Problem, Option<Duration>),
    /// Nothing was connected, or the connection broke before the answer was whole.
    Break(reqwest::Error),
    /// No answer began in time.
    Silence,
}

impl Setback {
    fn ended(&self) -> Ended {
        match self {
            Self::Refusal(problem, _) => Ended::Answered(problem.status),
            Self::Break(error) if error.is_connect() || innermost(error) == NO_HTTP => Ended::Unconnected,
            Self::Break(_) | Self::Silence => Ended::Lost,
        }
    }

    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refusal(_, after) => *after,
            Self::Break(_) | Self::Silence => None,
        }
    }
}

/// A request under way.
struct Course<'a> {
    client: &'a Client,
    begun: Instant,
    attempts: u32,
    /// Whether it changes anything.
    writes: bool,
    /// When the present attempt began.
    asked_at: Instant,
    /// When the first attempt began that may have been applied, if there is one.
    unsure_since: Option<Instant>,
    /// Why the cluster said that it could not, the last time that it said anything.
    told: Option<String>,
}

impl<'a> Course<'a> {
    fn begin(client: &'a Client, writes: bool) -> Self {
        let begun = Instant::now();
        Self {
            client,
            begun,
            attempts: 0,
            writes,
            asked_at: begun,
            unsure_since: None,
            told: None,
        }
    }

    /// The time that is left for everything.
    fn left(&self) -> Duration {
        let left = self.client.options.timeout.saturating_sub(self.begun.elapsed());
        let remembered = |since: Instant| REMEMBERED.saturating_sub(since.elapsed());
        self.unsure_since
            .map_or(left, |since| left.min(remembered(since)))
    }

    /// The time that is left for trying again after an attempt that ended so.
    fn patience(&self, ended: Ended) -> Duration {
        if ended != Ended::Unconnected || self.attempts < self.client.routers.count() {
            return self.left();
        }
        let options = &self.client.options;
        // Cut off while it connects, a write would count as sent.
        let room = self.left().saturating_sub(options.connect_timeout);
        if self.client.routers.were_reached() {
            return room;
        }
        room.min(options.unreachable_timeout.saturating_sub(self.begun.elapsed()))
    }

    /// How long the attempt may take that begins now. A router that is silent does not get all the time, if there are others.
    fn limit(&mut self) -> Duration {
        self.asked_at = Instant::now();
        let left = self.left();
        let fair = self.client.options.connect_timeout.saturating_add(FAIR_ATTEMPT);
        let share = match self.client.routers.count() {
            1 => left,
            _ => (left / 2).max(fair).min(left),
        };
        share.min(LONGEST_ATTEMPT)
    }

    /// Waits until it is time for another attempt, after one with the router that was `asked`.
    ///
    /// # Errors
    /// There is none.
    async fn go_on(&mut self, setback: Setback, asked: (usize, &str)) -> Result<(), Error> {
        let ended = setback.ended();
        self.attempts += 1;
        if ended != Ended::Unconnected {
            self.client.routers.note_reached();
        }
        if self.writes && retry::may_have_applied(ended) {
            self.unsure_since.get_or_insert(self.asked_at);
        }
        let unsure = self.unsure_since.is_some();
        if retry::points_elsewhere(ended) {
            self.client.routers.leave(asked.0);
        }
        let left = self.patience(ended);
        let decision = retry::decide(ended, self.attempts, setback.retry_after(), left, unsure);
        let why = match setback {
            Setback::Refusal(problem, _) if decision == Decision::Take => {
                return Err(Error::Refused(problem));
            }
            Setback::Refusal(problem, _) => self.told.insert(problem.detail).clone(),
            // What the cluster said tells more than that the time was over.
            Setback::Break(error) if error.is_timeout() => {
                let silent = || reason(asked.1, &error);
                self.told.clone().unwrap_or_else(silent)
            }
            Setback::Break(error) => reason(asked.1, &error),
            Setback::Silence => {
                let silent = || format!("{} did not answer in time", asked.1);
                self.told.clone().unwrap_or_else(silent)
            }
        };
        if let Decision::Again(pause) = decision {
            retry::wait(pause, left).await;
            if !self.left().is_zero() {
                return Ok(());
            }
        }
        Err(if unsure {
            Error::OutcomeUnknown(why)
        } else {
            Error::Unavailable(why)
        })
    }
}

/// Sends a request once, until a good answer begins.
async fn begun(request: RequestBuilder) -> Result<Response, Setback> {
    let response = request.send().await.map_err(Setback::Break)?;
    if response.status().is_success() {
        Ok(response)
    } else {
        Err(refusal(response).await)
    }
}

/// Sends a request once, and reads a good answer to its end.
async fn whole(request: RequestBuilder) -> Result<Answer, Setback> {
    let mut response = begun(request).await?;
    let (status, headers) = (response.status(), std::mem::take(response.headers_mut()));
    let body = response.bytes().await.map_err(Setback::Break)?;
    Ok(Answer {
        status,
        headers,
        body,
        unsure: false,
    })
}

/// What a router refuses for. Its status alone says enough, should the rest not arrive.
async fn refusal(response: Response) -> Setback {
    let status = response.status().as_u16();
    let after = retry_after(response.headers());
    let present_revision = revision(response.headers());
    let text = response.bytes().await.unwrap_or_default();
    let told = serde_json::from_slice::<Problem>(&text);
    // Proxies say 503, too, when they have lost a router that may have the request. A router says why, or nothing at all.
    let by_proxy = status == 503 && told.is_err() && !text.is_empty();
    let problem = told.unwrap_or_else(|_| Problem {
        status,
        code: "unknown".to_owned(),
        detail: format!("status {status}"),
        request_id: String::new(),
        present_revision,
    });
    Setback::Refusal(
        Problem {
            status: if by_proxy { 502 } else { status },
            present_revision,
            ..problem
        },
        after,
    )
}

fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

fn revision(headers: &HeaderMap) -> Option<u64> {
    let etag = headers.get(ETAG)?.to_str().ok()?;
    etag.trim_matches('"').parse().ok()
}

/// Why there is no answer.
fn reason(address: &str, error: &reqwest::Error) -> String {
    match innermost(error).as_str() {
        NO_HTTP => format!("{address} does not speak plain HTTP: is it https?"),
        cause if error.is_connect() => format!("nothing answers at {address}: {cause}"),
        cause => format!("{address} did not answer: {cause}"),
    }
}

/// What went wrong, which stands in the sources of reqwest's error.
fn innermost(error: &reqwest::Error) -> String {
    let sources = std::iter::successors(std::error::Error::source(error), |source| source.source());
    sources
        .last()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{FakeRouter, cut, reply};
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
        let problem =
            r#"{"status":503,"code":"unavailable","detail":"range 7 has no leader","request_id":"r"}"#;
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
}
