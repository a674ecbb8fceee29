//! Cuts: the whole key space at one moment, for exports (`docs/operations/backup.md`). This is a store's part.
//!
//! A router first has every store [hold](HeldRanges::hold) the ranges that it leads: reads go on, what was being written is applied, and new
//! writes wait. If the answers leave no gap in the key space, it has each store [take](HeldRanges::take) a view, which lets writes go on, and
//! reads the views at leisure.
//!
//! **Why the views fit together.** Take the moment at which the last store has answered the hold, and none was asked to take. Every range is
//! held then: its leader has applied all that was acknowledged, and nothing is under way. A take succeeds only if, until its view was open,
//! no hold had ended, nobody else had been elected, and each range had the bounds in which it was held. So nobody has written to a range
//! between the moment and its view, which has it as it was at the moment: with everything that was acknowledged before, and nothing that was
//! begun later. If all takes succeed, that is so for all keys.
//!
//! **What goes into the log past the queue** writes nothing that the view's readers could tell. Checks and changes of members write no records.
//! Records that are [removed](crate::worker::ttl_gc) had expired, by the time that the view's readers go by, too. A split or a merge leaves each key
//! where it is, but then another range takes writes that nobody holds back. Before it can, the split has raised its fence at the leader that is
//! held here, and the merge has frozen the range there: both show when the view is open, as do the new bounds.
//!
//! **What a cut costs** is said at [`View`](crate::storage::engine::View). So a store has few, and gives one up when nobody reads from it, or when the
//! disk has little left.

mod pause;
mod reader;
mod registry;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::export_snapshot::{
    CutDecision, CutId, CutScan, Held, Hold, LetGo, Refused, Take,
};
use holdfast_common::proto::placement::Capacity;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{ErrorCode, Reply, Request};
use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::pause::HeldRanges;
use self::reader::Taken;
use self::registry::{Places, Stage};
use crate::host::Host;
use crate::replica::Replica;
use crate::replica::context::Site;
use crate::server::service::decode;

/// Time between two looks at whether a cut is to be given up.
const LOOK: Duration = Duration::from_secs(1);

/// What has to be left of the disk, bytes, unless a thirty-second of it is less: a cut must not be why puts are refused.
const LEAST_LEFT: u64 = 1 << 30;

/// The cuts of a store. Cheap to clone; all clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Cuts(Arc<Inner>);

#[derive(Default)]
struct Inner {
    places: Mutex<Places<HeldRanges, Arc<Taken>>>,
    tasks: TaskTracker,
}

impl Cuts {
    /// Lets go of all cuts. When this returns no view is held any more.
    pub(crate) async fn stop(&self) {
        drop(self.change(Places::close));
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    /// What is returned is dropped when others may look again.
    fn change<T>(&self, change: impl FnOnce(&mut Places<HeldRanges, Arc<Taken>>) -> T) -> T {
        let mut places = self.0.places.lock();
        change(&mut places)
    }

    /// Looks something up in what was taken, on a thread that may block, and when the router has read most of what it was sent.
    async fn look_up<T: Send + 'static>(
        &self,
        cut: CutId,
        reply: &Reply,
        look: impl FnOnce(&Taken) -> Result<T, Refused> + Send + 'static,
    ) -> Result<T, Refused> {
        let read = || self.change(|places| places.read(cut, clock::now()));
        // Nobody who waits keeps the view.
        let gone = read().map(|(_, gone)| gone)?;
        gone.run_until_cancelled(reply.room()).await;
        let (taken, gone) = read()?;
        let found = blocking::run(move || look(&taken)).await;
        gone.run_until_cancelled(reply.room()).await;
        // Else the runtime is shutting down.
        found.unwrap_or(Err(Refused::Gone))
    }
}

/// Does what a router asks for of a cut.
pub(crate) fn serve(host: &Host, request: &Request, reply: Reply) {
    let site = &host.site;
    match request.method {
        method::CUT_HOLD => {
            if let Some((Hold { cut }, reply)) = decode(request, reply) {
                begin(host, cut, reply);
            }
        }
        method::CUT_TAKE => {
            if let Some((Take { cut }, reply)) = decode(request, reply) {
                take(site, cut, reply);
            }
        }
        method::CUT_LET_GO => {
            if let Some((LetGo { cut }, reply)) = decode(request, reply) {
                drop(site.cuts.change(|places| places.let_go(cut)));
                reply.send(proto::encode(&()));
            }
        }
        method::CUT_SCAN => {
            if let Some((scan, reply)) = decode::<CutScan>(request, reply) {
                let page = move |taken: &Taken| taken.page(&scan.span, scan.max_bytes);
                look_up(site, scan.cut, reply, page);
            }
        }
        method::CUT_DECISION => {
            if let Some((asked, reply)) = decode::<CutDecision>(request, reply) {
                let left = move |taken: &Taken| taken.left(&asked.anchor, asked.txn);
                look_up(site, asked.cut, reply, left);
            }
        }
        _ => reply.fail(ErrorCode::UnknownMethod, "not a method of cuts"),
    }
}

/// At once, so that a request to let go finds the cut, however soon it follows.
fn begin(host: &Host, cut: CutId, reply: Reply) {
    let site = host.site.clone();
    let begun = if has_room(site.disk.capacity()) {
        site.cuts.change(|places| places.begin(cut))
    } else {
        Err(Refused::Busy("the store's disk has little left".to_owned()))
    };
    match begun {
        Ok(gone) => {
            let replicas = host.replicas().to_vec();
            let tasks = &host.site.cuts.0.tasks;
            tasks.spawn(async move { hold_all(&site, cut, replicas, &gone, reply).await });
        }
        Err(refused) => answer::<Held>(reply, Err(refused)),
    }
}

async fn hold_all(
    site: &Site,
    cut: CutId,
    replicas: Vec<Arc<Replica>>,
    gone: &CancellationToken,
    reply: Reply,
) {
    let held = gone.run_until_cancelled(HeldRanges::hold(replicas)).await;
    let held = match held.unwrap_or(Err(Refused::Gone)) {
        Ok(held) => held,
        Err(refused) => {
            drop(site.cuts.change(|places| places.let_go(cut)));
            return answer::<Held>(reply, Err(refused));
        }
    };
    let (spans, until) = (held.spans(), held.until);
    drop(site.cuts.change(|places| places.reach(cut, Stage::Held(held))));
    answer(reply, Ok(Held { spans }));
    let end = gone.run_until_cancelled(clock::sleep_until(until));
    if end.await.is_some() {
        drop(site.cuts.change(|places| places.end_hold(cut)));
    }
}

fn take(site: &Arc<Site>, cut: CutId, reply: Reply) {
    let (held, gone) = match site.cuts.change(|places| places.take(cut)) {
        Ok(held) => held,
        Err(refused) => return answer::<()>(reply, Err(refused)),
    };
    let here = site.clone();
    site.cuts.0.tasks.spawn(async move {
        let taken = gone.run_until_cancelled(held.take(&here.engine)).await;
        let taken = match taken.unwrap_or(Err(Refused::Gone)) {
            Ok(taken) => Arc::new(taken),
            Err(refused) => {
                drop(here.cuts.change(|places| places.let_go(cut)));
                return answer::<()>(reply, Err(refused));
            }
        };
        let read = clock::now();
        let stage = Stage::Taken { taken, read };
        drop(here.cuts.change(|places| places.reach(cut, stage)));
        answer(reply, Ok(()));
        mind(&here, cut, &gone).await;
    });
}

/// Releases a cut when it is idle or the disk runs low.
async fn mind(site: &Site, cut: CutId, gone: &CancellationToken) {
    let mut ticks = clock::every(LOOK);
    while gone.run_until_cancelled(ticks.tick()).await.is_some() {
        let is_idle = site.cuts.change(|places| places.is_idle(cut, clock::now()));
        let has_room = has_room(site.disk.capacity());
        if is_idle || !has_room {
            tracing::warn!(cut = cut.0, is_idle, has_room, "a cut was given up");
            drop(site.cuts.change(|places| places.let_go(cut)));
        }
    }
}

fn look_up<T: Serialize + Send + 'static>(
    site: &Site,
    cut: CutId,
    reply: Reply,
    look: impl FnOnce(&Taken) -> Result<T, Refused> + Send + 'static,
) {
    let cuts = site.cuts.clone();
    site.cuts.0.tasks.spawn(async move {
        let found = cuts.look_up(cut, &reply, look).await;
        answer(reply, found);
    });
}

fn answer<T: Serialize>(reply: Reply, result: Result<T, Refused>) {
    reply.send(proto::encode(&result));
}

/// Whether so much of a disk is left that it can do without what a cut keeps there.
fn has_room(left: Capacity) -> bool {
    left.available > LEAST_LEFT.min(left.total / 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_with_little_left_has_no_room_for_cuts() {
        let left = |total, available| Capacity {
            total,
            used: 0,
            available,
        };
        assert!(has_room(left(3_200, 101)));
        assert!(!has_room(left(3_200, 100)));
        assert!(has_room(left(1 << 50, LEAST_LEFT + 1)));
        assert!(!has_room(left(1 << 50, LEAST_LEFT)));
        assert!(!has_room(left(1, 0)), "puts are refused");
    }
}
