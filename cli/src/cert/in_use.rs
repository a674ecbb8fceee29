//! Finds the running processes whose certificates a revocation would invalidate.
//!
//! The cluster does not record which certificate a process has, and a rotation changes it without a
//! restart. The CLI therefore looks at the certificate that each process presents.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, stdin};
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::RouterState;
use holdfast_client::admin::store::StoreState;
use reqwest::tls::TlsInfo;
use x509_parser::parse_x509_certificate;

use super::revoke::Serials;
use crate::exit::{CliError, CliResult};
use crate::output;

/// Time limit for one process, and the number of processes that are asked at once.
const TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENCY: usize = 32;

/// Asks for confirmation if a running process presents one of the certificates.
///
/// # Errors
/// The user declines, or cannot be asked because standard input is not a terminal.
pub(super) async fn confirm(admin: &AdminClient, revoked: &Serials) -> CliResult {
    let affected = affected_processes(admin, revoked).await?;
    if affected.is_empty() {
        return Ok(());
    }

    let problem = format!(
        "this permanently revokes the certificate of {}, which is running and would lose its \
         connections to the cluster",
        Vec::from_iter(affected).join(", ")
    );
    let mut answer = String::new();
    if stdin().is_terminal() {
        output::note(format_args!("{problem}. Continue? [y/N]"));
        stdin().read_line(&mut answer)?;
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::usage(format!(
            "{problem}: install a new certificate first, or pass --yes"
        ))),
    }
}

/// Returns the names of the running processes that present one of the certificates.
async fn affected_processes(admin: &AdminClient, revoked: &Serials) -> CliResult<BTreeSet<String>> {
    let (cluster, stores) = (admin.cluster().await?, admin.stores().await?);
    let members = cluster.members.into_iter().filter(|it| it.reachable);
    let routers = cluster.routers.into_iter();
    let routers = routers.filter(|it| it.state != RouterState::Down);
    let stores = stores.into_iter();
    let stores = stores.filter(|it| !matches!(it.state, StoreState::Down | StoreState::Removed));
    let names: BTreeMap<_, _> = members
        .map(|it| (it.http, it.name))
        .chain(routers.map(|it| (it.address, it.name)))
        .chain(stores.map(|it| (it.http, it.name)))
        .collect();

    // This client does not verify certificates. That is safe, because it sends no credential, and
    // only uses the certificate to decide whether to ask the user for confirmation.
    let client = reqwest::Client::builder()
        .no_proxy()
        .danger_accept_invalid_certs(true)
        .tls_info(true)
        .timeout(TIMEOUT)
        .build()
        .map_err(CliError::usage)?;
    let checks = names.into_iter().map(async |(address, name)| {
        let is_revoked = presents_one_of(&client, &address, revoked).await;
        if is_revoked.is_none() {
            output::note(format_args!(
                "cannot check the certificate of {name} at {address}"
            ));
        }
        is_revoked?.then_some(name)
    });
    let checked = stream::iter(checks).buffer_unordered(CONCURRENCY);
    Ok(checked.filter_map(std::future::ready).collect().await)
}

/// Returns `None` if the process at `address` does not respond.
async fn presents_one_of(
    client: &reqwest::Client,
    address: &str,
    revoked: &Serials,
) -> Option<bool> {
    let host = address.rsplit("://").next()?;
    let request = client.get(format!("https://{host}/health"));
    let response = request.send().await.ok()?;
    let der = response.extensions().get::<TlsInfo>()?.peer_certificate()?;
    let (_, certificate) = parse_x509_certificate(der).ok()?;
    let serials = revoked.get(&certificate.issuer().to_string());
    Some(serials.is_some_and(|it| it.contains(&certificate.serial)))
}
