//! Workload parameters and their bounds.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, Instant};

use holdfast_common::text::units::{self, Unit};

use crate::error::Error;
use crate::session::Api;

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
    /// put, get, mixed or scan; mixed:READ% sets the read percentage, scan:ITEMS the scan length.
    /// With --etcd, a workload of the scorecard: put, get, get-serializable, list, list-keys,
    /// count, watch, lock, lock-contended, register, transfer, delete-prefix, create,
    /// create-leased or update; or create-file, a transaction over three keys; or directories,
    /// which ends once it has added --keys new keys
    #[arg(value_name = "WORKLOAD", default_value = "mixed", value_parser = WorkloadKind::from_str)]
    pub kind: WorkloadKind,
    /// Number of concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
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
    pub keys: usize,
    /// Run an open loop at this total rate, in operations per second; latency is measured from each
    /// request's scheduled time
    #[arg(long)]
    pub rate: Option<f64>,
    /// Request timeout, in seconds or with a unit
    #[arg(long, default_value = "10", value_parser = parse_seconds)]
    pub timeout: Duration,
    /// Before and after the clients run, print `paused` to stderr and wait for a line on stdin
    #[arg(long, hide = true)]
    pub pause: bool,
}

/// The operation that the clients repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum WorkloadKind {
    /// Overwrite a plain key.
    Put,
    /// Read a plain key, or with the etcd API an object.
    Get,
    /// Read an object, allowing stale data.
    GetSerializable,
    /// Write an object, and read the first page of its prefix.
    List,
    /// Write an object, and read all keys of its prefix.
    ListKeys,
    /// Write an object, and count the keys of its prefix.
    Count,
    /// Write an object, and receive its event.
    Watch,
    /// Acquire and release the client's own lock.
    Lock,
    /// Acquire and release a lock that all clients share.
    LockContended,
    /// Grant a lease, put a key with it, and revoke it.
    Register,
    /// Read two accounts, then compare and put both.
    Transfer,
    /// Put ten keys, and delete their prefix.
    DeletePrefix,
    /// Put a key if it is absent.
    Create,
    /// Put a key with a shared lease if it is absent.
    CreateLeased,
    /// Read a directory, an entry and an inode, then compare and put all three.
    CreateFile,
    /// Overwrite an object if its revision matches.
    Update,
    /// Put a new directory of incompressible values in one transaction.
    Directories,
    /// Read or overwrite a plain key, with this percentage of reads.
    #[value(skip)]
    Mixed(u32),
    /// Scan this number of items from a plain key.
    #[value(skip)]
    Scan(u32),
}

impl WorkloadKind {
    /// Returns true if each client writes only its own share of the keys, so that the last write to
    /// a key is known.
    pub(crate) fn divides_keys(self) -> bool {
        matches!(
            self,
            Self::Put | Self::List | Self::ListKeys | Self::Count | Self::Update
        )
    }

    fn supports(self, api: Api) -> bool {
        match self {
            Self::Put | Self::Get => true,
            Self::Mixed(_) | Self::Scan(_) => api == Api::Http,
            _ => api == Api::Etcd,
        }
    }
}

impl Workload {
    /// Returns the measurement window of a run that begins at `start`.
    pub(crate) fn window(&self, start: Instant) -> Range<Instant> {
        start + self.warm_up..start + self.warm_up + self.duration
    }

    /// Checks that every parameter is within its bounds.
    pub(crate) fn validate(&self, api: Api) -> Result<(), Error> {
        let problem = if !(1..=MAX_CLIENTS).contains(&self.clients) {
            "clients must be between 1 and 10,000"
        } else if !self.kind.supports(api) {
            match api {
                Api::Http => "this workload needs --etcd",
                Api::Etcd => "mixed and scan do not support --etcd: choose another workload",
            }
        } else if self.kind == WorkloadKind::Transfer && self.keys < 2 {
            "transfer needs at least two keys"
        } else if self.kind == WorkloadKind::Watch && self.value_bytes < 8 {
            "watch needs values of at least 8 bytes"
        } else if self.kind.divides_keys() && self.keys < self.clients {
            "this workload needs a key for each client: raise --keys, or use mixed:0"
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

        match (name, text.contains(':')) {
            ("mixed", false) => Ok(Self::Mixed(50)),
            ("mixed", true) => parameter(0, 100).map(Self::Mixed),
            ("scan", false) => Ok(Self::Scan(DEFAULT_SCAN_ITEMS)),
            ("scan", true) => parameter(1, MAX_SCAN_ITEMS).map(Self::Scan),
            _ => clap::ValueEnum::from_str(text, false).map_err(|_| "unknown workload".to_owned()),
        }
    }
}

impl fmt::Display for WorkloadKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mixed(50) => formatter.write_str("mixed"),
            Self::Mixed(read_percent) => write!(formatter, "mixed:{read_percent}"),
            Self::Scan(DEFAULT_SCAN_ITEMS) => formatter.write_str("scan"),
            Self::Scan(limit) => write!(formatter, "scan:{limit}"),
            _ => {
                let value = clap::ValueEnum::to_possible_value(self).ok_or(fmt::Error)?;
                formatter.write_str(value.get_name())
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
        for text in ["put", "list-keys", "mixed", "mixed:95", "scan", "scan:10"] {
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
            workload.validate(Api::Http).is_ok()
        };
        assert!(is_valid(|_| ()));
        assert!(Workload::try_parse_from(["bench", "--seconds=-1"]).is_err());
        assert!(!is_valid(|workload| workload.rate = Some(0.0)));
        // The interval between requests would overflow a `Duration`.
        assert!(!is_valid(|workload| workload.rate = Some(1e-30)));
        assert!(!is_valid(|workload| workload.clients = 0));
        assert!(!is_valid(|workload| workload.kind = WorkloadKind::Lock));
        assert!(!is_valid(|workload| workload.duration = Duration::ZERO));
        assert!(!is_valid(|workload| workload.keys = 0));
        assert!(!is_valid(|workload| workload.rate = Some(f64::NAN)));
    }
}
