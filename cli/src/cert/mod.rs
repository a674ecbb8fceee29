//! `holdfast cert`: creates, revokes and inspects TLS certificates for nodes and clients.
//!
//! [`authority`] implements the cluster's certificate authority (CA), [`files`] stores certificates
//! and keys, and [`show`] prints them. `common::security::tls::identity` defines the identities
//! encoded in certificates.

mod authority;
mod files;
mod in_use;
mod revoke;
mod show;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use holdfast_common::env::clock;
use holdfast_common::security::tls::{CertIdentity, IdentityKind, read_chain};
use holdfast_common::text::units::Unit;
use holdfast_common::types::ids::ClusterId;
use holdfast_common::types::role::Role;
use rustls::pki_types::ServerName;

use self::authority::CertAuthority;
pub(crate) use self::files::paths;
use crate::exit::{CliError, CliResult};
use crate::output::{self, OutputFormat};

const CA_DAYS: i64 = 3_650;
const NODE_DAYS: i64 = 365;
const CLIENT_DAYS: i64 = 90;

/// Maximum validity in days (100 years).
const MAX_DAYS: i64 = 36_500;

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a CA: distribute ca.pem to all nodes and clients, and keep ca-key.pem private
    CreateCa(CaArgs),
    /// Issue a certificate for a server, or for a separate placement member, store or router
    CreateNode(NodeArgs),
    /// Issue a certificate for a client of the HTTP APIs
    CreateClient(ClientArgs),
    /// Revoke certificates permanently, on all processes of the cluster
    Revoke(revoke::RevokeArgs),
    /// Show the contents of a certificate
    Show {
        /// Certificate file (PEM)
        file: PathBuf,
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: OutputFormat,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CaArgs {
    /// ID of the existing cluster that will use this CA [default: random, for a new cluster]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    cluster_id: Option<u64>,
    /// Output directory for ca.pem and ca-key.pem
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    #[command(flatten)]
    validity: ValidityArgs,
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Role of the node
    #[arg(long, value_enum, default_value = "server")]
    role: NodeRole,
    /// Node name; must match the node's --name (a router takes its name from the certificate).
    /// Several comma-separated names get one certificate each
    #[arg(long, required = true, value_delimiter = ',')]
    name: Vec<String>,
    /// Host names and IP addresses that HTTP clients connect to, in addition to localhost and a
    /// server's name (comma-separated or repeatable)
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<String>,
    #[command(flatten)]
    signing: SigningArgs,
    #[command(flatten)]
    validity: ValidityArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// Client name, used to grant access with `holdfast token create --certificate NAME`
    #[arg(long)]
    name: String,
    /// Give full access without a grant; valid until the certificate expires or is revoked
    #[arg(long)]
    admin: bool,
    #[command(flatten)]
    signing: SigningArgs,
    #[command(flatten)]
    validity: ValidityArgs,
}

/// CA and output directories.
#[derive(Debug, Args)]
pub(crate) struct SigningArgs {
    /// Directory that contains ca.pem and ca-key.pem
    #[arg(long, value_name = "DIR", default_value = ".")]
    ca: PathBuf,
    /// Output directory for NAME.pem and NAME-key.pem
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
}

/// Validity period and overwrite option.
#[derive(Debug, Args)]
pub(crate) struct ValidityArgs {
    /// Validity in days [default: 3650 for a CA, 365 for a node, 90 for a client]
    #[arg(long, value_parser = parse_days)]
    days: Option<i64>,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
}

fn parse_days(text: &str) -> Result<i64, String> {
    match Unit::Days.parse(text) {
        Ok(days @ 1..=MAX_DAYS) => Ok(days),
        _ => Err(format!(
            "expected 1 to {MAX_DAYS} whole days, such as 90 or 90d"
        )),
    }
}

/// Rejects a host that no client could match against the certificate.
fn parse_host(text: &str) -> Result<String, &'static str> {
    ServerName::try_from(text.strip_prefix("*.").unwrap_or(text))
        .map(|_| text.to_owned())
        .map_err(|_| "expected a host name or IP address, without a scheme or port")
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum NodeRole {
    Server,
    Placement,
    Store,
    Router,
}

impl From<NodeRole> for IdentityKind {
    fn from(role: NodeRole) -> Self {
        Self::Node(match role {
            NodeRole::Server => return Self::Server,
            NodeRole::Placement => Role::Placement,
            NodeRole::Store => Role::Store,
            NodeRole::Router => Role::Router,
        })
    }
}

/// Runs a cert command.
pub(crate) async fn run(command: CertCommand) -> CliResult {
    match command {
        CertCommand::CreateCa(args) => create_ca(&args),
        CertCommand::CreateNode(args) => args.name.iter().try_for_each(|name| {
            let kind = args.role.into();
            let hosts = args.hosts.clone();
            create(kind, name, hosts, &args.signing, &args.validity)
        }),
        CertCommand::CreateClient(args) => {
            let kind = if args.admin {
                IdentityKind::Node(Role::Admin)
            } else {
                IdentityKind::Client
            };
            create(kind, &args.name, Vec::new(), &args.signing, &args.validity)
        }
        CertCommand::Revoke(args) => revoke::run(args).await,
        CertCommand::Show { file, output } => show::run(&file, output),
    }
}

fn create_ca(args: &CaArgs) -> CliResult {
    let cluster = ClusterId(args.cluster_id.unwrap_or_else(clock::random_id));
    let pair = CertAuthority::create(cluster, args.validity.days.unwrap_or(CA_DAYS))?;
    files::write(&args.out, "ca", &pair, args.validity.force)?;
    output::line(format_args!("created CA in {}", args.out.display()))
}

/// Creates the CA of a new local cluster (`holdfast up --tls`) in `dir`.
pub(crate) fn create_local_ca(dir: &Path) -> CliResult {
    let pair = CertAuthority::create(ClusterId(clock::random_id()), CA_DAYS)?;
    files::write(dir, "ca", &pair, false)
}

/// Issues or renews a certificate of a local cluster, next to its CA in `dir`.
///
/// # Errors
/// Fails if a certificate with another role has this name. Its holder would gain the new role.
pub(crate) fn issue_local(dir: &Path, role: Role, name: &str) -> CliResult {
    let (identity, pair) = sign(dir, IdentityKind::Node(role), name, Vec::new(), None)?;
    let (path, _) = paths(dir, name);
    if let Some(der) = read_chain(&path).unwrap_or_default().first()
        && let Ok(existing) = CertIdentity::from_certificate(der)
        && existing.kind != identity.kind
    {
        return Err(CliError::usage(format!(
            "the name {name} is reserved for {existing}: choose another name, or remove {}",
            path.display()
        )));
    }
    files::write(dir, name, &pair, true)
}

fn create(
    kind: IdentityKind,
    name: &str,
    hosts: Vec<String>,
    signing: &SigningArgs,
    validity: &ValidityArgs,
) -> CliResult {
    let (identity, pair) = sign(&signing.ca, kind, name, hosts, validity.days)?;
    files::write(&signing.out, name, &pair, validity.force)?;
    output::line(format_args!(
        "created certificate for {identity} in {}",
        signing.out.display()
    ))
}

/// Signs a certificate with the CA in `ca_dir`. That of a node is also valid for localhost.
fn sign(
    ca_dir: &Path,
    kind: IdentityKind,
    name: &str,
    mut hosts: Vec<String>,
    days: Option<i64>,
) -> CliResult<(CertIdentity, files::PemPair)> {
    // With --force, these names would overwrite the CA's files or another certificate's key.
    if matches!(name, "ca" | "crl") || name.ends_with("-key") {
        return Err(CliError::usage(format!(
            "the file {name}.pem is reserved for the CA or a private key: choose another name"
        )));
    }

    // A server's name is also one of its host names, if it is valid as one.
    if kind == IdentityKind::Server && !hosts.iter().any(|host| host == name) {
        hosts.extend(parse_host(name));
    }
    let mut default_days = CLIENT_DAYS;
    if kind.is_process() {
        default_days = NODE_DAYS;
        hosts.splice(..0, ["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    }

    let authority = CertAuthority::read(ca_dir)?;
    let identity = CertIdentity::new(authority.cluster, kind, name).map_err(CliError::usage)?;
    let pair = authority.sign(&identity, &hosts, days.unwrap_or(default_days))?;
    Ok((identity, pair))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::ExitKind;

    #[test]
    fn ca_file_names_are_reserved() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().to_owned();
        let out = dir.path().to_owned();
        let validity = ValidityArgs {
            days: None,
            force: true,
        };
        let ca_args = CaArgs {
            cluster_id: None,
            out: ca.clone(),
            validity,
        };
        create_ca(&ca_args).unwrap();
        let signing = SigningArgs { ca, out };
        let sign = |name| {
            create(
                IdentityKind::Client,
                name,
                Vec::new(),
                &signing,
                &ca_args.validity,
            )
        };
        for name in ["ca", "ca-key", "crl", "app-key"] {
            let result = sign(name).map_err(|error| error.kind());
            assert_eq!(result, Err(ExitKind::Usage), "{name}");
        }
        assert!(sign("app").is_ok());
    }
}
