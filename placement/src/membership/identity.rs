//! The `IDENTITY` file and lock of a placement member's data directory.
//!
//! Besides the [common fields](holdfast_common::env::identity), the file holds the names of all
//! members and the [`JoinPhase`]. A directory whose member list is not a prefix of `--members` is
//! rejected.
//!
//! A member that finds corrupt data may have lost votes, so it must not use that data again. It
//! *quarantines* the directory by writing the reason to a `QUARANTINE` file, the *marker*. With
//! `--rebuild-corrupt`, it then rejoins under a new ID, like a member whose disk was *rolled back*
//! to an older copy.
//!
//! In an *adoption* (`--adopt`), a new placement driver takes over the stores of a cluster that has
//! lost all its placement members.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir::{LOCK_FILE, QUARANTINE_DIR_PREFIX};
use holdfast_common::env::identity::{
    self, IDENTITY_FILE, Identity, QUARANTINE_FILE, RoleFields, io_error,
};
use holdfast_common::env::{clock, data_dir};
use holdfast_common::security::acl;
use holdfast_common::types::ids::{ClusterId, MemberId};
use holdfast_common::types::version::{SupportedVersions, VersionCell, VersionState, merge_known};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

/// Subdirectory of the Raft log.
const RAFT_DIR: &str = "raft";

/// Subdirectory of the state machine's snapshot.
pub(crate) const STATE_DIR: &str = "state";

/// File with the token that opens the admin API after an adoption.
pub(crate) const ADMIN_TOKEN_FILE: &str = "ADMIN_TOKEN";

/// Reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory is inaccessible, in use or not this member's.
    #[error(transparent)]
    Directory(#[from] identity::Error),
    /// The stored member list is not a prefix of `--members`.
    #[error("--members lists {configured:?}, but {path} has {stored:?}: list the same members in \
             the same order everywhere, and append new ones at the end", path = path.display())]
    MembersMismatch {
        /// The data directory.
        path: PathBuf,
        /// The names in `IDENTITY`.
        stored: Vec<String>,
        /// The configured names.
        configured: Vec<String>,
    },
    /// The directory was quarantined because its contents are corrupt.
    #[error(
        "{path} is quarantined: {reason}. To rejoin as a new member, restart with \
         --rebuild-corrupt, and list the other members in --join or --members. If there are none, \
         see docs/operations/unsafe-recovery.md",
        path = path.display()
    )]
    Quarantined {
        /// The data directory.
        path: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
}

/// Progress of a member through bootstrap or join. The variant and field names are stored in
/// `IDENTITY`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinPhase {
    /// Not part of any cluster yet.
    New,
    /// Started with `--bootstrap`, and verifying that no cluster exists.
    Bootstrapping,
    /// Started with `--adopt`, and verifying that no placement member of the cluster remains.
    Adopting {
        /// The cluster to adopt.
        cluster: ClusterId,
    },
    /// Initializing the cluster. The Raft group may or may not be initialized yet.
    Founding {
        /// The cluster ID.
        cluster: ClusterId,
        /// This member's ID.
        member: MemberId,
    },
    /// A member of the cluster.
    Admitted {
        /// The cluster ID.
        cluster: ClusterId,
        /// This member's ID.
        member: MemberId,
    },
    /// The directory was rolled back to an older state, or the member was removed without its
    /// server. It must leave the group and join again under a new ID.
    RolledBack {
        /// The cluster ID.
        cluster: ClusterId,
        /// The ID that must not vote again.
        member: MemberId,
    },
}

impl JoinPhase {
    /// Returns the cluster and member ID, once they are assigned.
    pub fn ids(self) -> Option<(ClusterId, MemberId)> {
        match self {
            Self::New | Self::Bootstrapping | Self::Adopting { .. } => None,
            Self::Founding { cluster, member }
            | Self::Admitted { cluster, member }
            | Self::RolledBack { cluster, member } => Some((cluster, member)),
        }
    }
}

/// The member's fields in `IDENTITY`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct MemberFields {
    role: String,
    members: Vec<String>,
    phase: JoinPhase,
    /// See [`DataDir::peers`].
    peers: Vec<String>,
    /// See [`DataDir::fence`].
    #[serde(skip_serializing_if = "Option::is_none")]
    fence: Option<String>,
}

impl RoleFields for MemberFields {
    const ROLE: &str = "placement";
    const OWN_DIR: &str = STATE_DIR;
    const FORMAT: u32 = 9;

    fn checksum_input(&self) -> String {
        // Serializing these field types cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// An exclusively locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity<MemberFields>,
    /// The member's versions. The cluster version in it is raised only after `IDENTITY` has
    /// recorded it.
    versions: VersionCell,
    /// Holds the lock.
    _lock: File,
}

impl DataDir {
    /// Locks `path` for the member `name` and verifies its identity. Initializes an empty or
    /// missing directory.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the directory is rejected for one of the reasons in [`Error`].
    pub fn claim(
        path: &Path,
        name: &str,
        members: &[String],
        supported: SupportedVersions,
    ) -> Result<Self, Error> {
        let lock = identity::lock::<MemberFields>(path, supported)?;
        if let Some(reason) = read_marker(path)? {
            return Err(quarantine(path, &reason));
        }

        let initial = MemberFields {
            role: MemberFields::ROLE.to_owned(),
            members: members.to_vec(),
            phase: JoinPhase::New,
            peers: Vec::new(),
            fence: None,
        };
        let identity = Identity::claim(path, name, initial).map_err(|error| match error {
            identity::Error::Corrupt(..) => quarantine(path, &error.to_string()),
            error => error.into(),
        })?;

        // `--members` may list more members. The replicated state tracks those added later.
        if !members.starts_with(&identity.fields.members) {
            return Err(Error::MembersMismatch {
                path: path.to_owned(),
                stored: identity.fields.members,
                configured: members.to_vec(),
            });
        }

        // Without its log, the member could vote a second time in a term.
        let needs_log = matches!(
            identity.fields.phase,
            JoinPhase::Founding { .. } | JoinPhase::Admitted { .. }
        );
        let log = path.join(RAFT_DIR);
        if needs_log && !log.try_exists().map_err(io_error(&log))? {
            return Err(quarantine(path, "the Raft log is missing"));
        }

        let versions = VersionCell::new(supported);
        if let Some(version) = identity.version {
            versions.raise(version);
        }
        Ok(Self {
            path: path.to_owned(),
            identity,
            versions,
            _lock: lock,
        })
    }

    /// Checks that a binary with `versions` may use the directory `path`. Changes nothing.
    ///
    /// # Errors
    /// Fails if the binary is too old or too new, or on an I/O error.
    pub fn check_version(path: &Path, versions: SupportedVersions) -> Result<(), identity::Error> {
        identity::check_version::<MemberFields>(path, versions)
    }

    /// Quarantines the directory, and returns the error with which the member must stop.
    pub(crate) fn quarantine(&self, reason: &str) -> Error {
        quarantine(&self.path, reason)
    }

    /// Moves the corrupt data of a quarantined directory into a subdirectory, so that its member
    /// joins under a new ID. Can be repeated after a crash.
    pub(crate) fn rebuild(path: &Path, supported: SupportedVersions) -> Result<(), Error> {
        let _lock = identity::lock::<MemberFields>(path, supported)?;
        let aside = path.join(format!("{QUARANTINE_DIR_PREFIX}{}", clock::wall_ms()));
        let mut kept = vec![LOCK_FILE, QUARANTINE_FILE, "lost+found"];
        match Identity::<MemberFields>::read(path) {
            // `IDENTITY` is intact, so keep it. In the phase `RolledBack`, the member asks the
            // leader to remove its old ID. Also keep `REVOKED`, the list of revoked certificates.
            Ok(Some(mut identity)) => {
                if let Some((cluster, member)) = identity.fields.phase.ids() {
                    identity.fields.phase = JoinPhase::RolledBack { cluster, member };
                    identity.write(path)?;
                }
                kept.extend([IDENTITY_FILE, "REVOKED"]);
            }
            Ok(None) | Err(identity::Error::Corrupt(..)) => {}
            Err(error) => return Err(error.into()),
        }

        // Move the marker last, because it keeps the member from using what is left.
        for entry in fs::read_dir(path).map_err(io_error(path))? {
            let name = entry.map_err(io_error(path))?.file_name();
            let name = name.to_string_lossy();
            if !kept.contains(&&*name) && !name.starts_with(QUARANTINE_DIR_PREFIX) {
                move_into(path, &[&name], &aside)?;
            }
        }
        move_into(path, &[QUARANTINE_FILE], &aside)
    }

    /// Locks the existing directory of a stopped member.
    pub(crate) fn reopen(path: &Path) -> Result<Self, Error> {
        let supported = SupportedVersions::BINARY;
        Self::check_version(path, supported)?;
        let identity = Identity::<MemberFields>::read(path)?;
        let identity = identity.ok_or_else(|| identity::Error::NoIdentity(path.to_owned()))?;
        Self::claim(path, &identity.name, &identity.fields.members, supported)
    }

    /// Returns the member's versions.
    pub fn versions(&self) -> &VersionCell {
        &self.versions
    }

    /// Runs [`Identity::sync_versions`].
    pub(crate) fn sync_versions(
        &self,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let identity = self.identity.clone();
        identity.sync_versions(self.path.clone(), self.versions.clone(), stop)
    }

    /// Returns the reason why this member is *fenced*, if it is. It has then learned that its
    /// cluster continues without it, and must not serve even after a restart.
    pub(crate) fn fence(&self) -> Option<&String> {
        self.identity.fields.fence.as_ref()
    }

    /// Durably sets the result of [`Self::fence`].
    pub(crate) fn set_fence(&mut self, reason: Option<String>) -> Result<(), Error> {
        self.identity.fields.fence = reason;
        self.set_phase(self.phase())
    }

    /// Returns the path of a subdirectory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the directory of the Raft log.
    pub fn raft_dir(&self) -> PathBuf {
        self.path.join(RAFT_DIR)
    }

    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.identity.name
    }

    /// Returns the random nonce that identifies this directory.
    pub fn nonce(&self) -> u64 {
        self.identity.directory
    }

    /// Returns the persisted phase.
    pub fn phase(&self) -> JoinPhase {
        self.identity.fields.phase
    }

    /// Returns the saved RPC addresses of other members. The server that founded a cluster has no
    /// peers in its configuration, so it could not rejoin without them. They are saved when a
    /// member must rejoin, when it takes part in an unsafe recovery, and when a cluster *invites*
    /// it: notifies an empty server that the cluster has a member with its name and address.
    pub fn peers(&self) -> &[String] {
        &self.identity.fields.peers
    }

    /// Durably records the phase, and the `peers` through which to rejoin.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_phase_and_peers(
        &mut self,
        phase: JoinPhase,
        peers: impl IntoIterator<Item = impl ToString>,
    ) -> Result<(), Error> {
        self.identity.fields.peers = peers.into_iter().map(|peer| peer.to_string()).collect();
        self.set_phase(phase)
    }

    /// Moves the log and the snapshot of the removed member `retired` into a subdirectory, and
    /// makes this the directory of a new member. Can be repeated after a crash.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn reset(&mut self, retired: MemberId) -> Result<(), Error> {
        let aside = self.join(&format!("{QUARANTINE_DIR_PREFIX}{retired}"));
        move_into(&self.path, &[RAFT_DIR, STATE_DIR], &aside)?;
        self.identity.directory = clock::random_id();
        self.set_phase(JoinPhase::New)
    }

    /// Writes a new token to [`ADMIN_TOKEN_FILE`], which only the owner can read.
    pub(super) fn create_admin_token(&self) -> Result<PathBuf, Error> {
        let path = self.join(ADMIN_TOKEN_FILE);
        let write = || {
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&path)?;
            file.write_all(acl::new_token().as_bytes())?;
            file.sync_all()
        };
        write().map_err(io_error(&path))?;
        Ok(path)
    }

    /// Creates the Raft log directory, then records `phase` and `version`. With this order, a
    /// member that has an ID but no log directory must have lost its log.
    pub(super) fn create_log_and_set_phase(
        &mut self,
        phase: JoinPhase,
        version: VersionState,
    ) -> Result<(), Error> {
        fs::create_dir_all(self.raft_dir()).map_err(io_error(&self.raft_dir()))?;
        self.identity.version = Some(version);
        self.set_phase(phase)?;
        self.versions.raise(version);
        Ok(())
    }

    /// Durably records the phase.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_phase(&mut self, phase: JoinPhase) -> Result<(), Error> {
        let mut identity = self.identity.clone();
        identity.fields.phase = phase;
        identity.version = merge_known(identity.version, self.versions.state());
        self.identity = identity.write(&self.path)?;
        Ok(())
    }
}

/// Returns the reason for the directory's quarantine, if there is one.
fn read_marker(dir: &Path) -> Result<Option<String>, Error> {
    let path = dir.join(QUARANTINE_FILE);
    match fs::read_to_string(&path) {
        Ok(reason) => Ok(Some(reason)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if data_dir::is_damage_at(&path, &error) => Ok(Some(error.to_string())),
        Err(error) => Err(io_error(&path)(error).into()),
    }
}

/// Durably writes the marker, and returns the error with which the member must stop.
fn quarantine(dir: &Path, reason: &str) -> Error {
    let write = |file: &mut File| file.write_all(reason.as_bytes());
    if let Err(error) = data_dir::replace_file(dir, QUARANTINE_FILE, write) {
        tracing::error!(%error, "failed to quarantine the corrupt data directory");
    }
    Error::Quarantined {
        path: dir.to_owned(),
        reason: reason.to_owned(),
    }
}

/// Durably moves those of the entries `names` that exist from `dir` into the directory `aside`.
fn move_into(dir: &Path, names: &[&str], aside: &Path) -> Result<(), Error> {
    let move_all = || {
        for name in names {
            if dir.join(name).try_exists()? {
                fs::create_dir_all(aside)?;
                data_dir::rename(&dir.join(name), &aside.join(name))?;
            }
        }
        File::open(dir)?.sync_all()
    };
    Ok(move_all().map_err(io_error(aside))?)
}

#[cfg(test)]
mod tests {

    use super::*;

    const BINARY: SupportedVersions = SupportedVersions::BINARY;
    const ADMITTED: JoinPhase = JoinPhase::Admitted {
        cluster: ClusterId(7),
        member: MemberId(2),
    };

    fn members() -> Vec<String> {
        vec!["a".into(), "b".into(), "c".into()]
    }

    fn claim(dir: &Path) -> Result<DataDir, Error> {
        DataDir::claim(dir, "b", &members(), BINARY)
    }

    #[test]
    fn empty_directory_is_claimed_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = claim(dir.path()).unwrap();
        assert_eq!(first.phase(), JoinPhase::New);
        let nonce = first.nonce();
        assert!(matches!(
            claim(dir.path()),
            Err(Error::Directory(identity::Error::InUse(_)))
        ));
        fs::create_dir(first.raft_dir()).unwrap();
        first.set_phase(ADMITTED).unwrap();
        drop(first);
        let reopened = claim(dir.path()).unwrap();
        assert_eq!((reopened.nonce(), reopened.phase()), (nonce, ADMITTED));
    }

    #[test]
    fn foreign_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(claim(dir.path()).unwrap());
        assert!(matches!(
            DataDir::claim(dir.path(), "a", &members(), BINARY),
            Err(Error::Directory(identity::Error::NameMismatch { .. }))
        ));
        assert!(matches!(
            DataDir::claim(dir.path(), "b", &members()[..1], BINARY),
            Err(Error::MembersMismatch { .. })
        ));
        let reordered = ["b", "a", "c"].map(str::to_owned);
        assert!(matches!(
            DataDir::claim(dir.path(), "b", &reordered, BINARY),
            Err(Error::MembersMismatch { .. })
        ));
        let foreign = tempfile::tempdir().unwrap();
        fs::write(foreign.path().join("something"), "else").unwrap();
        assert!(matches!(
            claim(foreign.path()),
            Err(Error::Directory(identity::Error::NoIdentity(_)))
        ));
        fs::write(foreign.path().join(IDENTITY_FILE), "{}").unwrap();
        assert!(matches!(
            claim(foreign.path()),
            Err(Error::Directory(identity::Error::WrongRole(..)))
        ));
    }

    #[test]
    fn a_directory_of_another_format_version_is_rejected() {
        for version in [MemberFields::FORMAT - 1, MemberFields::FORMAT + 1] {
            let dir = tempfile::tempdir().unwrap();
            let text = format!(r#"{{"format": {version}, "unknown_field": 1}}"#);
            fs::write(dir.path().join(IDENTITY_FILE), text).unwrap();
            let error = claim(dir.path()).unwrap_err();
            assert!(
                matches!(error, Error::Directory(identity::Error::UnsupportedFormat { found, .. })
                    if found == version),
                "{error}"
            );
        }
    }

    #[test]
    fn members_added_later_are_optional() {
        let dir = tempfile::tempdir().unwrap();
        drop(claim(dir.path()).unwrap());
        let mut extended = members();
        extended.extend(["d".into(), "e".into()]);
        drop(DataDir::claim(dir.path(), "b", &extended, BINARY).unwrap());
        claim(dir.path()).unwrap();
    }

    #[test]
    fn copy_is_rejected_until_the_inode_is_removed() {
        let original = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        drop(claim(original.path()).unwrap());
        let identity = fs::read_to_string(original.path().join(IDENTITY_FILE)).unwrap();
        fs::write(copy.path().join(IDENTITY_FILE), &identity).unwrap();
        assert!(matches!(
            claim(copy.path()),
            Err(Error::Directory(identity::Error::Copied(_)))
        ));
        let edited: String = identity
            .lines()
            .filter(|line| !line.contains("inode"))
            .collect();
        fs::write(copy.path().join(IDENTITY_FILE), edited).unwrap();
        claim(copy.path()).unwrap();
        claim(copy.path()).unwrap();
    }

    #[test]
    fn damaged_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(IDENTITY_FILE);
        claim(dir.path())
            .unwrap()
            .create_log_and_set_phase(ADMITTED, VersionState::at(BINARY.newest))
            .unwrap();
        let written = fs::read_to_string(&path).unwrap();
        let claim_with = |text: &[u8]| {
            fs::write(&path, text).unwrap();
            let _ = fs::remove_file(dir.path().join(QUARANTINE_FILE));
            claim(dir.path())
        };

        for offset in 0..written.len() {
            let mut flipped = written.clone().into_bytes();
            flipped[offset] ^= 1;
            assert!(claim_with(&flipped).is_err(), "byte {offset}");
        }

        let without_checksum = format!("{}}}", written.rsplit_once(',').unwrap().0);
        for text in [
            written.replace("\"member\": 2", "\"member\": 3"),
            without_checksum,
        ] {
            let error = claim_with(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains("checksum"), "{error}");
        }

        let store = claim_with(br#"{"format": 9, "name": "b"}"#).unwrap_err();
        assert!(store.to_string().contains("does not belong"), "{store}");
        claim_with(written.as_bytes()).unwrap();
    }

    #[test]
    fn missing_raft_log_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path()).unwrap().set_phase(ADMITTED).unwrap();
        assert!(matches!(claim(dir.path()), Err(Error::Quarantined { .. })));
    }
}
