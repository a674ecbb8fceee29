//! Locates the binaries under comparison.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

/// Returns the etcd binary: the explicit path, else the one on PATH.
pub(crate) fn etcd(explicit_path: Option<&Path>) -> anyhow::Result<PathBuf> {
    match explicit_path {
        Some(path) => require_file(path),
        None => find_on_path("etcd").context("etcd is not on PATH: install it or pass --etcd PATH"),
    }
}

/// Returns the Holdfast binary: the explicit path, else the one in this binary's directory.
pub(crate) fn holdfast(explicit_path: Option<&Path>) -> anyhow::Result<PathBuf> {
    match explicit_path {
        Some(path) => require_file(path),
        None => require_file(&env::current_exe()?.with_file_name("holdfast")).context(
            "holdfast not found: run `cargo build --profile dist -p holdfast-cli` or pass \
                      --holdfast PATH",
        ),
    }
}

/// Returns the first line that `program --version` prints.
pub(crate) fn version(program: &Path) -> anyhow::Result<String> {
    let output = String::from_utf8(Command::new(program).arg("--version").output()?.stdout)?;
    Ok(output.lines().next().unwrap_or_default().to_owned())
}

/// The Cargo profile that `program` was built with, inferred from Cargo's output directory.
pub(crate) fn profile(program: &Path) -> &str {
    let directory = program.parent().and_then(Path::file_name);
    match directory.and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some(name @ ("release" | "dist")) => name,
        _ => "unknown",
    }
}

fn require_file(path: &Path) -> anyhow::Result<PathBuf> {
    if !path.is_file() {
        bail!("binary not found: {}", path.display());
    }
    // Child processes run in a different working directory.
    Ok(std::path::absolute(path)?)
}

fn find_on_path(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?)
        .find_map(|directory| require_file(&directory.join(name)).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_is_inferred_from_the_output_directory() {
        assert_eq!(profile(Path::new("/src/target/dist/holdfast")), "dist");
        assert_eq!(profile(Path::new("target/release/holdfast")), "release");
        assert_eq!(profile(Path::new("target/debug/holdfast")), "dev");
        assert_eq!(profile(Path::new("/usr/bin/holdfast")), "unknown");
    }
}
