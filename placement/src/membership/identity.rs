//! The `IDENTITY` file and lock of a placement member's data directory.
//!
//! `IDENTITY` holds the member's name, a random nonce generated with the directory, the names of
//! all members, and the [`JoinPhase`]. A directory is rejected if it has data but no identity,
//! belongs to another member, has a member list that is not a prefix of `--members`, is locked by
//! another process, or is a copy. Copies are detected because `IDENTITY` records its own inode. Two
//! processes with the same identity could vote twice.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir::LOCK_FILE;
use holdfast_common::env::{clock, data_dir};
use holdfast_common::types::ids::{ClusterId, MemberId};
use serde::{Deserialize, Serialize};

/// The format version of the data directory, recorded in `IDENTITY`. Raise it when this build would
/// misread any file that the previous format wrote.
const FORMAT: u32 = 3;

const IDENTITY_FILE: &str = "IDENTITY";
const TEMPORARY_FILE: &str = "IDENTITY.new";

/// Subdirectory of the Raft log.
const RAFT_DIR: &str = "raft";

/// Subdirectory of the state machine's snapshot.
pub(crate) const STATE_DIR: &str = "state";

/// Reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "{path} is in use by another process: stop that process or choose another directory",
        path = .0.display(),
    )]
    InUse(PathBuf),
    /// The directory is not empty but has no `IDENTITY` file.
    #[error("{path} is not empty but has no IDENTITY file: it is corrupt or not a placement \
             member's data directory", path = .0.display())]
    NoIdentity(PathBuf),
    /// The directory has a format version that this build does not support.
    #[error(
        "{path} has data format version {found}, but this build supports only version {FORMAT}: \
         run the build that wrote the directory, or use it for `holdfast kv export` and load the \
         result into a new cluster with `holdfast kv import`",
        path = path.display()
    )]
    UnsupportedFormat {
        /// The `IDENTITY` file.
        path: PathBuf,
        /// The version in the file.
        found: u32,
    },
    /// `IDENTITY` cannot be parsed or is for another role.
    #[error("{path}: {reason}; restore the file", path = path.display())]
    Unreadable {
        /// The `IDENTITY` file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// The directory belongs to another member.
    #[error("{path} belongs to placement member {stored:?}, not {configured:?}: check --name and \
             --data-dir", path = path.display())]
    NameMismatch {
        /// The data directory.
        path: PathBuf,
        /// The name in `IDENTITY`.
        stored: String,
        /// The configured name.
        configured: String,
    },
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
    /// The directory is a copy of another.
    #[error(
        "{path} is a copy of a placement member's data directory, and two members must not share \
         an identity: start with an empty directory, or remove the \"inode\" line from IDENTITY if \
         the original is permanently gone", path = .0.display()
    )]
    Copied(PathBuf),
    /// The member has joined a cluster, but its Raft log is missing.
    #[error(
        "{path} has an IDENTITY file but no Raft log: restore the log, or remove the member and \
         restart it with an empty directory", path = .0.display()
    )]
    MissingLog(PathBuf),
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
    /// The directory was rolled back to an older state. The member must leave the group and join
    /// again under a new ID.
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

/// Contents of `IDENTITY`, stored as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberIdentityFile {
    format: u32,
    role: String,
    name: String,
    /// Random nonce generated when the directory was initialized.
    directory: u64,
    members: Vec<String>,
    phase: JoinPhase,
    /// Inode of this file, used to detect copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inode: Option<u64>,
}

const ROLE: &str = "placement";

/// An exclusively locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: MemberIdentityFile,
    /// Holds the lock.
    _lock: File,
}

impl DataDir {
    /// Locks `path` for the member `name` and verifies its identity. Initializes an empty or
    /// missing directory.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the directory is rejected for one of the reasons in [`Error`].
    pub fn claim(path: &Path, name: &str, members: &[String]) -> Result<Self, Error> {
        fs::create_dir_all(path).map_err(|source| io_error(path, source))?;
        let lock = lock(path)?;
        let fresh = || MemberIdentityFile {
            format: FORMAT,
            role: ROLE.to_owned(),
            name: name.to_owned(),
            directory: clock::random_id(),
            members: members.to_vec(),
            phase: JoinPhase::New,
            inode: None,
        };
        let identity = match read_identity(path)? {
            Some((identity, inode)) => check_identity(path, fresh(), identity, inode)?,
            None if is_empty(path)? => write_identity(path, fresh())?,
            None => return Err(Error::NoIdentity(path.to_owned())),
        };
        let needs_log = matches!(
            identity.phase,
            JoinPhase::Founding { .. } | JoinPhase::Admitted { .. }
        );
        if needs_log && !path.join(RAFT_DIR).is_dir() {
            return Err(Error::MissingLog(path.to_owned()));
        }
        Ok(Self {
            path: path.to_owned(),
            identity,
            _lock: lock,
        })
    }

    /// Returns the path of a subdirectory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the directory of the Raft log.
    pub fn raft_dir(&self) -> PathBuf {
        self.path.join(RAFT_DIR)
    }

    /// Returns the random nonce that identifies this directory.
    pub fn nonce(&self) -> u64 {
        self.identity.directory
    }

    /// Returns the persisted phase.
    pub fn phase(&self) -> JoinPhase {
        self.identity.phase
    }

    /// Moves the log and the snapshot of the removed member `retired` into a subdirectory, and
    /// makes this the directory of a new member. Can be repeated after a crash.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn reset(&mut self, retired: MemberId) -> Result<(), Error> {
        let quarantine = self.join(&format!("quarantine-{retired}"));
        let move_aside = || {
            fs::create_dir_all(&quarantine)?;
            for name in [RAFT_DIR, STATE_DIR] {
                if self.join(name).try_exists()? {
                    data_dir::rename(&self.join(name), &quarantine.join(name))?;
                }
            }
            File::open(&self.path)?.sync_all()
        };
        move_aside().map_err(|source| io_error(&quarantine, source))?;
        self.identity.directory = clock::random_id();
        self.set_phase(JoinPhase::New)
    }

    /// Durably records the phase.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_phase(&mut self, phase: JoinPhase) -> Result<(), Error> {
        self.identity = write_identity(
            &self.path,
            MemberIdentityFile {
                phase,
                ..self.identity.clone()
            },
        )?;
        Ok(())
    }
}

fn lock(dir: &Path) -> Result<File, Error> {
    let lock_file = data_dir::lock(dir).map_err(|source| io_error(&dir.join(LOCK_FILE), source))?;
    lock_file.ok_or_else(|| Error::InUse(dir.to_owned()))
}

/// Returns true if the directory holds no member data. The leftover of an interrupted first write
/// of `IDENTITY` is ignored.
fn is_empty(dir: &Path) -> Result<bool, Error> {
    for entry in fs::read_dir(dir).map_err(|source| io_error(dir, source))? {
        let name = entry.map_err(|source| io_error(dir, source))?.file_name();
        if name != LOCK_FILE && name != TEMPORARY_FILE && name != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

fn read_identity(dir: &Path) -> Result<Option<(MemberIdentityFile, u64)>, Error> {
    let path = dir.join(IDENTITY_FILE);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(io_error(&path, source)),
    };
    let inode = fs::metadata(&path)
        .map_err(|source| io_error(&path, source))?
        .ino();
    // Check the version first, because another format may have other fields.
    if let Some(found) = data_dir::format_version(&text).filter(|found| *found != FORMAT) {
        return Err(Error::UnsupportedFormat { path, found });
    }
    match serde_json::from_slice::<MemberIdentityFile>(&text) {
        Ok(stored) if stored.role == ROLE => Ok(Some((stored, inode))),
        Ok(stored) => {
            let reason = format!("role is {}, expected {ROLE}", stored.role);
            Err(Error::Unreadable { path, reason })
        }
        Err(error) => Err(Error::Unreadable {
            path,
            reason: error.to_string(),
        }),
    }
}

fn check_identity(
    dir: &Path,
    configured: MemberIdentityFile,
    stored: MemberIdentityFile,
    inode: u64,
) -> Result<MemberIdentityFile, Error> {
    let path = dir.to_owned();
    if stored.name != configured.name {
        return Err(Error::NameMismatch {
            path,
            stored: stored.name,
            configured: configured.name,
        });
    }
    // `--members` may list more members. The replicated state tracks those added later.
    if !configured.members.starts_with(&stored.members) {
        return Err(Error::MembersMismatch {
            path,
            stored: stored.members,
            configured: configured.members,
        });
    }
    match stored.inode {
        Some(recorded_inode) if recorded_inode != inode => Err(Error::Copied(path)),
        Some(_) => Ok(stored),
        // An administrator removed the inode to accept the copy, which now becomes the original.
        None => write_identity(dir, stored),
    }
}

/// Atomically replaces `IDENTITY`: a crash leaves either the old or the new file.
fn write_identity(dir: &Path, mut stored: MemberIdentityFile) -> Result<MemberIdentityFile, Error> {
    let (path, temporary) = (dir.join(IDENTITY_FILE), dir.join(TEMPORARY_FILE));
    let replace = || -> io::Result<MemberIdentityFile> {
        let mut file = File::create(&temporary)?;
        stored.inode = Some(file.metadata()?.ino());
        let mut text = serde_json::to_vec_pretty(&stored)?;
        text.push(b'\n');
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(dir)?.sync_all()?;
        Ok(stored)
    };
    replace().map_err(|source| io_error(&dir.join(IDENTITY_FILE), source))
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

    const ADMITTED: JoinPhase = JoinPhase::Admitted {
        cluster: ClusterId(7),
        member: MemberId(2),
    };

    fn members() -> Vec<String> {
        vec!["a".into(), "b".into(), "c".into()]
    }

    fn claim(dir: &Path) -> Result<DataDir, Error> {
        DataDir::claim(dir, "b", &members())
    }

    #[test]
    fn empty_directory_is_claimed_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = claim(dir.path()).unwrap();
        assert_eq!(first.phase(), JoinPhase::New);
        let nonce = first.nonce();
        assert!(matches!(claim(dir.path()), Err(Error::InUse(_))));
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
            DataDir::claim(dir.path(), "a", &members()),
            Err(Error::NameMismatch { .. })
        ));
        assert!(matches!(
            DataDir::claim(dir.path(), "b", &members()[..1]),
            Err(Error::MembersMismatch { .. })
        ));
        let reordered = ["b", "a", "c"].map(str::to_owned);
        assert!(matches!(
            DataDir::claim(dir.path(), "b", &reordered),
            Err(Error::MembersMismatch { .. })
        ));
        let foreign = tempfile::tempdir().unwrap();
        fs::write(foreign.path().join("something"), "else").unwrap();
        assert!(matches!(claim(foreign.path()), Err(Error::NoIdentity(_))));
        fs::write(foreign.path().join(IDENTITY_FILE), "{}").unwrap();
        assert!(matches!(
            claim(foreign.path()),
            Err(Error::Unreadable { .. })
        ));
    }

    #[test]
    fn a_directory_of_another_format_version_is_rejected() {
        for version in [FORMAT - 1, FORMAT + 1] {
            let dir = tempfile::tempdir().unwrap();
            let text = format!(r#"{{"format": {version}, "unknown_field": 1}}"#);
            fs::write(dir.path().join(IDENTITY_FILE), text).unwrap();
            let error = claim(dir.path()).unwrap_err();
            assert!(
                matches!(error, Error::UnsupportedFormat { found, .. } if found == version),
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
        drop(DataDir::claim(dir.path(), "b", &extended).unwrap());
        claim(dir.path()).unwrap();
    }

    #[test]
    fn copy_is_rejected_until_the_inode_is_removed() {
        let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        drop(claim(original.path()).unwrap());
        let identity = fs::read_to_string(original.path().join(IDENTITY_FILE)).unwrap();
        fs::write(copy.path().join(IDENTITY_FILE), &identity).unwrap();
        assert!(matches!(claim(copy.path()), Err(Error::Copied(_))));
        let mut edited: serde_json::Value = serde_json::from_str(&identity).unwrap();
        edited.as_object_mut().unwrap().remove("inode");
        fs::write(copy.path().join(IDENTITY_FILE), edited.to_string()).unwrap();
        claim(copy.path()).unwrap();
        claim(copy.path()).unwrap();
    }

    #[test]
    fn missing_raft_log_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path()).unwrap().set_phase(ADMITTED).unwrap();
        assert!(matches!(claim(dir.path()), Err(Error::MissingLog(_))));
    }
}
