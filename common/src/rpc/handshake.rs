//! The connection handshake: peer identity, the version check and the cluster ID check. Performs no
//! I/O.
//!
//! The client sends `Hello`. The server responds with `Welcome`, or sends `Error` and closes the
//! connection. `Hello` and `Welcome` both use the body encoded here, and their headers carry the
//! sender's cluster ID. Two clusters can share certificates, so the check compares the whole ID,
//! including the random half that is chosen at bootstrap.
//!
//! Every release must read every other's body, so that it can name the release to use. Later ones
//! may only append fields:
//!
//! ```text
//! magic u32 | role u8 | node ID u64 | name length u8 | name | lease u32 |
//! oldest | newest | active | required     (two bytes each; the last two are 0 if unknown)
//! ```
//!
//! `oldest` and `newest` are the cluster versions that the sender's binary supports. The other two
//! describe the cluster, as far as the sender knows: `active` is the version in use, and `required`
//! the one that every binary must support. They differ only while an upgrade is finalized.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::error::ErrorCode;
use crate::proto::relay::Endpoint;
use crate::types::ids::ClusterId;
use crate::types::role::Role;
use crate::types::version::{
    ClusterVersion, SupportedVersions, VersionCell, VersionError, VersionState, merge_known,
};

/// The start of every body. Releases before 0.3 sent a range of protocol numbers below 9 here, and
/// reject this one.
const MAGIC: u32 = 0x0009_0009;

/// The encoding of an unknown version.
const UNKNOWN: ClusterVersion = ClusterVersion(0, 0);

/// Maximum size of a `Hello` or `Welcome` body, in bytes. This limits what a peer can make this
/// process buffer before the handshake completes.
pub(super) const MAX_HELLO_BYTES: usize = 1024;

/// Maximum length of a process name, in bytes.
pub const MAX_NAME_BYTES: usize = 255;

/// The identity that a process reports in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The process's role.
    pub role: Role,
    /// The process's ID within its role. 0 if it has none, or did not know it when connecting.
    pub node_id: u64,
    /// A human-readable name. Truncated to [`MAX_NAME_BYTES`] when sent.
    pub name: String,
    /// Lease duration in milliseconds: the time for which its replicas promise their leaders not to
    /// vote for another candidate. 0 if it has no replicas.
    pub lease_ms: u32,
    /// The process's versions. Those of a remote peer are from the time of the handshake.
    pub versions: VersionCell,
    /// The process's cluster ID at the time of the handshake.
    pub cluster_id: ClusterId,
    /// The remote socket address. `None` in a process's own identity.
    pub addr: Option<SocketAddr>,
}

impl PeerInfo {
    /// Creates the identity that this process sends in handshakes.
    pub fn new(role: Role, node_id: u64, name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            role,
            node_id,
            name,
            lease_ms: 0,
            versions: VersionCell::default(),
            cluster_id: ClusterId::NONE,
            addr: None,
        }
    }

    /// Sets the lease duration of this process's replicas.
    #[must_use]
    pub fn with_lease(self, lease: Duration) -> Self {
        let lease_ms = u32::try_from(lease.as_millis()).unwrap_or(u32::MAX);
        Self { lease_ms, ..self }
    }

    /// Sets the versions of this process.
    #[must_use]
    pub fn with_versions(self, versions: VersionCell) -> Self {
        Self { versions, ..self }
    }

    /// Checks that this process and `peer` both support the cluster version. If they know different
    /// cluster versions, the later one counts.
    pub(super) fn check_versions(&self, peer: &Self) -> Result<(), HelloError> {
        let Some(state) = merge_known(self.versions.state(), peer.versions.state()) else {
            return Ok(());
        };
        [peer, self].into_iter().try_for_each(|side| {
            let checked = side.versions.supported().check(state);
            checked.map_err(|error| HelloError::Version(side.name.clone(), error))
        })
    }

    /// Returns the identity under which a relay knows this RPC server: its `address` and, for a
    /// store, its name.
    pub(super) fn endpoint(&self, address: String) -> Endpoint {
        let store = (self.role != Role::Placement).then(|| self.name.clone());
        Endpoint { store, address }
    }

    /// Encodes the body of this process's `Hello` or `Welcome`.
    pub fn encode(&self) -> Bytes {
        let mut name_len = self.name.len().min(MAX_NAME_BYTES);
        while !self.name.is_char_boundary(name_len) {
            name_len -= 1;
        }
        let name = &self.name[..name_len];
        let mut out = BytesMut::with_capacity(MAX_HELLO_BYTES);
        out.put_u32(MAGIC);
        out.put_u8(self.role as u8);
        out.put_u64(self.node_id);
        out.put_u8(name.len() as u8);
        out.put_slice(name.as_bytes());
        out.put_u32(self.lease_ms);

        let SupportedVersions { oldest, newest } = self.versions.supported();
        let state = self.versions.state().unwrap_or(VersionState::at(UNKNOWN));
        for ClusterVersion(major, minor) in [oldest, newest, state.active, state.required] {
            out.put_slice(&[major, minor]);
        }
        out.freeze()
    }

    /// Decodes the body of a `Hello` or `Welcome`. Ignores trailing bytes, so that a later release
    /// can add fields.
    ///
    /// # Errors
    /// Fails if the body is malformed or is from a release before 0.3.
    pub fn decode(
        mut body: &[u8],
        cluster_id: ClusterId,
        addr: Option<SocketAddr>,
    ) -> Result<Self, HelloError> {
        if body.try_get_u32()? != MAGIC {
            return Err(HelloError::EarlyRelease);
        }

        let number = body.try_get_u8()?;
        let role = Role::from_repr(number).ok_or(HelloError::Role(number))?;
        let node_id = body.try_get_u64()?;
        let name_len = usize::from(body.try_get_u8()?);
        let name = body.get(..name_len).ok_or(HelloError::Truncated)?;
        let name = str::from_utf8(name)
            .map_err(|_| HelloError::Name)?
            .to_owned();
        body.advance(name_len);
        let lease_ms = body.try_get_u32()?;

        let mut version =
            || Ok::<_, HelloError>(ClusterVersion(body.try_get_u8()?, body.try_get_u8()?));
        let (oldest, newest) = (version()?, version()?);
        let (active, required) = (version()?, version()?);
        let versions = VersionCell::new(SupportedVersions { oldest, newest });
        if active != UNKNOWN {
            versions.raise(VersionState { active, required });
        }

        Ok(Self {
            role,
            node_id,
            name,
            lease_ms,
            versions,
            cluster_id,
            addr,
        })
    }
}

/// An invalid or incompatible `Hello` or `Welcome`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The body does not start as those of all releases since 0.3 do.
    #[error(
        "release 0.2 and earlier cannot run in a cluster with later releases: back up the old \
         cluster and restore it into a new one; see docs/operations/upgrade.md"
    )]
    EarlyRelease,
    /// The process with this name does not support the cluster's version.
    #[error("{0:?} cannot run in this cluster: {1}")]
    Version(String, VersionError),
    /// The role number is unknown.
    #[error("unknown role {0}")]
    Role(u8),
    /// The name is not UTF-8.
    #[error("peer name is not valid UTF-8")]
    Name,
    /// The body is truncated.
    #[error("handshake message is truncated")]
    Truncated,
}

impl From<bytes::TryGetError> for HelloError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Truncated
    }
}

/// This process's cluster ID, shared by its clients and servers. It is unknown until set, and
/// immutable afterwards.
#[derive(Clone, Debug, Default)]
pub struct ClusterIdCell(Arc<AtomicU64>);

impl ClusterIdCell {
    /// Creates a cell that is already set to `id`.
    pub fn known(id: ClusterId) -> Self {
        Self(Arc::new(AtomicU64::new(id.0)))
    }

    /// Returns the cluster ID, or [`ClusterId::NONE`] if it is not set.
    pub fn get(&self) -> ClusterId {
        ClusterId(self.0.load(Ordering::Acquire))
    }

    /// Sets the cluster ID. Setting the same ID again is a no-op.
    ///
    /// # Errors
    /// Returns the existing ID if it differs: a process never changes clusters.
    pub fn set(&self, id: ClusterId) -> Result<(), ClusterId> {
        match self
            .0
            .compare_exchange(ClusterId::NONE.0, id.0, Ordering::AcqRel, Ordering::Acquire)
        {
            Ok(_) => Ok(()),
            Err(existing) if existing == id.0 => Ok(()),
            Err(existing) => Err(ClusterId(existing)),
        }
    }
}

/// Checks that a process in cluster `ours` may serve a message from cluster `theirs`. If both IDs
/// are known they must match. If `ours` is unknown, any cluster is accepted. An unknown `theirs` is
/// accepted only with `accept_unknown`.
///
/// # Errors
/// Returns the error code to reject the message with.
pub(super) fn check_cluster_id(
    ours: ClusterId,
    theirs: ClusterId,
    accept_unknown: bool,
) -> Result<(), ErrorCode> {
    match theirs {
        ClusterId::NONE if accept_unknown => Ok(()),
        ClusterId::NONE => Err(ErrorCode::UnknownCluster),
        _ if ours.is_some() && ours != theirs => Err(ErrorCode::WrongCluster),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const A: ClusterId = ClusterId(1);
    const B: ClusterId = ClusterId(2);

    proptest! {
        #[test]
        fn hello_round_trips(node_id: u64, name in ".{0,60}", lease_ms: u32, trailing: Vec<u8>) {
            let lease = Duration::from_millis(lease_ms.into());
            let mut sent = PeerInfo::new(Role::Store, node_id, name).with_lease(lease);
            let mut body = sent.encode().to_vec();
            body.extend(trailing);
            sent.cluster_id = A;
            prop_assert_eq!(PeerInfo::decode(&body, A, None), Ok(sent));
        }

        #[test]
        fn arbitrary_hellos_never_panic(body: Vec<u8>) {
            let _ = PeerInfo::decode(&body, A, None);
        }
    }

    #[test]
    fn long_name_is_truncated_at_a_char_boundary() {
        let long = PeerInfo::new(Role::Router, 1, "é".repeat(200));
        let decoded = PeerInfo::decode(&long.encode(), A, None).expect("decode the hello");
        assert_eq!(decoded.name, "é".repeat(127));
    }

    #[test]
    fn truncated_hello_is_rejected() {
        let body = PeerInfo::new(Role::Store, 1, "store-1").encode();
        for len in 0..body.len() {
            assert_eq!(
                PeerInfo::decode(&body[..len], A, None),
                Err(HelloError::Truncated)
            );
        }
    }

    /// Returns a process that supports `0.oldest` to `0.newest`, at `0.active` and `0.required`.
    fn process(name: &str, (oldest, newest): (u8, u8), state: Option<(u8, u8)>) -> PeerInfo {
        let (oldest, newest) = (ClusterVersion(0, oldest), ClusterVersion(0, newest));
        let versions = VersionCell::new(SupportedVersions { oldest, newest });
        if let Some((active, required)) = state {
            let (active, required) = (ClusterVersion(0, active), ClusterVersion(0, required));
            versions.raise(VersionState { active, required });
        }
        PeerInfo::new(Role::Store, 1, name).with_versions(versions)
    }

    #[test]
    fn hello_layout_is_fixed() {
        let sent = process("a", (3, 5), Some((4, 5)));
        let identity = [
            Role::Store as u8,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            1,
            1,
            b'a',
            0,
            0,
            0,
            0,
        ];
        let body = [&[0, 9, 0, 9][..], &identity, &[0, 3, 0, 5, 0, 4, 0, 5]].concat();
        assert_eq!(sent.encode(), body);
        assert_eq!(PeerInfo::decode(&body, ClusterId::NONE, None), Ok(sent));
    }

    #[test]
    fn hello_of_release_0_2_is_rejected() {
        let decoded = PeerInfo::decode(&[0, 6, 0, 6, 1], A, None);
        assert_eq!(decoded, Err(HelloError::EarlyRelease));
    }

    #[test]
    fn both_sides_must_support_the_later_state() {
        // Each side has its supported versions and the state that it knows, as in `process`. The
        // last column names the side that cannot run in the cluster.
        for (a, b, refused) in [
            (((3, 3), Some((3, 3))), ((3, 4), Some((3, 3))), None),
            (((3, 3), Some((3, 3))), ((3, 4), Some((3, 4))), Some("a")),
            (((3, 3), None), ((3, 4), Some((4, 4))), Some("a")),
            (((3, 4), Some((3, 4))), ((4, 5), None), Some("b")),
            (((3, 4), Some((3, 4))), ((4, 5), Some((4, 4))), None),
        ] {
            let (a, b) = (process("a", a.0, a.1), process("b", b.0, b.1));
            for checked in [a.check_versions(&b), b.check_versions(&a)] {
                let name = checked.err().map(|error| match error {
                    HelloError::Version(name, _) => name,
                    other => panic!("{other}"),
                });
                assert_eq!(name.as_deref(), refused, "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn known_cluster_ids_must_match() {
        assert_eq!(check_cluster_id(A, A, false), Ok(()));
        assert_eq!(check_cluster_id(A, B, true), Err(ErrorCode::WrongCluster));
        assert_eq!(check_cluster_id(ClusterId::NONE, B, false), Ok(()));
        assert_eq!(check_cluster_id(A, ClusterId::NONE, true), Ok(()));
        assert_eq!(
            check_cluster_id(A, ClusterId::NONE, false),
            Err(ErrorCode::UnknownCluster)
        );
    }

    #[test]
    fn cluster_id_is_set_once() {
        let cell = ClusterIdCell::default();
        assert_eq!(cell.get(), ClusterId::NONE);
        assert_eq!(cell.set(A), Ok(()));
        assert_eq!(cell.set(A), Ok(()));
        assert_eq!(cell.set(B), Err(A));
        assert_eq!(cell.get(), A);
    }
}
