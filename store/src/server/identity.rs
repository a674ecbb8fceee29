//! Store identity and ownership of the data directory.
//!
//! The store's [`IDENTITY` file](holdfast_common::env::identity) records its cluster ID and store
//! ID. It also has a random *nonce*, by which the placement driver distinguishes this directory
//! from another with the same store name.
//!
//! A directory that is corrupt or was rolled back to an older copy is
//! [quarantined](crate::server::quarantine): it gets a *marker* file, and is rejected from then on.
//! A *rebuild* moves its contents aside, and the process joins as a new store.

use std::fs::File;
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir::LOCK_FILE;
use holdfast_common::env::identity::{self, Identity, RoleFields, io_error};
use holdfast_common::types::ids::{ClusterId, StoreId};
use holdfast_common::types::version::{SupportedVersions, VersionCell, VersionState};
use holdfast_raft::rollback::DiskRollback;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::quarantine;
use super::quarantine::{CorruptionReport, QuarantineMarker};

/// Reason that a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory is inaccessible, in use or not this store's.
    #[error(transparent)]
    Directory(#[from] identity::Error),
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
        self.marker().is_some()
    }
}

/// The store's fields in `IDENTITY`. Both are absent before the first registration.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct StoreFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<ClusterId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store: Option<StoreId>,
}

impl RoleFields for StoreFields {
    const ROLE: &str = "store";
    const OWN_DIR: &str = "data";
    const FORMAT: u32 = 11;

    fn checksum_input(&self) -> String {
        let cluster = self.cluster.map(|id| id.0);
        let store = self.store.map(|id| id.0);
        format!("{cluster:?} {store:?}")
    }
}

/// A data directory locked for exclusive use by this process. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity<StoreFields>,
    /// Holds the directory lock.
    _lock: File,
}

impl DataDir {
    /// Locks `path` for the store called `name`. An empty or missing directory is initialized.
    ///
    /// # Errors
    /// Fails if the directory is in use, quarantined, not this store's or at a version outside
    /// `versions`, or on an I/O error.
    pub fn acquire(path: &Path, name: &str, versions: SupportedVersions) -> Result<Self, Error> {
        let lock = lock(path, versions)?;
        // Claim the directory unless it is quarantined. A corrupt `IDENTITY` quarantines it now.
        let mut marker = match quarantine::read_marker(path).map_err(io_error(path))? {
            Some(marker) => marker,
            None => match Identity::claim(path, name, StoreFields::default()) {
                Ok(identity) => {
                    return Ok(Self {
                        path: path.to_owned(),
                        identity,
                        _lock: lock,
                    });
                }
                Err(identity::Error::Corrupt(file, reason)) => {
                    let file = Some(file);
                    let marker = QuarantineMarker::new(CorruptionReport { file, reason }, None, 0);
                    quarantine::write_marker(path, &marker).map_err(io_error(path))?;
                    marker
                }
                Err(error) => return Err(error.into()),
            },
        };

        match Identity::<StoreFields>::read(path) {
            // The directory is quarantined. The marker has no checksum and may be damaged too, so
            // prefer the IDs in `IDENTITY` if that is intact.
            Ok(Some(identity)) => {
                marker.store = identity.fields.cluster.zip(identity.fields.store);
                marker.directory = identity.directory;
            }
            Ok(None) | Err(identity::Error::Corrupt(..)) => {}
            // A rebuild must not move the data of another release or role.
            Err(error) => return Err(error.into()),
        }
        Err(Error::Quarantined {
            path: path.to_owned(),
            mark: Box::new(marker),
        })
    }

    /// Durably replaces the nonce of a directory that has no IDs yet. A rebuild may already have
    /// registered the new store under `nonce`, before this directory was initialized.
    pub(crate) fn set_nonce(&mut self, nonce: u64) -> Result<(), Error> {
        self.identity.directory = nonce;
        self.identity = self.identity.clone().write(&self.path)?;
        Ok(())
    }

    /// Checks that a binary with `versions` may use the store directory `dir`. Changes nothing.
    ///
    /// # Errors
    /// Fails if the binary is too old or too new, or on an I/O error.
    pub fn check_version(dir: &Path, versions: SupportedVersions) -> Result<(), identity::Error> {
        identity::check_version::<StoreFields>(dir, versions)
    }

    /// Locks an existing store directory for inspection. Unlike [`acquire`](Self::acquire), it
    /// accepts any store name, and a copy of a directory.
    ///
    /// # Errors
    /// Fails if `path` is not a store directory or is in use.
    pub fn reopen(path: &Path) -> Result<Self, identity::Error> {
        let read = || Identity::read(path)?.ok_or(identity::Error::NoIdentity(path.to_owned()));
        // Check first, so that no lock file is created in an unrelated directory.
        Self::check_version(path, SupportedVersions::BINARY)?;
        read()?;
        let lock = lock(path, SupportedVersions::BINARY)?;
        Ok(Self {
            path: path.to_owned(),
            identity: read()?,
            _lock: lock,
        })
    }

    /// Fails if a [reopened](Self::reopen) directory is quarantined.
    pub fn check_not_quarantined(&self) -> Result<(), Error> {
        match quarantine::read_marker(&self.path).map_err(io_error(&self.path))? {
            Some(marker) => Err(Error::Quarantined {
                path: self.path.clone(),
                mark: Box::new(marker),
            }),
            None => Ok(()),
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the store's name.
    pub fn name(&self) -> &str {
        &self.identity.name
    }

    /// Returns the random nonce generated when the directory was initialized.
    pub fn nonce(&self) -> u64 {
        self.identity.directory
    }

    /// Returns the cluster and store IDs, or `None` before the first registration.
    pub fn ids(&self) -> Option<(ClusterId, StoreId)> {
        self.identity.fields.cluster.zip(self.identity.fields.store)
    }

    /// Returns the cluster version at the time of the start or the first registration.
    pub fn version(&self) -> Option<VersionState> {
        self.identity.version
    }

    /// Runs [`Identity::sync_versions`].
    pub(crate) fn sync_versions(
        &self,
        versions: VersionCell,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let identity = self.identity.clone();
        identity.sync_versions(self.path.clone(), versions, stop)
    }

    /// Quarantines the directory, so that its contents are never used again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn quarantine(&self, corruption: CorruptionReport) -> Result<QuarantineMarker, Error> {
        let marker = QuarantineMarker::new(corruption, self.ids(), self.nonce());
        quarantine::write_marker(&self.path, &marker).map_err(io_error(&self.path))?;
        Ok(marker)
    }

    /// Quarantines a directory that was rolled back. Only a peer can reveal a rollback, and it may
    /// be unreachable at the next start, so the finding must be stored.
    pub(crate) fn quarantine_rollback(&self, rollback: &DiskRollback) -> Result<(), Error> {
        let report = CorruptionReport {
            file: None,
            reason: rollback.to_string(),
        };
        let mut marker = QuarantineMarker::new(report, self.ids(), self.nonce());
        marker.rolled_back = true;
        Ok(quarantine::write_marker(&self.path, &marker).map_err(io_error(&self.path))?)
    }

    /// Ends the quarantine of a directory and keeps its contents.
    pub(crate) fn lift_quarantine(
        path: &Path,
        marker: &QuarantineMarker,
        versions: SupportedVersions,
    ) -> Result<(), Error> {
        let _lock = lock(path, versions)?;
        Ok(quarantine::remove_marker(path, marker).map_err(io_error(path))?)
    }

    /// Makes the next start verify the newest data before using it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn request_verification(&self, reason: &str) -> Result<(), Error> {
        Ok(quarantine::request_verification(&self.path, reason).map_err(io_error(&self.path))?)
    }

    /// Moves the contents of a quarantined directory into a subdirectory, and returns its path.
    ///
    /// # Errors
    /// Fails if the directory is in use, or on an I/O error.
    pub fn move_to_quarantine(
        path: &Path,
        marker: &QuarantineMarker,
        versions: SupportedVersions,
    ) -> Result<PathBuf, Error> {
        let _lock = lock(path, versions)?;
        quarantine::write_marker(path, marker).map_err(io_error(path))?;
        Ok(
            quarantine::move_to_quarantine(path, marker, &[LOCK_FILE, "lost+found"])
                .map_err(io_error(path))?,
        )
    }

    /// Durably replaces the store's cluster ID. A recovery from surviving servers continues as a
    /// new `cluster`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn change_cluster(mut self, cluster: ClusterId) -> Result<(), Error> {
        self.identity.fields.cluster = Some(cluster);
        self.identity.write(&self.path)?;
        Ok(())
    }

    /// Durably records the IDs and the cluster version from the first registration.
    ///
    /// # Errors
    /// Fails if the directory is already registered with different IDs, or on an I/O error.
    pub fn record_registration(
        &mut self,
        cluster: ClusterId,
        store: StoreId,
        version: VersionState,
    ) -> Result<(), Error> {
        match self.ids() {
            Some(recorded) if recorded == (cluster, store) => Ok(()),
            Some(recorded) => Err(Error::IdMismatch {
                expected: recorded,
                actual: (cluster, store),
            }),
            None => {
                let mut identity = self.identity.clone();
                (identity.fields.cluster, identity.fields.store) = (Some(cluster), Some(store));
                identity.version = Some(version);
                self.identity = identity.write(&self.path)?;
                Ok(())
            }
        }
    }
}

fn lock(dir: &Path, versions: SupportedVersions) -> Result<File, identity::Error> {
    identity::lock::<StoreFields>(dir, versions)
}

/// Returns the cluster of the store in `dir`, or `None` if no store is known to have registered.
pub fn cluster_of(dir: &Path) -> Option<ClusterId> {
    Identity::<StoreFields>::read(dir).ok()??.fields.cluster
}

#[cfg(test)]
mod tests {
    use std::fs;

    use holdfast_common::env::identity::IDENTITY_FILE;
    use holdfast_common::types::version::{ClusterVersion, VersionError};

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);
    const STORE: StoreId = StoreId(3);
    const BINARY: SupportedVersions = SupportedVersions::BINARY;
    const VERSION: VersionState = VersionState::at(BINARY.newest);
    const NEXT: SupportedVersions = SupportedVersions {
        oldest: BINARY.newest,
        newest: ClusterVersion(BINARY.newest.0, BINARY.newest.1 + 1),
    };

    #[test]
    fn version_is_checked_before_the_format_and_the_quarantine() {
        let dir = tempfile::tempdir().unwrap();
        let version = VersionState::at(NEXT.newest);
        let text = serde_json::json!({"format": "other", "version": version}).to_string();
        fs::write(dir.path().join(IDENTITY_FILE), text).unwrap();
        fs::write(dir.path().join("QUARANTINE"), "").unwrap();

        let acquired = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap_err();
        for error in [acquired, DataDir::reopen(dir.path()).unwrap_err().into()] {
            let Error::Directory(identity::Error::Version(_, error)) = error else {
                panic!("{error}");
            };
            assert!(matches!(error, VersionError::TooOld { .. }));
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[tokio::test]
    async fn version_is_used_only_once_it_is_synced() {
        let root = tempfile::tempdir().unwrap();
        let mut dir = DataDir::acquire(root.path(), "store-1", NEXT).unwrap();
        dir.record_registration(CLUSTER, STORE, VERSION).unwrap();
        let versions = VersionCell::new(NEXT);
        versions.raise(VERSION);
        versions.learn(VersionState::at(NEXT.newest));

        // The first poll starts a write, which fails, and the second future then stops the task.
        let obstacle = root.path().join("IDENTITY.new");
        std::os::unix::fs::symlink(&obstacle, &obstacle).unwrap();
        let stop = CancellationToken::new();
        let syncing = dir.sync_versions(versions.clone(), stop.clone());
        futures::join!(syncing, async { stop.cancel() });
        assert_eq!(versions.state(), Some(VERSION));

        fs::remove_file(&obstacle).unwrap();
        let stop = CancellationToken::new();
        let syncing = dir.sync_versions(versions.clone(), stop.clone());
        futures::join!(syncing, async { stop.cancel() });
        assert_eq!(versions.active(), NEXT.newest);

        drop(dir);
        assert!(DataDir::acquire(root.path(), "store-1", BINARY).is_err());
        let reopened = DataDir::acquire(root.path(), "store-1", NEXT).unwrap();
        assert_eq!(reopened.version(), versions.state());
    }

    #[test]
    fn empty_directory_is_initialized_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        assert_eq!(first.ids(), None);
        let nonce = first.nonce();
        first.record_registration(CLUSTER, STORE, VERSION).unwrap();
        drop(first);

        let mut reopened = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        assert_eq!(
            (reopened.nonce(), reopened.ids()),
            (nonce, Some((CLUSTER, STORE)))
        );
        reopened
            .record_registration(CLUSTER, STORE, VERSION)
            .unwrap();
        assert!(matches!(
            reopened.record_registration(CLUSTER, StoreId(4), VERSION),
            Err(Error::IdMismatch { .. })
        ));
    }

    #[test]
    fn nonce_survives_crash_before_registration() {
        let dir = tempfile::tempdir().unwrap();
        let nonce = DataDir::acquire(dir.path(), "store-1", BINARY)
            .unwrap()
            .nonce();
        assert_eq!(
            DataDir::acquire(dir.path(), "store-1", BINARY)
                .unwrap()
                .nonce(),
            nonce
        );
    }

    #[test]
    fn locked_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let _first = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        assert!(matches!(
            DataDir::acquire(dir.path(), "store-1", BINARY),
            Err(Error::Directory(identity::Error::InUse(_)))
        ));
    }

    #[test]
    fn data_without_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        assert!(matches!(
            DataDir::acquire(dir.path(), "store-1", BINARY),
            Err(Error::Directory(identity::Error::NoIdentity(_)))
        ));
    }

    #[test]
    fn directory_of_another_store_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::acquire(dir.path(), "store-1", BINARY).unwrap());
        assert!(matches!(
            DataDir::acquire(dir.path(), "store-2", BINARY),
            Err(Error::Directory(identity::Error::NameMismatch { .. }))
        ));
    }

    #[test]
    fn corrupt_identity_leads_to_quarantine() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(IDENTITY_FILE);
        let mut first = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        first.record_registration(CLUSTER, STORE, VERSION).unwrap();
        let nonce = first.nonce();
        drop(first);
        let written = fs::read(&path).unwrap();

        for (offset, byte) in written.iter().enumerate() {
            let mut flipped = written.clone();
            flipped[offset] = byte ^ 1 << (offset % 3);
            fs::write(&path, &flipped).unwrap();
            match DataDir::acquire(dir.path(), "store-1", BINARY) {
                // A bit flip in whitespace may leave the meaning unchanged.
                Ok(dir) => assert_eq!(dir.nonce(), nonce),
                // The inode has no checksum.
                Err(Error::Directory(identity::Error::Copied(_))) => {}
                Err(error) => {
                    assert!(error.is_corruption(), "byte {offset}: {error}");
                    fs::remove_file(dir.path().join(identity::QUARANTINE_FILE)).unwrap();
                }
            }
        }
    }

    #[test]
    fn other_format_version_is_rejected_and_left_unchanged() {
        for version in [StoreFields::FORMAT - 1, StoreFields::FORMAT + 1] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(IDENTITY_FILE);
            let text = format!(r#"{{"format": {version}, "name": "store-1", "unknown_field": 1}}"#);
            fs::write(&path, &text).unwrap();
            let error = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap_err();
            assert!(
                matches!(error, Error::Directory(identity::Error::UnsupportedFormat { found, .. })
                    if found == version),
                "{error}"
            );
            assert!(!error.is_corruption());
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn quarantined_directory_is_rejected_until_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        first.record_registration(CLUSTER, STORE, VERSION).unwrap();
        let nonce = first.nonce();
        let report = CorruptionReport {
            file: None,
            reason: "a flipped bit".to_owned(),
        };
        first.quarantine(report).unwrap();
        assert!(matches!(
            DataDir::move_to_quarantine(
                dir.path(),
                &quarantine::read_marker(dir.path()).unwrap().unwrap(),
                BINARY
            ),
            Err(Error::Directory(identity::Error::InUse(_)))
        ));
        drop(first);
        let error = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap_err();
        assert!(error.to_string().contains("a flipped bit"), "{error}");
        let marker = error.marker().unwrap().clone();
        assert_eq!(
            (marker.store, marker.directory),
            (Some((CLUSTER, STORE)), nonce)
        );

        let quarantine_dir = DataDir::move_to_quarantine(dir.path(), &marker, BINARY).unwrap();
        assert!(quarantine_dir.join(IDENTITY_FILE).exists());
        let fresh = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        assert_eq!(fresh.ids(), None);
        assert_ne!(fresh.nonce(), nonce);
    }

    /// A quarantine marker makes the placement driver give up the store permanently, so an I/O
    /// error must not be mistaken for one.
    #[test]
    fn io_error_reading_marker_does_not_quarantine() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap();
        first.record_registration(CLUSTER, STORE, VERSION).unwrap();
        drop(first);
        // Any I/O error will do, such as running out of file descriptors.
        std::os::unix::fs::symlink("QUARANTINE", dir.path().join("QUARANTINE")).unwrap();
        let error = DataDir::acquire(dir.path(), "store-1", BINARY).unwrap_err();
        assert!(
            matches!(error, Error::Directory(identity::Error::Io(..))),
            "{error}"
        );
        fs::remove_file(dir.path().join("QUARANTINE")).unwrap();
        assert!(DataDir::acquire(dir.path(), "store-1", BINARY).is_ok());
    }

    #[test]
    fn copied_directory_is_rejected_until_inode_is_removed() {
        let original = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        drop(DataDir::acquire(original.path(), "store-1", BINARY).unwrap());
        fs::copy(
            original.path().join(IDENTITY_FILE),
            copy.path().join(IDENTITY_FILE),
        )
        .unwrap();
        assert!(matches!(
            DataDir::acquire(copy.path(), "store-1", BINARY),
            Err(Error::Directory(identity::Error::Copied(_)))
        ));

        let text = fs::read_to_string(copy.path().join(IDENTITY_FILE)).unwrap();
        let mut value: serde_json::Value = serde_json::from_str(&text).unwrap();
        value.as_object_mut().unwrap().remove("inode");
        fs::write(copy.path().join(IDENTITY_FILE), value.to_string()).unwrap();
        drop(DataDir::acquire(copy.path(), "store-1", BINARY).unwrap());
        assert!(DataDir::acquire(copy.path(), "store-1", BINARY).is_ok());
    }
}
