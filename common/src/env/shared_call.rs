//! Lets concurrent requests share one call to another process.
//!
//! Some requests, such as a readiness probe, need a response from the placement leader, and any
//! client may send them. If each made its own call, a flood of them would occupy the leader's Raft
//! thread.

use std::time::Duration;

use tokio::sync::Mutex;

use super::clock::{self, Instant};

/// Minimum time between the starts of two calls.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Runs one call at a time. Holds the start time of the latest call, and its result unless it was
/// cancelled.
#[derive(Debug)]
pub struct SharedCall<T>(Mutex<Option<(Instant, Option<T>)>>);

impl<T> Default for SharedCall<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> SharedCall<T> {
    /// Returns the result of a call that starts after now: another request's, or else `call`.
    pub async fn run(&self, call: impl Future<Output = T>) -> T {
        let arrived = clock::now();
        let mut latest = self.0.lock().await;
        if let Some((started, Some(result))) = &*latest
            && *started > arrived
        {
            return result.clone();
        }

        if let Some(started) = latest.as_ref().map(|it| it.0) {
            clock::sleep((started + MIN_INTERVAL).saturating_duration_since(clock::now())).await;
        }
        let (_, result) = latest.insert((clock::now(), None));
        result.insert(call.await).clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_share_a_call_but_never_get_an_earlier_result() {
        let shared = SharedCall::default();
        assert_eq!(shared.run(async { 0 }).await, 0);
        let results = join_all([1, 2, 3].map(|number| shared.run(async move { number }))).await;
        assert_eq!(results, [1, 1, 1]);
    }
}
