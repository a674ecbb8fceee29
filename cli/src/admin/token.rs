//! `holdfast token`: manages access tokens and client certificate grants.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use holdfast_client::admin::auth::{self, CreateTokenRequest, Credential, Limits};
use holdfast_client::admin::key;
use holdfast_common::text::units::Unit;
use serde_json::{Map, Value, json};
use x509_parser::time::ASN1Time;

use super::print::{self, cells, optional};
use crate::args::AdminArgs;
use crate::exit::CliResult;
use crate::output;

const HEADER: [&str; 8] = [
    "ID", "NAME", "KIND", "ROLE", "PREFIXES", "EXPIRES", "LIMITS", "USER",
];

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it once; with --role, the first token enables authentication
    Create(CreateArgs),
    /// List tokens and certificate grants
    #[command(alias = "list")]
    Ls(AdminArgs),
    /// Revoke a token or certificate grant; takes effect cluster-wide within seconds
    Revoke {
        /// Credential ID, as shown by `holdfast token ls`
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Enable or disable authentication
    Require {
        /// `on` to require credentials for all requests, `off` for anonymous access on loopback
        #[arg(value_enum)]
        required: Switch,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the credential, shown in listings and the audit log
    #[arg(long)]
    name: String,
    /// Create the token for this existing user; never enables authentication
    #[arg(long, conflicts_with_all = ["role", "prefixes", "certificate"])]
    user: Option<String>,
    /// Access level of a new user for this token
    #[arg(long, value_enum, required_unless_present = "user")]
    role: Option<TokenRole>,
    /// Restrict access to keys with this prefix (repeatable)
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// Lifetime, such as 90s, 30m, 12h or 7d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_secs)]
    expires_in: Option<u64>,
    /// Grant the role to the client certificate with this name instead of creating a token
    #[arg(long, value_name = "NAME")]
    certificate: Option<String>,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LimitArgs {
    /// Request rate limit per router; 0 means unlimited
    #[arg(long, value_name = "N")]
    requests_per_second: Option<u32>,
    /// Rate limit on body bytes per router; 0 means unlimited
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| Unit::Bytes.parse::<u64>(text))]
    bytes_per_second: Option<u64>,
    /// Maximum concurrent requests per router; 0 means unlimited
    #[arg(long, value_name = "N")]
    concurrent_requests: Option<u32>,
}

impl LimitArgs {
    /// Returns the limits that the flags name, as the admin API takes them.
    pub(super) fn to_change(&self) -> Map<String, Value> {
        let limits = [
            (
                "requests_per_second",
                self.requests_per_second.map(u64::from),
            ),
            ("bytes_per_second", self.bytes_per_second),
            (
                "concurrent_requests",
                self.concurrent_requests.map(u64::from),
            ),
        ];
        let named = |(name, limit): (&str, Option<u64>)| Some((name.to_owned(), json!(limit?)));
        limits.into_iter().filter_map(named).collect()
    }
}

impl From<LimitArgs> for Limits {
    fn from(args: LimitArgs) -> Self {
        Self {
            requests_per_second: args.requests_per_second.unwrap_or(0),
            bytes_per_second: args.bytes_per_second.unwrap_or(0),
            concurrent_requests: args.concurrent_requests.unwrap_or(0),
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum TokenRole {
    Admin,
    ReadWrite,
    ReadOnly,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

/// Runs a token command.
pub(crate) async fn run(command: TokenCommand) -> CliResult {
    match command {
        TokenCommand::Create(args) => create(args).await,
        TokenCommand::Ls(admin) => {
            print::table(&admin, &admin.api()?.tokens().await?, &HEADER, row)
        }
        TokenCommand::Revoke { id, admin } => {
            admin.api()?.revoke_token(id).await?;
            print::line(&admin, &json!({"revoked": id}), format!("revoked {id}"))
        }
        TokenCommand::Require { required, admin } => {
            let response = admin.api()?.require_auth(required == Switch::On).await?;
            let text = if response.required {
                "authentication enabled"
            } else {
                "authentication disabled: loopback clients (without --auth) and certificates from \
                 --client-ca have all rights"
            };
            print::line(&admin, &response, text)
        }
    }
}

/// Printed when the first credential is created. Routers also reject in-flight requests as soon as
/// they receive the new rules.
const AUTH_ENABLED_NOTICE: &str = "authentication is enabled: all requests need a credential, \
    including those from running clients, and each client certificate needs a user; to disable it, \
    run `holdfast token require off` with this credential";

async fn create(args: CreateArgs) -> CliResult {
    let (mut prefixes, mut prefixes_base64) = (Vec::new(), Vec::new());
    for prefix in &args.prefixes {
        match key::encode(prefix.as_encoded_bytes()) {
            (_, Some(base64)) => prefixes_base64.push(base64),
            (text, None) => prefixes.push(text),
        }
    }
    let request = CreateTokenRequest {
        name: args.name,
        user: args.user,
        role: args.role.map(|role| match role {
            TokenRole::Admin => auth::TokenRole::Admin,
            TokenRole::ReadWrite => auth::TokenRole::ReadWrite,
            TokenRole::ReadOnly => auth::TokenRole::ReadOnly,
        }),
        prefixes,
        prefixes_base64,
        ttl_seconds: args.expires_in,
        certificate: args.certificate,
        limits: args.limits.into(),
    };

    // Count the credentials first: once there is one, this client may no longer be authorized.
    let api = args.admin.api()?;
    let before = api.auth().await?;
    let is_first = before.credentials == 0 && !before.required && request.user.is_none();
    let created = api.create_token(&request).await?;
    if is_first {
        output::note(format!("holdfast: {AUTH_ENABLED_NOTICE}"));
    }

    let certificate = optional(created.credential.certificate.as_ref());
    print::report(&args.admin, &created, |created| match &created.token {
        // Print only the token on stdout, so that `TOKEN=$(holdfast token create …)` works.
        Some(token) => {
            output::note("holdfast: this token is shown only once; keep it secret");
            output::line(token)
        }
        None => output::line(format!("granted to certificate {certificate}")),
    })
}

/// Lists the limits that are not 0.
pub(super) fn format_limits(limits: Limits) -> String {
    let limits = json!(limits);
    let limits = print::fields(&limits)
        .into_iter()
        .filter(|(_, value)| **value != 0)
        .map(|(name, value)| format!("{name}={value}"));
    Vec::from_iter(limits).join(" ")
}

fn row(token: &Credential) -> Vec<String> {
    let prefixes = token.prefixes.as_ref().or(token.prefixes_base64.as_ref());
    cells![
        token.id,
        token.name,
        token.kind,
        token.role,
        optional(prefixes.map(|prefixes| prefixes.join(" "))),
        token.expires_ms.map_or("never".to_owned(), format_time),
        format_limits(token.limits),
        token.user
    ]
}

/// Formats a timestamp given in milliseconds since the Unix epoch.
fn format_time(ms: u64) -> String {
    let seconds = ms / 1_000;
    let time = i64::try_from(seconds).map(ASN1Time::from_timestamp);
    match time {
        Ok(Ok(time)) => time.to_string(),
        _ => seconds.to_string(),
    }
}

/// Parses a duration with a unit suffix into seconds.
fn parse_duration_secs(text: &str) -> Result<u64, String> {
    match Unit::Seconds.parse(text) {
        Ok(seconds @ 1..) if text.ends_with(char::is_alphabetic) => Ok(seconds),
        _ => Err("expected a number followed by s, m, h or d, such as 12h".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_formatted_as_a_date() {
        let token = json!({
            "id": 1, "name": "a", "role": "admin", "kind": "token", "created_ms": 0, "limits": {},
            "user": "a", "expires_ms": 1_800_000_000_000_u64,
        });
        let mut token: Credential = serde_json::from_value(token).unwrap();
        assert_eq!(row(&token)[5], "Jan 15 08:00:00 2027 +00:00");
        token.expires_ms = None;
        assert_eq!(row(&token)[5], "never");
        assert_eq!(format_time(u64::MAX), (u64::MAX / 1_000).to_string());
    }

    #[test]
    fn durations_require_a_unit() {
        assert_eq!(parse_duration_secs("90s"), Ok(90));
        assert_eq!(parse_duration_secs("7d"), Ok(604_800));
        for invalid in [
            "",
            "7",
            "d",
            "0s",
            "-1h",
            "1x",
            "99999999999999999999d",
            "7é",
        ] {
            assert!(parse_duration_secs(invalid).is_err(), "{invalid}");
        }
    }
}
