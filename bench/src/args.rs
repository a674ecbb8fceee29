//! Command-line arguments for a workload.

use std::time::Duration;

use holdfast_common::text::units::{self, Unit};

use crate::InvalidWorkload;
use crate::workload::{Consistency, Distribution, Workload, WorkloadKind};

/// Command-line arguments that describe a workload. Flatten them into a command that selects the
/// target.
#[derive(Clone, Debug, clap::Args)]
pub struct LoadArgs {
    /// put, get, mixed, scan or ycsb-a to ycsb-f; mixed:READ% sets the read percentage, scan:ITEMS
    /// the scan length; with --etcd, also watch:WATCHERS, fanout:WATCHERS and leases:LEASES
    #[arg(value_name = "WORKLOAD", default_value = "mixed")]
    pub kind: WorkloadKind,
    /// Number of concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Clients per HTTP/2 connection; 1 gives each client its own HTTP/1.1 connection
    #[arg(long, default_value_t = 1, value_parser = parse_clients_per_connection)]
    pub clients_per_connection: usize,
    /// Number of client threads
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Measurement duration, in seconds or with a unit
    #[arg(long, default_value_t = 10.0, value_parser = parse_seconds)]
    pub seconds: f64,
    /// Warm-up duration before the measurement, in seconds or with a unit
    #[arg(long, default_value_t = 2.0, value_parser = parse_seconds)]
    pub warm_up: f64,
    /// Value size, in bytes or with a unit
    #[arg(
        long,
        default_value_t = 128,
        value_parser = |text: &str| Unit::Bytes.parse::<usize>(text),
    )]
    pub value_size: usize,
    /// Number of keys, starting at k000000000000000 and spread evenly over the key space
    #[arg(long, default_value_t = 50_000)]
    pub keys: u64,
    /// Key distribution [default: zipfian for ycsb, otherwise uniform]
    #[arg(long, value_enum)]
    pub distribution: Option<Distribution>,
    /// Read consistency
    #[arg(long, value_enum, default_value = "linearizable")]
    pub consistency: Consistency,
    /// Run an open loop at this total rate, in operations per second; latency is measured from each
    /// request's scheduled time
    #[arg(long)]
    pub rate: Option<f64>,
    /// Request timeout, in seconds or with a unit
    #[arg(long, default_value_t = 10.0, value_parser = parse_seconds)]
    pub timeout: f64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Skip writing the initial key set
    #[arg(long)]
    pub no_load: bool,
}

impl LoadArgs {
    /// Builds and validates the workload.
    pub fn workload(&self) -> Result<Workload, InvalidWorkload> {
        let workload = Workload {
            kind: self.kind,
            clients: self.clients,
            threads: self.threads,
            duration: Duration::from_secs_f64(self.seconds),
            warm_up: Duration::from_secs_f64(self.warm_up),
            value_bytes: self.value_size,
            keys: self.keys,
            distribution: self.distribution,
            consistency: self.consistency,
            rate: self.rate,
            timeout: Duration::from_secs_f64(self.timeout),
            seed: self.seed,
        };
        workload.validate()?;
        Ok(workload)
    }
}

/// Parses the number of clients per connection.
///
/// # Errors
/// Fails unless `text` is an integer of at least 1.
fn parse_clients_per_connection(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(clients) if clients > 0 => Ok(clients),
        _ => Err("must be an integer of at least 1".to_owned()),
    }
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    let with_unit = units::parse_duration(text).map(|duration| duration.as_secs_f64());
    match text.parse().ok().or(with_unit) {
        Some(seconds) if (0.0..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected a duration of at most a day, such as 500ms or 10s".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        load: LoadArgs,
    }

    fn workload(line: &str) -> Result<Workload, String> {
        let command =
            Command::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
        command.load.workload().map_err(|error| error.to_string())
    }

    #[test]
    fn argument_defaults_match_workload_defaults() {
        let expected = Workload::new(WorkloadKind::Mixed { read_percent: 50 });
        assert_eq!(
            format!("{:?}", workload("bench")),
            format!("{:?}", Ok::<_, String>(expected))
        );
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in [
            "bench nothing",
            "bench --seconds -1",
            "bench --seconds 0",
            "bench --clients 0",
            "bench --clients-per-connection 0",
            "bench --rate 0",
        ] {
            assert!(workload(line).is_err(), "{line}");
        }
    }
}
