//! `holdfast cert revoke`: adds certificates to the CA's certificate revocation list (CRL), and
//! sends the list to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use holdfast_client::admin::auth::Revocation;
use holdfast_common::security::tls::{self, parse_serial};
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_certificate;

use super::authority::{self, CertAuthority};
use super::{files, in_use};
use crate::auth::AuthArgs;
use crate::exit::{CliError, CliResult};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// Certificates to revoke (PEM)
    #[arg(value_name = "FILE", required_unless_present_any = ["serials", "crl"])]
    files: Vec<PathBuf>,
    /// Serial number to revoke, as printed by `holdfast cert show` (repeatable)
    #[arg(long = "serial", value_name = "HEX", value_parser = parse_serial)]
    serials: Vec<BigUint>,
    /// Directory that contains ca.pem and ca-key.pem; crl.pem is created or updated there
    #[arg(long, value_name = "DIR", default_value = ".")]
    ca: PathBuf,
    /// Send this revocation list (PEM or DER) of any CA to the cluster instead
    #[arg(long, value_name = "FILE", requires = "placement")]
    #[arg(conflicts_with_all = ["files", "serials"])]
    crl: Option<PathBuf>,
    /// Admin API of the cluster. Credentials come from HOLDFAST_CA, and from HOLDFAST_TOKEN or
    /// HOLDFAST_CERT and HOLDFAST_CERT_KEY
    #[arg(long, value_name = "URL", env = "HOLDFAST_PLACEMENT")]
    placement: Option<String>,
    /// Do not ask before revoking the certificate of a running process
    #[arg(long)]
    yes: bool,
}

/// Maximum size of a cluster's serial numbers after `--crl`, in bytes. The cluster has 8 MiB for
/// revocations, users and tokens together. A revocation can never be removed, so a long list could
/// otherwise prevent new users permanently.
const MAX_LISTED_BYTES: usize = 7 << 20;

/// Time for which a request is repeated while the cluster has no placement leader.
const RETRY_TIME: Duration = Duration::from_secs(30);

/// Serial numbers by the name of their issuer.
pub(super) type Serials = BTreeMap<String, BTreeSet<BigUint>>;

/// Revokes certificates in the CA's list and in the cluster.
pub(super) async fn run(args: RevokeArgs) -> CliResult {
    // Build the client before the list changes. It reads `crl.pem` now, and would otherwise reject
    // a server whose certificate is being revoked.
    let auth = AuthArgs::from_environment().with_tls_from_environment();
    let admin = args
        .placement
        .as_ref()
        .map(|url| auth.admin_client(url))
        .transpose()?;

    // Compute the new list in memory, and ask for confirmation before writing it. Servers on this
    // host may read that file, so the write itself can revoke a certificate.
    let path = args.crl.clone().unwrap_or(args.ca.join(tls::CRL_FILE));
    let mut new = read_list(&path)?;
    let mut added = None;
    if args.crl.is_none() {
        let authority = CertAuthority::read(&args.ca)?;
        let serials = requested_serials(&args, &authority)?;
        let listed = new.entry(authority.subject.clone()).or_default();
        listed.extend(serials.iter().cloned());
        added = Some((authority, serials));
    } else if new.is_empty() {
        return Err(CliError::usage(format!(
            "{} does not exist",
            path.display()
        )));
    }
    if let Some(admin) = &admin {
        let known: Vec<Revocation> = admin.list("/v1/revocations").await?;
        remove_known(&known, &mut new);
        if args.crl.is_some() {
            check_room(&known, &new)?;
        }
        if !args.yes {
            in_use::confirm(admin, &new).await?;
        }
    }

    if let Some((authority, serials)) = added {
        update_list(&args.ca, &authority, serials)?;
    }
    let file = path.display();
    let Some(admin) = admin else {
        return output::line(format_args!(
            "updated {file}, but no cluster knows of it yet: repeat with --placement"
        ));
    };

    // A long list takes many requests, and each is safe to repeat.
    let admin = admin.with_retries(RETRY_TIME);
    for (issuer, serials) in new {
        let list = Revocation {
            issuer,
            serials: serials.iter().map(|it| it.to_str_radix(16)).collect(),
            clients_only: false,
        };
        admin.revoke_certificates(&list).await?;
    }
    output::line(format_args!(
        "the cluster now rejects all certificates in {file}"
    ))
}

/// Returns the entries of a CRL file. A missing file has no issuer.
fn read_list(path: &Path) -> CliResult<Serials> {
    let mut all = Serials::new();
    let read = tls::read_crls(path, |crl| {
        let serials = crl
            .iter_revoked_certificates()
            .map(|it| it.serial().clone());
        let listed = all.entry(crl.issuer().to_string()).or_default();
        listed.extend(serials);
    });
    read.map_err(CliError::usage)?;
    Ok(all)
}

/// Removes the certificates that the cluster has already revoked. Most of a long list is old.
fn remove_known(known: &[Revocation], serials: &mut Serials) {
    // A `clients_only` revocation does not apply to nodes and admins, so those serial numbers must
    // still be sent.
    for list in known.iter().filter(|list| !list.clients_only) {
        if let Some(new) = serials.get_mut(&list.issuer) {
            for serial in list.serials.iter().flat_map(|it| parse_serial(it)) {
                new.remove(&serial);
            }
        }
    }
}

/// Fails if the `new` certificates would leave the cluster too little room for users and tokens.
fn check_room(known: &[Revocation], new: &Serials) -> CliResult {
    // Each serial number is stored with one byte for its length.
    let known = known.iter().flat_map(|list| &list.serials);
    let known: usize = known.map(|hex| hex.len().div_ceil(2) + 1).sum();
    let new = new.values().flatten();
    let new: usize = new.map(|it| it.bits().div_ceil(8) as usize + 1).sum();
    if new > 0 && known + new > MAX_LISTED_BYTES {
        return Err(CliError::usage(
            "the list would leave the cluster no room for users and tokens, so nothing was \
             revoked: send a list without the expired certificates",
        ));
    }
    Ok(())
}

/// Returns the serial numbers of the certificates that the arguments name.
fn requested_serials(args: &RevokeArgs, authority: &CertAuthority) -> CliResult<Vec<BigUint>> {
    let of_files = args.files.iter().map(|file| serial_of(file, authority));
    of_files
        .chain(args.serials.iter().cloned().map(Ok))
        .collect()
}

/// Rewrites the CRL in the directory `ca` with its current entries and `serials`.
fn update_list(ca: &Path, authority: &CertAuthority, serials: Vec<BigUint>) -> CliResult {
    // Concurrent commands must not lose each other's entries.
    let directory = File::open(ca)?;
    directory.lock()?;

    let path = ca.join(tls::CRL_FILE);
    let mut revoked = BTreeMap::new();
    let mut has_other_issuer = false;
    tls::read_crls(&path, |crl| {
        has_other_issuer |= crl.issuer().to_string() != authority.subject;
        for entry in crl.iter_revoked_certificates() {
            revoked.insert(entry.serial().clone(), entry.revocation_date.to_datetime());
        }
    })
    .map_err(CliError::usage)?;
    if has_other_issuer {
        return Err(CliError::usage(format!(
            "{} contains the list of another CA: move that list to a separate file",
            path.display()
        )));
    }

    let now = authority::now();
    for serial in serials {
        revoked.entry(serial).or_insert(now);
    }
    files::write_atomic(&path, &authority.sign_crl(&revoked)?, 0o644)?;
    Ok(())
}

/// Returns the serial number of the first certificate in `file`. Fails if listing it in this CA's
/// CRL would have no effect.
fn serial_of(file: &Path, authority: &CertAuthority) -> CliResult<BigUint> {
    let invalid = |reason| CliError::file(file, reason);
    let chain = tls::read_chain(file).map_err(CliError::usage)?;
    let parsed = chain
        .first()
        .and_then(|der| parse_x509_certificate(der).ok());
    let (_, certificate) = parsed.ok_or_else(|| invalid("no certificate found"))?;
    if certificate.is_ca() {
        return Err(invalid(
            "a CA cannot be revoked: remove it from every ca.pem",
        ));
    }
    if certificate.issuer().to_string() != authority.subject {
        return Err(invalid(
            "issued by another CA: pass that CA's directory to --ca",
        ));
    }
    Ok(certificate.serial.clone())
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ClusterId;

    use super::*;

    fn revoke_in(ca: &Path, files: Vec<PathBuf>, serials: Vec<BigUint>) -> CliResult {
        let args = RevokeArgs {
            files,
            serials,
            ca: ca.to_owned(),
            crl: None,
            placement: None,
            yes: false,
        };
        let authority = CertAuthority::read(ca)?;
        update_list(ca, &authority, requested_serials(&args, &authority)?)
    }

    #[test]
    fn list_must_leave_room_for_users() {
        let serial = |number: u32| (BigUint::from(1_u8) << 158) + number;
        let known = [Revocation {
            issuer: "old".to_owned(),
            serials: vec!["ab".repeat(20); 340_000],
            clients_only: true,
        }];
        let list = |count| Serials::from([("new".to_owned(), (0..count).map(serial).collect())]);
        assert!(check_room(&known, &list(1_000)).is_ok());
        assert!(check_room(&known, &list(10_000)).is_err());
    }

    #[test]
    fn revocations_accumulate_and_a_ca_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let pair = CertAuthority::create(ClusterId(7), 1).unwrap();
        files::write(dir.path(), "ca", &pair, false).unwrap();
        let revoke =
            |serial, files| revoke_in(dir.path(), files, vec![parse_serial(serial).unwrap()]);
        for serial in ["ff01", "07", "00:FF:01"] {
            revoke(serial, Vec::new()).unwrap();
        }
        assert!(revoke("08", vec![dir.path().join("ca.pem")]).is_err());
        let mut listed = Vec::new();
        tls::read_crls(&dir.path().join(tls::CRL_FILE), |crl| {
            let entries = crl.iter_revoked_certificates();
            listed.extend(entries.map(|entry| format!("{:x}", entry.serial())));
        })
        .unwrap();
        assert_eq!(listed, ["7", "ff01"]);

        // Another CA's certificate needs that CA's directory, without this CA's list.
        let other = dir.path().join("other");
        let pair = CertAuthority::create(ClusterId(8), 1).unwrap();
        files::write(&other, "ca", &pair, false).unwrap();
        let identity = "holdfast://8/store/s".parse().unwrap();
        let pair = CertAuthority::read(&other)
            .unwrap()
            .sign(&identity, &[], 1)
            .unwrap();
        files::write(&other, "s", &pair, false).unwrap();
        let revoke_with = |ca: &Path| revoke_in(ca, vec![other.join("s.pem")], Vec::new());
        assert!(format!("{:?}", revoke_with(dir.path())).contains("to --ca"));

        let list = other.join(tls::CRL_FILE);
        std::fs::copy(dir.path().join(tls::CRL_FILE), &list).unwrap();
        assert!(format!("{:?}", revoke_with(&other)).contains("move that list"));
        std::fs::rename(list, other.join("old.pem")).unwrap();
        revoke_with(&other).unwrap();
    }
}
