//! The cluster version, which selects the formats and the behavior of all processes. See
//! `docs/internals/upgrades.md`.
//!
//! In a rolling upgrade, the new binaries keep using the old version until an administrator
//! *finalizes* the upgrade. That first raises the *required* version, which excludes the old
//! binaries, and then the *active* version, which processes use.

use std::fmt;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The release of this binary, such as `0.3.1`.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A set of formats and rules, named by the major and minor number of the release that added it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u8, pub u8);

impl ClusterVersion {
    /// The first version that supports rolling upgrades.
    pub const V0_3: Self = Self(0, 3);
    /// Adds storage quotas, rate limits for all users, and usage by prefix.
    pub const V0_4: Self = Self(0, 4);
    /// The version of this release. `CHANGELOG.md` lists what it adds.
    pub const V0_5: Self = Self(0, 5);
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The cluster versions at which a binary can run: its own and the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportedVersions {
    /// The version of the previous release.
    pub oldest: ClusterVersion,
    /// The binary's own version.
    pub newest: ClusterVersion,
}

impl SupportedVersions {
    /// The versions of this binary.
    pub const BINARY: Self = Self {
        oldest: ClusterVersion::V0_4,
        newest: ClusterVersion::V0_5,
    };

    /// Every version. Only for connections whose messages are the same in all releases.
    pub const ALL: Self = Self {
        oldest: ClusterVersion::V0_3,
        newest: ClusterVersion(u8::MAX, u8::MAX),
    };

    /// Checks that a binary with these versions can run in a cluster that is in `state`.
    ///
    /// # Errors
    /// Fails if the binary is too old or too new. The error names the release to use.
    pub fn check(self, state: VersionState) -> Result<(), VersionError> {
        self.check_stored(state.required)?;
        if self.oldest > state.active {
            return Err(VersionError::TooNew {
                binary: self.newest,
                active: state.active,
                oldest: self.oldest,
            });
        }
        Ok(())
    }

    /// Checks that a binary with these versions can read data that was written at `version`. Data
    /// of any earlier version stays readable.
    ///
    /// # Errors
    /// Fails if the binary is too old.
    pub fn check_stored(self, version: ClusterVersion) -> Result<(), VersionError> {
        if self.newest < version {
            return Err(VersionError::TooOld {
                binary: self.newest,
                required: version,
            });
        }
        Ok(())
    }
}

impl Default for SupportedVersions {
    fn default() -> Self {
        Self::BINARY
    }
}

/// A cluster's version. Both fields only increase, and differ only while an upgrade is finalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionState {
    /// The version whose formats and rules processes use.
    pub active: ClusterVersion,
    /// The version that every binary must support. It is never below `active`.
    pub required: ClusterVersion,
}

impl VersionState {
    /// Returns the state of a cluster that runs at `version` and is not being finalized.
    pub const fn at(version: ClusterVersion) -> Self {
        Self {
            active: version,
            required: version,
        }
    }

    /// Returns the later value of each field.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let active = self.active.max(other.active);
        let required = self.required.max(other.required).max(active);
        Self { active, required }
    }
}

impl Default for VersionState {
    /// Returns the lowest state. It is the same in every release.
    fn default() -> Self {
        Self::at(ClusterVersion::V0_3)
    }
}

/// Returns the later value of each field, or `None` if neither state is known.
pub fn merge_known(a: Option<VersionState>, b: Option<VersionState>) -> Option<VersionState> {
    a.into_iter().chain(b).reduce(VersionState::merge)
}

/// A process's part of a heartbeat to the placement leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionReport {
    /// The release of its binary.
    pub release: String,
    /// The versions that it supports.
    pub supported: SupportedVersions,
    /// The state that it uses. A member or store has synced it to the `IDENTITY` file in its data
    /// directory. Since 0.5, it reports a version as active only once it has no replica or log
    /// entry of an earlier one.
    pub synced: Option<VersionState>,
}

impl Default for VersionReport {
    fn default() -> Self {
        VersionCell::default().report()
    }
}

/// A binary that cannot run at a cluster's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// An upgrade to a later version was finalized.
    #[error(
        "release {binary} is too old, because the upgrade to {required} was finalized: use release \
         {required}"
    )]
    TooOld {
        /// The binary's own version.
        binary: ClusterVersion,
        /// The version that the cluster requires.
        required: ClusterVersion,
    },
    /// A release was skipped, or an earlier upgrade was not finalized.
    #[error(
        "release {binary} is too new for cluster version {active}: upgrade one minor release at a \
         time up to {oldest}, and run `holdfast upgrade finalize` after each"
    )]
    TooNew {
        /// The binary's own version.
        binary: ClusterVersion,
        /// The cluster's version.
        active: ClusterVersion,
        /// The oldest version that the binary supports.
        oldest: ClusterVersion,
    },
}

/// The versions that a process supports, and the cluster's version as far as it knows. Clones share
/// the state.
#[derive(Clone, Debug)]
pub struct VersionCell {
    supported: SupportedVersions,
    /// The state that the process uses. A process with a data directory has synced it there.
    state: watch::Sender<Option<VersionState>>,
    /// The latest state from the placement driver. It becomes `state` only after the process has
    /// checked that it supports it, and has synced it.
    learned: watch::Sender<Option<VersionState>>,
}

impl VersionCell {
    /// Creates the cell of a process that has not learned the cluster's version yet.
    pub fn new(supported: SupportedVersions) -> Self {
        Self {
            supported,
            state: watch::Sender::default(),
            learned: watch::Sender::default(),
        }
    }

    /// Returns the versions that the process supports.
    pub fn supported(&self) -> SupportedVersions {
        self.supported
    }

    /// Returns the cluster's version, or `None` before the process has joined a cluster.
    pub fn state(&self) -> Option<VersionState> {
        *self.state.borrow()
    }

    /// Returns the version whose formats and rules the process uses. It may lag behind the
    /// cluster's, so it must not decide how a log entry applies.
    pub fn active(&self) -> ClusterVersion {
        self.state()
            .map_or(self.supported.oldest, |state| state.active)
    }

    /// Raises the state to at least `state`. A process with a data directory syncs it there first.
    pub fn raise(&self, state: VersionState) {
        raise(&self.state, state);
    }

    /// Returns the report for the next heartbeat.
    pub fn report(&self) -> VersionReport {
        VersionReport {
            release: RELEASE.to_owned(),
            supported: self.supported,
            synced: self.state(),
        }
    }

    /// Records a state from the placement driver, for [`Self::next`] or [`Self::refused`].
    pub fn learn(&self, state: VersionState) {
        raise(&self.learned, state.merge(self.state().unwrap_or(state)));
    }

    /// Waits until the process has learned a supported state that it does not use yet.
    pub async fn next(&self) -> VersionState {
        wait_for(&self.learned, |learned| {
            let next = merge_known(self.state(), Some(learned));
            next.filter(|it| next != self.state() && self.supported.check(*it).is_ok())
        })
        .await
    }

    /// Waits until the process has learned a state that it does not support. It must then exit.
    pub async fn refused(&self) -> VersionError {
        wait_for(&self.learned, |state| self.supported.check(state).err()).await
    }

    /// Waits until the cluster's version is one that `peer` does not support. `peer` describes the
    /// other end of an RPC connection, which must then be closed.
    pub async fn excludes(&self, peer: &Self) -> VersionError {
        let check = |state| {
            peer.supported
                .check(merge_known(Some(state), peer.state())?)
                .err()
        };
        wait_for(&self.state, check).await
    }
}

fn raise(known: &watch::Sender<Option<VersionState>>, state: VersionState) {
    known.send_if_modified(|known| {
        let raised = merge_known(*known, Some(state));
        std::mem::replace(known, raised) != raised
    });
}

/// Waits until `select` returns a value for the state in `known`.
async fn wait_for<T>(
    known: &watch::Sender<Option<VersionState>>,
    select: impl Fn(VersionState) -> Option<T>,
) -> T {
    let mut changes = known.subscribe();
    loop {
        let state = *changes.borrow_and_update();
        if let Some(value) = state.and_then(&select) {
            return value;
        }
        // The channel stays open, because the sender is borrowed.
        let _ = changes.changed().await;
    }
}

impl PartialEq for VersionCell {
    fn eq(&self, other: &Self) -> bool {
        (self.supported, self.state()) == (other.supported, other.state())
    }
}

impl Eq for VersionCell {}

impl Default for VersionCell {
    fn default() -> Self {
        Self::new(SupportedVersions::BINARY)
    }
}
