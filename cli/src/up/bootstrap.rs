//! Detects whether a data directory holds a bootstrapped cluster.
//!
//! The check uses the identities that members have persisted, not the fact that they were once
//! started. A first start may be interrupted before any identity is written, in which case the next
//! start must bootstrap.

use holdfast_common::env::identity;
use holdfast_common::types::version::SupportedVersions;
use holdfast_placement::membership::identity::DataDir as PlacementDir;
use holdfast_store::server::identity::DataDir as StoreDir;

use super::plan::{MemberRole, MemberSpec};
use crate::exit::{CliError, CliResult};

/// Returns true if any of these members belongs to a cluster. None of them may be running. A
/// directory whose identity cannot be read counts as belonging to one, so that a second cluster is
/// never bootstrapped next to its data.
pub(super) fn is_bootstrapped(members: &[MemberSpec]) -> bool {
    let placements = members
        .iter()
        .filter(|member| member.role == MemberRole::Placement);
    let placements: Vec<String> = placements.map(|member| member.name.clone()).collect();
    let mut with_data = members.iter().filter(|member| has_data(member));
    with_data.any(|member| !has_no_identity(member, &placements))
}

/// Fails if a directory needs another release.
pub(super) fn check_formats(members: &[MemberSpec]) -> CliResult<()> {
    for member in members {
        let Some(dir) = &member.data_dir else {
            continue;
        };
        let checked = match member.role {
            MemberRole::Placement => PlacementDir::check_version(dir, SupportedVersions::BINARY),
            _ => StoreDir::check_version(dir, SupportedVersions::BINARY),
        };
        if let Err(error @ identity::Error::Version(..)) = checked {
            return Err(CliError::usage(error));
        }
        if member.role == MemberRole::Store
            && let Err(error @ identity::Error::UnsupportedFormat { .. }) = StoreDir::reopen(dir)
        {
            return Err(CliError::usage(error));
        }
    }
    Ok(())
}

/// Returns true if a stopped store has no store ID yet. It may still have a directory from an
/// interrupted first start.
pub(super) fn is_unregistered(store: &MemberSpec) -> bool {
    has_no_identity(store, &[])
}

/// Returns true if the member's data directory is not empty.
fn has_data(member: &MemberSpec) -> bool {
    let dir = member
        .data_dir
        .as_ref()
        .and_then(|dir| std::fs::read_dir(dir).ok());
    dir.is_some_and(|mut entries| entries.next().is_some())
}

/// Returns true if the member's directory can be opened and has no cluster ID yet. `placements` has
/// the names of all placement members, which is needed only to open the directory of one.
fn has_no_identity(member: &MemberSpec, placements: &[String]) -> bool {
    let Some(dir) = &member.data_dir else {
        return true;
    };
    if member.role == MemberRole::Placement {
        PlacementDir::claim(dir, &member.name, placements, SupportedVersions::BINARY)
            .is_ok_and(|dir| dir.phase().ids().is_none())
    } else {
        StoreDir::acquire(dir, &member.name, SupportedVersions::BINARY)
            .is_ok_and(|dir| dir.ids().is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
    use holdfast_common::types::version::VersionState;
    use holdfast_placement::membership::identity::JoinPhase;

    use super::super::cluster_file::ClusterFile;
    use super::super::launcher::Launcher;
    use super::super::{UpArgs, plan};
    use super::*;

    const VERSION: VersionState = VersionState::at(SupportedVersions::BINARY.newest);

    /// Returns true if a launcher started in `dir` would bootstrap a cluster.
    fn would_bootstrap(dir: &Path) -> bool {
        let args = UpArgs {
            data_dir: dir.to_owned(),
            ..UpArgs::default()
        };
        let launcher = Launcher::new(args, "holdfast".into()).unwrap();
        let first = launcher.members.spec("placement-1").unwrap();
        first.command.contains(&plan::BOOTSTRAP_FLAG.into())
    }

    fn placement(dir: &Path) -> PlacementDir {
        let name = "placement-1".to_owned();
        PlacementDir::claim(
            &dir.join(&name),
            &name,
            std::slice::from_ref(&name),
            SupportedVersions::BINARY,
        )
        .unwrap()
    }

    #[tokio::test]
    async fn bootstraps_until_a_member_has_an_identity() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        assert!(would_bootstrap(dir));

        // State left by a first start that was interrupted immediately.
        ClusterFile::default().write(dir).unwrap();
        assert!(would_bootstrap(dir));
        drop(placement(dir));
        drop(
            StoreDir::acquire(&dir.join("store-1"), "store-1", SupportedVersions::BINARY).unwrap(),
        );
        assert!(would_bootstrap(dir));

        let mut first = placement(dir);
        std::fs::create_dir(first.raft_dir()).unwrap();
        let cluster = ClusterId(7);
        let member = MemberId(1);
        first
            .set_phase(JoinPhase::Founding { cluster, member })
            .unwrap();
        drop(first);
        assert!(!would_bootstrap(dir));
    }

    #[test]
    fn started_store_may_be_unregistered() {
        let root = tempfile::tempdir().unwrap();
        let spec = plan::store(&UpArgs::default(), root.path(), 1, "store-1");
        let claim = || {
            StoreDir::acquire(
                &root.path().join("store-1"),
                "store-1",
                SupportedVersions::BINARY,
            )
            .unwrap()
        };
        assert!(is_unregistered(&spec));
        drop(claim());
        assert!(is_unregistered(&spec));
        claim()
            .record_registration(ClusterId(7), StoreId(1), VERSION)
            .unwrap();
        assert!(!is_unregistered(&spec));
    }

    #[tokio::test]
    async fn no_bootstrap_next_to_registered_stores() {
        let root = tempfile::tempdir().unwrap();
        let mut store = StoreDir::acquire(
            &root.path().join("store-2"),
            "store-2",
            SupportedVersions::BINARY,
        )
        .unwrap();
        store
            .record_registration(ClusterId(7), StoreId(2), VERSION)
            .unwrap();
        drop(store);
        assert!(!would_bootstrap(root.path()));
    }
}
