//! Tests each kind of file in a data directory: damage to it either has no effect or leads to
//! quarantine, and no other data is lost.
//!
//! A store or a placement member *quarantines* a corrupt directory: it writes a `QUARANTINE` file
//! and serves none of that data. It is rebuilt from the other servers, if there are any.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use holdfast_tests::ClusterOptions;
use holdfast_tests::disk_snapshot::was_quarantined;

use self::Damage::{BadSector, Delete, Directory, Empty, Flip, Garbage, Halve, TableLength, Zeros};
use crate::corruption::{MINUTE, files};
use crate::disk_rollback::wait_until_healthy;
use crate::servers::Hosts;
use crate::start_cluster;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Delete,
    /// An empty directory takes the entry's place.
    Directory,
    /// An empty file takes the entry's place.
    Empty,
    Halve,
    Zeros,
    Garbage,
    /// Every read fails with `EIO`.
    BadSector,
    /// Flips the lowest bit of the byte that follows this text.
    Flip(&'static str),
    /// Flips the highest bit of the number of sections in an SST or a blob file.
    TableLength,
}

/// Damage that must lead to quarantine. `*` stands for the newest file of a directory.
const FATAL: [(&str, Damage); 27] = [
    ("placement/IDENTITY", Delete),
    ("placement/IDENTITY", Halve),
    ("placement/IDENTITY", Flip("\"format\": ")),
    ("placement/IDENTITY", BadSector),
    ("placement/QUARANTINE", Directory),
    ("placement/raft", Delete),
    ("placement/raft/FORMAT", Garbage),
    ("placement/raft/0.jnl", Directory),
    ("placement/raft/keyspaces/1/current", Zeros),
    ("placement/state", Empty),
    ("placement/state/SNAPSHOT", Garbage),
    ("placement/state/SNAPSHOT", BadSector),
    ("store/IDENTITY", BadSector),
    ("store/IDENTITY", Directory),
    ("store/IDENTITY", Flip("\"format\": 1")),
    ("store/raft/FORMAT", Flip("raft log ")),
    ("store/raft/FORMAT", Delete),
    ("store/raft/version", Flip("FJL")),
    ("store/raft/acknowledged", Directory),
    ("store/raft/keyspaces/1/current", BadSector),
    ("store/data/acknowledged", BadSector),
    ("store/data/version", Flip("FJL")),
    ("store/data/keyspaces/2/tables/*", Empty),
    ("store/data/keyspaces/2/tables/*", TableLength),
    ("store/data/keyspaces/2/blobs/*", Directory),
    ("store/data/keyspaces/2/blobs/*", TableLength),
    ("store/data", Delete),
];

/// Damage to entries that hold no data.
const HARMLESS: [(&str, Damage); 9] = [
    ("placement/LOCK", Directory),
    ("placement/staging", Empty),
    ("placement/raft/lock", Directory),
    ("store/LOCK", Directory),
    ("store/DOUBT", Garbage),
    ("store/snapshots", Empty),
    ("store/raft/lock", Delete),
    ("store/raft/acknowledged", Garbage),
    ("store/data/acknowledged", Delete),
];

impl Damage {
    /// Moves the entry at `path`, if there is one, to `original`, and leaves a damaged one.
    fn apply(self, path: &Path, original: &Path) -> Result<()> {
        let mut bytes = fs::read(path).unwrap_or_default();
        if path.exists() {
            fs::rename(path, original)?;
        }
        let end_of = |text: &str| {
            let start = bytes
                .windows(text.len())
                .rposition(|it| it == text.as_bytes());
            anyhow::Ok(start.with_context(|| format!("no {text}"))? + text.len())
        };
        match self {
            Delete => return Ok(()),
            Directory => return Ok(fs::create_dir(path)?),
            // Address 0 is not mapped, so a read at the start of this file fails with `EIO`.
            BadSector => return Ok(std::os::unix::fs::symlink("/proc/self/mem", path)?),
            Empty => bytes.clear(),
            Halve => bytes.truncate(bytes.len() / 2),
            Zeros => bytes.fill(0),
            Garbage => bytes = vec![0xa5; 100],
            Flip(text) => {
                let offset = end_of(text)?;
                bytes[offset] ^= 1;
            }
            TableLength => {
                // The number follows this magic text, as a little-endian `u32`.
                let offset = end_of("TOC!")? + 3;
                bytes[offset] ^= 0x80;
            }
        }
        Ok(fs::write(path, bytes)?)
    }
}

fn resolve(dir: &Path, pattern: &str) -> Result<PathBuf> {
    let Some(parent) = pattern.strip_suffix("/*") else {
        return Ok(dir.join(pattern));
    };
    let files = files(&dir.join(parent))?.into_iter();

    // The names are numbers, sorted as text, so the last of the longest is the highest.
    let newest = files.max_by_key(|path| path.as_os_str().len());
    newest.with_context(|| format!("{parent} is empty"))
}

fn remove(path: &Path) {
    let _ = fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_harmless_or_leads_to_quarantine() -> Result<()> {
    let hosts = Hosts::new().await?;
    let (dir, client) = (hosts.dir(1), hosts.client(1));
    let server = hosts.start(1, "a", &[]).await?;
    let value = vec![7; 4_000];
    ensure!(client.put("k", value.clone()).await?.status == 201);
    // This writes the value to a blob file, and its key to an SST.
    hosts.cli(&[1], "store compact a", 0, "")?;
    drop(server);

    let original = dir.with_file_name("original");
    for (pattern, damage) in FATAL {
        let path = resolve(&dir, pattern)?;
        damage.apply(&path, &original)?;
        let mut command = tokio::process::Command::from(hosts.command(1, "a", &[]));
        let output = tokio::time::timeout(MINUTE, command.kill_on_drop(true).output()).await;
        let output = output.with_context(|| format!("{pattern}, {damage:?}"))??;

        let (role, _) = pattern.split_once('/').context("no role")?;
        let marker = dir.join(role).join("QUARANTINE");

        // Exit code 7 means corrupt data.
        let is_quarantined = output.status.code() == Some(7) && marker.exists();
        ensure!(is_quarantined, "{pattern}, {damage:?}: {output:?}");

        remove(&marker);
        remove(&path);
        if original.exists() {
            fs::rename(&original, &path)?;
        }
    }

    // All damage was undone, so this also shows that no start has erased anything.
    for (pattern, damage) in HARMLESS {
        damage.apply(&dir.join(pattern), &original)?;
        remove(&original);
    }
    let _server = hosts.start(1, "a", &[]).await?;
    ensure!(client.get("k").await?.body == value);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_with_a_damaged_identity_or_log_is_rebuilt() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    ensure!(cluster.client().put("k", "v").await?.status == 201);
    let original = cluster.dir().join("original");
    for (name, damaged) in [
        (
            "server-2",
            ["placement/raft/version", "store/IDENTITY"].as_slice(),
        ),
        ("server-3", &["placement/IDENTITY"]),
    ] {
        wait_until_healthy(&cluster.admin()).await?;
        cluster.kill(name)?;
        let paths = Vec::from_iter(damaged.iter().map(|it| cluster.data_dir(name).join(it)));
        for path in &paths {
            Garbage.apply(path, &original)?;
        }
        cluster.start_member(name).await?;

        for (role, _) in damaged.iter().filter_map(|it| it.split_once('/')) {
            ensure!(was_quarantined(&cluster.data_dir(name).join(role)));
        }
    }
    wait_until_healthy(&cluster.admin()).await?;
    ensure!(cluster.client().get("k").await?.body == b"v");
    Ok(())
}
