//! `holdfast cert revoke`: adds certificates to the CA's certificate revocation list (CRL), and
//! sends the list to the cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_client::admin::auth::Revocation;
use holdfast_common::security::tls::{self, parse_serial};
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_certificate;

use super::authority::{self, CertAuthority};
use super::files;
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
}

/// Revokes certificates in the CA's list and in the cluster.
pub(super) async fn run(args: RevokeArgs) -> CliResult {
    // Connect first, because the client would reject a server whose certificate is in the new list.
    let auth = AuthArgs::from_environment().with_tls_from_environment();
    let admin = args
        .placement
        .as_ref()
        .map(|url| auth.admin_client(url))
        .transpose()?;
    let path = match args.crl.clone() {
        Some(path) => path,
        None => update_list(args)?,
    };
    let file = path.display();
    let Some(admin) = admin else {
        return output::line(format_args!(
            "updated {file}, but no cluster knows of it yet: repeat with --placement"
        ));
    };

    let mut lists = Vec::new();
    let read = tls::read_crls(&path, |crl| {
        let entries = crl.iter_revoked_certificates();
        lists.push(Revocation {
            issuer: crl.issuer().to_string(),
            serials: entries.map(|it| it.serial().to_str_radix(16)).collect(),
            clients_only: false,
        });
    });
    read.map_err(CliError::usage)?;
    if lists.is_empty() {
        return Err(CliError::usage(format!("{file} does not exist")));
    }
    for list in &lists {
        admin.revoke_certificates(list).await?;
    }
    output::line(format_args!(
        "the cluster now rejects all certificates in {file}"
    ))
}

/// Rewrites the CRL with its current entries and the given certificates. Returns its path.
fn update_list(args: RevokeArgs) -> CliResult<PathBuf> {
    let authority = CertAuthority::read(&args.ca)?;
    let mut serials = args.serials;
    for file in &args.files {
        serials.push(serial_of(file, &authority)?);
    }

    // Concurrent commands must not lose each other's entries.
    let directory = File::open(&args.ca)?;
    directory.lock()?;

    let path = args.ca.join(tls::CRL_FILE);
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
    Ok(path)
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

    #[test]
    fn revocations_accumulate_and_a_ca_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let pair = CertAuthority::create(ClusterId(7), 1).unwrap();
        files::write(dir.path(), "ca", &pair, false).unwrap();
        let revoke = |serial, files| {
            update_list(RevokeArgs {
                crl: None,
                placement: None,
                files,
                serials: vec![parse_serial(serial).unwrap()],
                ca: dir.path().to_owned(),
            })
        };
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
        let revoke_with = |ca: &Path| {
            update_list(RevokeArgs {
                crl: None,
                placement: None,
                files: vec![other.join("s.pem")],
                serials: Vec::new(),
                ca: ca.to_owned(),
            })
        };
        assert!(format!("{:?}", revoke_with(dir.path())).contains("to --ca"));

        let list = other.join(tls::CRL_FILE);
        std::fs::copy(dir.path().join(tls::CRL_FILE), &list).unwrap();
        assert!(format!("{:?}", revoke_with(&other)).contains("move that list"));
        std::fs::rename(list, other.join("old.pem")).unwrap();
        revoke_with(&other).unwrap();
    }
}
