//! Translates between store names, which people use, and store IDs, which the admin API uses.

use holdfast_client::admin::AdminClient;
use holdfast_client::admin::store::{Store, StoreState};

use crate::exit::{CliError, CliResult, ExitKind};

/// All stores of a cluster, including the lost and removed ones.
#[derive(Default)]
pub(super) struct StoreNames(Vec<Store>);

/// Returns true unless the store is lost or removed. Live stores have unique names.
pub(super) fn is_live(store: &Store) -> bool {
    !matches!(store.state, StoreState::Lost | StoreState::Removed)
}

impl StoreNames {
    pub(super) async fn fetch(api: &AdminClient) -> CliResult<Self> {
        Ok(Self(api.stores().await?))
    }

    /// Returns the live store with this name, or else the last one that had it.
    pub(super) fn find(&self, name: &str) -> Option<&Store> {
        let named = self.0.iter().filter(|store| store.name == name);
        named.max_by_key(|store| (is_live(store), store.id))
    }

    /// Resolves a name or an ID. An ID need not be listed: after the placement driver has lost its
    /// state, only the ranges know some stores.
    pub(super) fn id(&self, text: &str) -> CliResult<u64> {
        let named = self.find(text.strip_prefix("name:").unwrap_or(text));
        let number = text.strip_prefix("id:").unwrap_or(text).parse().ok();
        match (named.map(|store| store.id), number) {
            (Some(named), Some(id)) if named != id && self.get(id).is_some() => {
                Err(CliError::usage(format!(
                    "{text} is the name of one store and the ID of another: write name:{text} or \
                     id:{text}"
                )))
            }
            (Some(id), _) | (None, Some(id)) => Ok(id),
            (None, None) => Err(CliError::new(
                ExitKind::NotFound,
                format!("store {text} not found: `holdfast store ls` lists the names"),
            )),
        }
    }

    /// Resolves several names or IDs.
    pub(super) fn ids(&self, texts: &[String]) -> CliResult<Vec<u64>> {
        texts.iter().map(|text| self.id(text)).collect()
    }

    /// Returns the name of a store for display, or its ID if it is unknown.
    pub(super) fn name(&self, id: u64) -> String {
        match self.get(id) {
            Some(store) if is_live(store) => store.name.clone(),
            Some(store) => format!("{} ({})", store.name, store.state),
            None => id.to_string(),
        }
    }

    /// Like [`Self::name`], with an empty cell for `None`.
    pub(super) fn optional(&self, id: Option<u64>) -> String {
        id.map(|id| self.name(id)).unwrap_or_default()
    }

    fn get(&self, id: u64) -> Option<&Store> {
        self.0.iter().find(|store| store.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::mock::store;

    #[test]
    fn name_means_the_live_store_and_is_never_taken_for_an_id() {
        let names = StoreNames(vec![
            store(1, "a", "lost"),
            store(2, "a", "down"),
            store(3, "2", "up"),
        ]);
        let id = |text| names.id(text).map_err(|error| error.kind());
        assert_eq!(
            ["a", "1", "9", "id:2", "name:2"].map(id),
            [2, 1, 9, 2, 3].map(Ok)
        );
        assert_eq!(
            ["2", "b"].map(id),
            [ExitKind::Usage, ExitKind::NotFound].map(Err)
        );
        assert_eq!([1, 2, 9].map(|id| names.name(id)), ["a (lost)", "a", "9"]);
    }
}
