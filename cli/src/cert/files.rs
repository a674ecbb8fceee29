//! Certificate files: `NAME.pem`, and `NAME-key.pem`, which only its owner can read.

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::exit::{CliError, CliResult, ExitKind};

/// A PEM-encoded certificate and private key.
pub(super) struct PemPair {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// Returns the certificate and key paths for `name`.
pub(crate) fn paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (
        dir.join(format!("{name}.pem")),
        dir.join(format!("{name}-key.pem")),
    )
}

/// Writes the certificate and the key. Unless `overwrite` is set, fails without changes if either
/// file exists.
///
/// Each file is replaced atomically, the certificate first. A process that reloads between the two
/// writes sees that the certificate does not match the old key, keeps its current pair and retries
/// later.
pub(super) fn write(dir: &Path, name: &str, pair: &PemPair, overwrite: bool) -> CliResult {
    fs::create_dir_all(dir)?;
    let (certificate, key) = paths(dir, name);
    if let Some(existing) = [&certificate, &key]
        .into_iter()
        .find(|path| !overwrite && path.exists())
    {
        let message = format!(
            "{} already exists: use --force to overwrite it",
            existing.display()
        );
        return Err(CliError::new(ExitKind::PreconditionFailed, message));
    }
    write_atomic(&certificate, &pair.certificate, 0o644)?;
    write_atomic(&key, &pair.key, 0o600)
}

/// Replaces a file atomically.
pub(super) fn write_atomic(path: &Path, text: &str, mode: u32) -> CliResult {
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(mode))
        .tempfile_in(path.parent().unwrap_or(path))?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path).map_err(std::io::Error::from)?;
    Ok(())
}
