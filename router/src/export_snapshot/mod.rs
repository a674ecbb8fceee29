//! The whole key space at one moment, for exports (`docs/operations/backup.md`).
//!
//! First every store holds back the writes of the ranges that it leads. Once what they hold leaves no gap, there is a moment at which all stood
//! still. Then each takes a view of what it has, unless something may have been written since: in that case all let go, and it begins anew.
//!
//! * `tiling` puts together what stores hold. Pure.
//! * `reading` reads the views in the order of the keys.
//! * `settled` gives keys that were locked what their transactions had made of them. Pure.

mod coverage;
mod reader;
mod resolved_locks;

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{
    CutDecision, CutId, Held, Hold, IDLE_CUT, LONGEST_HOLD, LetGo, Refused, Take,
};
use holdfast_common::proto::txn::TxnId;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Lane};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::task::AbortOnDropHandle;

use self::coverage::{Flaw, Part};
pub(crate) use self::reader::Reading;
use crate::dispatch::retry::Failure;
use crate::dispatch::sender::Sender;
use crate::routing::directory::Host;

/// How long stores have to answer that they hold their ranges, at first. It doubles with each attempt. A store that is silent, and whose
/// ranges others lead by now, takes all of it, and writes wait meanwhile: so after each attempt they have their turn for as long.
const FIRST_PATIENCE: Duration = Duration::from_millis(125);

/// The most that it comes to: what was held first must be held still when the views are taken.
const LONGEST_PATIENCE: Duration = Duration::from_millis(500);
const _: () = assert!(2 * LONGEST_PATIENCE.as_millis() <= LONGEST_HOLD.as_millis());

/// Why there is no cut, or no more of one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// A store could not be asked, or its answer makes no sense.
    #[error("{failure} (store {store})")]
    Failed {
        /// Which one.
        store: StoreId,
        /// Why.
        failure: Failure,
    },
    /// A store has refused.
    #[error("{refused} (store {store})")]
    Refused {
        /// Which one.
        store: StoreId,
        /// Why.
        refused: Refused,
    },
    /// What stores hold is not the whole key space.
    #[error(transparent)]
    Flaw(#[from] Flaw),
}

impl Error {
    /// Whether the way to a store failed, and not the store, so that the same question may be answered yet.
    fn is_of_the_way(&self) -> bool {
        let Self::Failed { failure, .. } = self else {
            return false;
        };
        matches!(
            failure,
            Failure::Unreachable
                | Failure::Congested
                | Failure::NotSentInTime
                | Failure::NoAnswerInTime
                | Failure::Lost
        )
    }
}

/// Stores that were asked for a cut. Dropped, they let go of it.
struct Party {
    cut: CutId,
    hosts: Vec<Host>,
}

impl Drop for Party {
    fn drop(&mut self) {
        for host in &self.hosts {
            let by = clock::now() + LONGEST_HOLD;
            let request = proto::encode(&LetGo { cut: self.cut });
            // Should it be lost, the store lets go by itself.
            host.peer(Lane::Fast)
                .call_with(method::CUT_LET_GO, request, by, drop);
        }
    }
}

/// What all stores had at one moment. They keep it until this is dropped.
pub(crate) struct Cut {
    _kept: AbortOnDropHandle<()>,
    party: Party,
    /// The whole key space, in order.
    parts: Vec<Part<Host>>,
    /// The moment, by the clock here: milliseconds since the Unix epoch.
    at_ms: u64,
}

impl Cut {
    /// Takes one. The moment lies between the call and its end.
    ///
    /// # Errors
    /// Why the last attempt came to nothing, when there was no time for another.
    pub(crate) async fn take(sender: &Sender, deadline: Instant) -> Result<Self, Error> {
        let mut patience = FIRST_PATIENCE;
        loop {
            let by = deadline.min(clock::now() + patience);
            let error = match Self::attempt(sender, by).await {
                Ok(cut) => return Ok(cut),
                Err(error) => error,
            };
            let next = clock::now() + clock::jittered(patience);
            if next >= deadline {
                return Err(error);
            }
            tracing::debug!(%error, "not all ranges stood still at one moment: again");
            clock::sleep_until(next).await;
            patience = (2 * patience).min(LONGEST_PATIENCE);
        }
    }

    /// Tries once, with stores that say by then what they hold.
    async fn attempt(sender: &Sender, by: Instant) -> Result<Self, Error> {
        let cut = CutId(clock::random_id());
        let mut party = Party {
            cut,
            hosts: sender.hosts(),
        };
        let parts = hold(&party, by).await?;
        let at_ms = clock::wall_ms();
        let has_part = |host: &Host| parts.iter().any(|part| part.holder.id == host.id);
        let (hosts, others) = mem::take(&mut party.hosts).into_iter().partition(has_part);
        party.hosts = hosts;
        drop(Party { cut, hosts: others });
        let by = clock::now() + LONGEST_HOLD;
        let take = |host: &Host| told::<()>(host.id, call(host, method::CUT_TAKE, &Take { cut }, by));
        let taken = join_all(party.hosts.iter().map(take)).await;
        taken.into_iter().collect::<Result<(), Error>>()?;
        let kept = tokio::spawn(keep(cut, anchors(&party.hosts, &parts)));
        Ok(Self {
            _kept: AbortOnDropHandle::new(kept),
            party,
            parts,
            at_ms,
        })
    }

    /// Its name.
    fn id(&self) -> CutId {
        self.party.cut
    }

    /// The part that has the keys from here on.
    fn part_at(&self, start: &Bytes) -> Result<&Part<Host>, Flaw> {
        let behind = self.parts.partition_point(|part| part.span.start() <= start);
        self.parts[..behind]
            .last()
            .ok_or_else(|| Flaw::Gap(start.clone()))
    }
}

/// Has all stores hold their ranges at the same time: who holds what.
///
/// # Errors
/// Together it is not the whole key space. A store that failed matters only then, and says more.
async fn hold(party: &Party, by: Instant) -> Result<Vec<Part<Host>>, Error> {
    let request = Hold { cut: party.cut };
    let hold = |host: &Host| told::<Held>(host.id, call(host, method::CUT_HOLD, &request, by));
    let told = join_all(party.hosts.iter().map(hold)).await;
    let (mut parts, mut failed) = (Vec::new(), None);
    for (host, told) in party.hosts.iter().zip(told) {
        match told {
            Ok(Held { spans }) => parts.extend(spans.into_iter().map(|span| Part {
                span,
                holder: host.clone(),
            })),
            Err(error) if failed.is_none() => failed = Some(error),
            Err(_) => {}
        }
    }
    coverage::tile(parts).map_err(|flaw| failed.unwrap_or(flaw.into()))
}

/// Asks a store for something small.
fn call(host: &Host, method: u16, request: &impl Serialize, by: Instant) -> Call {
    host.peer(Lane::Fast).call(method, proto::encode(request), by)
}

/// What a store answers.
async fn told<A: DeserializeOwned>(store: StoreId, call: Call) -> Result<A, Error> {
    let failed = |failure| Error::Failed { store, failure };
    let answer = call.await.map_err(|error| {
        tracing::debug!(%store, %error, "no answer");
        failed(Failure::from(&error))
    })?;
    let answer = proto::decode::<Result<A, Refused>>(&answer).map_err(|error| {
        tracing::error!(%store, %error, "a store's answer can't be read");
        failed(Failure::Nonsense)
    })?;
    answer.map_err(|refused| Error::Refused { store, refused })
}

/// A key that each store holds.
fn anchors(hosts: &[Host], parts: &[Part<Host>]) -> Vec<(Host, Key)> {
    let anchor = |host: &Host| {
        let part = parts.iter().find(|part| part.holder.id == host.id)?;
        let first = Key::new(part.span.start().clone());
        let first = first.or_else(|_| Key::new(&b"\0"[..])).ok()?;
        Some((host.clone(), first))
    };
    hosts.iter().filter_map(anchor).collect()
}

/// Has stores keep a cut for as long as this runs: an export reads one after the other, and no faster than its client. So it asks them now and
/// then what became of a transaction that never was.
async fn keep(cut: CutId, anchors: Vec<(Host, Key)>) {
    let txn = TxnId {
        begun: Revision::ZERO,
        router: 0,
    };
    loop {
        clock::sleep(IDLE_CUT / 4).await;
        for (host, anchor) in &anchors {
            let anchor = anchor.clone();
            let request = proto::encode(&CutDecision { cut, anchor, txn });
            let by = clock::now() + IDLE_CUT / 4;
            host.peer(Lane::Fast)
                .call_with(method::CUT_DECISION, request, by, drop);
        }
    }
}
