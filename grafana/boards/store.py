"""Store dashboard: operations, disk, storage engine and history."""

from presets import board, chart
from promql import STORE_ROLE, active, gauge, mean, quantile, rate


OPERATIONS = [
    chart(
        "Operations by store",
        "Completed operations. Leaders gather on one store until it is busy.",
        "ops",
        [("{{name}}", rate("holdfast_store_ops_total", "name"))],
    ),
    chart(
        "Operations by result",
        "Completed operations. A transaction is one operation.",
        "ops",
        [("{{result}}", active(rate("holdfast_store_ops_total", "result")))],
        stack=True,
    ),
    chart(
        "Latency p99",
        "p99 time from arrival at the store to the response.",
        "s",
        [("{{op}}", active(quantile(0.99, "holdfast_store_op_duration_seconds", "op")))],
    ),
]

DISK = [
    chart(
        "Used space",
        "Disk space used by the store.",
        "bytes",
        [("{{name}}", gauge("holdfast_store_capacity_bytes", where=',kind="used"'))],
    ),
    chart(
        "History size",
        "Estimated size of the retained history, before compression.",
        "bytes",
        [("{{name}}", gauge("holdfast_history_bytes"))],
    ),
    chart(
        "Dead data",
        "Estimated disk space of deleted and overwritten rows.",
        "bytes",
        [("{{name}}", gauge("holdfast_engine_dead_bytes"))],
    ),
    chart(
        "Disk reads",
        "Bytes read from files, by purpose.",
        "Bps",
        [
            (
                "{{kind}}",
                active(rate("holdfast_disk_io_bytes_total", "kind", STORE_ROLE + ',dir="read"')),
            )
        ],
    ),
    chart(
        "Disk writes",
        "Bytes written to files, by purpose.",
        "Bps",
        [
            (
                "{{kind}}",
                active(rate("holdfast_disk_io_bytes_total", "kind", STORE_ROLE + ',dir="write"')),
            )
        ],
    ),
    chart(
        "Entries per group commit",
        "Mean number of Raft entries made durable by one fsync.",
        "short",
        [("{{name}}", mean("holdfast_wal_group_commit_entries", "name", STORE_ROLE))],
    ),
]

ENGINE = [
    chart(
        "Pending compaction",
        "Estimated size of the SSTs awaiting compaction.",
        "bytes",
        [("{{name}}", gauge("holdfast_engine_pending_compaction_bytes"))],
    ),
    chart(
        "L0 runs",
        "Sorted runs awaiting their first compaction. Writes are throttled from 8 runs and "
        "rejected at 26.",
        "none",
        [("{{name}}", gauge("holdfast_engine_l0_runs"))],
    ),
    chart(
        "Cache hit rate",
        "Fraction of lookups that hit, by cache.",
        "percentunit",
        [
            (
                "{{cache}}",
                rate("holdfast_engine_cache_requests_total", "cache", ',result="hit"')
                + " / "
                + rate("holdfast_engine_cache_requests_total", "cache")
                + " >= 0",
            )
        ],
    ).max(1),
    chart(
        "Throttled writes",
        "Writes delayed by rate limiting because the engine was behind.",
        "ops",
        [("{{name}}", active(rate("holdfast_engine_write_delay_seconds_count", "name")))],
        faults=True,
    ),
    chart(
        "Write stalls",
        "Stalls in which all writes were blocked or rejected because the engine was far behind.",
        "ops",
        [("{{name}} {{cause}}", active(rate("holdfast_engine_write_stalls_total", "name, cause")))],
        faults=True,
    ),
    chart(
        "Diverged ranges",
        "Ranges on each store whose replicas hold different data.",
        "none",
        [("{{name}}", active(gauge("holdfast_store_divergent_ranges")))],
        faults=True,
    ),
]

STORE = board(
    "holdfast-store",
    "Holdfast: store",
    "Operations, disk, storage engine and history.",
    "store",
    [("Operations", OPERATIONS), ("Disk", DISK), ("Engine", ENGINE)],
)
