//! `holdfast-bench`: standalone load generator for a running Holdfast cluster or etcd member.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser;
use holdfast_bench::{LoadArgs, Target, load, run};

/// Load generator for Holdfast
#[derive(Parser)]
#[command(version)]
struct Args {
    #[command(flatten)]
    load: LoadArgs,
    /// Router to send requests to; may be repeated
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7400")]
    router: Vec<String>,
    /// etcd member to benchmark instead of Holdfast, preferably the leader
    #[arg(long, value_name = "URL", conflicts_with = "router")]
    etcd: Option<String>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

impl Args {
    fn target(&self) -> Result<Target, holdfast_bench::Error> {
        if let Some(url) = &self.etcd {
            return Ok(Target::Etcd(holdfast_bench::etcd::EtcdTarget::new(url)?));
        }
        let target = Target::holdfast(&self.router)?;
        Ok(target.with_clients_per_connection(self.load.clients_per_connection))
    }
}

/// Same allocator as `holdfast bench`. CPU time used by the generator is taken from the servers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match run_benchmark(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("holdfast-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_benchmark(args: &Args) -> anyhow::Result<()> {
    let (workload, target) = (args.load.workload()?, args.target()?);
    if !args.load.no_load {
        let load_report = load(&workload, &target)?;
        eprintln!(
            "loaded {} keys in {:.1} s ({} retries)",
            load_report.keys, load_report.seconds, load_report.retries
        );
    }
    let report = run(&workload, &target)?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{report}");
    }
    Ok(())
}
