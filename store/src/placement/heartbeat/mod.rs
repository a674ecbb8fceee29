//! The store's voice to the placement driver: heartbeats, and what their answers ask for.
//!
//! A heartbeat goes out at every interval, and at once after a change that the driver should know of, but never more often
//! than [`SPACING`]. One is under way at a time. When the driver is silent the store goes on without it; after long, its
//! leaders may even split what has grown far too large ([`emergency_split`]).
//!
//! There may be thousands of replicas, so all are looked at only every [`ROLL_CALL`], and when one is gone. A regular heartbeat leaves out those that
//! sleep and are asked for nothing; one that [`dirty_set`] has called for, all that sleep and are not named.

mod delta;
pub(crate) mod dirty_set;
mod emergency_split;
mod rates;
mod report;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::placement_client::{Error as CallError, PlacementClient};
use holdfast_common::proto::consistency_check::{Findings, Report};
use holdfast_common::proto::disk::DiskPace;
use holdfast_common::proto::method;
use holdfast_common::proto::placement::{
    AllocateIds, Error as Refusal, HeartbeatAnswer, IdBlock, Register, Registered, Step, StepError,
};

use self::delta::{Differ, Message};
use self::emergency_split::SpareIds;
use self::report::Reporter;
use crate::admin::SplitOrder;
use crate::host::Host;
use crate::metrics;
use crate::replica::Replica;

/// Least time between two heartbeats.
const SPACING: Duration = Duration::from_millis(20);

/// Longest time between two looks at all replicas.
const ROLL_CALL: Duration = Duration::from_secs(10);

/// Time between heartbeats until the driver names one.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);

/// Time between heartbeats of a store that was removed.
const AFTER_REMOVAL: Duration = Duration::from_secs(30);

/// Least time between two heartbeats to a driver that does not know this store: each says everything.
const AS_A_STRANGER: Duration = Duration::from_secs(1);

/// Longest time that one message waits for the driver.
const PATIENCE: Duration = Duration::from_secs(3);

/// Longest time that word of a slow disk does: the next heartbeat waits for it.
const BRIEF_PATIENCE: Duration = Duration::from_secs(1);

/// Time until what is found, or that the disk is slow, is told once more.
const REMIND: Duration = Duration::from_secs(10);

/// What the driver may set the interval to.
const INTERVALS: std::ops::RangeInclusive<u64> = 50..=60_000;

/// Speaks for one store.
pub(crate) struct Heart {
    host: Arc<Host>,
    placement: PlacementClient,
    /// As whom this store is known.
    introduction: Register,
    differ: Differ,
    reporter: Reporter,
    /// When all replicas were last looked at.
    roll_called: Instant,
    /// When the last regular heartbeat was.
    beaten: Instant,
    interval: Duration,
    split_bytes: u64,
    /// Load above which the keys that are asked for are sampled, units a second.
    sample_above: u64,
    spare: SpareIds,
    /// When the driver last answered.
    answered: Instant,
    /// The driver has lost its state, and does not know this store.
    is_stranger: bool,
    split_alone_after: Duration,
    /// What the driver was last told of ranges whose replicas differ, and when.
    findings: (Vec<Report>, Instant),
    /// When it was last told that the disk is slow, unless it has been told otherwise since.
    complained: Option<Instant>,
}

impl Heart {
    /// A heart that has not beaten yet. `split_alone_after` of zero is never.
    pub(crate) fn new(
        host: Arc<Host>,
        placement: PlacementClient,
        introduction: Register,
        split_alone_after: Duration,
    ) -> Self {
        Self {
            differ: Differ::new(host.site.store, host.site.dormitory.incarnation),
            host,
            placement,
            introduction,
            reporter: Reporter::default(),
            roll_called: clock::now(),
            beaten: clock::now(),
            interval: FIRST_INTERVAL,
            split_bytes: 0,
            sample_above: u64::MAX,
            spare: SpareIds::default(),
            answered: clock::now(),
            is_stranger: false,
            split_alone_after,
            findings: (Vec::new(), clock::now()),
            complained: None,
        }
    }

    /// Beats for as long as it is polled.
    pub(crate) async fn beat(mut self) {
        let host = self.host.clone();
        loop {
            self.exchange().await;
            let spacing = if self.is_stranger { AS_A_STRANGER } else { SPACING };
            let earliest = clock::now() + spacing;
            tokio::select! {
                () = host.site.news.comes() => {}
                () = clock::sleep_until(self.beaten + self.interval) => {}
            }
            clock::sleep_until(earliest).await;
        }
    }

    /// Tells how everything is, and does what the answer asks for. While the log hangs it tells nothing: this store can't do its part, and is
    /// to count as lost if that lasts.
    pub(crate) async fn exchange(&mut self) {
        let now = clock::now();
        let is_regular = now >= self.beaten + self.interval;
        if is_regular {
            self.beaten = now;
        }
        if self.host.site.dormitory.hangs(now) {
            return;
        }
        let (replicas, messages) = self.look(is_regular);
        match self.tell(messages).await {
            Ok(()) => {
                self.tell_findings().await;
                self.tell_disk_pace().await;
            }
            Err(error) => self.unheard(&error),
        }
        if self.is_stranger {
            self.introduce().await;
        }
        self.mind_the_valve(&replicas).await;
    }

    /// The replicas of which there may be something to say, and what there is.
    fn look(&mut self, is_regular: bool) -> (Arc<[Arc<Replica>]>, Vec<Message>) {
        let subjects = self.host.site.news.take();
        let (all, capacity) = (self.host.replicas(), self.host.site.disk.capacity());
        if self.differ.starts_over() || subjects.are_all() || self.roll_called.elapsed() >= ROLL_CALL {
            self.roll_called = clock::now();
            self.reporter.keep(&all);
            let reports = self.reporter.reports(&all, self.sample_above);
            return (all, self.differ.next(capacity, reports));
        }
        let some = all.iter().filter(|replica| {
            !replica.is_still()
                || subjects.name(replica.range)
                || (is_regular && self.reporter.may_have_news(replica))
        });
        let some: Arc<[_]> = some.cloned().collect();
        let reports = self.reporter.reports(&some, self.sample_above);
        (some, self.differ.next_of_some(capacity, reports))
    }

    async fn tell(&mut self, messages: Vec<Message>) -> Result<(), CallError> {
        for message in messages {
            let deadline = clock::now() + PATIENCE;
            match message {
                Message::Part(part) => {
                    self.placement
                        .call::<_, ()>(method::PLACEMENT_HEARTBEAT_PART, &part, deadline)
                        .await?;
                }
                Message::Last(heartbeat) => {
                    let answer = self
                        .placement
                        .call(method::PLACEMENT_HEARTBEAT, &heartbeat, deadline)
                        .await?;
                    self.heed(answer);
                }
            }
        }
        Ok(())
    }

    fn heed(&mut self, answer: HeartbeatAnswer) {
        self.answered = clock::now();
        if std::mem::take(&mut self.is_stranger) {
            tracing::info!("the placement driver knows this store again");
        }
        self.interval = Duration::from_millis(answer.interval_ms.clamp(*INTERVALS.start(), *INTERVALS.end()));
        self.split_bytes = answer.split_bytes;
        self.sample_above = answer.sample_above;
        self.host
            .site
            .staging
            .set_bytes_per_second(answer.move_bytes_per_second);
        if answer.want_full {
            self.differ.start_over();
            self.host.site.news.of_all();
        }
        for step in answer.steps {
            tokio::spawn(take(self.host.clone(), step));
        }
    }

    /// Tells of ranges whose replicas differ: when that changes, and again and again, for another member may lead by now.
    async fn tell_findings(&mut self) {
        let differ = self.host.differing();
        let (told, when) = &self.findings;
        if differ == *told && (differ.is_empty() || when.elapsed() < REMIND) {
            return;
        }
        let findings = Findings {
            store: self.host.site.store,
            differ,
        };
        let deadline = clock::now() + PATIENCE;
        let heard = self
            .placement
            .call::<_, ()>(method::PLACEMENT_FINDINGS, &findings, deadline);
        match heard.await {
            Ok(()) => self.findings = (findings.differ, clock::now()),
            Err(error) => tracing::warn!(%error, "the placement driver did not hear which replicas differ"),
        }
    }

    /// Tells whether the disk is slow: when that changes, and again and again while it is. What is not heard is made up for by the next word, or by the
    /// driver forgetting the last.
    async fn tell_disk_pace(&mut self) {
        let (now, is_slow) = (clock::now(), self.host.site.slow_disks.is_here());
        if is_slow == self.complained.is_some() && self.complained.is_none_or(|when| now < when + REMIND) {
            return;
        }
        self.complained = is_slow.then_some(now);
        let pace = DiskPace {
            store: self.host.site.store,
            is_slow,
        };
        let heard = self
            .placement
            .call::<_, ()>(method::PLACEMENT_DISK_PACE, &pace, now + BRIEF_PATIENCE);
        if let Err(error) = heard.await {
            tracing::debug!(%error, "the placement driver did not hear whether the disk is slow");
        }
    }

    fn unheard(&mut self, error: &CallError) {
        self.differ.start_over();
        match error {
            CallError::GaveUp { .. } => tracing::debug!(%error, "the placement driver did not hear"),
            CallError::Refused(Refusal::UnknownStore(_)) => self.removed(),
            CallError::Refused(forgetful @ Refusal::Stranger(_)) => self.forgotten(forgetful),
            CallError::Refused(_) | CallError::WrongCluster(_) => {
                tracing::error!(%error, "a heartbeat was refused")
            }
        }
    }

    /// What is here may be all there is of some data: it is served on, as if there were no driver. That one is asked again and again, for
    /// its state may be brought back.
    fn forgotten(&mut self, why: &Refusal) {
        metrics::forgotten();
        if !std::mem::replace(&mut self.is_stranger, true) {
            tracing::error!(%why, "this store is not known any more; it goes on serving");
        }
    }

    /// Registers once more: a driver that was founded anew for this cluster takes its stores over by that.
    async fn introduce(&mut self) {
        let deadline = clock::now() + PATIENCE;
        let taken =
            self.placement
                .call::<_, Registered>(method::PLACEMENT_REGISTER, &self.introduction, deadline);
        match taken.await {
            Ok(_) => {
                self.is_stranger = false;
                self.host.site.news.of_all();
                tracing::info!("the placement driver has taken this store over");
            }
            Err(error) => tracing::debug!(%error, "the placement driver does not take this store over"),
        }
    }

    /// The driver has ruled out that it only has not heard yet. Whatever is here is nobody's any more: another replica has taken
    /// the place of each, and none of these may vote or answer again.
    fn removed(&mut self) {
        self.interval = AFTER_REMOVAL;
        if self.host.site.removed.is_cancelled() {
            return;
        }
        self.host.site.removed.cancel();
        let replicas = self.host.replicas().len();
        tracing::warn!(
            replicas,
            "this store was removed from the cluster: it serves nothing any more, and its process can be stopped"
        );
        let host = self.host.clone();
        tokio::spawn(async move { host.stop_all().await });
    }

    /// Keeps ids at hand while one of `replicas` is near its split, and splits without the driver when it must be.
    async fn mind_the_valve(&mut self, replicas: &[Arc<Replica>]) {
        let silent = self.answered.elapsed();
        let mut near = false;
        for replica in replicas {
            let size = replica.shared.read().size_bytes;
            if !replica.leads() || !emergency_split::is_near(size, self.split_bytes) {
                continue;
            }
            near = true;
            if !emergency_split::is_due(size, self.split_bytes, silent, self.split_alone_after) {
                continue;
            }
            let Some(descriptor) = replica.descriptor() else {
                continue;
            };
            // The last attempt may be looking for the middle still.
            if replica.stepping.load(Ordering::SeqCst) || descriptor.is_joint() {
                continue;
            }
            let Some((right, replicas)) = self.spare.for_split(&descriptor) else {
                continue;
            };
            let order = SplitOrder {
                bounds: descriptor.epoch.bounds,
                at: None,
                right,
                replicas,
                alone: true,
            };
            tracing::warn!(range = %replica.range, size, "splitting without the placement driver");
            let replica = replica.clone();
            tokio::spawn(async move {
                if let Err(error) = replica.split(order).await {
                    tracing::warn!(range = %replica.range, %error, "the range was not split");
                }
            });
        }
        // A driver that has lost its state would give ids that are taken.
        if near && self.spare.are_low() && silent < self.interval && !self.is_stranger {
            let wanted = AllocateIds {
                count: emergency_split::BLOCK,
            };
            let deadline = clock::now() + PATIENCE;
            let block = self
                .placement
                .call::<_, IdBlock>(method::PLACEMENT_ALLOCATE_IDS, &wanted, deadline)
                .await;
            match block {
                Ok(block) => self.spare.refill(block),
                Err(error) => tracing::debug!(%error, "no ids for splits were given"),
            }
        }
    }
}

/// Carries out a step that came with an answer. Nobody waits for its outcome: the next heartbeats show it.
async fn take(host: Arc<Host>, step: Step) {
    let range = step.range();
    match host.take_step(step.clone()).await {
        Ok(()) => host.site.news.of(range),
        Err(StepError::Refused(why)) => tracing::warn!(%range, ?step, why, "a step was refused"),
        Err(error) => tracing::debug!(%range, ?step, %error, "a step was not taken"),
    }
}
