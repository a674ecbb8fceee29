//! Measures the latency from a write to its watch event. Each value holds the time at which its
//! write was due, and one watch covers all keys.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::{TryStreamExt, future};
use hdrhistogram::Histogram;
use holdfast_client::{ChangeKind, Client, Scan};
use serde::Serialize;

use crate::pacing::Pacer;
use crate::recorder::new_histogram;
use crate::workload::generator::{Operation, OperationGenerator, WorkloadPlan};
use crate::{KeySpace, Latency, Workload};

/// Value of the write that ends a run. Its event follows all others.
const LAST_VALUE: &str = "end";

/// The results of [`measure_watch`]. Latencies start at a write's scheduled time.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct WatchReport {
    /// Events per second in the measurement window.
    pub events_per_second: f64,
    /// Time until the writer received the response.
    pub write: Latency,
    /// Time until the watcher received the event.
    pub event: Latency,
}

impl fmt::Display for WatchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} events/s", self.events_per_second)?;
        for (name, latency) in [("response", self.write), ("watch event", self.event)] {
            let [p50, p99, max] =
                [latency.p50_us, latency.p99_us, latency.max_us].map(Duration::from_micros);
            write!(
                f,
                "\nwrite to {name}: p50 {p50:.2?}, p99 {p99:.2?}, max {max:.2?}"
            )?;
        }
        Ok(())
    }
}

/// Runs a `put` workload and a watch of its keys on the calling thread.
///
/// # Errors
/// Fails if a write or the watch fails, or unless there is exactly one event for each write.
#[tokio::main(flavor = "current_thread")]
pub async fn measure_watch(workload: &Workload, client: &Client) -> anyhow::Result<WatchReport> {
    let (keys, plan) = (
        KeySpace::new(workload.keys),
        Arc::new(WorkloadPlan::new(workload)),
    );
    let mut watch = client.watch(Scan::between("k0", "k:")).await?;

    let (writes, events) = (RefCell::new(new_histogram()), RefCell::new(new_histogram()));
    let start = Instant::now();
    let record = |histogram: &RefCell<Histogram<u64>>, due_us: u64| {
        if Duration::from_micros(due_us) >= workload.warm_up {
            let latency_us = (start.elapsed().as_micros() as u64).saturating_sub(due_us);
            histogram.borrow_mut().saturating_record(latency_us);
        }
    };

    let writer = async |index: usize| {
        let mut pacer = Pacer::new(workload.rate, index, workload.clients, start)?;
        let mut generator = OperationGenerator::new(plan.clone(), index);
        loop {
            let due_us = (pacer.next_due().await? - start).as_micros() as u64;
            if start.elapsed() >= workload.warm_up + workload.duration {
                return Ok(());
            }
            let Operation::Update(key) = generator.next_operation() else {
                bail!("measuring watch latency requires the put workload");
            };
            let mut value = format!("{due_us} ").into_bytes();
            value.resize(workload.value_bytes.max(value.len()), b' ');
            client.put(keys.key(key).as_str(), value).await?;
            record(&writes, due_us);
        }
    };
    let writers = async {
        future::try_join_all((0..workload.clients).map(&writer)).await?;
        anyhow::Ok(client.put(keys.key(0).as_str(), LAST_VALUE).await?)
    };

    let watcher = async {
        loop {
            for change in watch.try_next().await?.context("the watch ended")?.changes {
                let ChangeKind::Put(written) = change.kind else {
                    continue;
                };
                match String::from_utf8_lossy(&written.value).trim_end() {
                    LAST_VALUE => return anyhow::Ok(()),
                    due_us => record(
                        &events,
                        due_us.parse().context("another client wrote a key")?,
                    ),
                }
            }
        }
    };

    future::try_join(writers, watcher).await?;
    let (writes, events) = (writes.borrow(), events.borrow());
    if writes.len() != events.len() {
        bail!("{} events for {} writes", events.len(), writes.len());
    }
    Ok(WatchReport {
        events_per_second: events.len() as f64 / workload.duration.as_secs_f64(),
        write: Latency::from_histogram(&writes),
        event: Latency::from_histogram(&events),
    })
}
