//! Workload parameters and their bounds, and the generation of keys and operations from them.

pub(crate) mod generator;
pub(crate) mod keys;

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, Instant};

use holdfast_common::text::units::{self, Unit};

use crate::error::Error;

/// Maximum number of concurrent clients. Each holds a connection and one or two file descriptors.
const MAX_CLIENTS: usize = 10_000;
/// Maximum value size, equal to the router's default limit.
const MAX_VALUE_BYTES: usize = 8 << 20;
/// Maximum number of items per scan.
const MAX_SCAN_ITEMS: u32 = 10_000;
/// Number of items per scan if `scan` has no parameter.
const DEFAULT_SCAN_ITEMS: u32 = 100;

/// The parameters of one run, which are also arguments of `holdfast bench`.
#[derive(Clone, Copy, Debug, clap::Parser)]
pub struct Workload {
    /// put, get, mixed or scan; mixed:READ% sets the read percentage, scan:ITEMS the scan length;
    /// with --etcd, also watch:WATCHERS, fanout:WATCHERS and leases:LEASES
    #[arg(value_name = "WORKLOAD", default_value = "mixed")]
    pub kind: WorkloadKind,
    /// Number of concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Number of client threads
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Measurement duration, in seconds or with a unit
    #[arg(id = "SECONDS", long = "seconds", default_value = "10", value_parser = parse_seconds)]
    pub duration: Duration,
    /// Warm-up duration before the measurement, in seconds or with a unit
    #[arg(long, default_value = "2", value_parser = parse_seconds)]
    pub warm_up: Duration,
    /// Value size, in bytes or with a unit
    #[arg(
        long = "value-size",
        default_value_t = 128,
        value_parser = |text: &str| Unit::Bytes.parse::<usize>(text),
    )]
    pub value_bytes: usize,
    /// Number of keys, starting at k000000000000000 and spread evenly over the key space
    #[arg(long, default_value_t = 50_000)]
    pub keys: u64,
    /// Read consistency
    #[arg(long, value_enum, default_value = "linearizable")]
    pub consistency: Consistency,
    /// Run an open loop at this total rate, in operations per second; latency is measured from each
    /// request's scheduled time
    #[arg(long)]
    pub rate: Option<f64>,
    /// Request timeout, in seconds or with a unit
    #[arg(long, default_value = "10", value_parser = parse_seconds)]
    pub timeout: Duration,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// The operation mix of a workload. Text form: `put`, `get`, `mixed` or `mixed:READ%`, `scan` or
/// `scan:ITEMS`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkloadKind {
    /// Overwrite keys.
    Put,
    /// Read keys.
    Get,
    /// A mix of reads and overwrites, with the percentage of reads.
    Mixed(u32),
    /// Scan this number of items from a random start key.
    Scan(u32),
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

/// Read consistency.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Consistency {
    /// Reads see every write acknowledged before they began.
    Linearizable,
    /// Reads may return stale data from any replica (etcd: `serializable`).
    Stale,
}

impl Workload {
    /// Returns the measurement window of a run that begins at `start`.
    pub(crate) fn window(&self, start: Instant) -> Range<Instant> {
        start + self.warm_up..start + self.warm_up + self.duration
    }

    /// Checks that every parameter is within its bounds.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let problem = if !(1..=MAX_CLIENTS).contains(&self.clients) {
            "clients must be between 1 and 10,000"
        } else if !(1..=self.clients).contains(&self.threads) {
            "threads must be between 1 and the number of clients"
        } else if self.duration.is_zero() {
            "measurement duration must not be zero"
        } else if self.value_bytes > MAX_VALUE_BYTES {
            "value size must be at most 8 MiB"
        } else if !(1..=1_000_000_000).contains(&self.keys) {
            "keys must be between 1 and 1,000,000,000"
        } else if !self
            .rate
            .is_none_or(|rate| rate.is_finite() && rate >= 0.001)
        {
            "rate must be at least 0.001"
        } else if self.timeout.is_zero() {
            "timeout must not be zero"
        } else {
            return Ok(());
        };
        Err(Error::InvalidWorkload(problem))
    }
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let with_unit = units::parse_duration(text).map(|duration| duration.as_secs_f64());
    match text.parse().ok().or(with_unit) {
        Some(seconds) if (0.0..=86_400.0).contains(&seconds) => {
            Ok(Duration::from_secs_f64(seconds))
        }
        _ => Err("expected a duration of at most a day, such as 500ms or 10s".to_owned()),
    }
}

impl FromStr for WorkloadKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, number) = text.split_once(':').unwrap_or((text, ""));
        let parameter = |low: u32, high: u32| match number.parse() {
            Ok(value) if (low..=high).contains(&value) => Ok(value),
            _ => Err(format!("the parameter must be between {low} and {high}")),
        };
        if let Ok(kind) = clap::ValueEnum::from_str(name, false) {
            return Ok(Self::Stream(kind, parameter(1, 100_000)?));
        }

        match (name, text.contains(':')) {
            ("put", false) => Ok(Self::Put),
            ("get", false) => Ok(Self::Get),
            ("put" | "get", true) => Err(format!("workload {name:?} takes no parameter")),
            ("mixed", false) => Ok(Self::Mixed(50)),
            ("mixed", true) => parameter(0, 100).map(Self::Mixed),
            ("scan", false) => Ok(Self::Scan(DEFAULT_SCAN_ITEMS)),
            ("scan", true) => parameter(1, MAX_SCAN_ITEMS).map(Self::Scan),
            _ => Err("unknown workload: expected put, get, mixed[:READ%] or scan[:ITEMS]".into()),
        }
    }
}

impl fmt::Display for WorkloadKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put => formatter.write_str("put"),
            Self::Get => formatter.write_str("get"),
            Self::Mixed(50) => formatter.write_str("mixed"),
            Self::Mixed(read_percent) => write!(formatter, "mixed:{read_percent}"),
            Self::Scan(DEFAULT_SCAN_ITEMS) => formatter.write_str("scan"),
            Self::Scan(limit) => write!(formatter, "scan:{limit}"),
            Self::Stream(kind, count) => {
                formatter.write_str(&format!("{kind:?}:{count}").to_lowercase())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn workload_kind_round_trips_through_text() {
        for text in ["put", "get", "mixed", "mixed:95", "scan", "scan:10"] {
            assert_eq!(
                text.parse::<WorkloadKind>().map(|kind| kind.to_string()),
                Ok(text.to_owned())
            );
        }
    }

    #[test]
    fn invalid_workload_names_are_rejected() {
        for text in ["", "puts", "put:1", "mixed:101", "mixed:x", "scan:0"] {
            assert!(text.parse::<WorkloadKind>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn bounds_are_checked() {
        let is_valid = |change: fn(&mut Workload)| {
            let mut workload = Workload::parse_from(["bench"]);
            change(&mut workload);
            workload.validate().is_ok()
        };
        assert!(is_valid(|_| ()));
        assert!(Workload::try_parse_from(["bench", "--seconds=-1"]).is_err());
        assert!(!is_valid(|workload| workload.rate = Some(0.0)));
        // The interval between requests would overflow a `Duration`.
        assert!(!is_valid(|workload| workload.rate = Some(1e-30)));
        assert!(!is_valid(|workload| workload.clients = 0));
        assert!(!is_valid(|workload| workload.threads = 65));
        assert!(!is_valid(|workload| workload.duration = Duration::ZERO));
        assert!(!is_valid(|workload| workload.keys = 0));
        assert!(!is_valid(|workload| workload.rate = Some(f64::NAN)));
    }
}
