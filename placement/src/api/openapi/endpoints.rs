//! Table of the admin API's operations, with their parameters and responses.

use utoipa::openapi::path::HttpMethod;

/// A body property or query parameter: name, type and description.
pub(super) type Field = (&'static str, FieldType, &'static str);

#[derive(Clone, Copy)]
pub(super) enum FieldType {
    String,
    Integer,
    Boolean,
    Object,
    StringArray,
    IntegerArray,
}

/// One API operation.
pub(super) struct ApiOperation {
    pub(super) method: HttpMethod,
    pub(super) path: &'static str,
    pub(super) summary: &'static str,
    pub(super) query: &'static [Field],
    pub(super) body: &'static [Field],
    /// A valid example body.
    pub(super) example: &'static str,
    pub(super) responses: &'static [(u16, &'static str)],
    pub(super) problems: &'static [u16],
}

const WAIT: Field = (
    "wait",
    FieldType::Boolean,
    "Wait for the change to finish before responding, for up to an hour",
);
const DRY_RUN: Field = (
    "dry_run",
    FieldType::Boolean,
    "Return the plan without applying it",
);
const LIMIT: Field = (
    "limit",
    FieldType::Integer,
    "Maximum number of items to return",
);
const CURSOR: Field = (
    "cursor",
    FieldType::String,
    "`next_cursor` from the previous page",
);
const RECOVER_BODY: &[Field] = &[
    (
        "lost_stores",
        FieldType::IntegerArray,
        "IDs of the stores that are permanently lost",
    ),
    (
        "create_empty",
        FieldType::Boolean,
        "Recreate ranges that have no surviving replica as empty ranges",
    ),
];

const OPERATOR_RESPONSES: &[(u16, &str)] = &[
    (200, "The change has ended; the body has its final state"),
    (202, "The change was accepted; the body is its operator"),
];
const OBJECT_RESPONSES: &[(u16, &str)] = &[(200, "The current state")];
const PAGE_RESPONSES: &[(u16, &str)] = &[(
    200,
    "A page of `items`, with `next_cursor` (null on the last page)",
)];

const READ_ERRORS: &[u16] = &[400, 401, 403, 503, 504];
const LOOKUP_ERRORS: &[u16] = &[400, 401, 403, 404, 503, 504];
const MUTATION_ERRORS: &[u16] = &[400, 401, 403, 404, 409, 413, 429, 503, 504];

const fn get(path: &'static str, summary: &'static str) -> ApiOperation {
    ApiOperation {
        method: HttpMethod::Get,
        path,
        summary,
        query: &[],
        body: &[],
        example: "",
        responses: OBJECT_RESPONSES,
        problems: READ_ERRORS,
    }
}

const fn list(path: &'static str, summary: &'static str) -> ApiOperation {
    ApiOperation {
        query: &[LIMIT, CURSOR],
        responses: PAGE_RESPONSES,
        ..get(path, summary)
    }
}

const fn lookup(path: &'static str, summary: &'static str) -> ApiOperation {
    ApiOperation {
        problems: LOOKUP_ERRORS,
        ..get(path, summary)
    }
}

const fn mutation(
    path: &'static str,
    summary: &'static str,
    body: &'static [Field],
) -> ApiOperation {
    ApiOperation {
        method: HttpMethod::Post,
        query: &[WAIT],
        body,
        responses: OPERATOR_RESPONSES,
        problems: MUTATION_ERRORS,
        ..get(path, summary)
    }
}

const fn local(path: &'static str, summary: &'static str) -> ApiOperation {
    ApiOperation {
        problems: &[],
        ..get(path, summary)
    }
}

const fn control(path: &'static str, summary: &'static str) -> ApiOperation {
    ApiOperation {
        method: HttpMethod::Post,
        problems: &[400, 401, 403, 404, 409, 503, 504],
        ..get(path, summary)
    }
}

/// All operations, in documentation order.
pub(super) const ENDPOINTS: &[ApiOperation] = &[
    get(
        "/v1/cluster",
        "Get cluster status: members, leader, sequencer, health with reasons, and counts",
    ),
    ApiOperation {
        responses: &[(
            200,
            "Server-sent events. `state` carries the full state first and then changes, in parts \
             while `more` is true; `stats` carries traffic and latency samples; `beat` is a \
             keepalive",
        )],
        ..get("/v1/live", "Stream cluster changes")
    },
    ApiOperation {
        example: r#"{"to": "p2"}"#,
        ..mutation(
            "/v1/placement/transfer-leader",
            "Transfer placement leadership to another member",
            &[("to", FieldType::String, "Name of the member")],
        )
    },
    ApiOperation {
        query: &[],
        responses: &[(200, "All members, in the order to use for `--members`")],
        example: r#"{"members": ["p2=10.0.0.12:7450", "p3=10.0.0.13:7450"]}"#,
        ..mutation(
            "/v1/placement/add",
            "Add placement members",
            &[(
                "members",
                FieldType::StringArray,
                "New members as NAME=RPC; the resulting total must be 1, 3 or 5",
            )],
        )
    },
    ApiOperation {
        query: &[],
        responses: OBJECT_RESPONSES,
        example: r#"{"name": "p2"}"#,
        ..mutation(
            "/v1/placement/remove",
            "Remove a placement member",
            &[("name", FieldType::String, "Name of the member")],
        )
    },
    ApiOperation {
        query: &[],
        responses: OBJECT_RESPONSES,
        example: r#"{"address": "10.0.0.31:7400"}"#,
        ..mutation(
            "/v1/routers/remove",
            "Remove a router that is permanently down",
            &[("address", FieldType::String, "Address of the router")],
        )
    },
    ApiOperation {
        method: HttpMethod::Put,
        query: &[],
        example: r#"{"revision": "41237", "time_ms": 1777896000000, "continuous": false}"#,
        responses: OBJECT_RESPONSES,
        ..mutation(
            "/v1/backup",
            "Report a completed backup, for the backup age metric",
            &[
                ("revision", FieldType::String, "The last saved revision"),
                (
                    "time_ms",
                    FieldType::Integer,
                    "Its time in milliseconds since the Unix epoch",
                ),
                (
                    "continuous",
                    FieldType::Boolean,
                    "True if the backup keeps running",
                ),
            ],
        )
    },
    list("/v1/stores", "List stores"),
    lookup("/v1/stores/{id}", "Get a store"),
    ApiOperation {
        query: &[WAIT, DRY_RUN],
        ..mutation(
            "/v1/stores/{id}/drain",
            "Drain a store: transfer all of its leaders away",
            &[],
        )
    },
    ApiOperation {
        query: &[WAIT, DRY_RUN],
        ..mutation(
            "/v1/stores/{id}/decommission",
            "Decommission a store: move all replicas away and remove it permanently",
            &[],
        )
    },
    ApiOperation {
        query: &[WAIT, DRY_RUN],
        ..mutation("/v1/stores/{id}/resume", "Return a store to service", &[])
    },
    ApiOperation {
        query: &[(
            "wait",
            FieldType::Boolean,
            "Wait for the compaction to end before responding, for up to 45 seconds",
        )],
        responses: &[
            (200, "The compaction has ended; `state` is its result"),
            (202, "The compaction is queued or running"),
        ],
        problems: LOOKUP_ERRORS,
        ..mutation(
            "/v1/stores/{id}/compact",
            "Compact all data of a store to free the space of deleted and overwritten rows",
            &[],
        )
    },
    lookup(
        "/v1/stores/{id}/compact",
        "Get the state of a store's latest manual compaction, and its estimated dead bytes",
    ),
    ApiOperation {
        query: &[],
        responses: &[(
            200,
            "The planned moves, bytes to copy, estimated time, rule violations, and stores that \
             cannot be removed",
        )],
        example: r#"{"add_stores": 1, "remove_stores": [2]}"#,
        ..mutation(
            "/v1/plan",
            "Simulate changing placement rules, or adding, removing or losing stores",
            &[
                ("set_rules", FieldType::Object, "Rules to set, by name"),
                ("delete_rules", FieldType::StringArray, "Rules to delete"),
                ("add_stores", FieldType::Integer, "Number of stores to add"),
                ("labels", FieldType::Object, "Labels of the added stores"),
                (
                    "remove_stores",
                    FieldType::IntegerArray,
                    "IDs of the stores to decommission",
                ),
                (
                    "fail",
                    FieldType::StringArray,
                    "Stores to fail: `store=3`, or a label such as `zone=b`",
                ),
                (
                    "bytes_per_second",
                    FieldType::Integer,
                    "Copy rate of replica moves",
                ),
            ],
        )
    },
    ApiOperation {
        query: &[
            (
                "key",
                FieldType::String,
                "Return only the range that contains this key",
            ),
            (
                "start",
                FieldType::String,
                "Start at the range that contains this key",
            ),
            (
                "system",
                FieldType::Boolean,
                "Also list the system range (the sequencer), after the user ranges",
            ),
            LIMIT,
            CURSOR,
        ],
        ..list("/v1/ranges", "List ranges in key order")
    },
    lookup("/v1/ranges/{id}", "Get a range"),
    ApiOperation {
        example: r#"{"key": "m"}"#,
        ..mutation(
            "/v1/ranges/split",
            "Split a range at a key or at the middle of its data, or presplit at many keys",
            &[
                ("key", FieldType::String, "Start key of the right half"),
                (
                    "key_base64",
                    FieldType::String,
                    "`key` in base64, for keys that are not UTF-8",
                ),
                (
                    "range_id",
                    FieldType::Integer,
                    "Range to split at the middle of its data",
                ),
                (
                    "keys",
                    FieldType::StringArray,
                    "Keys to presplit at; the response is a job",
                ),
                (
                    "keys_base64",
                    FieldType::StringArray,
                    "`keys` in base64, for keys that are not UTF-8",
                ),
                (
                    "scatter",
                    FieldType::Boolean,
                    "With `keys`, scatter the resulting ranges across stores",
                ),
            ],
        )
    },
    lookup("/v1/presplits/{id}", "Get the progress of a presplit job"),
    ApiOperation {
        example: r#"{"from_store": 1, "to_store": 4}"#,
        ..mutation(
            "/v1/ranges/{id}/move",
            "Move a replica",
            &[
                ("from_store", FieldType::Integer, "Source store"),
                ("to_store", FieldType::Integer, "Destination store"),
            ],
        )
    },
    ApiOperation {
        example: r#"{"to_store": 2}"#,
        ..mutation(
            "/v1/ranges/{id}/transfer-leader",
            "Transfer the leadership of a range",
            &[("to_store", FieldType::Integer, "Store of the new leader")],
        )
    },
    mutation(
        "/v1/ranges/{id}/merge",
        "Merge a range with its right neighbor",
        &[],
    ),
    mutation(
        "/v1/ranges/{id}/scatter",
        "Scatter the replicas of a range across stores",
        &[],
    ),
    ApiOperation {
        query: &[],
        responses: &[(200, "The checksum of each replica, and whether they match")],
        problems: LOOKUP_ERRORS,
        ..mutation(
            "/v1/ranges/{id}/check",
            "Run a consistency check: compare the replicas of a range at the same log index",
            &[],
        )
    },
    ApiOperation {
        query: &[WAIT, DRY_RUN],
        example: r#"{"lost_stores": [2, 3]}"#,
        ..mutation(
            "/v1/ranges/{id}/recover",
            "Unsafe recovery: restart a range that lost its quorum from a surviving replica",
            RECOVER_BODY,
        )
    },
    ApiOperation {
        query: &[WAIT, DRY_RUN],
        example: r#"{"lost_stores": [2, 3]}"#,
        ..mutation(
            "/v1/recover",
            "Unsafe recovery of every range that lost its quorum",
            RECOVER_BODY,
        )
    },
    list(
        "/v1/operators",
        "List running and recently finished operators",
    ),
    lookup("/v1/operators/{id}", "Get an operator"),
    ApiOperation {
        method: HttpMethod::Delete,
        ..mutation("/v1/operators/{id}", "Cancel an operator", &[])
    },
    list(
        "/v1/decisions",
        "List accepted and rejected scheduler decisions, with reasons",
    ),
    list("/v1/rules", "List placement rules in prefix order"),
    lookup("/v1/rules/{name}", "Get a placement rule and its status"),
    ApiOperation {
        method: HttpMethod::Put,
        query: &[
            DRY_RUN,
            (
                "force",
                FieldType::Boolean,
                "Set the rule even if the current stores cannot satisfy it",
            ),
        ],
        responses: &[(200, "The rule and its `status`")],
        example: r#"{"prefix": "eu/", "replicas": 3, "require": ["zone=a", "zone=b"]}"#,
        ..mutation(
            "/v1/rules/{name}",
            "Create or replace a placement rule",
            &[
                (
                    "prefix",
                    FieldType::String,
                    "Key prefix; the rule with the longest matching prefix applies",
                ),
                (
                    "prefix_base64",
                    FieldType::String,
                    "`prefix` in base64, for prefixes that are not UTF-8",
                ),
                (
                    "replicas",
                    FieldType::Integer,
                    "Number of replicas, 1 to 7; defaults to `replication_factor`",
                ),
                (
                    "require",
                    FieldType::StringArray,
                    "Labels that a store needs; labels with the same name are alternatives",
                ),
                (
                    "forbid",
                    FieldType::StringArray,
                    "Labels that exclude a store",
                ),
                (
                    "leader_preference",
                    FieldType::StringArray,
                    "Labels of the leader's store, most preferred first; defaults to the setting",
                ),
            ],
        )
    },
    ApiOperation {
        method: HttpMethod::Delete,
        query: &[],
        responses: &[(200, "The name of the deleted rule")],
        ..mutation("/v1/rules/{name}", "Delete a placement rule", &[])
    },
    list(
        "/v1/slow-requests",
        "List the recent slow requests of all routers, newest first",
    ),
    get("/v1/config", "Get the live settings"),
    ApiOperation {
        method: HttpMethod::Patch,
        query: &[],
        responses: OBJECT_RESPONSES,
        example: r#"{"schedulers": {"balance": false}}"#,
        ..mutation(
            "/v1/config",
            "Change live settings",
            &[(
                "schedulers",
                FieldType::Object,
                "Enables or disables schedulers. Any other setting from GET /v1/config is also \
                 accepted, as are dotted names (`schedulers.hot`) and strings with units (`64MiB`, \
                 `10s`)",
            )],
        )
    },
    ApiOperation {
        query: &[
            (
                "metric",
                FieldType::String,
                "`reads`, `writes`, `read_bytes` or `written_bytes`",
            ),
            (
                "from",
                FieldType::Integer,
                "Unix time in seconds; defaults to one hour before `to`",
            ),
            (
                "to",
                FieldType::Integer,
                "Unix time in seconds; defaults to now",
            ),
        ],
        ..get("/v1/heatmap", "Get load by key range and time")
    },
    ApiOperation {
        query: &[
            (
                "from",
                FieldType::Integer,
                "Unix time in seconds; defaults to the oldest sample",
            ),
            (
                "to",
                FieldType::Integer,
                "Unix time in seconds; defaults to now",
            ),
        ],
        ..get(
            "/v1/stats",
            "Get up to a day of traffic, latency, CPU and memory samples",
        )
    },
    get("/v1/tokens", "List credentials, without their secrets"),
    ApiOperation {
        query: &[],
        responses: &[(
            201,
            "The credential and its token. The token is never shown again",
        )],
        example: concat!(
            r#"{"name": "reports", "role": "read-only", "#,
            r#""prefixes": ["orders/"], "ttl_seconds": 86400}"#
        ),
        ..mutation(
            "/v1/tokens",
            "Create a credential. The first one enables authentication for the cluster",
            &[
                (
                    "name",
                    FieldType::String,
                    "Display name, also used in the audit log",
                ),
                (
                    "role",
                    FieldType::String,
                    "`admin`, `read-write` or `read-only`",
                ),
                (
                    "prefixes",
                    FieldType::StringArray,
                    "Key prefixes that the credential can access; defaults to all keys",
                ),
                (
                    "prefixes_base64",
                    FieldType::StringArray,
                    "Additional prefixes, in base64",
                ),
                (
                    "ttl_seconds",
                    FieldType::Integer,
                    "Lifetime in seconds; by default the credential does not expire",
                ),
                (
                    "certificate",
                    FieldType::String,
                    "Name in the client certificate that authenticates this credential instead of \
                     a token",
                ),
                (
                    "limits",
                    FieldType::Object,
                    "Per-router rate limits: `requests_per_second`, `bytes_per_second`, \
                     `concurrent_requests`; 0 means unlimited",
                ),
            ],
        )
    },
    ApiOperation {
        method: HttpMethod::Delete,
        query: &[],
        responses: &[(
            204,
            "Revoked. Routers connected to the placement driver apply this within seconds",
        )],
        ..mutation("/v1/tokens/{id}", "Revoke a credential", &[])
    },
    ApiOperation {
        problems: &[400, 503],
        ..get(
            "/v1/session",
            "Get the caller's identity and permissions; requires no credential",
        )
    },
    ApiOperation {
        query: &[],
        responses: &[(200, "The caller's identity; sets the session cookie")],
        example: r#"{"token": "hf_…"}"#,
        problems: &[400, 401, 403, 413, 503],
        ..mutation(
            "/v1/session",
            "Start a browser session. This and every mutating request in the session need the \
             `x-holdfast-console` header",
            &[(
                "token",
                FieldType::String,
                "Token that the session stands for; revoking it ends the session",
            )],
        )
    },
    ApiOperation {
        method: HttpMethod::Delete,
        query: &[],
        responses: &[(204, "The session has ended, if there was one")],
        problems: &[400, 403, 503],
        ..mutation("/v1/session", "End the session", &[])
    },
    ApiOperation {
        problems: &[400, 401, 403, 409, 503, 504],
        ..get(
            "/v1/backup/config",
            "Get the settings, placement rules and hashed tokens for a backup",
        )
    },
    get("/v1/restore", "Get the unfinished restore, if any"),
    ApiOperation {
        method: HttpMethod::Put,
        query: &[],
        responses: OBJECT_RESPONSES,
        example: r#"{"source": "5f0c", "revision": "42"}"#,
        ..mutation(
            "/v1/restore",
            "Record the start of a restore",
            &[
                ("source", FieldType::String, "ID of the backup's cluster"),
                ("revision", FieldType::String, "The revision to restore"),
            ],
        )
    },
    ApiOperation {
        method: HttpMethod::Delete,
        ..get("/v1/restore", "Record the end of a restore")
    },
    ApiOperation {
        query: &[],
        responses: &[(200, "The credential's `id` in this cluster")],
        example: r#"{"id": 2, "name": "app", "role": "read-only", "prefixes_base64": [],
            "certificate": "app", "created_ms": 1, "limits": {}}"#,
        ..mutation(
            "/v1/restore/tokens",
            "Add one of the `tokens` of /v1/backup/config, without enabling authentication",
            &[
                ("id", FieldType::Integer, "The preferred ID"),
                ("name", FieldType::String, "The preferred name"),
                ("role", FieldType::String, "read-only, read-write or admin"),
                ("prefixes_base64", FieldType::StringArray, "Key prefixes"),
                ("token_hash", FieldType::String, "SHA-256 hash in base64"),
                ("certificate", FieldType::String, "Client certificate name"),
                ("created_ms", FieldType::Integer, "Creation time"),
                ("expires_ms", FieldType::Integer, "Expiry time"),
                ("limits", FieldType::Object, "Rate limits"),
            ],
        )
    },
    get("/v1/auth", "Get whether authentication is required"),
    ApiOperation {
        method: HttpMethod::Put,
        query: &[],
        responses: OBJECT_RESPONSES,
        example: r#"{"required": true}"#,
        ..mutation(
            "/v1/auth",
            "Enable or disable authentication",
            &[(
                "required",
                FieldType::Boolean,
                "True if requests need a credential",
            )],
        )
    },
    ApiOperation {
        problems: &[401, 403, 404, 503, 504],
        ..get(
            "/api/control/nodes",
            "List the launcher's processes; returns 404 without a launcher",
        )
    },
    ApiOperation {
        body: &[("node_id", FieldType::String, "Name of the store")],
        example: r#"{"node_id": "node5"}"#,
        ..control("/api/control/add", "Add a store to a launcher's cluster")
    },
    control("/api/control/start/{name}", "Start a process"),
    control("/api/control/stop/{name}", "Stop a process gracefully"),
    control(
        "/api/control/delete/{name}",
        "Remove a store from the cluster, stop it and delete its directory",
    ),
    ApiOperation {
        responses: &[(200, "The router's response, unchanged")],
        problems: &[404, 503, 504],
        ..get(
            "/router/{path}",
            "Proxy a request with any method to a router",
        )
    },
    local("/health", "Liveness check"),
    ApiOperation {
        responses: &[
            (200, "The member is ready"),
            (503, "The member is not ready; the body has the reason"),
        ],
        ..local("/ready", "Readiness check")
    },
    local("/metrics", "Get Prometheus metrics"),
    local("/openapi.json", "Get this document"),
];
