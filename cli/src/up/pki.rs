//! The certificates of a cluster that runs with `--tls`.
//!
//! `pki/` in the data directory holds a CA, an admin certificate and a certificate for each member,
//! with the file names of `holdfast cert`. The CA is created once. The others are issued again at
//! each start of the launcher, so a cluster never starts with expired ones.

use std::path::Path;

use holdfast_common::security::tls::{Tls, TlsFiles};
use holdfast_common::types::role::Role;

use super::plan::{MemberRole, MemberSpec, PKI_DIR};
use crate::auth::AuthArgs;
use crate::cert;
use crate::exit::{CliError, CliResult};

/// Name of the admin certificate.
const ADMIN: &str = "admin";

/// Issues all certificates of the cluster in `dir`, and returns the admin's credentials.
///
/// # Errors
/// Fails if the cluster already exists but has no CA. A new CA would have another cluster ID.
pub(super) fn issue_all(dir: &Path, members: &[MemberSpec], is_new: bool) -> CliResult<AuthArgs> {
    let pki = dir.join(PKI_DIR);
    let (ca, _) = cert::paths(&pki, "ca");
    if !ca.exists() {
        if !is_new {
            return Err(CliError::usage(format!(
                "the cluster exists, but {} does not: use a new data directory for --tls, or \
                 create the CA with `holdfast cert create-ca --cluster-id ID --out {}`",
                ca.display(),
                pki.display()
            )));
        }
        cert::create_local_ca(&pki)?;
    }

    for member in members {
        issue(dir, member)?;
    }
    cert::issue_local(&pki, Role::Admin, ADMIN)?;
    let (cert, key) = cert::paths(&pki, ADMIN);
    Ok(AuthArgs::from_certificate(ca, cert, key))
}

/// Issues the certificate of one member.
///
/// # Errors
/// Fails if its files could replace those of another certificate.
pub(super) fn issue(dir: &Path, member: &MemberSpec) -> CliResult {
    let name = &member.name;

    // The private key of member `x` is in `x-key.pem`, which would also be the certificate file of
    // a member `x-key`.
    if name.ends_with("-key") {
        return Err(CliError::usage(format!(
            "the name {name} is reserved for certificate files: choose another name"
        )));
    }
    let role = match member.role {
        MemberRole::Placement => Role::Placement,
        MemberRole::Store => Role::Store,
        MemberRole::Router => Role::Router,
    };
    cert::issue_local(&dir.join(PKI_DIR), role, name)
}

/// Loads the certificate for the launcher's control API, which starts and stops members. That API
/// is part of the admin API, so it uses the certificate of the first placement member.
pub(super) fn control_tls(dir: &Path) -> CliResult<Tls> {
    let pki = dir.join(PKI_DIR);
    let (ca, _) = cert::paths(&pki, "ca");
    let (cert, key) = cert::paths(&pki, "placement-1");
    Tls::load(TlsFiles { ca, cert, key }).map_err(CliError::usage)
}
