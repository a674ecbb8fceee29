//! Handles stores that were decommissioned without the launcher, with `holdfast store decommission`
//! or in the console. Such a store refuses to start again.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_store::server::identity::DataDir;

use super::launcher::Launcher;
use super::log;
use super::plan::{MemberRole, MemberSpec};
use crate::exit::CliResult;

impl Launcher {
    /// Permanently drops every exited store that was removed from the cluster. Returns true if
    /// there was any. `timeout` applies to each placement driver lookup.
    pub(super) async fn drop_removed_stores(&mut self, timeout: Duration) -> CliResult<bool> {
        let mut any_removed = false;
        for store in self.members.with_role(MemberRole::Store) {
            any_removed |= self.drop_if_removed(&store, timeout).await?;
        }
        Ok(any_removed)
    }

    /// Drops one store if it has exited and was removed from the cluster. Returns true if it was
    /// dropped.
    pub(super) async fn drop_if_removed(
        &mut self,
        store: &MemberSpec,
        timeout: Duration,
    ) -> CliResult<bool> {
        let has_exited = self.members.has_exited(&store.name);
        let Some(id) = has_exited.then(|| persisted_store_id(store)).flatten() else {
            return Ok(false);
        };
        let placement = self.members.with_role(MemberRole::Placement)[0]
            .http
            .clone();
        let is_removed = clock::timeout(timeout, self.probe.is_removed(&placement, id)).await;
        if !is_removed.unwrap_or(false) {
            return Ok(false);
        }
        self.members.drop_store(&store.name)?;
        log(format_args!(
            "{0} was removed from the cluster and will not be started again; its data directory \
             {1}/{0} can be deleted",
            store.name,
            self.members.dir().display()
        ));
        Ok(true)
    }
}

/// Returns the store ID in a stopped store's data directory, or `None` if it would join as a new
/// store.
fn persisted_store_id(spec: &MemberSpec) -> Option<u64> {
    let dir = DataDir::acquire(spec.data_dir.as_ref()?, &spec.name).ok()?;
    dir.ids().map(|(_, store)| store.0)
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{ClusterId, StoreId};
    use holdfast_store::server::quarantine::CorruptionReport;

    use super::super::{UpArgs, plan};
    use super::*;

    #[test]
    fn store_id_is_read_unless_quarantined() {
        let root = tempfile::tempdir().unwrap();
        let spec = plan::store(&UpArgs::default(), root.path(), 4, "store-4");
        assert_eq!(
            persisted_store_id(&spec),
            None,
            "store has not registered yet"
        );

        let mut dir = DataDir::acquire(&root.path().join("store-4"), "store-4").unwrap();
        dir.record_registration(ClusterId(7), StoreId(9)).unwrap();
        drop(dir);
        assert_eq!(persisted_store_id(&spec), Some(9));

        let dir = DataDir::acquire(&root.path().join("store-4"), "store-4").unwrap();
        let corruption = CorruptionReport {
            file: None,
            reason: "a flipped bit".to_owned(),
        };
        dir.quarantine(corruption).unwrap();
        drop(dir);
        assert_eq!(
            persisted_store_id(&spec),
            None,
            "a quarantined store joins as a new store"
        );
    }
}
