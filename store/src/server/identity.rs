//! Store identity and ownership of the data directory.
//!
//! The `IDENTITY` file records the cluster ID, the store ID and a random nonce. The nonce is
//! written before the first registration, so the placement driver can distinguish a retried
//! registration (after a lost response) from a second directory that uses the same name.
//!
//! Two processes with the same identity could vote twice, so a directory is rejected if:
//!
//! - it contains data but no `IDENTITY`;
//! - it was created under another store name;
//! - another process is using it;
//! - it is a copy (`IDENTITY` records its own inode, which differs in a copy);
//! - the checksum of `IDENTITY` does not match (a flipped bit could yield another store's
//!   identity);
//! - it is [quarantined](crate::server::quarantine) because of corruption.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir::LOCK_FILE;
use holdfast_common::env::{clock, data_dir};
use holdfast_common::types::ids::{ClusterId, StoreId};
use holdfast_raft::rollback::DiskRollback;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::quarantine;
use super::quarantine::{CorruptionReport, QuarantineMarker};

/// The format version of the data directory, recorded in `IDENTITY`. Raise it when this build would
/// misread any file that the previous format wrote.
const FORMAT: u32 = 4;

const IDENTITY_FILE: &str = "IDENTITY";

/// Reason that a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the directory lock.
    #[error(
        "{} is in use by another process: stop that process or choose another directory",
        .0.display()
    )]
    InUse(PathBuf),
    /// The directory contains data but no `IDENTITY` file.
    #[error(
        "{} contains data but no IDENTITY file: it is not a store data directory, or it is \
         corrupt; start with an empty directory to join as a new store",
        .0.display()
    )]
    NoIdentity(PathBuf),
    /// The directory has a format version that this build does not support.
    #[error(
        "{path} has data format version {found}, but this build supports only version {FORMAT}: \
         run the build that wrote the directory, export the data with `holdfast kv export`, and \
         import it into a new cluster",
        path = path.display()
    )]
    UnsupportedFormat {
        /// The `IDENTITY` file.
        path: PathBuf,
        /// The version in the file.
        found: u32,
    },
    /// The `IDENTITY` file is corrupt.
    #[error(
        "{path} is corrupt ({reason}): restore the file, or decommission the store and start with \
         an empty directory to join as a new store",
        path = path.display()
    )]
    Corrupt {
        /// The `IDENTITY` file.
        path: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
    /// The directory was quarantined because its contents are corrupt.
    #[error(
        "{} is quarantined: {}{}; acknowledged writes may be missing, so the store must not rejoin \
         with this data: restart with --rebuild-corrupt to move the contents aside and join as a \
         new store, whose replicas are rebuilt from the other stores",
        path.display(),
        mark.file.as_ref().map(|file| format!("{}: ", file.display())).unwrap_or_default(),
        mark.reason
    )]
    Quarantined {
        /// The data directory.
        path: PathBuf,
        /// The quarantine marker.
        mark: Box<QuarantineMarker>,
    },
    /// The directory was created under another store name.
    #[error("{path} belongs to store {actual:?}, not {expected:?}: use this store's own data \
             directory", path = path.display())]
    NameMismatch {
        /// The data directory.
        path: PathBuf,
        /// The name recorded in `IDENTITY`.
        actual: String,
        /// The configured name.
        expected: String,
    },
    /// The directory is a copy of another store's directory.
    #[error(
        "{} is a copy of a store data directory, and two stores must not share an identity: start \
         with an empty directory to join as a new store, or, if the original is permanently lost, \
         remove the \"inode\" line from IDENTITY",
        .0.display()
    )]
    Copied(PathBuf),
    /// The placement driver assigned IDs that differ from those in the directory.
    #[error(
        "store ID mismatch: the data directory has {expected:?}, but the placement driver returned \
         {actual:?}"
    )]
    IdMismatch {
        /// Cluster and store IDs recorded in `IDENTITY`.
        expected: (ClusterId, StoreId),
        /// Cluster and store IDs returned by the placement driver.
        actual: (ClusterId, StoreId),
    },
}

impl Error {
    /// Returns the quarantine marker if the directory is quarantined.
    pub fn marker(&self) -> Option<&QuarantineMarker> {
        match self {
            Self::Quarantined { mark: marker, .. } => Some(marker),
            _ => None,
        }
    }

    /// Returns true if the error indicates on-disk corruption.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Quarantined { .. } | Self::Corrupt { .. })
    }
}

/// Contents of the `IDENTITY` file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    format: u32,
    name: String,
    /// Random nonce, generated when the directory is initialized.
    directory: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<ClusterId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    store: Option<StoreId>,
    /// Inode of the `IDENTITY` file itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inode: Option<u64>,
    /// Checksum of all other fields except `inode`, which an administrator may remove.
    checksum: u64,
}

impl IdentityFile {
    fn compute_checksum(&self) -> u64 {
        let Self {
            format,
            name,
            directory,
            cluster,
            store,
            inode: _,
            checksum: _,
        } = self;
        let (cluster, store) = (cluster.map(|id| id.0), store.map(|id| id.0));
        xxh3_64(format!("{format} {name:?} {directory} {cluster:?} {store:?}").as_bytes())
    }
}

/// A data directory locked for exclusive use by this process. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: IdentityFile,
    /// Holds the directory lock.
    _lock: File,
}

impl DataDir {
    /// Locks `path` for the store called `name`. An empty or missing directory is initialized.
    ///
    /// # Errors
    /// Fails if the directory is in use, quarantined or not this store's, or on an I/O error.
    pub fn acquire(path: &Path, name: &str) -> Result<Self, Error> {
        fs::create_dir_all(path).map_err(|source| io_error(path, source))?;
        let lock = lock(path)?;
        if let Some(mut marker) =
            quarantine::read_marker(path).map_err(|source| io_error(path, source))?
        {
            if let (None, Ok(Some((identity, _)))) = (marker.store, read(path)) {
                marker.store = identity.cluster.zip(identity.store);
                marker.directory = identity.directory;
            }
            return Err(Error::Quarantined {
                path: path.to_owned(),
                mark: Box::new(marker),
            });
        }
        let identity = match read(path)? {
            Some(identity) => validate(path, name, identity)?,
            None if is_empty(path)? => {
                let identity = IdentityFile {
                    format: FORMAT,
                    name: name.to_owned(),
                    directory: clock::random_id(),
                    cluster: None,
                    store: None,
                    inode: None,
                    checksum: 0,
                };
                write(path, identity)?
            }
            None => return Err(Error::NoIdentity(path.to_owned())),
        };
        Ok(Self {
            path: path.to_owned(),
            identity,
            _lock: lock,
        })
    }

    /// Locks an existing store directory for inspection. Accepts any store name, and copies.
    ///
    /// # Errors
    /// Fails if `path` is not a store directory or is in use.
    pub fn reopen(path: &Path) -> Result<Self, Error> {
        let missing = || Error::NoIdentity(path.to_owned());
        // Check first, so that no lock file is created in an unrelated directory.
        read(path)?.ok_or_else(missing)?;
        let lock = lock(path)?;
        let (identity, _) = read(path)?.ok_or_else(missing)?;
        Ok(Self {
            path: path.to_owned(),
            identity,
            _lock: lock,
        })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the random nonce generated when the directory was initialized.
    pub fn nonce(&self) -> u64 {
        self.identity.directory
    }

    /// Returns the cluster and store IDs, or `None` before the first registration.
    pub fn ids(&self) -> Option<(ClusterId, StoreId)> {
        self.identity.cluster.zip(self.identity.store)
    }

    /// Quarantines the directory, so that its contents are never used again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn quarantine(&self, corruption: CorruptionReport) -> Result<QuarantineMarker, Error> {
        let marker = QuarantineMarker::new(corruption, self.ids(), self.nonce());
        quarantine::write_marker(&self.path, &marker)
            .map_err(|source| io_error(&self.path, source))?;
        Ok(marker)
    }

    /// Quarantines a directory that was rolled back. The peer that revealed the rollback may be
    /// unreachable at the next start.
    pub(crate) fn quarantine_rollback(&self, rollback: &DiskRollback) -> Result<(), Error> {
        let report = CorruptionReport {
            file: None,
            reason: rollback.to_string(),
        };
        let mut marker = QuarantineMarker::new(report, self.ids(), self.nonce());
        marker.rolled_back = true;
        quarantine::write_marker(&self.path, &marker).map_err(|source| io_error(&self.path, source))
    }

    /// Ends the quarantine of a directory and keeps its contents.
    pub(crate) fn lift_quarantine(path: &Path, marker: &QuarantineMarker) -> Result<(), Error> {
        let _lock = lock(path)?;
        quarantine::remove_marker(path, marker).map_err(|source| io_error(path, source))
    }

    /// Makes the next start verify all data before using it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn request_verification(&self, reason: &str) -> Result<(), Error> {
        quarantine::request_verification(&self.path, reason)
            .map_err(|source| io_error(&self.path, source))
    }

    /// Moves the contents of a quarantined directory into a subdirectory, and returns its path.
    ///
    /// # Errors
    /// Fails if the directory is in use, or on an I/O error.
    pub fn move_to_quarantine(path: &Path, marker: &QuarantineMarker) -> Result<PathBuf, Error> {
        let _lock = lock(path)?;
        let to_error = |source| io_error(path, source);
        quarantine::write_marker(path, marker).map_err(to_error)?;
        quarantine::move_to_quarantine(path, marker, &[LOCK_FILE, "lost+found"]).map_err(to_error)
    }

    /// Durably records the IDs that the placement driver assigned at registration.
    ///
    /// # Errors
    /// Fails if the directory is already registered with different IDs, or on an I/O error.
    pub fn record_registration(&mut self, cluster: ClusterId, store: StoreId) -> Result<(), Error> {
        match self.ids() {
            Some(recorded) if recorded == (cluster, store) => Ok(()),
            Some(recorded) => Err(Error::IdMismatch {
                expected: recorded,
                actual: (cluster, store),
            }),
            None => {
                let identity = IdentityFile {
                    cluster: Some(cluster),
                    store: Some(store),
                    ..self.identity.clone()
                };
                self.identity = write(&self.path, identity)?;
                Ok(())
            }
        }
    }
}

fn lock(dir: &Path) -> Result<File, Error> {
    let lock_file = data_dir::lock(dir).map_err(|source| io_error(&dir.join(LOCK_FILE), source))?;
    lock_file.ok_or_else(|| Error::InUse(dir.to_owned()))
}

/// Returns true if `text` parses as an `IDENTITY` file of the current format.
pub fn is_identity(text: &[u8]) -> bool {
    serde_json::from_slice::<IdentityFile>(text).is_ok_and(|identity| identity.format == FORMAT)
}

/// Returns true if the directory holds no store data. An interrupted first write of `IDENTITY` does
/// not count as data.
fn is_empty(dir: &Path) -> Result<bool, Error> {
    for entry in fs::read_dir(dir).map_err(|source| io_error(dir, source))? {
        let name = entry.map_err(|source| io_error(dir, source))?.file_name();
        let is_quarantine_dir = name
            .to_string_lossy()
            .starts_with(quarantine::QUARANTINE_DIR_PREFIX);
        if name != LOCK_FILE
            && name != temporary_name().as_str()
            && name != "lost+found"
            && !is_quarantine_dir
        {
            return Ok(false);
        }
    }
    Ok(true)
}

fn read(dir: &Path) -> Result<Option<(IdentityFile, u64)>, Error> {
    let path = dir.join(IDENTITY_FILE);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(io_error(&path, source)),
    };
    let inode = fs::metadata(&path)
        .map_err(|source| io_error(&path, source))?
        .ino();
    let corrupt = |reason: String| Error::Corrupt {
        path: path.clone(),
        reason,
    };
    // Check the version first, because another format may have other fields or another checksum.
    if let Some(found) = data_dir::format_version(&text).filter(|found| *found != FORMAT) {
        return Err(Error::UnsupportedFormat { path, found });
    }
    let identity: IdentityFile =
        serde_json::from_slice(&text).map_err(|error| corrupt(error.to_string()))?;
    if identity.checksum != identity.compute_checksum() {
        return Err(corrupt("checksum mismatch".to_owned()));
    }
    Ok(Some((identity, inode)))
}

fn validate(
    dir: &Path,
    name: &str,
    (identity, inode): (IdentityFile, u64),
) -> Result<IdentityFile, Error> {
    if identity.name != name {
        return Err(Error::NameMismatch {
            path: dir.to_owned(),
            actual: identity.name,
            expected: name.to_owned(),
        });
    }
    match identity.inode {
        Some(recorded_inode) if recorded_inode != inode => Err(Error::Copied(dir.to_owned())),
        Some(_) => Ok(identity),
        // An administrator removed the inode to accept this copy. Record the new inode.
        None => write(dir, identity),
    }
}

/// Replaces `IDENTITY` atomically: a crash leaves either the old or the new file.
fn write(dir: &Path, mut identity: IdentityFile) -> Result<IdentityFile, Error> {
    let (path, temporary) = (dir.join(IDENTITY_FILE), dir.join(temporary_name()));
    let replace = || -> io::Result<IdentityFile> {
        let mut file = File::create(&temporary)?;
        identity.inode = Some(file.metadata()?.ino());
        identity.checksum = identity.compute_checksum();
        let mut text = serde_json::to_vec_pretty(&identity)?;
        text.push(b'\n');
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(dir)?.sync_all()?;
        Ok(identity)
    };
    replace().map_err(|source| io_error(&dir.join(IDENTITY_FILE), source))
}

fn temporary_name() -> String {
    format!("{IDENTITY_FILE}.new")
}

fn io_error(path: &Path, source: io::Error) -> Error {
    Error::Io {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);
    const STORE: StoreId = StoreId(3);

    #[test]
    fn empty_directory_is_initialized_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::acquire(dir.path(), "store-1").unwrap();
        assert_eq!(first.ids(), None);
        let nonce = first.nonce();
        first.record_registration(CLUSTER, STORE).unwrap();
        drop(first);

        let mut reopened = DataDir::acquire(dir.path(), "store-1").unwrap();
        assert_eq!(
            (reopened.nonce(), reopened.ids()),
            (nonce, Some((CLUSTER, STORE)))
        );
        reopened.record_registration(CLUSTER, STORE).unwrap();
        assert!(matches!(
            reopened.record_registration(CLUSTER, StoreId(4)),
            Err(Error::IdMismatch { .. })
        ));
    }

    #[test]
    fn nonce_survives_crash_before_registration() {
        let dir = tempfile::tempdir().unwrap();
        let nonce = DataDir::acquire(dir.path(), "store-1").unwrap().nonce();
        assert_eq!(
            DataDir::acquire(dir.path(), "store-1").unwrap().nonce(),
            nonce
        );
    }

    #[test]
    fn locked_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let _first = DataDir::acquire(dir.path(), "store-1").unwrap();
        assert!(matches!(
            DataDir::acquire(dir.path(), "store-1"),
            Err(Error::InUse(_))
        ));
    }

    #[test]
    fn data_without_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        assert!(matches!(
            DataDir::acquire(dir.path(), "store-1"),
            Err(Error::NoIdentity(_))
        ));
    }

    #[test]
    fn directory_of_another_store_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::acquire(dir.path(), "store-1").unwrap());
        assert!(matches!(
            DataDir::acquire(dir.path(), "store-2"),
            Err(Error::NameMismatch { .. })
        ));
    }

    #[test]
    fn corrupt_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let nonce = DataDir::acquire(dir.path(), "store-1").unwrap().nonce();
        let written = fs::read_to_string(dir.path().join(IDENTITY_FILE)).unwrap();
        for (offset, byte) in written.bytes().enumerate() {
            let mut flipped = written.clone().into_bytes();
            flipped[offset] = byte ^ 1 << (offset % 7);
            fs::write(dir.path().join(IDENTITY_FILE), &flipped).unwrap();
            let acquired = DataDir::acquire(dir.path(), "store-1");
            // A bit flip in whitespace may leave the meaning unchanged.
            let is_same = acquired.as_ref().is_ok_and(|dir| dir.nonce() == nonce);
            assert!(is_same || acquired.is_err(), "byte {offset}: {acquired:?}");
            drop(acquired);
            fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
        }
        fs::write(dir.path().join(IDENTITY_FILE), "{\"format\": 1").unwrap();
        let error = DataDir::acquire(dir.path(), "store-1").unwrap_err();
        assert!(error.is_corruption() && error.marker().is_none(), "{error}");
    }

    #[test]
    fn other_format_version_is_rejected_and_left_unchanged() {
        for version in [FORMAT - 1, FORMAT + 1] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(IDENTITY_FILE);
            let text = format!(r#"{{"format": {version}, "name": "store-1", "unknown_field": 1}}"#);
            fs::write(&path, &text).unwrap();
            let error = DataDir::acquire(dir.path(), "store-1").unwrap_err();
            assert!(
                matches!(error, Error::UnsupportedFormat { found, .. } if found == version),
                "{error}"
            );
            assert!(!error.is_corruption());
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn quarantined_directory_is_rejected_until_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::acquire(dir.path(), "store-1").unwrap();
        first.record_registration(CLUSTER, STORE).unwrap();
        let nonce = first.nonce();
        let report = CorruptionReport {
            file: None,
            reason: "a flipped bit".to_owned(),
        };
        first.quarantine(report).unwrap();
        assert!(matches!(
            DataDir::move_to_quarantine(
                dir.path(),
                &quarantine::read_marker(dir.path()).unwrap().unwrap()
            ),
            Err(Error::InUse(_))
        ));
        drop(first);
        let error = DataDir::acquire(dir.path(), "store-1").unwrap_err();
        assert!(error.to_string().contains("a flipped bit"), "{error}");
        let marker = error.marker().unwrap().clone();
        assert_eq!(
            (marker.store, marker.directory),
            (Some((CLUSTER, STORE)), nonce)
        );

        let quarantine_dir = DataDir::move_to_quarantine(dir.path(), &marker).unwrap();
        assert!(quarantine_dir.join(IDENTITY_FILE).exists());
        let fresh = DataDir::acquire(dir.path(), "store-1").unwrap();
        assert_eq!(fresh.ids(), None);
        assert_ne!(fresh.nonce(), nonce);
    }

    /// A quarantine marker makes the placement driver give up the store permanently, so an I/O
    /// error must not be mistaken for one.
    #[test]
    fn io_error_reading_marker_does_not_quarantine() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::acquire(dir.path(), "store-1").unwrap();
        first.record_registration(CLUSTER, STORE).unwrap();
        drop(first);
        // Any I/O error will do, such as running out of file descriptors.
        fs::create_dir(dir.path().join("QUARANTINE")).unwrap();
        let error = DataDir::acquire(dir.path(), "store-1").unwrap_err();
        assert!(matches!(error, Error::Io { .. }), "{error}");
        fs::remove_dir(dir.path().join("QUARANTINE")).unwrap();
        assert!(DataDir::acquire(dir.path(), "store-1").is_ok());
    }

    #[test]
    fn copied_directory_is_rejected_until_inode_is_removed() {
        let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        drop(DataDir::acquire(original.path(), "store-1").unwrap());
        fs::copy(
            original.path().join(IDENTITY_FILE),
            copy.path().join(IDENTITY_FILE),
        )
        .unwrap();
        assert!(matches!(
            DataDir::acquire(copy.path(), "store-1"),
            Err(Error::Copied(_))
        ));

        let text = fs::read_to_string(copy.path().join(IDENTITY_FILE)).unwrap();
        let mut value: serde_json::Value = serde_json::from_str(&text).unwrap();
        value.as_object_mut().unwrap().remove("inode");
        fs::write(copy.path().join(IDENTITY_FILE), value.to_string()).unwrap();
        drop(DataDir::acquire(copy.path(), "store-1").unwrap());
        assert!(DataDir::acquire(copy.path(), "store-1").is_ok());
    }
}
