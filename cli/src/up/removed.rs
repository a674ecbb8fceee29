//! Stores that were removed from the cluster without the launcher: by `holdfast store decommission`, or in the console. Such a store
//! refuses to start again.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_store::server::identity::DataDir;

use super::launcher::Launcher;
use super::plan::{Role, Spec};
use super::tell;
use crate::exit::Outcome;

impl Launcher {
    /// Leaves out, from now on, the stores that have ended and were removed; false if there were none. For each the placement driver has
    /// `within` to say so.
    pub(super) async fn leave_out_removed(&mut self, within: Duration) -> Outcome<bool> {
        let mut some = false;
        for store in self.members.of(Role::Store) {
            some |= self.leave_out_if_removed(&store, within).await?;
        }
        Ok(some)
    }

    /// The same for one store; whether it was removed.
    pub(super) async fn leave_out_if_removed(&mut self, store: &Spec, within: Duration) -> Outcome<bool> {
        let has_ended = self.members.has_exited(&store.name);
        let Some(id) = has_ended.then(|| known_as(store)).flatten() else {
            return Ok(false);
        };
        let placement = self.members.of(Role::Placement)[0].http.clone();
        let asked = clock::timeout(within, self.probe.is_removed(&placement, id)).await;
        if !asked.unwrap_or(false) {
            return Ok(false);
        }
        self.members.leave_out(&store.name)?;
        tell(format_args!(
            "{0} was removed from the cluster and is left out from now on; its directory {1}/{0} can be deleted",
            store.name,
            self.members.dir().display()
        ));
        Ok(true)
    }
}

/// The id under which a store that does not run would start; none if it would join as a new one.
fn known_as(spec: &Spec) -> Option<u64> {
    let dir = DataDir::claim(spec.data_dir.as_ref()?, &spec.name).ok()?;
    dir.known().map(|(_, store)| store.0)
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{ClusterId, StoreId};
    use holdfast_store::server::quarantine::Found;

    use super::super::{UpArgs, plan};
    use super::*;

    #[test]
    fn a_store_is_known_by_its_directory_unless_that_is_damaged() {
        let root = tempfile::tempdir().unwrap();
        let spec = plan::store(&UpArgs::default(), root.path(), 4, "store-4");
        assert_eq!(known_as(&spec), None, "it has not registered yet");

        let mut dir = DataDir::claim(&root.path().join("store-4"), "store-4").unwrap();
        dir.registered(ClusterId(7), StoreId(9)).unwrap();
        drop(dir);
        assert_eq!(known_as(&spec), Some(9));

        let dir = DataDir::claim(&root.path().join("store-4"), "store-4").unwrap();
        let found = Found {
            file: None,
            reason: "a flipped bit".to_owned(),
        };
        dir.quarantine(found).unwrap();
        drop(dir);
        assert_eq!(known_as(&spec), None, "it joins anew");
    }
}
