//! The `IDENTITY` file, which ties a data directory to one store or placement member.
//!
//! Two processes with the same identity could vote twice, so a directory is rejected if:
//!
//! - it contains data but no `IDENTITY`;
//! - it was created for another role or under another name;
//! - another process is using it;
//! - it is a copy (`IDENTITY` records its own inode, which differs in a copy);
//! - the checksum does not match (a flipped bit could yield another process's identity);
//! - this binary does not support its cluster version (`docs/internals/upgrades.md`).
//!
//! The file is JSON. Each role adds its own fields, which are `cluster` and `store` for a store:
//!
//! ```text
//! {"format": 11, "version": {"active": [0, 3], "required": [0, 3]},
//!  "name": "store-1", "directory": 385953425515523899,
//!  "cluster": 7206375728843053249, "store": 3,
//!  "inode": 1311, "checksum": 10059146430277251170}
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use crate::env::data_dir::{LOCK_FILE, QUARANTINE_DIR_PREFIX};
use crate::env::{blocking, clock, data_dir};
use crate::testing::failpoint::{self, CrashPoint};
use crate::types::version::{
    SupportedVersions, VersionCell, VersionError, VersionState, merge_known,
};

/// Name of the file in the data directory.
pub const IDENTITY_FILE: &str = "IDENTITY";

/// Name of the file that marks a data directory as corrupt.
pub const QUARANTINE_FILE: &str = "QUARANTINE";

/// Size of the largest file that is searched for a flipped bit. The search takes quadratic time.
const MAX_SEARCHED_BYTES: usize = 2 << 10;

/// Delay after a failure to sync the cluster version.
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reason that a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation on this path failed.
    #[error("{0}: {1}")]
    Io(PathBuf, #[source] io::Error),
    /// Another process holds the directory lock.
    #[error("{0} is in use by another process: stop that process or choose another directory")]
    InUse(PathBuf),
    /// The directory contains data but no `IDENTITY` file.
    #[error(
        "{0} contains data but no IDENTITY file: it is not a Holdfast data directory, or it is \
         corrupt; move it aside to join with a new identity"
    )]
    NoIdentity(PathBuf),
    /// The directory has a format version that this build does not support.
    #[error(
        "{path} has data format version {found}, but this build uses version {supported}: start \
         the build that wrote the directory, run `holdfast backup create`, and then run \
         `holdfast backup restore` on a new cluster with empty directories"
    )]
    UnsupportedFormat {
        /// The `IDENTITY` file.
        path: PathBuf,
        /// The version in the file.
        found: u32,
        /// The version that this build writes.
        supported: u32,
    },
    /// This binary does not support the cluster version of the directory.
    #[error("cannot use {0}: {1}")]
    Version(PathBuf, VersionError),
    /// The `IDENTITY` file is corrupt, for this reason.
    #[error("{0} is corrupt ({1})")]
    Corrupt(PathBuf, String),
    /// The `IDENTITY` file is not for this role.
    #[error("{0} does not belong to a {1} process: check --data-dir, or restore the file")]
    WrongRole(PathBuf, &'static str),
    /// The directory was created under another name.
    #[error("{path} belongs to {stored:?}, not {configured:?}: check --name and --data-dir")]
    NameMismatch {
        /// The data directory.
        path: PathBuf,
        /// The name in `IDENTITY`.
        stored: String,
        /// The configured name.
        configured: String,
    },
    /// The directory is a copy of another.
    #[error(
        "{0} is a copy of a data directory, and two processes must not share an identity: start \
         with another directory, or, if the original is permanently lost, remove the \"inode\" \
         line from IDENTITY"
    )]
    Copied(PathBuf),
}

/// The fields that a role adds to `IDENTITY`.
pub trait RoleFields: Serialize + DeserializeOwned {
    /// The value of the field `role`. A file without that field is a store's.
    const ROLE: &str;

    /// The subdirectory that only this role has.
    const OWN_DIR: &str;

    /// The format of the data directory. It only serves to reject the directories of releases
    /// before 0.3. Later changes of the format depend on the cluster version instead.
    const FORMAT: u32;

    /// Returns all fields as input for the checksum. The text is part of the format.
    fn checksum_input(&self) -> String;
}

/// The contents of `IDENTITY`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity<T> {
    format: u32,
    /// The cluster version, or `None` until the process has joined a cluster.
    pub version: Option<VersionState>,
    /// The name of the process.
    pub name: String,
    /// A random nonce. It is written before the process first contacts the cluster, which can thus
    /// distinguish a retried request from a second directory with the same name.
    pub directory: u64,
    /// The role's own fields.
    #[serde(flatten)]
    pub fields: T,
    /// Inode of the file itself. Not the last field, so the file stays valid without this line.
    inode: Option<u64>,
    /// Checksum of all other fields except `inode`, which an administrator may remove.
    checksum: u64,
}

/// The fields that can be read in every format.
#[derive(Deserialize)]
struct Header {
    format: u32,
    role: Option<String>,
}

/// The field that every later release keeps, whatever else it changes.
#[derive(Deserialize)]
struct VersionHeader {
    version: VersionState,
}

impl<T: RoleFields> Identity<T> {
    /// Verifies that `dir` belongs to the process `name`, or initializes it with `fields` if it is
    /// empty. The caller must hold the [`lock`].
    ///
    /// # Errors
    /// Fails on an I/O error, or if the directory is rejected. A rejected one is left unchanged.
    pub fn claim(dir: &Path, name: &str, fields: T) -> Result<Self, Error> {
        // A directory with a corrupt `IDENTITY` is quarantined: it is marked as corrupt, and its
        // data may be moved aside. That must not happen to an unrelated directory after a wrong
        // `--data-dir`. So the directory must have this role's subdirectory, or only the entries
        // that a new process creates first.
        let early_entries = [IDENTITY_FILE, "raft", "staging", "REVOKED"];
        let stored = Self::read(dir);
        if matches!(stored, Err(Error::Corrupt(..)))
            && !dir.join(T::OWN_DIR).exists()
            && !is_empty(dir, &early_entries).map_err(io_error(dir))?
        {
            return Err(Error::WrongRole(dir.join(IDENTITY_FILE), T::ROLE));
        }

        let identity = match stored? {
            Some(stored) => stored,
            None if is_empty(dir, &[]).map_err(io_error(dir))? => Self {
                format: T::FORMAT,
                version: None,
                name: name.to_owned(),
                directory: clock::random_id(),
                fields,
                inode: None,
                checksum: 0,
            },
            None if dir.join(T::OWN_DIR).is_dir() && dir.join("raft").is_dir() => {
                let reason = "the file is missing".to_owned();
                return Err(Error::Corrupt(dir.join(IDENTITY_FILE), reason));
            }
            None => return Err(Error::NoIdentity(dir.to_owned())),
        };
        if identity.name != name {
            return Err(Error::NameMismatch {
                path: dir.to_owned(),
                stored: identity.name,
                configured: name.to_owned(),
            });
        }

        let path = dir.join(IDENTITY_FILE);
        match identity.inode {
            Some(inode) if inode != fs::metadata(&path).map_err(io_error(&path))?.ino() => {
                Err(Error::Copied(dir.to_owned()))
            }
            Some(_) => Ok(identity),
            // The file is new, or is a copy that an administrator has accepted as the original.
            None => identity.write(dir),
        }
    }

    /// Reads the identity of `dir`, if it has one. Accepts any name, and copies.
    ///
    /// # Errors
    /// Fails on an I/O error, or as [`Identity::parse`] does.
    pub fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(IDENTITY_FILE);
        match fs::read(&path) {
            Ok(text) => match Self::parse(&path, &text) {
                Err(_) if Self::has_flipped_bit(&text) => {
                    Err(Error::Corrupt(path, "checksum mismatch".into()))
                }
                parsed => parsed.map(Some),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if data_dir::is_damage_at(&path, &error) => {
                Err(Error::Corrupt(path, error.to_string()))
            }
            Err(error) => Err(Error::Io(path, error)),
        }
    }

    /// Returns true if `text` becomes a valid file when one bit is flipped.
    ///
    /// The format, the role and the version are checked before the checksum, which another release
    /// may compute differently. Without this search, a flipped bit in one of them would be reported
    /// as a file of another release or role, and not as corruption.
    fn has_flipped_bit(text: &[u8]) -> bool {
        let is_valid = |text: &[u8]| Self::parse(Path::new(""), text).is_ok();
        let is_valid_with = |bit: usize| {
            let mut text = text.to_vec();
            text[bit / 8] ^= 1 << (bit % 8);
            is_valid(&text)
        };
        text.len() <= MAX_SEARCHED_BYTES
            && !is_valid(text)
            && (0..text.len() * 8).any(is_valid_with)
    }

    /// Parses the contents of the file at `path`.
    ///
    /// # Errors
    /// Fails if the text is corrupt, or has another format version or role.
    pub fn parse(path: &Path, text: &[u8]) -> Result<Self, Error> {
        let malformed = |error: serde_json::Error| Error::Corrupt(path.into(), error.to_string());

        // Check the header first, because another format or role has other fields.
        let Header { format, role } = serde_json::from_slice(text).map_err(malformed)?;
        if format != T::FORMAT {
            return Err(Error::UnsupportedFormat {
                path: path.into(),
                found: format,
                supported: T::FORMAT,
            });
        }
        if role.as_deref().unwrap_or("store") != T::ROLE {
            return Err(Error::WrongRole(path.into(), T::ROLE));
        }

        let identity: Self = serde_json::from_slice(text).map_err(malformed)?;
        if identity.checksum != identity.compute_checksum() {
            return Err(Error::Corrupt(path.into(), "checksum mismatch".into()));
        }
        Ok(identity)
    }

    /// Durably and atomically replaces the file in `dir`, and returns what it wrote. The caller
    /// must hold the [`lock`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(mut self, dir: &Path) -> Result<Self, Error> {
        self.checksum = self.compute_checksum();
        data_dir::replace_file(dir, IDENTITY_FILE, |file| {
            self.inode = Some(file.metadata()?.ino());
            writeln!(file, "{}", serde_json::to_string_pretty(&self)?)
        })
        .map_err(io_error(&dir.join(IDENTITY_FILE)))?;
        Ok(self)
    }

    fn compute_checksum(&self) -> u64 {
        let name = &self.name;
        let fields = self.fields.checksum_input();
        let mut text = format!("{} {name:?} {} {fields}", self.format, self.directory);
        if let Some(VersionState { active, required }) = self.version {
            text += &format!(" {active} {required}");
        }
        xxh3_64(text.as_bytes())
    }
}

impl<T: RoleFields + Clone + Send + 'static> Identity<T> {
    /// Writes each new cluster version that `versions` learns of to the file in `dir`. The process
    /// starts to use that version only once it is durable. While the write fails, for example on a
    /// full disk, the process keeps its old version.
    ///
    /// Returns after `stop`, with no write in progress. Until then, the caller must hold the
    /// [`lock`] and must not write the file.
    pub async fn sync_versions(self, dir: PathBuf, versions: VersionCell, stop: CancellationToken) {
        while let Some(state) = stop.run_until_cancelled(versions.next()).await {
            failpoint::reached(CrashPoint::UpgradeLearned);
            let (mut identity, dir) = (self.clone(), dir.clone());
            identity.version = merge_known(identity.version, Some(state));
            match blocking::run(move || identity.write(&dir).map(drop)).await {
                Ok(Ok(())) => {
                    failpoint::reached(CrashPoint::UpgradeSynced);
                    versions.raise(state);
                    tracing::info!(%state.active, %state.required, "cluster version raised");
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "failed to record the cluster version; retrying");
                    let _ = stop
                        .run_until_cancelled(clock::sleep(SYNC_RETRY_DELAY))
                        .await;
                }
                Err(blocking::Interrupted) => return,
            }
        }
    }
}

/// Checks that a binary with `versions` may use `dir`, whatever its format. Changes nothing. A
/// missing or corrupt file passes, because reading the identity reports it.
///
/// # Errors
/// Fails if the binary is too old or too new, or on an I/O error.
pub fn check_version<T: RoleFields>(dir: &Path, versions: SupportedVersions) -> Result<(), Error> {
    let path = dir.join(IDENTITY_FILE);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if data_dir::is_damage_at(&path, &error) => return Ok(()),
        Err(error) => return Err(Error::Io(path, error)),
    };
    let header = serde_json::from_slice::<VersionHeader>(&text);
    match header.map(|header| versions.check(header.version)) {
        Ok(Err(error)) if !Identity::<T>::has_flipped_bit(&text) => {
            Err(Error::Version(dir.to_owned(), error))
        }
        _ => Ok(()),
    }
}

/// Creates `dir` if it is missing, makes it private to its owner, and locks it until the returned
/// file is dropped.
///
/// # Errors
/// Fails if another process holds the lock, or as [`check_version`] does.
pub fn lock<T: RoleFields>(dir: &Path, versions: SupportedVersions) -> Result<File, Error> {
    fs::create_dir_all(dir).map_err(io_error(dir))?;
    check_version::<T>(dir, versions)?;
    let lock = data_dir::lock(dir).map_err(io_error(&dir.join(LOCK_FILE)))?;
    let lock = lock.ok_or_else(|| Error::InUse(dir.to_owned()))?;

    // The previous holder may have raised the version while this process waited.
    check_version::<T>(dir, versions)?;
    data_dir::make_private(dir);
    Ok(lock)
}

/// Returns a function that adds `path` to an I/O error.
pub fn io_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::Io(path.to_owned(), source)
}

/// Returns true if the directory holds no data, apart from the entries `ignored`, quarantined data
/// and the leftover of an interrupted first write of `IDENTITY`.
fn is_empty(dir: &Path, ignored: &[&str]) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        match &*entry?.file_name().to_string_lossy() {
            LOCK_FILE | "IDENTITY.new" | "lost+found" => {}
            name if name.starts_with(QUARANTINE_DIR_PREFIX) || ignored.contains(&name) => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}
