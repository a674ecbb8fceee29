//! The methods that send one request to the admin API, or read one list.

use holdfast_api::auth::{
    AddUserRequest, AuthStatus, AuthSwitch, CreateTokenRequest, CreatedCredential, Credential,
    KeyRange, LoginToken, PasswordLogin, Permission, Revocation, Role, RoleName,
    SetPasswordRequest, User, Users,
};
use holdfast_api::backup::{BackupStatus, Restore, RestoreStatus, SavedUser, UserRestored};
use holdfast_api::cluster::{
    AddMembersRequest, Cluster, LeaderTransferred, MemberRemoved, MembersAdded, Readiness,
    RemoveMemberRequest, RemoveRouterRequest, RouterRemoved, TransferLeaderRequest,
};
use holdfast_api::operator::{Operator, ReplicaMove};
use holdfast_api::range::{CheckReport, Range, SplitRequest, TransferRangeLeaderRequest};
use holdfast_api::recovery::{Recovery, RecoveryRequest};
use holdfast_api::rule::{Rule, RuleDeleted};
use holdfast_api::store::{Compaction, EvacuationPlan, Store};
use holdfast_api::upgrade::UpgradeStatus;
use reqwest::Method;
use serde::Serialize;

use super::client::AdminClient;
use crate::error::Error;
use crate::transport::encoding::{self, url_encode};

type Result<T> = std::result::Result<T, Error>;

impl AdminClient {
    /// Returns the cluster's health, members and counts.
    pub async fn cluster(&self) -> Result<Cluster> {
        self.get("/v1/cluster").await
    }

    /// Returns the readiness of each process as this member sees it. Needs no placement leader.
    pub async fn readiness(&self) -> Result<Readiness> {
        self.get("/v1/readiness").await
    }

    /// Makes the member named `to` the placement leader.
    pub async fn transfer_placement_leader(&self, to: &str) -> Result<LeaderTransferred> {
        let body = TransferLeaderRequest { to: to.into() };
        self.call(Method::POST, "/v1/placement/transfer-leader", body)
            .await
    }

    /// Allows placement members, given as `NAME=RPC`, to join. The total must be 3 or 5.
    pub async fn add_members(&self, members: Vec<String>) -> Result<MembersAdded> {
        let body = AddMembersRequest { members };
        self.call(Method::POST, "/v1/placement/add", body).await
    }

    /// Permanently removes a placement member.
    pub async fn remove_member(&self, name: &str) -> Result<MemberRemoved> {
        let body = RemoveMemberRequest { name: name.into() };
        self.call(Method::POST, "/v1/placement/remove", body).await
    }

    /// Removes a router that is permanently down.
    pub async fn remove_router(&self, address: &str) -> Result<RouterRemoved> {
        let address = address.into();
        let body = RemoveRouterRequest { address };
        self.call(Method::POST, "/v1/routers/remove", body).await
    }

    /// Returns the cluster version and the release of every process.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatus> {
        self.get("/v1/upgrade").await
    }

    /// Starts finalizing an upgrade, which cannot be undone. Safe to repeat.
    pub async fn finalize_upgrade(&self) -> Result<UpgradeStatus> {
        self.post("/v1/upgrade/finalize").await
    }

    /// Lists all stores.
    pub async fn stores(&self) -> Result<Vec<Store>> {
        self.list("/v1/stores").await
    }

    /// Returns a store.
    pub async fn store(&self, id: u64) -> Result<Store> {
        self.get(&format!("/v1/stores/{id}")).await
    }

    /// Starts transferring all leaders off a store. [`Store::drain`] reports the progress.
    pub async fn drain(&self, id: u64) -> Result<Store> {
        self.post(&format!("/v1/stores/{id}/drain")).await
    }

    /// Returns the work that [`Self::drain`] would do.
    pub async fn plan_drain(&self, id: u64) -> Result<EvacuationPlan> {
        let path = format!("/v1/stores/{id}/drain?dry_run=true");
        self.post(&path).await
    }

    /// Starts moving all replicas off a store, which is then removed permanently. With `wait`, the
    /// server delays its response while that is in progress. It can still respond earlier, so check
    /// the returned state.
    pub async fn decommission(&self, id: u64, wait: bool) -> Result<Store> {
        let path = format!("/v1/stores/{id}/decommission?wait={wait}");
        self.post(&path).await
    }

    /// Returns the work that [`Self::decommission`] would do.
    pub async fn plan_decommission(&self, id: u64) -> Result<EvacuationPlan> {
        let path = format!("/v1/stores/{id}/decommission?dry_run=true");
        self.post(&path).await
    }

    /// Cancels a drain or a decommission.
    pub async fn resume(&self, id: u64) -> Result<Store> {
        self.post(&format!("/v1/stores/{id}/resume")).await
    }

    /// Starts a manual compaction of a store's SSTs.
    pub async fn compact(&self, id: u64) -> Result<Compaction> {
        self.post(&format!("/v1/stores/{id}/compact")).await
    }

    /// Returns the state of a store's manual compaction.
    pub async fn compaction(&self, id: u64) -> Result<Compaction> {
        self.get(&format!("/v1/stores/{id}/compact")).await
    }

    /// Lists the user ranges in key order and, with `system`, also the system range.
    pub async fn ranges(&self, system: bool) -> Result<Vec<Range>> {
        self.list(&format!("/v1/ranges?system={system}")).await
    }

    /// Returns a range.
    pub async fn range(&self, id: u64) -> Result<Range> {
        self.get(&format!("/v1/ranges/{id}")).await
    }

    /// Returns the range that contains `key`, if the range map has one.
    pub async fn range_of(&self, key: &[u8]) -> Result<Option<Range>> {
        let path = format!("/v1/ranges?key={}", url_encode(key));
        Ok(self.list(&path).await?.pop())
    }

    /// Starts a split that makes `key` the first key of the right range. It stays until someone
    /// merges the ranges. See [`Self::wait`].
    pub async fn split_at(&self, key: &[u8]) -> Result<Operator> {
        self.start_split(key, false).await
    }

    /// Like [`Self::split_at`], but if `temporary` is set, the ranges are merged once they are
    /// small and idle.
    pub(super) async fn start_split(&self, key: &[u8], temporary: bool) -> Result<Operator> {
        let (text, key_base64) = holdfast_api::key::encode(key);
        let mut body = SplitRequest {
            key: key_base64.is_none().then_some(text),
            key_base64,
            range_id: None,
            temporary,
        };
        match self
            .call(Method::POST, "/v1/ranges/split", body.clone())
            .await
        {
            // Release 0.4 rejects the field, and all of its splits are temporary.
            Err(Error::Rejected(problem)) if temporary && problem.status == 400 => {
                body.temporary = false;
                self.call(Method::POST, "/v1/ranges/split", body).await
            }
            result => result,
        }
    }

    /// Starts a split of a range at the midpoint of its data.
    pub async fn split(&self, id: u64) -> Result<Operator> {
        let body = SplitRequest {
            range_id: Some(id),
            ..SplitRequest::default()
        };
        self.call(Method::POST, "/v1/ranges/split", body).await
    }

    /// Starts a merge of a range with its right neighbor.
    pub async fn merge(&self, id: u64) -> Result<Operator> {
        self.post(&format!("/v1/ranges/{id}/merge")).await
    }

    /// Starts moving a range's replica from one store to another.
    pub async fn move_replica(&self, id: u64, from_store: u64, to_store: u64) -> Result<Operator> {
        let body = ReplicaMove {
            from_store,
            to_store,
        };
        let path = format!("/v1/ranges/{id}/move");
        self.call(Method::POST, &path, body).await
    }

    /// Starts transferring a range's leadership to its replica on `to_store`.
    pub async fn transfer_leader(&self, id: u64, to_store: u64) -> Result<Operator> {
        let body = TransferRangeLeaderRequest { to_store };
        let path = format!("/v1/ranges/{id}/transfer-leader");
        self.call(Method::POST, &path, body).await
    }

    /// Starts redistributing a range's replicas and leader across the least loaded stores.
    pub async fn scatter(&self, id: u64) -> Result<Operator> {
        self.post(&format!("/v1/ranges/{id}/scatter")).await
    }

    /// Compares the checksums of a range's replicas.
    pub async fn check(&self, id: u64) -> Result<CheckReport> {
        self.post(&format!("/v1/ranges/{id}/check")).await
    }

    /// Starts the unsafe recovery of one range, or of all that have lost their quorum. This can
    /// lose acknowledged writes: see `docs/operations/unsafe-recovery.md`.
    pub async fn recover(
        &self,
        id: Option<u64>,
        request: &RecoveryRequest,
        dry_run: bool,
    ) -> Result<Recovery> {
        let range = id.map(|id| format!("ranges/{id}/")).unwrap_or_default();
        let path = format!("/v1/{range}recover?dry_run={dry_run}");
        self.call(Method::POST, &path, request).await
    }

    /// Lists the running and the recently finished operators.
    pub async fn operators(&self) -> Result<Vec<Operator>> {
        self.list("/v1/operators").await
    }

    /// Returns an operator.
    pub async fn operator(&self, id: u64) -> Result<Operator> {
        self.get(&format!("/v1/operators/{id}")).await
    }

    /// Cancels an operator.
    pub async fn cancel_operator(&self, id: u64) -> Result<Operator> {
        encoding::json(&self.delete(&format!("/v1/operators/{id}")).await?)
    }

    /// Lists the placement rules.
    pub async fn rules(&self) -> Result<Vec<Rule>> {
        self.list("/v1/rules").await
    }

    /// Returns a placement rule.
    pub async fn rule(&self, name: &str) -> Result<Rule> {
        let name = url_encode(name.as_bytes());
        self.get(&format!("/v1/rules/{name}")).await
    }

    /// Creates a placement rule, or changes the fields that `spec` has. That is a [`RuleSpec`], or
    /// a JSON object with some of its fields, in which null removes a value. Without `force`, the
    /// current stores must be able to satisfy the rule.
    ///
    /// [`RuleSpec`]: holdfast_api::rule::RuleSpec
    pub async fn set_rule(&self, name: &str, spec: &impl Serialize, force: bool) -> Result<Rule> {
        let name = url_encode(name.as_bytes());
        let path = format!("/v1/rules/{name}?force={force}");
        self.call(Method::PUT, &path, spec).await
    }

    /// Returns the status that a placement rule would have, without setting it.
    pub async fn check_rule(&self, name: &str, spec: &impl Serialize) -> Result<Rule> {
        let name = url_encode(name.as_bytes());
        let path = format!("/v1/rules/{name}?dry_run=true");
        self.call(Method::PUT, &path, spec).await
    }

    /// Deletes a placement rule.
    pub async fn delete_rule(&self, name: &str) -> Result<RuleDeleted> {
        let name = url_encode(name.as_bytes());
        encoding::json(&self.delete(&format!("/v1/rules/{name}")).await?)
    }

    /// Returns the live [settings](holdfast_api::settings::Settings) as a JSON object, because
    /// their names depend on the cluster's release.
    pub async fn config(&self) -> Result<serde_json::Value> {
        self.get("/v1/config").await
    }

    /// Applies a JSON merge patch to the live settings, and returns the result.
    pub async fn patch_config(&self, patch: &impl Serialize) -> Result<serde_json::Value> {
        self.call(Method::PATCH, "/v1/config", patch).await
    }

    /// Returns a token for a user name and a password.
    pub async fn log_in(&self, login: &PasswordLogin) -> Result<LoginToken> {
        self.call(Method::POST, "/v1/login", login).await
    }

    /// Revokes certificates on all processes, permanently. A long list takes several requests.
    pub async fn revoke_certificates(&self, all: &Revocation) -> Result<()> {
        // A request body can have 64 KiB.
        let longest = all.serials.iter().map(String::len).max().unwrap_or(0);
        let parts = all.serials.chunks((56_000 / (longest + 3)).max(1));
        let parts = Vec::from_iter(parts.map(|serials| Revocation {
            issuer: all.issuer.clone(),
            serials: serials.to_vec(),
            ..*all
        }));

        // Each request waits until the routers have all rules, and concurrent ones share that wait.
        // Many more would keep the placement leader from its other work.
        for concurrent in parts.chunks(4) {
            let mut requests = Vec::new();
            for part in concurrent {
                requests.push(self.call(Method::POST, "/v1/revocations", part));
            }
            let _: Vec<Revocation> = futures::future::try_join_all(requests).await?;
        }
        Ok(())
    }

    /// Lists the users.
    pub async fn users(&self) -> Result<Vec<User>> {
        self.list("/v1/users").await
    }

    /// Lists the users, and the load of the clients that are not users.
    pub async fn users_and_other_clients(&self) -> Result<Users> {
        self.get("/v1/users").await
    }

    /// Adds a user without roles.
    pub async fn add_user(&self, request: &AddUserRequest) -> Result<User> {
        self.call(Method::POST, "/v1/users", request).await
    }

    /// Deletes a user and its tokens.
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        let name = url_encode(name.as_bytes());
        self.delete(&format!("/v1/users/{name}")).await.map(drop)
    }

    /// Sets a user's password, which ends its logins.
    pub async fn set_password(&self, user: &str, password: String) -> Result<User> {
        let path = format!("/v1/users/{}/password", url_encode(user.as_bytes()));
        self.call(Method::POST, &path, SetPasswordRequest { password })
            .await
    }

    /// Changes a user's rate limits. `limits` is a [`Limits`], or a JSON object with only the
    /// fields to change.
    ///
    /// [`Limits`]: holdfast_api::auth::Limits
    pub async fn set_limits(&self, user: &str, limits: impl Serialize) -> Result<User> {
        let path = format!("/v1/users/{}/limits", url_encode(user.as_bytes()));
        self.call(Method::PUT, &path, limits).await
    }

    /// Grants a role to a user.
    pub async fn grant_role(&self, user: &str, role: &str) -> Result<User> {
        let path = format!("/v1/users/{}/grant", url_encode(user.as_bytes()));
        self.call(Method::POST, &path, RoleName { role: role.into() })
            .await
    }

    /// Revokes a role from a user.
    pub async fn revoke_role(&self, user: &str, role: &str) -> Result<User> {
        let path = format!("/v1/users/{}/revoke", url_encode(user.as_bytes()));
        self.call(Method::POST, &path, RoleName { role: role.into() })
            .await
    }

    /// Lists the roles.
    pub async fn roles(&self) -> Result<Vec<Role>> {
        self.list("/v1/roles").await
    }

    /// Adds a role. The request is limited to 64 KiB, so grant many permissions one by one.
    pub async fn add_role(&self, role: &Role) -> Result<Role> {
        self.call(Method::POST, "/v1/roles", role).await
    }

    /// Deletes a role, and revokes it from all users.
    pub async fn delete_role(&self, name: &str) -> Result<()> {
        let name = url_encode(name.as_bytes());
        self.delete(&format!("/v1/roles/{name}")).await.map(drop)
    }

    /// Adds a permission to a role, in place of one for the same keys.
    pub async fn grant_permission(&self, role: &str, permission: &Permission) -> Result<Role> {
        let path = format!("/v1/roles/{}/grant", url_encode(role.as_bytes()));
        self.call(Method::POST, &path, permission).await
    }

    /// Removes the permission for exactly these keys from a role.
    pub async fn revoke_permission(&self, role: &str, keys: &KeyRange) -> Result<Role> {
        let path = format!("/v1/roles/{}/revoke", url_encode(role.as_bytes()));
        self.call(Method::POST, &path, keys).await
    }

    /// Lists the tokens and certificate grants, without their secrets.
    pub async fn tokens(&self) -> Result<Vec<Credential>> {
        self.list("/v1/tokens").await
    }

    /// Creates a credential. The first one must have the admin role, and enables authentication.
    pub async fn create_token(&self, request: &CreateTokenRequest) -> Result<CreatedCredential> {
        self.call(Method::POST, "/v1/tokens", request).await
    }

    /// Revokes a credential.
    pub async fn revoke_token(&self, id: u64) -> Result<()> {
        self.delete(&format!("/v1/tokens/{id}")).await.map(drop)
    }

    /// Returns the state of authentication.
    pub async fn auth(&self) -> Result<AuthStatus> {
        self.get("/v1/auth").await
    }

    /// Enables or disables authentication.
    pub async fn require_auth(&self, required: bool) -> Result<AuthSwitch> {
        let body = AuthSwitch { required };
        self.call(Method::PUT, "/v1/auth", body).await
    }

    /// Records the latest backup, from which the cluster derives the backup age.
    pub async fn report_backup(&self, status: &BackupStatus) -> Result<BackupStatus> {
        self.call(Method::PUT, "/v1/backup", status).await
    }

    /// Returns the unfinished restore, if any.
    pub async fn restore_status(&self) -> Result<RestoreStatus> {
        self.get("/v1/restore").await
    }

    /// Records that a restore has started.
    ///
    /// Without `force`, fails if the approximate key count of any range is above zero, unless this
    /// resumes a restore. `finished` is the [`RestoreStatus::finished`] count that the caller last
    /// read. The call fails if it has changed, so that a late request cannot reopen a finished
    /// restore.
    pub async fn start_restore(
        &self,
        restore: &Restore,
        finished: u64,
        force: bool,
    ) -> Result<RestoreStatus> {
        self.call(
            Method::PUT,
            &format!("/v1/restore?force={force}&finished={finished}"),
            restore,
        )
        .await
    }

    /// Adds a user from a backup. A repeated call adds only further credentials.
    pub async fn restore_user(&self, saved: &SavedUser) -> Result<UserRestored> {
        self.call(Method::POST, "/v1/restore/users", saved).await
    }

    /// Records that the restore has finished.
    pub async fn finish_restore(&self) -> Result<RestoreStatus> {
        encoding::json(&self.delete("/v1/restore").await?)
    }
}
