//! Compares the routers' readiness and the cluster's health with what clients experience.
//!
//! Twice a second, an observer sends requests through each router and reads both reports. A report
//! is wrong if it contradicts every request of the preceding seconds.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use holdfast_common::env::clock;
use reqwest::Method;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::workload::{KEY_PREFIXES, probe_key};
use crate::{Admin, Client, HttpResponse};

/// A server that is still catching up is not ready, although its router serves requests. So this
/// path excludes that check, `non_learner`.
const READINESS_PATH: &str = "/readyz?exclude=non_learner";

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a client's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A report that takes longer is ignored, because it may describe a time after the requests.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of samples that span the 5 s within which readiness must change.
const READINESS_SAMPLES: usize = 11;

/// Number of samples for which a restarting router must be unready before that counts as wrong.
/// They span more than [`REQUEST_TIMEOUT`], because a router that restarts between two samples is
/// not ready, but the requests that wait for it succeed.
const RESTART_SAMPLES: usize = 6;

/// Parts of the reasons that a router gives only while it stops or starts.
const RESTART_REASONS: [&str; 4] = [
    "is shutting down",
    "no range map yet",
    "access rules have not been received",
    "has not completed its first request",
];

/// Number of samples that span 8 s. The placement driver suspects a process only after 5 s.
const HEALTH_SAMPLES: usize = 17;

/// The results of requests that started together. `None` means that there was no response, or one
/// that proves nothing, such as backpressure.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Duration,
    is_ready: Option<bool>,
    /// True if the router gave one of the [`RESTART_REASONS`].
    is_restarting: bool,
    is_health_ok: Option<bool>,
    /// True if a read of the current revision succeeded. Every etcd request depends on that.
    revision: Option<bool>,
    /// For each key prefix, true if a write succeeded.
    writes: [Option<bool>; KEY_PREFIXES.len()],
}

/// Samples every router until it is finished or dropped.
pub struct ReadinessObserver {
    started: Instant,
    stop: DropGuard,
    routers: Vec<(String, JoinHandle<Vec<Sample>>)>,
}

impl ReadinessObserver {
    /// Starts to observe the routers at these URLs, and the health that `admins` report.
    pub fn start(routers: Vec<String>, admins: &[Admin]) -> Self {
        let started = Instant::now();
        let stop = CancellationToken::new();
        let routers = routers.into_iter().map(|url| {
            let samples = observe(
                Client::new(url.clone()),
                admins.to_vec(),
                started,
                stop.clone(),
            );
            (url, tokio::spawn(samples))
        });
        Self {
            started,
            routers: routers.collect(),
            stop: stop.drop_guard(),
        }
    }

    /// Stops, and describes the first wrong report about each router. `onsets` has the period in
    /// which each fault began.
    pub async fn finish(self, onsets: &[Range<Instant>]) -> anyhow::Result<Vec<String>> {
        drop(self.stop);
        let elapsed = |at: Instant| at.saturating_duration_since(self.started);
        let onsets = Vec::from_iter(onsets.iter().map(|it| elapsed(it.start)..elapsed(it.end)));
        let mut violations = Vec::new();
        for (url, samples) in self.routers {
            let samples = samples.await?;
            violations.extend(samples.iter().enumerate().find_map(|(index, sample)| {
                let violation = check_last(&samples[..=index], &onsets)?;
                Some(format!(
                    "readiness: {url} at {:.1?}: {violation}",
                    sample.at
                ))
            }));
        }
        Ok(violations)
    }
}

async fn observe(
    client: Client,
    admins: Vec<Admin>,
    started: Instant,
    stop: CancellationToken,
) -> Vec<Sample> {
    let mut samples = JoinSet::new();
    for admin in admins.iter().cycle().take_while(|_| !stop.is_cancelled()) {
        samples.spawn(sample(client.clone(), admin.clone(), started.elapsed()));
        clock::sleep(SAMPLE_INTERVAL).await;
    }
    let mut samples = samples.join_all().await;
    samples.sort_by_key(|sample| sample.at);
    samples
}

async fn sample(client: Client, admin: Admin, at: Duration) -> Sample {
    let request = |method, path: &str| {
        let path = format!("{path}?timeout_ms={}", REQUEST_TIMEOUT.as_millis());
        send(&client, method, path, REQUEST_TIMEOUT + REPORT_TIMEOUT)
    };
    let writes =
        KEY_PREFIXES.map(|prefix| request(Method::PUT, &format!("/v1/kv/{}", probe_key(prefix))));
    let (readiness, cluster, revision, writes) = tokio::join!(
        send(
            &client,
            Method::GET,
            READINESS_PATH.to_owned(),
            REPORT_TIMEOUT
        ),
        clock::timeout(REPORT_TIMEOUT, admin.cluster()),
        request(Method::GET, "/v1/revision"),
        join_all(writes),
    );

    let is_restarting = readiness.as_ref().is_some_and(|response| {
        let text = String::from_utf8_lossy(&response.body);
        RESTART_REASONS.iter().any(|reason| text.contains(reason))
    });
    Sample {
        at,
        is_ready: has_succeeded(readiness.as_ref()),
        is_restarting,
        is_health_ok: cluster
            .ok()
            .and_then(Result::ok)
            .map(|it| it["health"] == "ok"),
        revision: has_succeeded(revision.as_ref()),
        writes: std::array::from_fn(|index| has_succeeded(writes[index].as_ref())),
    }
}

async fn send(
    client: &Client,
    method: Method,
    path: String,
    timeout: Duration,
) -> Option<HttpResponse> {
    let request = client.request(method, &path).timeout(timeout);
    client.send(request).await.ok()
}

fn has_succeeded(response: Option<&HttpResponse>) -> Option<bool> {
    match response?.status {
        ..300 => Some(true),
        503 | 504 => Some(false),
        _ => None,
    }
}

/// Checks the reports in the last of `samples`, given the periods in which faults began.
fn check_last(samples: &[Sample], onsets: &[Range<Duration>]) -> Option<&'static str> {
    let last = samples.last()?;
    let throughout = |count: usize, holds: &dyn Fn(&Sample) -> bool| {
        samples.len() >= count && samples.iter().rev().take(count).all(holds)
    };

    // Failed writes alone do not contradict readiness, because other ranges may be available.
    let has_failed = |sample: &Sample| sample.revision == Some(false);
    if last.is_ready == Some(true) && throughout(READINESS_SAMPLES, &has_failed) {
        return Some("the router is ready, but requests have failed for 5 s");
    }

    let has_served =
        |sample: &Sample| sample.revision == Some(true) && sample.writes.contains(&Some(true));
    let is_unready = |sample: &Sample| sample.is_ready == Some(false);
    let unready_samples = if last.is_restarting {
        RESTART_SAMPLES
    } else {
        1
    };
    if throughout(unready_samples, &is_unready) && throughout(READINESS_SAMPLES, &has_served) {
        return Some("the router is not ready, but requests have succeeded for 5 s");
    }

    // Two faults in a row can make requests fail throughout, although health is rightly `ok` for a
    // while: it has reported the first fault and its end, and needs 5 s to detect the second. So
    // ignore an `ok` if health reported a problem in this period and a fault began in it. The
    // period includes the time for which the requests of the last sample run.
    let first = samples.get(samples.len().checked_sub(HEALTH_SAMPLES)?)?;
    let has_new_fault = onsets
        .iter()
        .any(|onset| onset.end >= first.at && onset.start <= last.at + REQUEST_TIMEOUT);
    let was_reported = !throughout(HEALTH_SAMPLES, &|sample| sample.is_health_ok != Some(false));
    let is_health_ok = last.is_health_ok == Some(true) && !(has_new_fault && was_reported);
    let is_unwritable =
        |key: usize| throughout(HEALTH_SAMPLES, &|sample| sample.writes[key] == Some(false));
    if is_health_ok && (0..KEY_PREFIXES.len()).any(is_unwritable) {
        return Some("health is ok, but writes to a key have failed for 8 s");
    }

    (is_health_ok && throughout(HEALTH_SAMPLES, &is_unready))
        .then_some("health is ok, but the router has not been ready for 8 s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_contradictions_are_violations() {
        for (is_ready, is_health_ok, revision, writes, is_violation) in [
            (true, true, true, true, false),
            (false, false, false, false, false),
            (true, false, true, false, false),
            (true, false, false, false, true),
            (false, false, true, true, true),
            (true, true, true, false, true),
            (false, true, false, true, true),
        ] {
            let sample = Sample {
                at: Duration::ZERO,
                is_ready: Some(is_ready),
                is_restarting: false,
                is_health_ok: Some(is_health_ok),
                revision: Some(revision),
                writes: [Some(writes); KEY_PREFIXES.len()],
            };
            assert_eq!(check_last(&[sample; READINESS_SAMPLES - 1], &[]), None);
            let found = check_last(&[sample; HEALTH_SAMPLES], &[]);
            assert_eq!(found.is_some(), is_violation, "{sample:?}");
        }
    }

    #[test]
    fn only_a_new_fault_explains_health_that_returns_to_ok_too_early() {
        let seconds = Duration::from_secs;
        let samples = |was_ok: bool| {
            Vec::from_iter((0..HEALTH_SAMPLES).map(|index| Sample {
                at: seconds(10) + SAMPLE_INTERVAL * index as u32,
                is_ready: Some(true),
                is_restarting: false,
                is_health_ok: Some(was_ok || index > 2),
                revision: Some(true),
                writes: [Some(false); KEY_PREFIXES.len()],
            }))
        };
        for (was_ok, onset, is_violation) in [
            (false, 5, true),
            (false, 15, false),
            (false, 25, true),
            (true, 15, true),
        ] {
            let onset = seconds(onset)..seconds(onset + 1);
            let found = check_last(&samples(was_ok), std::slice::from_ref(&onset));
            assert_eq!(found.is_some(), is_violation, "{was_ok} {onset:?}");
        }
    }

    #[test]
    fn only_a_restart_explains_brief_unreadiness() {
        let mut samples = [Sample {
            at: Duration::ZERO,
            is_ready: Some(true),
            is_restarting: false,
            is_health_ok: Some(true),
            revision: Some(true),
            writes: [Some(true); KEY_PREFIXES.len()],
        }; READINESS_SAMPLES];
        samples[READINESS_SAMPLES - 1].is_ready = Some(false);
        assert!(check_last(&samples, &[]).is_some());
        samples[READINESS_SAMPLES - 1].is_restarting = true;
        assert_eq!(check_last(&samples, &[]), None);
    }
}
