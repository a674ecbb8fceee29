//! Whether the cluster of a directory has been founded. What its members recorded says so, not that they were started once: a first start
//! may be cut short before any of them recorded anything, and then the next one has to found the cluster.

use holdfast_placement::membership::identity::DataDir as PlacementDir;
use holdfast_store::server::identity::DataDir as StoreDir;

use super::plan::{Role, Spec};

/// Whether any of these members, none of which runs, belongs to a cluster. A directory that doesn't say counts as one that does: no second
/// cluster is founded beside its data.
pub(super) fn is_founded(members: &[Spec]) -> bool {
    let placements = members.iter().filter(|member| member.role == Role::Placement);
    let placements: Vec<String> = placements.map(|member| member.name.clone()).collect();
    let mut with_data = members.iter().filter(|member| has_data(member));
    with_data.any(|member| !is_newcomer(member, &placements))
}

/// Whether a store, which does not run, has no id yet. A first start that was cut short may have left it a directory.
pub(super) fn is_unregistered(store: &Spec) -> bool {
    is_newcomer(store, &[])
}

/// Whether there is anything in a member's directory.
fn has_data(member: &Spec) -> bool {
    let dir = member
        .data_dir
        .as_ref()
        .and_then(|dir| std::fs::read_dir(dir).ok());
    dir.is_some_and(|mut entries| entries.next().is_some())
}

fn is_newcomer(member: &Spec, placements: &[String]) -> bool {
    let Some(dir) = &member.data_dir else {
        return true;
    };
    if member.role == Role::Placement {
        PlacementDir::claim(dir, &member.name, placements).is_ok_and(|dir| dir.phase().known().is_none())
    } else {
        StoreDir::claim(dir, &member.name).is_ok_and(|dir| dir.known().is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
    use holdfast_placement::membership::identity::Phase;

    use super::super::cluster_file::ClusterFile;
    use super::super::launcher::Launcher;
    use super::super::{UpArgs, plan};
    use super::*;

    /// Whether a start in this directory would found a cluster.
    fn founds(dir: &Path) -> bool {
        let args = UpArgs {
            data_dir: dir.to_owned(),
            ..UpArgs::default()
        };
        let launcher = Launcher::new(args, "holdfast".into()).unwrap();
        let first = launcher.members.spec("placement-1").unwrap();
        first.command.contains(&plan::BOOTSTRAP.into())
    }

    fn placement(dir: &Path) -> PlacementDir {
        let name = "placement-1".to_owned();
        PlacementDir::claim(&dir.join(&name), &name, std::slice::from_ref(&name)).unwrap()
    }

    #[tokio::test]
    async fn a_cluster_is_founded_until_a_member_belongs_to_one() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        assert!(founds(dir));

        // A first start that was stopped at once leaves this behind.
        ClusterFile::default().write(dir).unwrap();
        assert!(founds(dir));
        drop(placement(dir));
        drop(StoreDir::claim(&dir.join("store-1"), "store-1").unwrap());
        assert!(founds(dir));

        let mut first = placement(dir);
        std::fs::create_dir(first.raft()).unwrap();
        let (cluster, member) = (ClusterId(7), MemberId(1));
        first.enter(Phase::Founding { cluster, member }).unwrap();
        drop(first);
        assert!(!founds(dir));
    }

    #[test]
    fn a_store_that_was_started_once_may_still_have_no_id() {
        let root = tempfile::tempdir().unwrap();
        let spec = plan::store(&UpArgs::default(), root.path(), 1, "store-1");
        let claim = || StoreDir::claim(&root.path().join("store-1"), "store-1").unwrap();
        assert!(is_unregistered(&spec));
        drop(claim());
        assert!(is_unregistered(&spec));
        claim().registered(ClusterId(7), StoreId(1)).unwrap();
        assert!(!is_unregistered(&spec));
    }

    #[tokio::test]
    async fn none_is_founded_beside_the_stores_of_another() {
        let root = tempfile::tempdir().unwrap();
        let mut store = StoreDir::claim(&root.path().join("store-2"), "store-2").unwrap();
        store.registered(ClusterId(7), StoreId(2)).unwrap();
        drop(store);
        assert!(!founds(root.path()));
    }
}
