//! Per-replica request counters and a bounded sample of the accessed keys. Work is measured in the
//! load *units* of `holdfast_common::types::load`, which count requests and their bytes.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::types::load::{read_units, write_units};
use parking_lot::Mutex;

/// Maximum number of requests in a sample. The oldest are evicted first.
const MAX_REQUESTS: usize = 1_024;

/// Maximum total key bytes in a sample.
const MAX_KEY_BYTES: usize = 128 * 1024;

/// Value of `next_at` while sampling is off.
const NEVER: u64 = u64::MAX;

/// First and last key that a request accessed. They are equal for a point request.
pub(crate) type KeyBounds = (Bytes, Bytes);

/// Counts the requests to a replica. Shared by the threads that serve it.
///
/// A request is sampled when the total work units pass `next_at`, which then advances by a random
/// step averaging `stride`. Sampling is thus proportional to work and independent of request
/// patterns. Only a sampled request takes the lock and allocates. A request that finds the lock
/// held is not sampled.
#[derive(Default)]
pub(crate) struct LoadMeter {
    reads: AtomicU64,
    read_bytes: AtomicU64,
    writes: AtomicU64,
    written_bytes: AtomicU64,
    apply_micros: AtomicU64,
    sampler: KeySampler,
}

/// Numbers of reads and writes, the bytes of their keys and values, and the time to apply them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LoadTotals {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    pub apply_micros: u64,
}

struct KeySampler {
    work: AtomicU64,
    next_at: AtomicU64,
    stride: AtomicU64,
    sample: Mutex<KeySample>,
}

impl Default for KeySampler {
    fn default() -> Self {
        Self {
            work: AtomicU64::new(0),
            next_at: AtomicU64::new(NEVER),
            stride: AtomicU64::new(1),
            sample: Mutex::default(),
        }
    }
}

#[derive(Default)]
struct KeySample {
    requests: VecDeque<KeyBounds>,
    bytes: usize,
}

impl LoadMeter {
    /// Counts a read of the keys from `first` to `last` that returned `bytes` of keys and values.
    pub(crate) fn record_read(&self, first: &[u8], last: &[u8], bytes: usize) {
        let bytes = bytes as u64;
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.sampler.add_work(read_units(1, bytes), (first, last));
    }

    /// Counts the requests of one log entry, each given as its key and its accesses. Returns their
    /// sum.
    pub(crate) fn record_entry<'a>(
        &self,
        requests: impl Iterator<Item = (&'a [u8], LoadTotals)>,
    ) -> LoadTotals {
        let mut sum = LoadTotals::default();
        for (key, request) in requests {
            sum.reads += request.reads;
            sum.read_bytes += request.read_bytes;
            sum.writes += request.writes;
            sum.written_bytes += request.written_bytes;
            let units = read_units(request.reads, request.read_bytes)
                + write_units(request.writes, request.written_bytes);
            self.sampler.add_work(units, (key, key));
        }
        self.reads.fetch_add(sum.reads, Ordering::Relaxed);
        self.read_bytes.fetch_add(sum.read_bytes, Ordering::Relaxed);
        self.writes.fetch_add(sum.writes, Ordering::Relaxed);
        self.written_bytes
            .fetch_add(sum.written_bytes, Ordering::Relaxed);
        sum
    }

    /// Counts the time that one log entry took to apply.
    pub(crate) fn record_apply(&self, time: Duration) {
        let micros = time.as_micros() as u64;
        self.apply_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the counts so far.
    pub(crate) fn totals(&self) -> LoadTotals {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LoadTotals {
            reads: load(&self.reads),
            read_bytes: load(&self.read_bytes),
            writes: load(&self.writes),
            written_bytes: load(&self.written_bytes),
            apply_micros: load(&self.apply_micros),
        }
    }

    /// Samples one request per `stride` work units on average.
    pub(crate) fn sample_every(&self, stride: u64) {
        let sampler = &self.sampler;
        sampler.stride.store(stride.max(1), Ordering::Relaxed);
        if sampler.next_at.load(Ordering::Relaxed) == NEVER {
            let now = sampler.work.load(Ordering::Relaxed);
            sampler.next_at.store(now + 1, Ordering::Relaxed);
        }
    }

    /// Stops sampling and discards the sample.
    pub(crate) fn stop_sampling(&self) {
        self.sampler.next_at.store(NEVER, Ordering::Relaxed);
        *self.sampler.sample.lock() = KeySample::default();
    }

    /// Returns the current sample, oldest first.
    pub(crate) fn sample(&self) -> Vec<KeyBounds> {
        self.sampler
            .sample
            .lock()
            .requests
            .iter()
            .cloned()
            .collect()
    }
}

impl KeySampler {
    fn add_work(&self, units: u64, bounds: (&[u8], &[u8])) {
        let total_work = self.work.fetch_add(units, Ordering::Relaxed) + units;
        if total_work >= self.next_at.load(Ordering::Relaxed) {
            self.take_sample(total_work, bounds);
        }
    }

    #[cold]
    fn take_sample(&self, total_work: u64, (first, last): (&[u8], &[u8])) {
        let Some(mut sample) = self.sample.try_lock() else {
            return;
        };
        // Recheck under the lock: another request may have taken this turn, or sampling may have
        // stopped.
        let next_at = self.next_at.load(Ordering::Relaxed);
        if next_at == NEVER || total_work < next_at {
            return;
        }
        let step = 1 + clock::random_below(2 * self.stride.load(Ordering::Relaxed));
        self.next_at.store(total_work + step, Ordering::Relaxed);
        sample.push(first, last);
    }
}

impl KeySample {
    /// Copies the keys, because a slice would keep the whole request buffer in memory.
    fn push(&mut self, first: &[u8], last: &[u8]) {
        let head = Bytes::copy_from_slice(first);
        let tail = if last == first {
            head.clone()
        } else {
            Bytes::copy_from_slice(last)
        };
        self.bytes += head.len() + tail.len();
        self.requests.push_back((head, tail));
        while self.requests.len() > MAX_REQUESTS || self.bytes > MAX_KEY_BYTES {
            let Some((head, tail)) = self.requests.pop_front() else {
                return;
            };
            self.bytes -= head.len() + tail.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(meter: &LoadMeter, key: &str) {
        meter.record_read(key.as_bytes(), key.as_bytes(), 10);
    }

    #[test]
    fn requests_are_counted_and_sampling_is_off_by_default() {
        let meter = LoadMeter::default();
        get(&meter, "a");
        let put = |written_bytes| LoadTotals {
            writes: 1,
            written_bytes,
            ..LoadTotals::default()
        };
        meter.record_entry([(&b"a"[..], put(3)), (&b"b"[..], put(4))].into_iter());
        meter.record_apply(Duration::from_micros(9));
        let expected = LoadTotals {
            reads: 1,
            read_bytes: 10,
            writes: 2,
            written_bytes: 7,
            apply_micros: 9,
        };
        assert_eq!(meter.totals(), expected);
        assert_eq!(meter.sample(), []);
    }

    #[test]
    fn sample_is_proportional_and_bounded() {
        let meter = LoadMeter::default();
        meter.sample_every(10);
        for i in 0..20_000 {
            get(&meter, if i % 4 == 0 { "rare" } else { "often" });
        }
        let sample = meter.sample();
        assert_eq!(
            sample.len(),
            MAX_REQUESTS,
            "about 2,000 requests were sampled"
        );
        let rare = sample.iter().filter(|(first, _)| first == "rare").count();
        // A quarter of 1,024 is 256; six standard deviations are 84.
        assert!((172..=340).contains(&rare), "{rare}");
        meter.stop_sampling();
        get(&meter, "a");
        assert_eq!(meter.sample(), []);
    }

    #[test]
    fn sample_bytes_are_bounded() {
        let meter = LoadMeter::default();
        meter.sample_every(1);
        let key = vec![b'k'; 4096];
        for _ in 0..1_000 {
            meter.record_read(&key, &key, 0);
        }
        assert!(meter.sample().len() <= MAX_KEY_BYTES / (2 * 4096));
        assert!(!meter.sample().is_empty());
    }

    #[test]
    fn requests_are_sampled_by_weight() {
        let meter = LoadMeter::default();
        meter.sample_every(1_000);
        for _ in 0..2_000 {
            for _ in 0..9 {
                meter.record_read(b"light", b"light", 0);
            }
            meter.record_read(b"heavy", b"heavy", 90 * 4_096);
        }
        let sample = meter.sample();
        let heavy = sample.iter().filter(|(first, _)| first == "heavy").count();
        assert!(heavy * 4 > sample.len() * 3, "{heavy} of {}", sample.len());
    }
}
