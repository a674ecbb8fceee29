//! Workload parameters and their bounds, and the generation of keys and operations from them.

pub(crate) mod generator;
pub(crate) mod keys;
pub(crate) mod zipf;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Maximum number of concurrent clients. Each holds a connection and one or two file descriptors.
const MAX_CLIENTS: usize = 10_000;
/// Maximum value size, equal to the router's default limit.
const MAX_VALUE_BYTES: usize = 8 << 20;
/// Maximum number of items per scan.
const MAX_SCAN_ITEMS: u32 = 10_000;
/// Number of items per scan if `scan` has no parameter.
const DEFAULT_SCAN_ITEMS: u32 = 100;

/// The parameters of one run. [`Workload::new`] sets the defaults and [`Workload::validate`] checks
/// the bounds.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The operation mix.
    pub kind: WorkloadKind,
    /// Number of concurrent clients, each with at most one request in flight.
    pub clients: usize,
    /// Number of client threads.
    pub threads: usize,
    /// Length of the measurement window, which follows the warm-up.
    pub duration: Duration,
    /// Length of the warm-up.
    pub warm_up: Duration,
    /// Value size, in bytes.
    pub value_bytes: usize,
    /// Number of keys in the key set.
    pub keys: u64,
    /// Key distribution. `None` selects Zipfian for YCSB and uniform for other workloads.
    pub distribution: Option<Distribution>,
    /// Read consistency.
    pub consistency: Consistency,
    /// Total open-loop rate, in requests per second. Latency is measured from each request's
    /// scheduled time. `None` selects a closed loop.
    pub rate: Option<f64>,
    /// Time after which a request is cancelled and counted as a timeout.
    pub timeout: Duration,
    /// Random seed.
    pub seed: u64,
}

/// The operation mix of a workload. Text form: `put`, `get`, `mixed` or `mixed:READ%`, `scan` or
/// `scan:ITEMS`, `ycsb-a` to `ycsb-f`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkloadKind {
    /// Overwrite keys.
    Put,
    /// Read keys.
    Get,
    /// A mix of reads and overwrites.
    Mixed {
        /// Percentage of reads, 0 to 100.
        read_percent: u8,
    },
    /// Scan in key order from a random start key.
    Scan {
        /// Number of items per scan.
        limit: u32,
    },
    /// One of YCSB's core workloads.
    Ycsb(Ycsb),
    /// Streaming calls of the etcd API, with the number of watchers or leases. Text form:
    /// `watch:N`, `fanout:N` or `leases:N`.
    Stream(StreamKind, u32),
}

/// The workloads that use streaming calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum StreamKind {
    /// Each watcher has its own key. An operation is a delivered event.
    Watch,
    /// Each watcher receives every write. An operation is a delivered event.
    Fanout,
    /// The clients renew the leases in turn. An operation is a keep-alive.
    Leases,
}

/// YCSB's core workloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ycsb {
    /// Half reads, half updates.
    A,
    /// 95% reads, 5% updates.
    B,
    /// Reads only.
    C,
    /// 95% reads of recently inserted keys, 5% inserts.
    D,
    /// 95% scans of 1 to 100 items, 5% inserts.
    E,
    /// Half reads, half read-modify-writes.
    F,
}

/// Key distribution.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// YCSB's scrambled Zipfian, θ = 0.99.
    Zipfian,
}

/// Read consistency.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Consistency {
    /// Reads see every write acknowledged before they began.
    Linearizable,
    /// Reads may return stale data from any replica (etcd: `serializable`).
    Stale,
}

/// A workload validation error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidWorkload(String);

impl Workload {
    /// Creates a workload with the defaults: 64 clients on one thread, 2 s of warm-up, 10 s of
    /// measurement, 128-byte values, 50,000 keys, closed loop, linearizable reads.
    pub fn new(kind: WorkloadKind) -> Self {
        Self {
            kind,
            clients: 64,
            threads: 1,
            duration: Duration::from_secs(10),
            warm_up: Duration::from_secs(2),
            value_bytes: 128,
            keys: 50_000,
            distribution: None,
            consistency: Consistency::Linearizable,
            rate: None,
            timeout: Duration::from_secs(10),
            seed: 1,
        }
    }

    /// Checks that every parameter is within its bounds.
    pub fn validate(&self) -> Result<(), InvalidWorkload> {
        let bounds = [
            (
                (1..=MAX_CLIENTS).contains(&self.clients),
                "clients must be between 1 and 10,000",
            ),
            (
                (1..=self.clients).contains(&self.threads),
                "threads must be between 1 and the number of clients",
            ),
            (
                !self.duration.is_zero(),
                "measurement duration must not be zero",
            ),
            (
                self.value_bytes <= MAX_VALUE_BYTES,
                "value size must be at most 8 MiB",
            ),
            (
                (1..=1_000_000_000).contains(&self.keys),
                "keys must be between 1 and 1,000,000,000",
            ),
            (
                self.rate.is_none_or(|rate| rate.is_finite() && rate > 0.0),
                "rate must be greater than zero",
            ),
            (!self.timeout.is_zero(), "timeout must not be zero"),
        ];

        match bounds.iter().find(|(valid, _)| !valid) {
            Some((_, message)) => Err(InvalidWorkload((*message).to_owned())),
            None => Ok(()),
        }
    }
}

impl FromStr for WorkloadKind {
    type Err = InvalidWorkload;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, number) = match text.split_once(':') {
            Some((name, number)) => (name, Some(number)),
            None => (text, None),
        };
        if let Ok(kind) = clap::ValueEnum::from_str(name, false) {
            let count = parse_bounded(text, number.unwrap_or_default(), 1, 100_000)?;
            return Ok(Self::Stream(kind, count));
        }

        match (name, number) {
            ("put", None) => Ok(Self::Put),
            ("get", None) => Ok(Self::Get),
            ("mixed", None) => Ok(Self::Mixed { read_percent: 50 }),
            ("mixed", Some(number)) => Ok(Self::Mixed {
                read_percent: parse_bounded(text, number, 0, 100)? as u8,
            }),
            ("scan", None) => Ok(Self::Scan {
                limit: DEFAULT_SCAN_ITEMS,
            }),
            ("scan", Some(number)) => Ok(Self::Scan {
                limit: parse_bounded(text, number, 1, MAX_SCAN_ITEMS)?,
            }),
            (name, None) => name
                .strip_prefix("ycsb-")
                .and_then(Ycsb::from_letter)
                .map(Self::Ycsb)
                .ok_or_else(|| {
                    InvalidWorkload(format!(
                        "unknown workload {text:?}: expected put, get, mixed[:READ%], scan[:ITEMS] \
                         or ycsb-a to ycsb-f"
                    ))
                }),
            (name, Some(_)) => Err(InvalidWorkload(format!(
                "workload {name:?} takes no \
                parameter"
            ))),
        }
    }
}

fn parse_bounded(text: &str, number: &str, low: u32, high: u32) -> Result<u32, InvalidWorkload> {
    let parsed = number
        .parse()
        .ok()
        .filter(|value| (low..=high).contains(value));
    parsed.ok_or_else(|| {
        InvalidWorkload(format!(
            "invalid workload {text:?}: the parameter must be between {low} and {high}"
        ))
    })
}

impl Ycsb {
    fn from_letter(letter: &str) -> Option<Self> {
        match letter {
            "a" => Some(Self::A),
            "b" => Some(Self::B),
            "c" => Some(Self::C),
            "d" => Some(Self::D),
            "e" => Some(Self::E),
            "f" => Some(Self::F),
            _ => None,
        }
    }
}

impl fmt::Display for WorkloadKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put => formatter.write_str("put"),
            Self::Get => formatter.write_str("get"),
            Self::Mixed { read_percent: 50 } => formatter.write_str("mixed"),
            Self::Mixed { read_percent } => write!(formatter, "mixed:{read_percent}"),
            Self::Scan {
                limit: DEFAULT_SCAN_ITEMS,
            } => formatter.write_str("scan"),
            Self::Scan { limit } => write!(formatter, "scan:{limit}"),
            Self::Stream(kind, count) => {
                formatter.write_str(&format!("{kind:?}:{count}").to_lowercase())
            }
            Self::Ycsb(letter) => {
                write!(formatter, "ycsb-{}", format!("{letter:?}").to_lowercase())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_kind_round_trips_through_text() {
        for text in [
            "put", "get", "mixed", "mixed:95", "scan", "scan:10", "ycsb-a", "ycsb-f",
        ] {
            assert_eq!(
                text.parse::<WorkloadKind>().map(|kind| kind.to_string()),
                Ok(text.to_owned())
            );
        }
    }

    #[test]
    fn invalid_workload_names_are_rejected() {
        for text in [
            "",
            "puts",
            "put:1",
            "mixed:101",
            "mixed:x",
            "scan:0",
            "ycsb-g",
            "ycsb-",
            "ycsb-a:2",
        ] {
            assert!(text.parse::<WorkloadKind>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn bounds_are_checked() {
        let is_valid = |change: fn(&mut Workload)| {
            let mut workload = Workload::new(WorkloadKind::Put);
            change(&mut workload);
            workload.validate().is_ok()
        };
        assert!(is_valid(|_| ()));
        assert!(!is_valid(|workload| workload.clients = 0));
        assert!(!is_valid(|workload| workload.threads = 65));
        assert!(!is_valid(|workload| workload.duration = Duration::ZERO));
        assert!(!is_valid(|workload| workload.keys = 0));
        assert!(!is_valid(|workload| workload.rate = Some(f64::NAN)));
    }
}
