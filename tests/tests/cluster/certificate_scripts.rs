//! Runs the certificate scripts in `deploy/` with the real binary and a stub `kubectl`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Output};

use anyhow::{Result, ensure};

/// Prints its arguments to stderr, and reports the secret in `$SECRET` as existing.
const KUBECTL: &str = r#"#!/bin/sh
echo "$@" >&2
case "$*" in get*secret*) echo "$SECRET" ;; esac
"#;

#[test]
fn scripts_renew_a_deleted_certificate_and_keep_the_ca() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    symlink(
        env!("CARGO_BIN_EXE_holdfast-under-test"),
        dir.join("holdfast"),
    )?;
    fs::write(dir.join("kubectl"), KUBECTL)?;
    fs::set_permissions(dir.join("kubectl"), Permissions::from_mode(0o755))?;
    let run = |line: &str, secret: &str| -> Result<Output> {
        let (script, args) = line.split_once(' ').expect("the script has arguments");
        Ok(Command::new("bash")
            .arg(format!("{}/../deploy/{script}", env!("CARGO_MANIFEST_DIR")))
            .args(args.split(' '))
            .current_dir(dir)
            .env(
                "PATH",
                format!("{}:{}", dir.display(), std::env::var("PATH")?),
            )
            .env("SECRET", secret)
            .output()?)
    };
    // The first runs find no secret in Kubernetes, and create the CA and all certificates.
    let kubernetes = "helm/make-secrets pki";
    let compose = "image/make-certificates pki nodes operators s1";
    ensure!(run(kubernetes, "")?.status.success() && run(compose, "")?.status.success());
    let ca = fs::read(dir.join("pki/ca.pem"))?;
    // From now on the secret exists. A rerun must replace each deleted file, with the same CA.
    let secret = "secret/holdfast-tls";
    for (line, file) in [
        (kubernetes, "pki/holdfast-0.pem"),
        (kubernetes, "pki/backup-key.pem"),
        (kubernetes, "pki/operator.pem"),
        (compose, "nodes/s1/s1.pem"),
        (compose, "nodes/public/holdfast-metrics.pem"),
        (compose, "operators/operator.pem"),
    ] {
        fs::remove_file(dir.join(file))?;
        let output = run(line, secret)?;
        ensure!(
            output.status.success() && dir.join(file).exists(),
            "{file}: {output:?}"
        );
    }
    ensure!(fs::read(dir.join("pki/ca.pem"))? == ca);
    // Both scripts distribute a revocation list, once there is one.
    fs::write(dir.join("pki/crl.pem"), "revocations")?;
    ensure!(String::from_utf8(run(kubernetes, secret)?.stderr)?.contains("=pki/crl.pem"));
    ensure!(run(compose, "")?.status.success() && dir.join("nodes/s1/crl.pem").exists());
    // The secret exists but this directory has no CA. The running cluster could not use the
    // certificates of a new CA, so the script must refuse.
    let wrong_directory = run("helm/make-secrets other", secret)?;
    ensure!(
        wrong_directory.status.code() == Some(2),
        "{wrong_directory:?}"
    );
    Ok(())
}
