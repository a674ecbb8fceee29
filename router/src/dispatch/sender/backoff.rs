//! Between a failed attempt and the next: what [`retry::decide`] is told, and the wait that it asks for.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;

use super::{Course, Failed, Operation, Sender};
use crate::dispatch::retry;
use crate::dispatch::retry::{Code, Decision, Failure, Refresh, Standing};
use crate::metrics::Lookup;
use crate::routing::directory::{Choice, Place};

impl Sender {
    /// What follows a failed attempt: another one after this pause, once that is [prepared](Self::prepare).
    ///
    /// # Errors
    /// None does.
    pub(crate) fn judge<O: Operation>(
        &self,
        operation: &O,
        asked: Option<&Choice>,
        failure: Failure,
        course: &mut Course,
        deadline: Instant,
    ) -> Result<(Duration, Refresh), Failed> {
        let news = self.look_again(operation, asked, failure, course);
        course.attempts += 1;
        course.in_a_row += 1;
        course.unanswered += u32::from(failure == Failure::NoAnswerInTime);
        course.busy += u32::from(matches!(failure, Failure::Busy { .. } | Failure::Congested));
        course.may_be_applied |= O::WRITES && failure.may_have_applied();
        let failed = |code| Failed {
            asked: asked.map(|choice| (choice.route.descriptor.id, choice.store)),
            ..Failed::new(code, failure)
        };
        if !O::REPEATS && course.may_be_applied {
            return Err(failed(Code::OutcomeUnknown));
        }
        let left = match operation.is_awaited() {
            true => deadline.saturating_duration_since(clock::now()),
            false => Duration::ZERO,
        };
        let standing = Standing {
            attempts: course.attempts,
            in_a_row: course.in_a_row,
            busy: course.busy,
            left,
            may_be_applied: course.may_be_applied,
            news,
            is_patient: course.is_patient,
        };
        match retry::decide(failure, standing) {
            Decision::Fail(code) => Err(failed(code)),
            Decision::Retry { after, refresh } => {
                self.metrics.retried(failure);
                if !after.is_zero() {
                    course.in_a_row = 0;
                }
                Ok((after, refresh))
            }
        }
    }

    /// After a failure: whether the next attempt would go somewhere that has not been asked in this round. A round ends
    /// when every replica has been asked.
    fn look_again<O: Operation>(
        &self,
        operation: &O,
        asked: Option<&Choice>,
        failure: Failure,
        course: &mut Course,
    ) -> bool {
        let Some(asked) = asked else {
            course.tried.clear();
            return false;
        };
        if !failure.points_elsewhere() {
            return false;
        }
        if matches!(
            failure,
            Failure::NotLeader | Failure::StaleEpoch | Failure::NoSuchRange
        ) {
            self.metrics.looked_up(Lookup::Stale);
        } else {
            self.directory.suspect(asked);
        }
        course.tried.push(asked.store);
        match self.directory.choose(operation.place(), operation.ask(), &[]) {
            Ok(next) if next.route.target() != asked.route.target() => {
                course.tried.clear();
                true
            }
            Ok(_) => {
                let others = self
                    .directory
                    .choose(operation.place(), operation.ask(), &course.tried)
                    .is_ok();
                if !others {
                    course.tried.clear();
                }
                others
            }
            Err(_) => false,
        }
    }

    /// Returns when it is time for the next attempt of `operation`.
    pub(crate) async fn prepare<O: Operation>(
        &self,
        operation: &mut O,
        after: Duration,
        refresh: Refresh,
        deadline: Instant,
    ) {
        match refresh {
            Refresh::Number => operation.renumber(),
            Refresh::Map => self.wait_for_route(operation.place(), deadline).await,
            Refresh::Route => {}
        }
        if !after.is_zero() {
            clock::sleep_until(deadline.min(clock::now() + clock::jittered(after))).await;
        }
    }

    /// Waits until something is learned that gives `place` a route, at most until the deadline.
    async fn wait_for_route(&self, place: Place<'_>, deadline: Instant) {
        let mut changes = self.directory.changes();
        while !self.directory.has_route(place) {
            // An error is the deadline: the directory, which this borrows, holds the other end.
            if !matches!(clock::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}
