"""Store dashboard: operations, disk, storage engine, ranges, history and watches."""

from presets import board, chart
from promql import mean, quantile, rate

from .process import PROCESS

OPERATIONS = [
    chart(
        "Operations",
        "Completed operations, by type. A transaction is one write, whatever its number of keys.",
        "ops",
        [
            ("{{op}}", rate("holdfast_store_ops_total", "op")),
            ("keys written", rate("holdfast_store_key_writes_total")),
        ],
    ),
    chart(
        "Unsuccessful operations",
        "Operations that were redirected or rejected, or whose outcome is unknown.",
        "ops",
        [
            (
                "{{op}} {{result}}",
                "sum by (op, result) ("
                'rate(holdfast_store_ops_total{@,result!="ok"}[$__rate_interval]))',
            )
        ],
    ),
    chart(
        "Latency p99",
        "p99 time from arrival at the store to the response.",
        "s",
        [("{{op}}", quantile(0.99, "holdfast_store_op_duration_seconds", "op"))],
    ),
    chart(
        "Operations by store",
        "Completed operations on each store.",
        "ops",
        [("{{instance}}", rate("holdfast_store_ops_total", "instance"))],
    ),
    chart(
        "Replicas",
        "Number of replicas in each Raft role.",
        "none",
        [("{{state}}", "sum by (state) (holdfast_raft_groups{@})")],
        stack=True,
    ),
    chart(
        "Leaders by store",
        "Number of range leaders on each store. The counts should be similar.",
        "none",
        [("{{instance}}", 'holdfast_raft_groups{@,state="leader"}')],
    ),
]

DISK = [
    chart(
        "Available space",
        "Space that the store can still use. Zero while it rejects puts.",
        "bytes",
        [("{{instance}}", 'holdfast_store_capacity_bytes{@,kind="available"}')],
    ),
    chart(
        "Used space",
        "Disk space used by the store.",
        "bytes",
        [("{{instance}}", 'holdfast_store_capacity_bytes{@,kind="used"}')],
    ),
    chart(
        "Raft log size",
        "Size of the Raft log on disk.",
        "bytes",
        [("{{instance}}", "holdfast_raft_log_bytes{@}")],
    ),
    chart(
        "Disk reads",
        "Bytes read from disk, by purpose.",
        "Bps",
        [
            (
                "{{kind}}",
                "sum by (kind) ("
                'rate(holdfast_disk_io_bytes_total{@,dir="read"}[$__rate_interval]))',
            )
        ],
        width=12,
    ),
    chart(
        "Disk writes",
        "Bytes written to disk, by purpose.",
        "Bps",
        [
            (
                "{{kind}}",
                "sum by (kind) ("
                'rate(holdfast_disk_io_bytes_total{@,dir="write"}[$__rate_interval]))',
            )
        ],
        width=12,
    ),
    chart(
        "WAL fsync latency",
        "Duration of one Raft log fsync, which covers all pending appends (group commit).",
        "s",
        [
            (
                f"p{q * 100:g} {{{{instance}}}}",
                quantile(q, "holdfast_wal_fsync_seconds", "instance"),
            )
            for q in (0.5, 0.99)
        ],
        thresholds=((None, "transparent"), (0.1, "red")),
    ),
    chart(
        "Entries per group commit",
        "Mean number of Raft entries made durable by one fsync.",
        "none",
        [("{{instance}}", mean("holdfast_wal_group_commit_entries", "instance"))],
    ),
    chart(
        "Bytes per group commit",
        "Mean number of bytes made durable by one fsync.",
        "bytes",
        [("{{instance}}", mean("holdfast_wal_group_commit_bytes", "instance"))],
    ),
]

ENGINE = [
    chart(
        "Write stalls",
        "Stalls in which all writes were blocked or rejected because the engine was far behind, "
        "by cause.",
        "ops",
        [("{{cause}}", rate("holdfast_engine_write_stalls_total", "cause"))],
        width=12,
    ),
    chart(
        "Pending compaction",
        "Estimated size of the SSTs awaiting compaction.",
        "bytes",
        [("{{instance}}", "holdfast_engine_pending_compaction_bytes{@}")],
        width=12,
    ),
    chart(
        "L0 runs",
        "Sorted runs awaiting their first compaction. Writes are throttled from 8 runs and "
        "rejected at 26.",
        "none",
        [("{{instance}}", "holdfast_engine_l0_runs{@}")],
        width=12,
    ),
    chart(
        "Throttled writes",
        "Writes delayed by rate limiting because the engine was behind.",
        "ops",
        [("{{instance}}", rate("holdfast_engine_write_delay_seconds_count", "instance"))],
        width=12,
    ),
    chart(
        "Dead data",
        "Estimated disk space of deleted and overwritten rows.",
        "bytes",
        [("{{instance}}", "holdfast_engine_dead_bytes{@}")],
        width=12,
    ),
    chart(
        "Full compactions",
        "Compactions that rewrite all data of a store to free the space of dead rows, by result.",
        "ops",
        [("{{result}}", rate("holdfast_engine_full_compactions_total", "result"))],
        width=12,
    ),
    chart(
        "Cache hit rate",
        "Fraction of lookups that hit, by cache.",
        "percentunit",
        [
            (
                "{{cache}}",
                "sum by (cache) ("
                'rate(holdfast_engine_cache_requests_total{@,result="hit"}[$__rate_interval])) '
                "/ sum by (cache) ("
                "rate(holdfast_engine_cache_requests_total{@}[$__rate_interval]))",
            )
        ],
        width=12,
    ),
    chart(
        "Read pool rows",
        "Rows loaded in advance on the read pool because SST reads are slow. Indicates that the "
        "working set does not fit in memory.",
        "ops",
        [("{{instance}}", rate("holdfast_engine_read_pool_rows_total", "instance"))],
        width=12,
    ),
]

RANGES = [
    chart(
        "Range size",
        "Distribution of range sizes, with each range weighted equally. The mean is exact; the "
        "quantiles are estimated from buckets that are a factor of four apart.",
        "bytes",
        [("mean", mean("holdfast_range_size_bytes"))]
        + [(f"p{q * 100:g}", quantile(q, "holdfast_range_size_bytes")) for q in (0.5, 0.99)],
    ),
    chart(
        "Splits",
        "Range splits, by initiator: the placement driver or the store itself (emergency).",
        "ops",
        [("{{reason}}", rate("holdfast_range_splits_total", "reason"))],
    ),
    chart(
        "Consistency checks",
        "Replica consistency checks, by result.",
        "ops",
        [("{{result}}", rate("holdfast_store_checks_total", "result"))],
    ),
    chart(
        "Diverged ranges",
        "Ranges on each store whose replicas hold different data. Always 0 in a healthy cluster.",
        "none",
        [("{{instance}}", "holdfast_store_divergent_ranges{@}")],
        thresholds=((None, "transparent"), (1, "red")),
    ),
    chart(
        "Merges",
        "Range merges that were committed or rolled back.",
        "ops",
        [("{{reason}}", rate("holdfast_range_merges_total", "reason"))],
    ),
]

HISTORY = [
    chart(
        "History size",
        "Estimated size of the retained history, before compression. It levels off under a steady "
        "write load.",
        "bytes",
        [("{{instance}}", "holdfast_history_bytes{@}")],
    ),
    chart(
        "History dropped early",
        "Requests to shorten the history, and old values that were not kept. Both are 0 unless a "
        "disk is almost full.",
        "ops",
        [
            ("early compactions", rate("holdfast_history_early_compactions_total")),
            ("discarded values", rate("holdfast_history_discarded_values_total")),
        ],
    ),
    chart(
        "Expired keys",
        "Keys deleted because their TTL ended.",
        "ops",
        [("{{instance}}", rate("holdfast_store_expired_records_total", "instance"))],
    ),
]

WATCHES = [
    chart(
        "Watch events sent",
        "Change events sent to routers.",
        "ops",
        [("{{instance}}", rate("holdfast_store_feed_changes_total", "instance"))],
    ),
    chart(
        "Change feed size",
        "Memory used to buffer the changes of watched ranges.",
        "bytes",
        [("{{instance}}", "holdfast_store_feed_bytes{@}")],
    ),
    chart(
        "Watch reads from disk",
        "Reads of a range's history for watches that resumed or fell behind.",
        "ops",
        [("{{instance}}", rate("holdfast_store_feed_history_reads_total", "instance"))],
    ),
]

STORE = board(
    "holdfast-store",
    "Holdfast: store",
    "Operations, disk, storage engine, ranges, history and watches.",
    "store",
    [
        ("Operations", OPERATIONS),
        ("Disk", DISK),
        ("Engine", ENGINE),
        ("Ranges", RANGES),
        ("History", HISTORY),
        ("Watches", WATCHES),
        PROCESS,
    ],
)
