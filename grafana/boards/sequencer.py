"""The sequencer row of the overview dashboard."""

from presets import chart
from promql import ON_SEQUENCER_LEADER, quantile, rate

PANELS = [
    chart(
        "Sequencer voters",
        "Voters that are not down, and the number that the schedulers aim for. All writes need a "
        "majority of the voters.",
        "none",
        [("{{kind}}", "max by (kind) (holdfast_placement_sequencer_voters{#})")],
    ),
    chart(
        "Sequencer leader",
        "ID of the store that leads the sequencer, or 0. Each change delays all writes briefly.",
        "none",
        [("store", "max(holdfast_placement_sequencer_leader_store{#})")],
    ),
    chart(
        "Sequencer latency p99",
        "p99 time of a batched request from each store and router. Every write waits for one.",
        "s",
        [("{{instance}}", quantile(0.99, "holdfast_sequencer_batch_duration_seconds", "instance"))],
    ),
    chart(
        "Sequencer requests",
        "Requests by result, the revisions allocated, and batches that no leader served in time.",
        "ops",
        [
            ("{{result}}", rate("holdfast_sequencer_requests_total", "result")),
            ("revisions", rate("holdfast_sequencer_revisions_total")),
            ("failed batches", rate("holdfast_sequencer_batch_failures_total")),
        ],
    ),
    chart(
        "Revisions",
        "Revisions from the compact to the current one are readable. Every store may drop the "
        "history below the GC revision.",
        "short",
        [
            ("current", "max(holdfast_sequencer_revision{#} > 0)"),
            ("compact", f"max(holdfast_sequencer_compact_revision{{#}}{ON_SEQUENCER_LEADER})"),
            ("GC", "min(holdfast_history_gc_revision{#})"),
        ],
    ),
    chart(
        "History holds",
        "Exports that keep their revision readable beyond the retention time.",
        "none",
        [("holds", f"max(holdfast_sequencer_holds{{#}}{ON_SEQUENCER_LEADER})")],
    ),
]

SEQUENCER = ("Sequencer", PANELS)
