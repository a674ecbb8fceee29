//! Table of the admin API's operations, with their parameters and responses.

use holdfast_api::auth::{
    AddUserRequest, AuthStatus, AuthSwitch, CreateTokenRequest, CreatedCredential, Credentials,
    KeyRange, Limits, LoginRequest, LoginToken, PasswordLogin, Permission, Revocation, Role,
    RoleName, Session, SetPasswordRequest, User, Users,
};
use holdfast_api::backup::{
    BackupConfig, BackupStatus, Restore, RestoreStatus, SavedUser, UserRestored,
};
use holdfast_api::cluster::{
    AddMembersRequest, Cluster, LeaderTransferred, MemberRemoved, MembersAdded, Probe, Readiness,
    RemoveMemberRequest, RemoveRouterRequest, RouterRemoved, ScrapeTarget, TransferLeaderRequest,
};
use holdfast_api::event::Event;
use holdfast_api::operator::{Decision, Operator, ReplicaMove};
use holdfast_api::range::{CheckReport, Range, SplitRequest, TransferRangeLeaderRequest};
use holdfast_api::recovery::{Recovery, RecoveryRequest};
use holdfast_api::rule::{Rule, RuleDeleted, RuleSpec};
use holdfast_api::settings::Settings;
use holdfast_api::stats::{Heatmap, HeatmapMetric, SlowRequest, StatsSample};
use holdfast_api::store::{Compaction, EvacuationPlan, Store};
use holdfast_api::upgrade::UpgradeStatus;
use serde_json::json;

use super::builder::Endpoint;
use super::schemas::{AddNodeRequest, Node, Nodes, SettingsPatch};

const READ_ERRORS: &[u16] = &[400, 401, 403, 429, 503, 504];
const LOOKUP_ERRORS: &[u16] = &[400, 401, 403, 404, 429, 503, 504];
const MUTATION_ERRORS: &[u16] = &[400, 401, 403, 404, 409, 413, 429, 503, 504];

/// Returns all operations.
pub(super) fn all() -> Vec<Endpoint> {
    vec![
        Endpoint::new("GET /v1/cluster")
            .summary(
                "Get cluster status: members, leader, sequencer, health with reasons, and \
                 counts",
            )
            .ok::<Cluster>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/targets")
            .summary("List the processes for Prometheus's HTTP service discovery")
            .array::<ScrapeTarget>("Each process once, including those that are down")
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/readiness")
            .summary("Check the readiness of every process; works without a placement leader")
            .ok::<Readiness>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/placement/transfer-leader")
            .summary("Transfer placement leadership to another member")
            .wait()
            .body::<TransferLeaderRequest>(json!({"to": "p2"}))
            .ok::<LeaderTransferred>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/placement/add")
            .summary("Add placement members")
            .body::<AddMembersRequest>(
                json!({"members": ["p2=10.0.0.12:7450", "p3=10.0.0.13:7450"]}),
            )
            .response::<MembersAdded>(200, "All members, in the order to use for `--members`")
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/placement/remove")
            .summary("Remove a placement member")
            .body::<RemoveMemberRequest>(json!({"name": "p2"}))
            .ok::<MemberRemoved>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/routers/remove")
            .summary("Remove a router that is permanently down")
            .body::<RemoveRouterRequest>(json!({"address": "10.0.0.31:7400"}))
            .ok::<RouterRemoved>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/upgrade")
            .summary("Get the cluster version and the release of every process")
            .ok::<UpgradeStatus>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/upgrade/finalize")
            .summary("Finalize an upgrade, after which the previous release cannot run")
            .ok_or_accepted::<UpgradeStatus>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/stores")
            .summary("List stores")
            .paged()
            .page::<Store>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/stores/{id}")
            .summary("Get a store. In all store paths, `id` can also be the name of a live store")
            .ok::<Store>()
            .problems(LOOKUP_ERRORS),
        Endpoint::new("POST /v1/stores/{id}/drain")
            .summary("Drain a store: transfer all of its leaders away")
            .wait()
            .dry_run()
            .ok_or_accepted::<Store>()
            .or::<EvacuationPlan>(&[200])
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/stores/{id}/decommission")
            .summary("Decommission a store: move all replicas away and remove it permanently")
            .wait()
            .dry_run()
            .ok_or_accepted::<Store>()
            .or::<EvacuationPlan>(&[200])
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/stores/{id}/resume")
            .summary("Return a store to service")
            .wait()
            .dry_run()
            .ok::<Store>()
            .or::<EvacuationPlan>(&[200])
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/stores/{id}/compact")
            .summary(
                "Compact all data of a store to free the space of deleted and overwritten rows",
            )
            .query::<bool>(
                "wait",
                "Wait for the compaction to end before responding, for up to 45 seconds",
            )
            .response::<Compaction>(200, "The compaction has ended; `state` is its result")
            .response::<Compaction>(202, "The compaction is queued or running")
            .problems(LOOKUP_ERRORS),
        Endpoint::new("GET /v1/stores/{id}/compact")
            .summary(
                "Get the state of a store's latest manual compaction, and its estimated dead \
                 bytes",
            )
            .ok::<Compaction>()
            .problems(LOOKUP_ERRORS),
        Endpoint::new("GET /v1/ranges")
            .summary("List ranges in key order")
            .query::<String>("key", "Return only the range that contains this key")
            .query::<String>("start", "Start at the range that contains this key")
            .query::<bool>(
                "system",
                "Also list the system range (the sequencer), after the user ranges",
            )
            .paged()
            .page::<Range>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/ranges/{id}")
            .summary("Get a range")
            .ok::<Range>()
            .problems(LOOKUP_ERRORS),
        Endpoint::new("POST /v1/ranges/split")
            .summary("Split a range at a key or at the middle of its data")
            .wait()
            .body::<SplitRequest>(json!({"key": "m"}))
            .ok_or_accepted::<Operator>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/ranges/{id}/move")
            .summary("Move a replica")
            .wait()
            .body::<ReplicaMove>(json!({"from_store": 1, "to_store": 4}))
            .ok_or_accepted::<Operator>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/ranges/{id}/transfer-leader")
            .summary("Transfer the leadership of a range")
            .wait()
            .body::<TransferRangeLeaderRequest>(json!({"to_store": 2}))
            .ok_or_accepted::<Operator>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/ranges/{id}/merge")
            .summary("Merge a range with its right neighbor")
            .wait()
            .ok_or_accepted::<Operator>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/ranges/{id}/scatter")
            .summary("Scatter the replicas of a range across stores")
            .wait()
            .ok_or_accepted::<Operator>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/ranges/{id}/check")
            .summary(
                "Run a consistency check: compare the replicas of a range at the same log index",
            )
            .response::<CheckReport>(200, "The checksum of each replica, and whether they match")
            .problems(LOOKUP_ERRORS),
        Endpoint::new("POST /v1/ranges/{id}/recover")
            .summary(
                "Unsafe recovery: restart a range that lost its quorum from a surviving replica",
            )
            .wait()
            .dry_run()
            .body::<RecoveryRequest>(json!({"lost_stores": [2, 3]}))
            .ok_or_accepted::<Recovery>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/recover")
            .summary("Unsafe recovery of every range that lost its quorum")
            .wait()
            .dry_run()
            .body::<RecoveryRequest>(json!({"lost_stores": [2, 3]}))
            .ok_or_accepted::<Recovery>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/operators")
            .summary("List running and recently finished operators")
            .paged()
            .page::<Operator>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/operators/{id}")
            .summary("Get an operator")
            .ok::<Operator>()
            .problems(LOOKUP_ERRORS),
        Endpoint::new("DELETE /v1/operators/{id}")
            .summary("Cancel an operator")
            .wait()
            .ok::<Operator>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/decisions")
            .summary("List accepted and rejected scheduler decisions, with reasons")
            .paged()
            .page::<Decision>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/rules")
            .summary("List placement rules in prefix order")
            .paged()
            .page::<Rule>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/rules/{name}")
            .summary("Get a placement rule and its status")
            .ok::<Rule>()
            .problems(LOOKUP_ERRORS),
        Endpoint::new("PUT /v1/rules/{name}")
            .summary("Create a placement rule, or change the fields that the body has")
            .dry_run()
            .query::<bool>(
                "force",
                "Set the rule even if the current stores cannot satisfy it",
            )
            .body::<RuleSpec>(json!({
                "prefix": "eu/",
                "replicas": 3,
                "require": ["zone=a", "zone=b"],
            }))
            .response::<Rule>(200, "The rule and its `status`")
            .problems(MUTATION_ERRORS),
        Endpoint::new("DELETE /v1/rules/{name}")
            .summary("Delete a placement rule")
            .response::<RuleDeleted>(200, "The name of the deleted rule")
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/config")
            .summary("Get the live settings")
            .ok::<Settings>()
            .problems(READ_ERRORS),
        Endpoint::new("PATCH /v1/config")
            .summary("Change live settings")
            .body::<SettingsPatch>(json!({"schedulers": {"balance": false}}))
            .ok::<Settings>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/events")
            .summary("List the recent events of the cluster, newest first")
            .paged()
            .page::<Event>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/slow-requests")
            .summary("List the recent slow requests of all routers, newest first")
            .paged()
            .page::<SlowRequest>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/heatmap")
            .summary("Get load by key range and time")
            .query::<HeatmapMetric>(
                "metric",
                "`reads`, `writes`, `read_bytes` or `written_bytes`",
            )
            .query::<u64>(
                "from",
                "Unix time in seconds; defaults to one hour before `to`",
            )
            .query::<u64>("to", "Unix time in seconds; defaults to now")
            .ok::<Heatmap>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/stats")
            .summary("Get up to a day of traffic, latency, CPU and memory samples")
            .query::<u64>(
                "from",
                "Unix time in seconds; defaults to the oldest sample",
            )
            .query::<u64>("to", "Unix time in seconds; defaults to now")
            .page::<StatsSample>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/stats/recent")
            .summary("Get the samples of the last 15 minutes, which are 2 s apart")
            .query::<u64>("after_ms", "Return only samples with a greater `at_ms`")
            .page::<StatsSample>()
            .problems(READ_ERRORS),
        Endpoint::new("GET /v1/users")
            .summary("List all users, and the load of all clients")
            .ok::<Users>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/users")
            .summary("Add a user")
            .body::<AddUserRequest>(json!({"name": "app", "password": "example"}))
            .ok::<User>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("DELETE /v1/users/{name}")
            .summary("Delete a user and its tokens")
            .no_content("Deleted")
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/users/{name}/password")
            .summary("Set a user's password, and end its logins")
            .body::<SetPasswordRequest>(json!({"password": "example"}))
            .ok::<User>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("PUT /v1/users/{name}/limits")
            .summary("Change a user's rate limits; those that the body lacks keep their values")
            .body::<Limits>(json!({"requests_per_second": 1000}))
            .ok::<User>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/users/{name}/grant")
            .summary("Grant a role to a user")
            .body::<RoleName>(json!({"role": "orders"}))
            .ok::<User>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/users/{name}/revoke")
            .summary("Revoke a role from a user")
            .body::<RoleName>(json!({"role": "orders"}))
            .ok::<User>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/roles")
            .summary("List all roles")
            .page::<Role>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/roles")
            .summary("Add a role")
            .body::<Role>(json!({"name": "orders", "permissions": []}))
            .ok::<Role>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("DELETE /v1/roles/{name}")
            .summary("Delete a role, and revoke it from all users")
            .no_content("Deleted")
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/roles/{name}/grant")
            .summary("Add a permission to a role")
            .body::<Permission>(json!({"access": "read", "keys": {"key": "a/", "range_end": "a0"}}))
            .ok::<Role>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/roles/{name}/revoke")
            .summary("Remove a permission from a role")
            .body::<KeyRange>(json!({"key": "a/", "range_end": "a0"}))
            .ok::<Role>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("POST /v1/login")
            .summary("Get a token for a password; requires no credential")
            .body::<PasswordLogin>(json!({"name": "app", "password": "example"}))
            .ok::<LoginToken>()
            .problems(&[400, 401, 403, 413, 429, 503]),
        Endpoint::new("GET /v1/tokens")
            .summary("List credentials, without their secrets")
            .ok::<Credentials>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/tokens")
            .summary("Create a credential. The first one enables authentication for the cluster")
            .body::<CreateTokenRequest>(json!({
                "name": "reports",
                "prefixes": ["orders/"],
                "role": "read-only",
                "ttl_seconds": 86400,
            }))
            .response::<CreatedCredential>(
                201,
                "The credential and its token. The token is never shown again",
            )
            .problems(MUTATION_ERRORS),
        Endpoint::new("DELETE /v1/tokens/{id}")
            .summary("Revoke a credential")
            .no_content(
                "Revoked. Routers connected to the placement driver apply this within seconds",
            )
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/revocations")
            .summary("List the revoked certificates")
            .page::<Revocation>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/revocations")
            .summary("Revoke certificates on all processes, permanently")
            .body::<Revocation>(json!({"issuer": "CN=Example CA", "serials": ["5f0c"]}))
            .ok::<Revocation>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/auth")
            .summary("Get whether authentication is required")
            .ok::<AuthStatus>()
            .problems(READ_ERRORS),
        Endpoint::new("PUT /v1/auth")
            .summary("Enable or disable authentication")
            .body::<AuthSwitch>(json!({"required": true}))
            .ok::<AuthSwitch>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/session")
            .summary("Get the caller's identity and permissions; requires no credential")
            .ok::<Session>()
            .problems(&[400, 503]),
        Endpoint::new("POST /v1/session")
            .summary(
                "Start a browser session. This and every mutating request in the session need \
                 the `x-holdfast-console` header",
            )
            .body::<LoginRequest>(json!({"token": "hf_…"}))
            .response::<Session>(200, "The caller's identity; sets the session cookie")
            .problems(&[400, 401, 403, 413, 429, 503]),
        Endpoint::new("DELETE /v1/session")
            .summary("End the session")
            .no_content("The session has ended, if there was one")
            .problems(&[400, 403, 503]),
        Endpoint::new("PUT /v1/backup")
            .summary("Report a completed backup, for the backup age metric")
            .body::<BackupStatus>(json!({
                "continuous": false,
                "revision": "41237",
                "time_ms": 1_777_896_000_000_u64,
            }))
            .ok::<BackupStatus>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /v1/backup/config")
            .summary("Get the settings, placement rules, users and roles for a backup")
            .ok::<BackupConfig>()
            .problems(&[400, 401, 403, 409, 429, 503, 504]),
        Endpoint::new("GET /v1/restore")
            .summary("Get the unfinished restore, if any")
            .ok::<RestoreStatus>()
            .problems(READ_ERRORS),
        Endpoint::new("PUT /v1/restore")
            .summary("Start a restore: discard all history, and allow /v1/ingest")
            .query::<bool>("force", "Start even if the ranges report keys")
            .query::<u64>(
                "finished",
                "Must equal `finished` of `GET /v1/restore`; defaults to 0",
            )
            .body::<Restore>(json!({"revision": "42", "source": "5f0c"}))
            .ok::<RestoreStatus>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("DELETE /v1/restore")
            .summary("End a restore: disallow /v1/ingest, and discard all history")
            .ok::<RestoreStatus>()
            .problems(READ_ERRORS),
        Endpoint::new("POST /v1/restore/users")
            .summary("Add one of the `users` of /v1/backup/config, without enabling authentication")
            .body::<SavedUser>(json!({
                "created_ms": 1,
                "credentials": [],
                "id": 2,
                "name": "app",
                "no_password": true,
                "roles": [],
            }))
            .ok::<UserRestored>()
            .problems(MUTATION_ERRORS),
        Endpoint::new("GET /api/control/nodes")
            .summary("List the launcher's processes; returns 404 without a launcher")
            .ok::<Nodes>()
            .problems(&[401, 403, 404, 429, 503, 504]),
        Endpoint::new("POST /api/control/add")
            .summary("Add a store to a launcher's cluster")
            .body::<AddNodeRequest>(json!({"node_id": "node5"}))
            .ok::<Node>()
            .problems(&[400, 401, 403, 404, 409, 429, 503, 504])
            .launcher_errors(),
        Endpoint::new("POST /api/control/start/{name}")
            .summary("Start a process")
            .ok::<Node>()
            .problems(&[400, 401, 403, 404, 409, 429, 503, 504])
            .launcher_errors(),
        Endpoint::new("POST /api/control/stop/{name}")
            .summary("Stop a process gracefully")
            .ok::<Node>()
            .problems(&[400, 401, 403, 404, 409, 429, 503, 504])
            .launcher_errors(),
        Endpoint::new("POST /api/control/delete/{name}")
            .summary("Remove a store from the cluster, stop it and delete its directory")
            .ok::<Node>()
            .problems(&[400, 401, 403, 404, 409, 429, 503, 504])
            .launcher_errors(),
        Endpoint::new("GET /router/{path}")
            .summary("Proxy a request with any method to a router")
            .unstructured("*/*", "The router's response, unchanged")
            .problems(&[404, 429, 503, 504]),
        Endpoint::new("GET /health")
            .summary("Liveness check")
            .ok::<Probe>(),
        Endpoint::new("GET /livez")
            .summary("Liveness check, under the path that all roles share")
            .ok::<Probe>(),
        Endpoint::new("GET /ready")
            .summary("Readiness check")
            .response::<Probe>(200, "The member is ready")
            .response::<Probe>(503, "The member is not ready; the body has the reason"),
        Endpoint::new("GET /metrics")
            .summary("Get Prometheus metrics")
            .unstructured("text/plain", "The Prometheus text format"),
        Endpoint::new("GET /openapi.json")
            .summary("Get this document")
            .unstructured("application/json", "An OpenAPI 3.1 document"),
    ]
}
