//! `holdfast lease`: grants, renews, inspects and revokes leases.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use futures::TryStreamExt;
use holdfast_client::Lease;
use holdfast_common::text::escape;
use holdfast_common::text::units::Unit;
use holdfast_common::types::limits::MAX_LEASE_TTL_SECONDS;
use serde_json::{Value, json};

use crate::args::DataArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its ID
    Grant {
        /// Time to live, in seconds or with a unit, such as 90s or 12h
        #[arg(value_parser = parse_ttl)]
        ttl: u64,
        /// Lease ID [default: random]
        #[arg(long, value_parser = parse_id)]
        id: Option<u64>,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Renew a lease until interrupted; exits with code 3 when the lease has ended
    KeepAlive {
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        lease: LeaseArgs,
    },
    /// End a lease and delete its keys
    Revoke(LeaseArgs),
    /// Show the remaining time and the keys of a lease
    Show(LeaseArgs),
    /// List leases
    Ls(DataArgs),
}

#[derive(Debug, Args)]
pub(crate) struct LeaseArgs {
    /// Lease ID, in decimal, or in hexadecimal with the prefix 0x
    #[arg(value_parser = parse_id)]
    id: u64,
    #[command(flatten)]
    data: DataArgs,
}

/// Parses a lease ID.
pub(crate) fn parse_id(text: &str) -> Result<u64, &'static str> {
    let id = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    id.ok()
        .filter(|id| *id != 0)
        .ok_or("expected a positive decimal ID; add the prefix 0x to an ID from etcdctl")
}

/// Parses a lease TTL into seconds.
fn parse_ttl(text: &str) -> Result<u64, String> {
    let ttl = Unit::Seconds.parse::<u64>(text).ok();
    ttl.filter(|ttl| (1..=MAX_LEASE_TTL_SECONDS).contains(ttl))
        .ok_or_else(|| format!("expected 1 to {MAX_LEASE_TTL_SECONDS} seconds, such as 10 or 5m"))
}

/// Runs a lease command.
pub(crate) async fn run(command: LeaseCommand) -> CliResult {
    match command {
        LeaseCommand::Grant { ttl, id, data } => {
            let client = data.conn.client()?;
            let lease = match id {
                Some(id) => client.grant_lease_with_id(id, ttl).await?,
                None => client.grant_lease(ttl).await?,
            };
            print(&data, &to_json(&lease), lease.id.to_string())
        }
        LeaseCommand::KeepAlive { once, lease } => keep_alive(lease, once).await,
        LeaseCommand::Revoke(LeaseArgs { id, data }) => {
            if !data.conn.client()?.revoke_lease(id).await? {
                return Err(CliError::new(ExitKind::NotFound, "lease not found"));
            }
            print(
                &data,
                &json!({"revoked": true}),
                format!("revoked lease {id}"),
            )
        }
        LeaseCommand::Show(args) => show(args).await,
        LeaseCommand::Ls(data) => {
            let leases: Vec<_> = data.conn.client()?.leases().try_collect().await?;
            let items: Vec<_> = leases.iter().map(to_json).collect();
            output::print(data.output, &items, &["ID", "TTL", "REMAINING"], |_| {
                leases.iter().map(|lease| to_row(lease).into()).collect()
            })
        }
    }
}

async fn keep_alive(LeaseArgs { id, data }: LeaseArgs, once: bool) -> CliResult {
    let client = data.conn.client()?;
    let lease = client.keep_alive(id).await?;
    print(
        &data,
        &to_json(&lease),
        format!("renewed lease {id} for {}s", lease.ttl),
    )?;
    if once {
        return Ok(());
    }
    output::note("keeping the lease alive; press Ctrl-C to stop");
    Err(client.keep_alive_continuously(lease).await.into())
}

async fn show(LeaseArgs { id, data }: LeaseArgs) -> CliResult {
    let (lease, keys) = data.conn.client()?.lease_with_keys(id).await?;
    let [id, ttl, remaining] = to_row(&lease);
    let mut text = format!("id         {id}\nttl        {ttl}\nremaining  {remaining}");
    text.extend(
        keys.iter()
            .map(|key| format!("\nkey        {}", escape::field(key))),
    );
    let keys = keys.iter().map(|key| match str::from_utf8(key) {
        Ok(text) => json!({"key": text}),
        Err(_) => json!({"key_base64": STANDARD.encode(key)}),
    });
    let mut json = to_json(&lease);
    json["keys"] = keys.collect();
    print(&data, &json, text)
}

fn print(data: &DataArgs, json: &Value, text: String) -> CliResult {
    match data.output {
        OutputFormat::Json => output::json(json),
        OutputFormat::Table => output::multiline(text),
    }
}

fn to_json(lease: &Lease) -> Value {
    let remaining_ms = lease.remaining.as_millis();
    json!({"id": lease.id.to_string(), "ttl": lease.ttl, "remaining_ms": remaining_ms})
}

fn to_row(lease: &Lease) -> [String; 3] {
    [
        lease.id.to_string(),
        format!("{}s", lease.ttl),
        format!("{:.1}s", lease.remaining.as_secs_f64()),
    ]
}
