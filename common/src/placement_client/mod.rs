//! Asking the placement driver, whichever member leads it.
//!
//! A client knows the members' addresses and stays with one that helps. It follows a member that names the leader, goes on to
//! the next where one is silent or can't help, and pauses, longer each time, when nobody could. Every request to the driver is
//! idempotent, so one whose answer was lost is simply asked again.
//!
//! Members that came later it learns of while it watches the map: those that it was told of first may all be gone one day.

mod access;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::placement::{Error as Refusal, MapEvent, MapVersion, WatchMap};
use crate::proto::{self, method};
use crate::rpc;
use crate::rpc::{Client, Lane};

/// How long one member is given to answer before the next is asked.
const ATTEMPT: Duration = Duration::from_secs(3);

/// The pause after a first round in vain; it doubles up to [`MAX_PAUSE`], and is jittered.
const MIN_PAUSE: Duration = Duration::from_millis(25);

/// The longest pause, before jitter.
const MAX_PAUSE: Duration = Duration::from_millis(800);

/// How often whoever watches the map asks who the members are.
const MEET_EVERY: Duration = Duration::from_secs(5);

/// Most members that are known beside those that a client was told of.
const MAX_MET: usize = 16;

/// Members followed by name without a pause: longer chains are members that do not agree yet.
const MAX_HOPS: u32 = 3;

/// Why the driver did not do as asked.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It said no, and will again.
    #[error("{0}")]
    Refused(Refusal),
    /// The process that answers belongs to another cluster.
    #[error("{0}")]
    WrongCluster(rpc::Error),
    /// Nobody could help before the deadline.
    #[error("no placement member could help in time, the last reason was: {last}")]
    GaveUp {
        /// What went wrong last.
        last: String,
    },
}

/// A client of the placement driver. Cheap to clone; clones share what they learn about who leads.
#[derive(Clone)]
pub struct PlacementClient(Arc<Inner>);

struct Inner {
    client: Client,
    /// As it was told of them.
    given: Vec<String>,
    /// Those, and then the others there are.
    members: RwLock<Vec<String>>,
    route: Mutex<Route>,
}

/// Whom to ask: pure.
#[derive(Debug, Default)]
struct Route {
    /// Named by another member as the leader.
    named: Option<String>,
    /// Which of the members to ask while none is named.
    turn: usize,
}

impl Route {
    fn target(&self, members: &[String]) -> String {
        let listed = || members.get(self.turn % members.len().max(1)).cloned();
        self.named.clone().or_else(listed).unwrap_or_default()
    }

    /// Whoever was asked could not help: it is another's turn, even if a member had named this one. One that is cut off from the
    /// others would name it again and again.
    ///
    /// Of several who ask at the same time, the first to find out decides: each by himself, they would pass members over.
    fn failed(&mut self, asked: &str, members: &[String]) {
        if self.target(members) != asked {
            return;
        }
        self.named = None;
        self.turn = self.turn.wrapping_add(1);
        if self.target(members) == asked {
            self.turn = self.turn.wrapping_add(1);
        }
    }
}

/// What follows an attempt that brought no result.
enum Next {
    /// Ask the member that was named, at once.
    Follow,
    /// Ask the next one after a pause.
    Pause(String),
    /// Give up.
    Fatal(Error),
}

impl PlacementClient {
    /// A client of the members at these RPC addresses.
    pub fn new(members: Vec<String>, client: Client) -> Self {
        Self(Arc::new(Inner {
            client,
            given: members.clone(),
            members: RwLock::new(members),
            route: Mutex::default(),
        }))
    }

    /// Asks until a leader answers or `deadline` has come.
    ///
    /// # Errors
    /// [`Error::Refused`] and [`Error::WrongCluster`] at once, [`Error::GaveUp`] at the deadline.
    pub async fn call<Request, Answer>(
        &self,
        method: u16,
        request: &Request,
        deadline: Instant,
    ) -> Result<Answer, Error>
    where
        Request: Serialize,
        Answer: DeserializeOwned,
    {
        let body = proto::encode(request);
        let mut pace = Pace::default();
        loop {
            let target = self.target();
            let until = deadline.min(clock::now() + ATTEMPT);
            let answer = self
                .0
                .client
                .call(&target, Lane::Fast, method, body.clone(), until)
                .await;
            let decoded = answer.map(|body| proto::decode::<Result<Answer, Refusal>>(&body));
            let next = match decoded {
                Ok(Ok(Ok(answer))) => return Ok(answer),
                Ok(Ok(Err(refusal))) => self.refused(&target, refusal),
                Ok(Err(malformed)) => self.failed(&target, format!("{target}: {malformed}")),
                Err(error) => self.not_answered(&target, error),
            };
            pace.wait(next, deadline).await?;
        }
    }

    /// The changes of the map, beginning with all of it. The stream never ends: it opens the driver's anew whenever that breaks,
    /// from where it was.
    pub fn watch_map(&self) -> BoxStream<'static, MapEvent> {
        let watch = Watch {
            client: self.clone(),
            from: None,
            asked: String::new(),
            events: None,
            meets_at: clock::now() + MEET_EVERY,
            pace: Pace::default(),
        };
        stream::unfold(
            watch,
            |mut watch| async move { Some((watch.next().await, watch)) },
        )
        .boxed()
    }

    /// Asks a member who the others are. One that does not answer changes nothing.
    async fn meet(&self, asked: &str) {
        let (question, deadline) = (proto::encode(&()), clock::now() + ATTEMPT);
        let client = &self.0.client;
        let answer = client.call(asked, Lane::Fast, method::PLACEMENT_MEMBERS, question, deadline);
        let answer = answer
            .await
            .map(|body| proto::decode::<Result<Vec<String>, Refusal>>(&body));
        if let Ok(Ok(Ok(theirs))) = answer {
            let all = known(&self.0.given, theirs);
            let mut members = self.0.members.write();
            if *members != all {
                tracing::info!(members = ?all, "there are other placement members than were known");
                *members = all;
            }
        }
    }

    fn target(&self) -> String {
        self.0.route.lock().target(&self.0.members.read())
    }

    fn failed(&self, asked: &str, why: String) -> Next {
        self.0.route.lock().failed(asked, &self.0.members.read());
        Next::Pause(why)
    }

    fn refused(&self, asked: &str, refusal: Refusal) -> Next {
        match refusal {
            Refusal::NotLeader { leader: Some(leader) } => {
                self.0.route.lock().named = Some(leader);
                Next::Follow
            }
            Refusal::NotLeader { leader: None } | Refusal::NotBootstrapped | Refusal::Unavailable(_) => {
                self.failed(asked, refusal.to_string())
            }
            Refusal::Stranger(_) => {
                // Another member may remember.
                self.0.route.lock().failed(asked, &self.0.members.read());
                Next::Fatal(Error::Refused(refusal))
            }
            Refusal::WrongCluster { .. }
            | Refusal::NameTaken { .. }
            | Refusal::UnknownStore(_)
            | Refusal::MemberReplaced { .. }
            | Refusal::StillNeeded { .. }
            | Refusal::Invalid(_) => Next::Fatal(Error::Refused(refusal)),
        }
    }

    fn not_answered(&self, asked: &str, error: rpc::Error) -> Next {
        let next = self.failed(asked, format!("{asked}: {error}"));
        match error {
            // Whoever asks again asks another member: this one's address may have gone to another cluster.
            rpc::Error::WrongCluster { .. } => Next::Fatal(Error::WrongCluster(error)),
            _ => next,
        }
    }
}

/// Whom to ask: who was given, and then those that a member names.
fn known(given: &[String], theirs: Vec<String>) -> Vec<String> {
    let met = theirs.into_iter().filter(|address| !given.contains(address));
    given.iter().cloned().chain(met.take(MAX_MET)).collect()
}

/// Spaces attempts.
#[derive(Default)]
struct Pace {
    hops: u32,
    pauses: u32,
}

impl Pace {
    async fn wait(&mut self, next: Next, deadline: Instant) -> Result<(), Error> {
        let last = match next {
            Next::Fatal(error) => return Err(error),
            Next::Follow if self.hops < MAX_HOPS => {
                self.hops += 1;
                return Ok(());
            }
            Next::Follow => "the members do not agree on who leads".to_owned(),
            Next::Pause(why) => why,
        };
        self.hops = 0;
        let pause = MIN_PAUSE.saturating_mul(1 << self.pauses.min(5)).min(MAX_PAUSE);
        self.pauses += 1;
        let until = clock::now() + clock::jittered(pause);
        if until >= deadline {
            return Err(Error::GaveUp { last });
        }
        clock::sleep_until(until).await;
        Ok(())
    }
}

/// A watcher of the map.
struct Watch {
    client: PlacementClient,
    from: Option<MapVersion>,
    /// The member that was asked last.
    asked: String,
    events: Option<rpc::ResponseStream>,
    /// When it asks who the members are.
    meets_at: Instant,
    pace: Pace,
}

impl Watch {
    async fn next(&mut self) -> MapEvent {
        loop {
            let trouble = match &mut self.events {
                None => self.open().await,
                Some(events) => {
                    let event = tokio::select! {
                        biased;
                        event = events.next() => event,
                        () = clock::sleep_until(self.meets_at) => {
                            self.client.meet(&self.asked).await;
                            self.meets_at = clock::now() + MEET_EVERY;
                            continue;
                        }
                    };
                    match event.map(|item| item.map(|body| proto::decode(&body))) {
                        Some(Ok(Ok(Ok(event)))) => return self.advance(event),
                        Some(Ok(Ok(Err(refusal)))) => Some(self.client.refused(&self.asked, refusal)),
                        Some(Ok(Err(malformed))) => {
                            Some(self.client.failed(&self.asked, malformed.to_string()))
                        }
                        Some(Err(error)) => Some(self.client.failed(&self.asked, error.to_string())),
                        None => Some(self.client.failed(&self.asked, "the stream ended".to_owned())),
                    }
                }
            };
            if let Some(next) = trouble {
                self.events = None;
                self.pause(next).await;
            }
        }
    }

    fn advance(&mut self, event: MapEvent) -> MapEvent {
        self.pace = Pace::default();
        self.from = Some(event.version);
        event
    }

    /// Opens the stream; tells what went wrong if it does not open.
    async fn open(&mut self) -> Option<Next> {
        self.asked = self.client.target();
        let body = proto::encode(&WatchMap { from: self.from });
        let opened = self.client.0.client.stream(
            &self.asked,
            Lane::Fast,
            method::PLACEMENT_WATCH_MAP,
            body,
            clock::now() + ATTEMPT,
        );
        match opened.await {
            Ok(events) => {
                self.events = Some(events);
                None
            }
            Err(error) => Some(self.client.not_answered(&self.asked, error)),
        }
    }

    /// As for calls, but there is no deadline to give up at, and nobody to give up to: a driver that refuses is told of in the
    /// log and asked again, since it may be put right.
    async fn pause(&mut self, next: Next) {
        let far = clock::now() + Duration::from_secs(3600);
        if let Err(error) = self.pace.wait(next, far).await {
            tracing::error!(%error, "the placement driver does not tell the map");
            clock::sleep(clock::jittered(MAX_PAUSE)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    mod partition;

    use super::*;

    fn members() -> Vec<String> {
        vec!["a".into(), "b".into(), "c".into()]
    }

    #[test]
    fn members_are_asked_in_turn_whoever_they_name() {
        let (mut route, members) = (Route::default(), members());
        assert_eq!(route.target(&members), "a");
        route.failed("a", &members);
        assert_eq!(route.target(&members), "b");
        route.named = Some("leader".into());
        assert_eq!(route.target(&members), "leader");
        route.failed("leader", &members);
        assert_eq!(route.target(&members), "c", "b would name it again");
        route.failed("leader", &members);
        assert_eq!(route.target(&members), "c", "somebody else found out before");
        route.failed("c", &members);
        assert_eq!(route.target(&members), "a");
        route.named = Some("b".into());
        route.failed("b", &members);
        assert_eq!(route.target(&members), "c", "not the same once more");
    }

    #[test]
    fn who_was_given_comes_before_those_who_are_met() {
        let others = known(&members(), vec!["d".into(), "b".into(), "e".into()]);
        assert_eq!(others, ["a", "b", "c", "d", "e"]);
        let many = (0..100).map(|i| i.to_string()).collect();
        assert_eq!(known(&members(), many).len(), 3 + MAX_MET);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_spaced_and_end_at_the_deadline() {
        let mut pace = Pace::default();
        let deadline = clock::now() + Duration::from_secs(5);
        let mut attempts = 0;
        let last = loop {
            attempts += 1;
            match pace.wait(Next::Pause("silence".into()), deadline).await {
                Ok(()) => assert!(attempts < 100, "it never gives up"),
                Err(Error::GaveUp { last }) => break last,
                Err(other) => panic!("{other}"),
            }
        };
        assert_eq!(last, "silence");
        assert!(attempts > 5, "{attempts}");
        assert!(clock::now() <= deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn a_named_leader_is_followed_at_once_but_not_in_circles() {
        let mut pace = Pace::default();
        let started = clock::now();
        let far = started + Duration::from_secs(60);
        for _ in 0..MAX_HOPS {
            pace.wait(Next::Follow, far).await.unwrap();
        }
        assert_eq!(clock::now(), started);
        pace.wait(Next::Follow, far).await.unwrap();
        assert!(clock::now() > started);
    }
}
