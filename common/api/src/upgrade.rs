//! The cluster version and the progress of a rolling upgrade.

use serde::{Deserialize, Serialize};

/// The response to `GET /v1/upgrade` and `POST /v1/upgrade/finalize`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpgradeStatus {
    /// The version whose formats and rules the cluster uses, such as `0.3`.
    pub cluster_version: String,
    /// The version that is being finalized, if any.
    pub finalizing_to: Option<String>,
    /// The progress of the upgrade.
    pub state: UpgradeState,
    /// The placement members, the stores and the routers that are not down.
    pub processes: Vec<UpgradeProcess>,
}

/// One process in an [`UpgradeStatus`]. A server has three, with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpgradeProcess {
    /// Its role.
    pub role: UpgradeRole,
    /// Its name.
    pub name: String,
    /// Its release, such as `0.3.1`, or null if it has not reported to this placement leader.
    pub release: Option<String>,
    /// The reason why the upgrade waits for this process, if it does.
    pub blocker: Option<String>,
}

impl UpgradeStatus {
    /// Describes each process that the upgrade waits for.
    pub fn blockers(&self) -> Vec<String> {
        let describe =
            |it: &UpgradeProcess| Some(format!("{} {} {}", it.role, it.name, it.blocker.as_ref()?));
        self.processes.iter().filter_map(describe).collect()
    }
}

named_enums! {
    /// The progress of a rolling upgrade.
    pub enum UpgradeState {
        /// There is nothing to finalize.
        Current = "current",
        /// Some processes run a later minor release, and others run the old one or are down.
        Mixed = "mixed",
        /// All processes run a later minor release. The upgrade can be finalized or rolled back.
        Ready = "ready",
        /// Finalizing has begun, and continues by itself. The upgrade cannot be rolled back.
        Finalizing = "finalizing",
    }

    /// The role of an [`UpgradeProcess`].
    pub enum UpgradeRole {
        /// A placement member.
        Placement = "placement",
        /// A store.
        Store = "store",
        /// A router.
        Router = "router",
    }
}
