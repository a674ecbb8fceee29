//! Snapshot file of the placement state. The same format is stored on disk and sent to followers.
//!
//! ```text
//! "HFPLACE" format(1) length(8, LE) xxh3-64(8, LE) body
//! body = major(1) minor(1) snapshot [limits [manual]]
//! ```
//!
//! The snapshot is a postcard-encoded [`StateSnapshot`]: the in-memory state as of one log entry.
//! The Raft log holds the later entries. The file is replaced by renaming a complete, synced file
//! over it, so it is never partially written. A file with a bad checksum is rejected as a whole.
//!
//! The body starts with the cluster version that introduced its layout. A later version appends a
//! section with its new fields, which the existing types skip when they are serialized. It writes
//! that layout only once the state's version is active, and keeps reading the earlier ones.
//! Version 0.4 appends a [`LimitsSection`], and 0.5 the [`ManualChanges`]. A snapshot has the
//! earliest layout that can hold its state.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::env::data_dir;
use holdfast_common::proto;
use holdfast_common::proto::access::UserLimits;
use holdfast_common::proto::raft as wire;
use holdfast_common::types::version::{ClusterVersion, SupportedVersions, VersionError};
use holdfast_raft::network::convert;
use holdfast_raft::types::{SnapshotMeta, SnapshotParts, SnapshotSource, StoredMembership};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::manual::ManualChanges;
use super::rules::Quotas;
use super::state::ClusterState;

const MAGIC: &[u8; 7] = b"HFPLACE";
const FORMAT_VERSION: u8 = 7;
const HEADER_BYTES: usize = 24;

/// The cluster version that introduced the latest layout of the body.
const LAYOUT: ClusterVersion = ClusterVersion::V0_5;

/// Maximum accepted body size. Far more than a map of a million ranges needs.
const MAX_BODY_BYTES: u64 = 4 << 30;

const SNAPSHOT_FILE: &str = "SNAPSHOT";

/// Error reading or writing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{path} is corrupt: {reason}", path = path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
    /// A later release wrote the file.
    #[error(transparent)]
    Version(#[from] VersionError),
}

/// The replicated state and Raft membership as of one log entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StateSnapshot {
    applied: Option<wire::LogId>,
    membership_log_id: Option<wire::LogId>,
    membership: wire::Membership,
    /// The replicated state.
    pub state: ClusterState,
}

/// The fields that version 0.4 has added to the state.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LimitsSection {
    quotas: Quotas,
    users: UserLimits,
}

impl StateSnapshot {
    /// Creates a snapshot of `state` at the log position in `meta`.
    pub fn new(meta: &SnapshotMeta, state: ClusterState) -> Self {
        Self {
            applied: meta.last_log_id.map(convert::log_id),
            membership_log_id: meta.last_membership.log_id().map(convert::log_id),
            membership: convert::membership(meta.last_membership.membership()),
            state,
        }
    }

    /// Returns the snapshot's log position and membership.
    ///
    /// # Errors
    /// Fails if the stored membership is invalid.
    pub fn meta(&self) -> Result<SnapshotMeta, String> {
        let membership =
            convert::from_membership(self.membership.clone()).map_err(|error| error.to_string())?;
        let membership_log_id = self.membership_log_id.map(convert::from_log_id);
        Ok(SnapshotMeta {
            last_log_id: self.applied.map(convert::from_log_id),
            last_membership: StoredMembership::new(membership_log_id, membership),
        })
    }

    /// Encodes the complete file, including the header.
    pub fn encode(&self) -> Bytes {
        let limits = LimitsSection {
            quotas: self.state.rules.quotas(),
            users: self.state.access.rules.user_limits(),
        };
        // No command adds to a section before its version is active.
        let manual = &self.state.manual;
        let (layout, body) = if *manual != ManualChanges::default() {
            (
                ClusterVersion::V0_5,
                proto::ROW.encode(&(self, limits, manual)),
            )
        } else if limits == LimitsSection::default() {
            (ClusterVersion::V0_3, proto::ROW.encode(self))
        } else {
            (ClusterVersion::V0_4, proto::ROW.encode(&(self, limits)))
        };

        let body = [&[layout.0, layout.1], &body[..]].concat();
        let mut file = Vec::with_capacity(HEADER_BYTES + body.len());
        file.extend_from_slice(MAGIC);
        file.push(FORMAT_VERSION);
        file.extend_from_slice(&(body.len() as u64).to_le_bytes());
        file.extend_from_slice(&xxh3_64(&body).to_le_bytes());
        file.extend_from_slice(&body);
        file.into()
    }

    /// Reads and verifies a snapshot file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, truncated or corrupt, or if a later release wrote it.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let corrupt = |reason: &str| Error::Corrupt {
            path: path.to_owned(),
            reason: reason.to_owned(),
        };
        let mut file = File::open(path).map_err(|source| io_error(path, source))?;
        let mut header = [[0; 8]; HEADER_BYTES / 8];
        file.read_exact(header.as_flattened_mut())
            .map_err(|source| io_error(path, source))?;
        let [[magic @ .., format], length, checksum] = header;
        if magic != *MAGIC || format != FORMAT_VERSION {
            return Err(corrupt(&format!(
                "not a snapshot of format version {FORMAT_VERSION}"
            )));
        }

        let length = u64::from_le_bytes(length);
        let checksum = u64::from_le_bytes(checksum);
        if length > MAX_BODY_BYTES {
            return Err(corrupt("body length exceeds the limit"));
        }

        // Read one extra byte to detect trailing data.
        let mut body = Vec::new();
        file.take(length + 1)
            .read_to_end(&mut body)
            .map_err(|source| io_error(path, source))?;
        if body.len() as u64 != length || xxh3_64(&body) != checksum {
            return Err(corrupt("length or checksum mismatch"));
        }

        let (&[major, minor], body) = body
            .split_first_chunk()
            .ok_or_else(|| corrupt("truncated body"))?;
        let required = ClusterVersion(major, minor);
        if required > LAYOUT {
            return Err(too_old(required).into());
        }
        Self::decode(required, body).map_err(|error| corrupt(&error.to_string()))
    }

    fn decode(layout: ClusterVersion, body: &[u8]) -> Result<Self, proto::DecodeError> {
        if layout < ClusterVersion::V0_4 {
            return proto::ROW.decode(body);
        }
        let (mut snapshot, limits, manual) = if layout < ClusterVersion::V0_5 {
            let (snapshot, limits) = proto::ROW.decode::<(Self, LimitsSection)>(body)?;
            (snapshot, limits, ManualChanges::default())
        } else {
            proto::ROW.decode(body)?
        };
        snapshot.state.manual = manual;
        snapshot.state.rules.set_quotas(&limits.quotas);
        snapshot.state.access.rules.set_user_limits(&limits.users);
        Ok(snapshot)
    }
}

impl SnapshotSource for StateSnapshot {
    fn parts(self: Arc<Self>) -> SnapshotParts {
        Box::new(std::iter::once_with(move || Ok(self.encode())))
    }
}

/// The directory that holds the latest snapshot. Clones share their state.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    dir: PathBuf,
    /// Log position of the latest snapshot that this process saved or loaded. The lock is held
    /// while the file is replaced.
    last_log_id: Arc<Mutex<Option<wire::LogId>>>,
}

impl SnapshotStore {
    /// Opens the directory, creating it if needed.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        data_dir::create_dir(dir).map_err(|source| io_error(dir, source))?;
        Ok(Self {
            dir: dir.to_owned(),
            last_log_id: Arc::default(),
        })
    }

    /// Returns the path of the snapshot file.
    pub fn path(&self) -> PathBuf {
        self.dir.join(SNAPSHOT_FILE)
    }

    /// Loads the latest snapshot, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn load(&self) -> Result<Option<StateSnapshot>, Error> {
        let path = self.path();
        let mut last_log_id = self.last_log_id.lock();
        match path.try_exists() {
            Ok(true) => {
                let snapshot = StateSnapshot::read(&path)?;
                *last_log_id = snapshot.applied;
                Ok(Some(snapshot))
            }
            Ok(false) => Ok(None),
            Err(source) => Err(io_error(&path, source)),
        }
    }

    /// Durably replaces the stored snapshot, unless the stored one is newer: one snapshot may be
    /// built while another is installed. Performs blocking I/O.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, snapshot: &StateSnapshot) -> Result<(), Error> {
        let mut last_log_id = self.last_log_id.lock();
        if snapshot.applied < *last_log_id {
            return Ok(());
        }
        let encoded = snapshot.encode();
        data_dir::replace_file(&self.dir, SNAPSHOT_FILE, |file| file.write_all(&encoded))
            .map_err(|source| io_error(&self.path(), source))?;
        *last_log_id = snapshot.applied;
        Ok(())
    }
}

/// Returns the error for data of the version `required`, which this binary cannot decode.
pub(super) fn too_old(required: ClusterVersion) -> VersionError {
    let binary = SupportedVersions::BINARY.newest;
    VersionError::TooOld { binary, required }
}

fn io_error(path: &Path, source: io::Error) -> Error {
    let path = path.to_owned();
    if data_dir::is_damage_at(&path, &source) {
        Error::Corrupt {
            path,
            reason: source.to_string(),
        }
    } else {
        Error::Io { path, source }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs;

    use holdfast_common::types::ids::{ReplicaId, StoreId};
    use holdfast_raft::types::{LogId, Membership, Node};

    use super::*;
    use crate::tests::mock_cluster::MockCluster;

    fn sample_snapshot() -> StateSnapshot {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        let nodes = [1, 2].map(|id| (ReplicaId(id), Node { store: StoreId(id) }));
        let configs = vec![
            BTreeSet::from([ReplicaId(1)]),
            BTreeSet::from([ReplicaId(1), ReplicaId(2)]),
        ];
        let membership = Membership::new(configs, BTreeMap::from(nodes)).unwrap();
        let last_log_id = Some(LogId::new_term_index(3, 9));
        let last_membership = StoredMembership::new(Some(LogId::new_term_index(2, 5)), membership);
        StateSnapshot::new(
            &SnapshotMeta {
                last_log_id,
                last_membership,
            },
            cluster.state,
        )
    }

    #[test]
    fn snapshot_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotStore::open(dir.path()).unwrap();
        assert!(snapshots.load().unwrap().is_none());
        let snapshot = sample_snapshot();
        snapshots.save(&snapshot).unwrap();
        let loaded = snapshots.load().unwrap().unwrap();
        assert_eq!(loaded, snapshot);
        let meta = loaded.meta().unwrap();
        assert_eq!(StateSnapshot::new(&meta, snapshot.state.clone()), snapshot);
        assert!(meta.last_membership.membership().get_joint_config().len() == 2);
    }

    #[test]
    fn snapshot_includes_access_rules() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotStore::open(dir.path()).unwrap();
        let mut snapshot = sample_snapshot();
        let admin = crate::fsm::access::tests::token("root", true);
        snapshot.state.access.apply(&admin, (1, 1)).unwrap();
        snapshots.save(&snapshot).unwrap();
        assert_eq!(snapshots.load().unwrap().unwrap(), snapshot);
    }

    #[test]
    fn limits_are_stored_in_the_layout_of_0_4() {
        use holdfast_common::proto::access::AccessChange::{AddUser, SetLimits};

        use crate::fsm::rules::Rule;

        let layout = |snapshot: &StateSnapshot| snapshot.encode()[HEADER_BYTES + 1];
        let mut snapshot = sample_snapshot();
        let state = &mut snapshot.state;
        let add_user = AddUser("u".into(), None, false);
        state.access.apply(&add_user, (1, 1)).unwrap();
        assert_eq!(layout(&snapshot), 3);

        let state = &mut snapshot.state;
        let limits = serde_json::from_str(r#"{"requests_per_second": 1}"#).unwrap();
        let limit = SetLimits("u".into(), limits);
        state.access.apply(&limit, (1, 2)).unwrap();
        let spec = serde_json::from_str(r#"{"prefix": "a", "max_bytes": 9}"#).unwrap();
        state.rules.set(Rule::new("a", spec).unwrap()).unwrap();
        state.rules.set_exceeded(&["a".into()].into());
        assert_eq!(layout(&snapshot), 4);

        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotStore::open(dir.path()).unwrap();
        snapshots.save(&snapshot).unwrap();
        assert_eq!(snapshots.load().unwrap().unwrap(), snapshot);
    }

    #[test]
    fn older_snapshot_does_not_replace_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotStore::open(dir.path()).unwrap();
        let newer = sample_snapshot();
        let older = StateSnapshot {
            applied: Some(wire::LogId { term: 2, index: 30 }),
            ..newer.clone()
        };
        snapshots.save(&older).unwrap();
        snapshots.clone().save(&newer).unwrap();
        snapshots.save(&older).unwrap();
        assert_eq!(snapshots.load().unwrap(), Some(newer.clone()));
        // The same holds after a restart.
        let reopened = SnapshotStore::open(dir.path()).unwrap();
        reopened.load().unwrap();
        reopened.save(&older).unwrap();
        assert_eq!(reopened.load().unwrap(), Some(newer));
    }

    #[test]
    fn empty_snapshot_has_no_membership() {
        let snapshot = StateSnapshot::new(&SnapshotMeta::default(), ClusterState::default());
        assert_eq!(snapshot.meta().unwrap(), SnapshotMeta::default());
    }

    #[test]
    fn later_layout_is_not_reported_as_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("later");
        let mut file = sample_snapshot().encode().to_vec();
        file[HEADER_BYTES] += 1;
        let checksum = xxh3_64(&file[HEADER_BYTES..]);
        file[HEADER_BYTES - 8..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        fs::write(&path, file).unwrap();
        assert!(matches!(StateSnapshot::read(&path), Err(Error::Version(_))));
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("damaged");
        let encoded = sample_snapshot().encode();
        for offset in (0..encoded.len()).step_by(encoded.len() / 60) {
            let mut flipped = encoded.to_vec();
            flipped[offset] ^= 0x40;
            for content in [&flipped[..], &encoded[..offset]] {
                fs::write(&path, content).unwrap();
                assert!(
                    matches!(StateSnapshot::read(&path), Err(Error::Corrupt { .. })),
                    "byte {offset}"
                );
            }
        }
        let mut longer = encoded.to_vec();
        longer.push(0);
        fs::write(&path, longer).unwrap();
        assert!(matches!(
            StateSnapshot::read(&path),
            Err(Error::Corrupt { .. })
        ));
    }
}
