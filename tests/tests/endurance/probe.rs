//! What clients feel, and how much is done in each second.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::Client;
use tokio::task::JoinHandle;

/// Clients that each write and read a key of their own in turn, and time it.
pub(crate) struct Foreground {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<anyhow::Result<Vec<Duration>>>>,
}

impl Foreground {
    /// Starts so many clients on keys that begin with `prefix`.
    pub(crate) fn start(client: &Client, prefix: &str, clients: usize) -> Self {
        let prefix = prefix.to_owned();
        Self::roaming(client, clients, move |number| format!("{prefix}{number}"))
    }

    /// Starts so many clients, each of which has `next_key` say for its number where it goes next.
    pub(crate) fn roaming(
        client: &Client,
        clients: usize,
        next_key: impl Fn(usize) -> String + Clone + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (0..clients).map(|number| {
            let (client, stop, next_key) = (client.clone(), stop.clone(), next_key.clone());
            tokio::spawn(async move {
                let mut took = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let (key, begun) = (next_key(number), Instant::now());
                    let answer = client.put(&key, "a small value").await?;
                    ensure!(answer.status < 300, "{key}: {answer:?}");
                    took.push(begun.elapsed());
                    let begun = Instant::now();
                    let answer = client.get(&key).await?;
                    ensure!(answer.status == 200, "{key}: {answer:?}");
                    took.push(begun.elapsed());
                }
                Ok(took)
            })
        });
        Self {
            tasks: tasks.collect(),
            stop,
        }
    }

    /// Stops them; none of their requests may have failed.
    pub(crate) async fn stop(self) -> anyhow::Result<Latencies> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for task in self.tasks {
            all.extend(task.await??);
        }
        all.sort_unstable();
        Ok(Latencies(all))
    }
}

/// How long requests took, the shortest first.
#[derive(Default)]
pub(crate) struct Latencies(Vec<Duration>);

impl Latencies {
    /// Takes those of another while in.
    pub(crate) fn add(&mut self, more: Self) {
        self.0.extend(more.0);
        self.0.sort();
    }

    /// How many there were.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// What so many of a thousand requests did not exceed.
    pub(crate) fn per_mille(&self, part: usize) -> Duration {
        let place = (self.0.len() * part / 1_000).min(self.0.len().saturating_sub(1));
        self.0.get(place).copied().unwrap_or_default()
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} requests, p50 {:.2?}, p99 {:.2?}, p99.9 {:.2?}",
            self.count(),
            self.per_mille(500),
            self.per_mille(990),
            self.per_mille(999)
        )
    }
}

/// What is `done` in each second of `length`, from now.
pub(crate) async fn during(length: Duration, done: &Arc<AtomicUsize>) -> Seconds {
    let watched = EachSecond::watch(done.clone());
    tokio::time::sleep(length).await;
    watched.seconds()
}

/// Counts what is done in each second.
pub(crate) struct EachSecond(JoinHandle<()>, Arc<parking_lot::Mutex<Vec<Second>>>);

impl EachSecond {
    /// Looks at the counter `done` from now until dropped.
    pub(crate) fn watch(done: Arc<AtomicUsize>) -> Self {
        let seconds = Arc::<parking_lot::Mutex<Vec<Second>>>::default();
        let task = tokio::spawn({
            let seconds = seconds.clone();
            async move {
                let (mut before, mut processors) = (done.load(Ordering::Relaxed), Processors::now());
                let mut ticks = tokio::time::interval(Duration::from_secs(1));
                ticks.tick().await;
                loop {
                    ticks.tick().await;
                    let (now, then) = (done.load(Ordering::Relaxed), processors);
                    processors = Processors::now();
                    seconds.lock().push(Second {
                        done: now - before,
                        stolen_percent: processors.stolen_percent_since(then),
                    });
                    before = now;
                }
            }
        });
        Self(task, seconds)
    }

    /// What was done in each second that is over.
    pub(crate) fn seconds(&self) -> Seconds {
        Seconds(self.1.lock().clone())
    }
}

impl Drop for EachSecond {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What was done in one second, and how much of the processors' time the machine's host gave to others meanwhile.
#[derive(Clone, Copy, Debug)]
struct Second {
    done: usize,
    stolen_percent: u64,
}

/// What was done in each second.
pub(crate) struct Seconds(Vec<Second>);

impl Seconds {
    /// As much as in the second in the middle, in order of how much was done.
    pub(crate) fn middle(&self) -> usize {
        let mut sorted: Vec<_> = self.0.iter().map(|second| second.done).collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }

    /// In the worst of them.
    pub(crate) fn least(&self) -> usize {
        self.0.iter().map(|second| second.done).min().unwrap_or_default()
    }
}

impl fmt::Display for Seconds {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (middle, least, count) = (self.middle(), self.least(), self.0.len());
        let stolen: u64 = self.0.iter().map(|second| second.stolen_percent).sum();
        let stolen = stolen / self.0.len().max(1) as u64;
        write!(
            formatter,
            "{middle} a second in the middle of {count}, {least} at least; the host kept {stolen} % of the processors' time; under half of it:"
        )?;
        let slow = self.0.iter().enumerate();
        for (at, second) in slow.filter(|(_, second)| 2 * second.done < middle) {
            let Second { done, stolen_percent } = second;
            write!(formatter, " {done} in second {at} ({stolen_percent} %)")?;
        }
        Ok(())
    }
}

/// The processors' time since the machine began, in the kernel's ticks.
#[derive(Clone, Copy, Debug, Default)]
struct Processors {
    all: u64,
    stolen: u64,
}

impl Processors {
    /// As the kernel tells it; nothing if it doesn't.
    fn now() -> Self {
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let line = text.lines().next().unwrap_or_default();
        // user, nice, system, idle, iowait, irq, softirq, steal; what guests take is in user and nice.
        let ticks: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            .take(8)
            .flat_map(str::parse)
            .collect();
        Self {
            all: ticks.iter().sum(),
            stolen: ticks.get(7).copied().unwrap_or_default(),
        }
    }

    fn stolen_percent_since(self, then: Self) -> u64 {
        let all = self.all.saturating_sub(then.all).max(1);
        100 * self.stolen.saturating_sub(then.stolen) / all
    }
}
