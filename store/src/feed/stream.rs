//! Telling somebody what changes, for as long as this replica leads the range and holds all that he watches.
//!
//! Nothing is queued for him: he is woken when there may be something, and what there is then is read from the feed and sent, if he has
//! read enough of what he was sent before. So a slow reader costs no memory; but what he has not read may be forgotten.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::feed::{FeedRequest, MAX_HELD, Refused, SIGN_OF_LIFE, Told};
use holdfast_common::proto::kv;
use holdfast_common::proto::txn::Holder;
use holdfast_common::rpc::{Closed, Reply, StreamReply, TrySendError};
use holdfast_common::types::revision::Revision;
use tokio::sync::Notify;

use super::catch_up::{Recalled, ask_others};
use super::history::Found;
use super::{Feed, NoMore, WANTED};
use crate::metrics::{self, Cause};
use crate::replica::Replica;
use crate::replica::read::lease::Lease;
use crate::replica::writes::stopping;

/// How long a majority may take to confirm that a replica leads.
const PATIENCE: Duration = Duration::from_secs(2);

/// Most hidden keys that a sign of life looks at.
const MAX_HIDDEN: usize = 4_096;

/// Why a stream ends.
enum Ended {
    /// Its reader has left.
    Left,
    /// He is to ask again: here, elsewhere, or for something else.
    Refused(Refused),
}

impl From<Closed> for Ended {
    fn from(_: Closed) -> Self {
        Self::Left
    }
}

impl From<kv::Error> for Ended {
    fn from(error: kv::Error) -> Self {
        Self::Refused(error.into())
    }
}

/// Tells whoever asks what changes.
pub(crate) fn serve(replica: Arc<Replica>, request: FeedRequest, reply: Reply) {
    let site = replica.site.clone();
    let mut stream = reply.into_stream();
    site.feeds.tell(async move {
        let ended = tell(&replica, &request, &mut stream).await;
        drop(replica);
        if let Err(Ended::Refused(refused)) = ended {
            // Where there is no room for it, that the stream is cut short has to do.
            let refused = proto::encode(&Err::<Told, _>(refused));
            if stream.try_send(refused).is_ok() {
                stream.finish();
            }
        }
    });
}

async fn tell(replica: &Replica, request: &FeedRequest, stream: &mut StreamReply) -> Result<(), Ended> {
    replica.admit_span(request.target, &request.span)?;
    if !replica.leads() {
        return Err(replica.refer().into());
    }
    let reader = Reader::enter(replica, request);
    // Once more: a split that was applied just before he came has not dismissed him. He would be told that he knows all that has changed,
    // without what has changed in the other part.
    replica.admit_span(request.target, &request.span)?;
    let mut telling = Telling {
        reader,
        told: request.after.unwrap_or_default(),
        strides: 0,
    };
    let ended = tokio::select! {
        biased;
        () = replica.stopped() => Err(stopping().into()),
        () = replica.site.feeds.stopped() => Err(stopping().into()),
        ended = telling.run(stream) => ended,
    };
    telling.say_where(stream);
    ended
}

/// As a linearizable read does.
async fn make_sure_to_lead(replica: &Replica) -> Result<(), kv::Error> {
    match replica.lease() {
        Lease::Held => Ok(()),
        Lease::Lapsed => confirm(replica).await,
        Lease::NotLeader => Err(replica.not_leader()),
    }
}

/// Has a majority confirm that the replica leads, and waits until it has applied what was committed before.
async fn confirm(replica: &Replica) -> Result<(), kv::Error> {
    let confirmed = clock::timeout(PATIENCE, replica.confirm()).await;
    confirmed.unwrap_or_else(|_| {
        // It may have slept through the loss of the others.
        replica.wake(Cause::Unanswered);
        Err(kv::Error::NotReady(
            "the range's leader does not reach a majority in time".to_owned(),
        ))
    })
}

/// Somebody who reads a replica's feed, until dropped.
struct Reader<'a> {
    replica: &'a Replica,
    request: &'a FeedRequest,
    number: u64,
    news: Arc<Notify>,
}

impl<'a> Reader<'a> {
    /// From now on the feed is kept, here and by the other replicas.
    fn enter(replica: &'a Replica, request: &'a FeedRequest) -> Self {
        let (feed, feeds) = (replica.shared.feed(), &replica.site.feeds);
        if feed.keep(feeds, clock::now() + WANTED) {
            feeds.announce(replica.range);
        }
        let (number, news) = feed.enter(&request.span);
        Self {
            replica,
            request,
            number,
            news,
        }
    }

    fn feed(&self) -> &Feed {
        self.replica.shared.feed()
    }

    /// Has the feed begin, if it has not. Up to which revision it has come.
    async fn begin(&self) -> Result<Revision, kv::Error> {
        if !self.feed().has_begun() {
            confirm(self.replica).await?;
        }
        let last = || self.replica.shared.read().last_revision;
        let through = self.feed().begin(last).ok_or_else(stopping)?;
        self.feed().set_apart(&self.request.span);
        Ok(through)
    }

    /// Who hides some of his keys, and did so by `through`. If one was abandoned, what it has yet to change is never told unless somebody sees
    /// to it.
    fn held(&self, through: Revision) -> Vec<Holder> {
        let view = self.replica.shared.read();
        let is_locked = view.is_locked && view.last_revision <= through;
        let locks = is_locked.then(|| view.locks.clone());
        drop(view);
        let mut first = BTreeMap::new();
        let hidden = locks.iter().flat_map(|locks| locks.hidden(&self.request.span));
        for (key, lock) in hidden.take(MAX_HIDDEN) {
            first.entry(lock.txn).or_insert((key, lock));
            if first.len() > MAX_HELD {
                first.pop_last();
            }
        }
        let holders = first.into_values().map(|(key, lock)| *lock.holder(key));
        holders.collect()
    }

    /// Waits for news; false when there was none until then.
    async fn wait(&self, stream: &StreamReply, until: Instant) -> Result<bool, Closed> {
        tokio::select! {
            biased;
            () = stream.closed() => Err(Closed),
            () = clock::sleep_until(until) => Ok(false),
            () = self.news.notified() => Ok(true),
        }
    }
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        self.feed().leave(self.number);
    }
}

/// What a reader was told.
struct Telling<'a> {
    reader: Reader<'a>,
    /// Everything up to here.
    told: Revision,
    /// How many strides the feed had made then.
    strides: u64,
}

impl Telling<'_> {
    /// Tells him what changes, and again and again that this replica leads.
    async fn run(&mut self, stream: &mut StreamReply) -> Result<(), Ended> {
        let through = self.reader.begin().await?;
        self.told = self.reader.request.after.unwrap_or(through);
        loop {
            make_sure_to_lead(self.reader.replica).await?;
            self.tell(stream, true).await?;
            let due = clock::now() + SIGN_OF_LIFE;
            while self.reader.wait(stream, due).await? {
                self.tell(stream, false).await?;
            }
        }
    }

    /// Tells him at the end how far he has come, if nothing of his has changed lately: who tells him next may remember less.
    fn say_where(&self, stream: &mut StreamReply) {
        let through = self.reader.feed().reached(self.reader.number, self.told);
        if through > self.told {
            let told = Told {
                changes: Vec::new(),
                through,
                held: Vec::new(),
            };
            // If he has left, or has much to read, he does without.
            let _ = stream.try_send(proto::encode(&Ok::<_, Refused>(told)));
        }
    }

    /// Sends what he does not know yet; an item `in_any_case`.
    async fn tell(&mut self, stream: &mut StreamReply, mut in_any_case: bool) -> Result<(), Ended> {
        let (replica, request) = (self.reader.replica, self.reader.request);
        loop {
            stream.ready().await?;
            let found = self.reader.feed().read(self.reader.number, self.told, request);
            // After it was read: if keys have gone to another range, so may have what changed in them.
            replica.admit_span(request.target, &request.span)?;
            if !replica.leads() {
                return Err(replica.not_leader().into());
            }
            let (Found { mut told, is_all }, strides) = match found {
                Ok(found) => found,
                Err(NoMore::Forgotten) => {
                    // Whatever is in it, he is to go on behind it.
                    in_any_case = true;
                    (self.recall().await?, self.strides)
                }
                Err(NoMore::Dismissed) => return Err(has_other_bounds().into()),
            };
            let (changes, through) = (told.changes.len(), told.through);
            if in_any_case && is_all {
                told.held = self.reader.held(through);
            }
            if changes > 0 || strides != self.strides || in_any_case {
                match stream.try_send(proto::encode(&Ok::<_, Refused>(told))) {
                    Ok(()) => metrics::told(changes),
                    // Others on this connection took the room.
                    Err(TrySendError::Full(_)) => continue,
                    Err(TrySendError::Closed(closed)) => return Err(closed.into()),
                }
                (self.told, self.strides, in_any_case) = (through, strides, false);
            }
            if changes == 0 && is_all {
                return Ok(());
            }
        }
    }

    /// What comes next for him and is not remembered here, from another replica.
    async fn recall(&self) -> Result<Found, Ended> {
        let reader = &self.reader;
        let after = reader.feed().reached(reader.number, self.told);
        match ask_others(reader.replica, reader.request, after).await {
            Recalled::Told(told) => Ok(Found { told, is_all: false }),
            Recalled::NotYet => Err(have_yet_to_say().into()),
            Recalled::Nothing => {
                metrics::came_too_late();
                Err(Ended::Refused(Refused::Forgotten))
            }
        }
    }
}

fn has_other_bounds() -> kv::Error {
    kv::Error::NotReady("the range has just split or merged".to_owned())
}

fn have_yet_to_say() -> kv::Error {
    kv::Error::NotReady("the range's other replicas have yet to say what has changed".to_owned())
}
