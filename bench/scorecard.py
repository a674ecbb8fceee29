"""The rows of the scorecard, which docs/benchmarks.md describes, and the scoring of results."""

import statistics
from typing import NamedTuple


class Row(NamedTuple):
    """Arguments of `holdfast bench`. By default, there are as many keys as objects."""

    workload: str
    clients: int
    value_bytes: int = 2048
    keys: int | None = None
    rate: int | None = None


# In the order in which they run.
ROWS = {
    "get-1": Row("get", 1),
    "get": Row("get", 64),
    "get-serializable": Row("get-serializable", 64),
    "list": Row("list", 4),
    "list-keys": Row("list-keys", 4),
    "count": Row("count", 4),
    "put-1": Row("put", 1, value_bytes=128),
    "put": Row("put", 64, value_bytes=128),
    "http-put": Row("put", 64, value_bytes=128),
    "watch": Row("watch", 64, rate=1000),
    "lock": Row("lock", 16),
    "lock-contended": Row("lock-contended", 16),
    "register": Row("register", 64, value_bytes=128),
    "transfer": Row("transfer", 64, keys=10_000),
    "transfer-contended": Row("transfer", 12, keys=4),
    "delete-prefix": Row("delete-prefix", 16, value_bytes=128),
    "create-leased": Row("create-leased", 64, value_bytes=512),
    "create": Row("create", 64),
    "update": Row("update", 64),
    "put-64k": Row("put", 16, value_bytes=64 << 10, keys=500),
}

# The field and the number of decimals of each column.
COLUMNS = {
    "Ops/s": ("operations_per_second", 0),
    "p50 (ms)": ("p50_ms", 2),
    "p99 (ms)": ("p99_ms", 1),
    "Server CPU (µs)": ("server_cpu_us", 0),
    "Client CPU (µs)": ("client_cpu_us", 0),
    "Raft entries": ("raft_entries", 2),
    "Disk bytes": ("disk_bytes", 0),
}


def count_errors(row):
    return sum(sum(result["errors"].values()) for rounds in row["systems"] for result in rounds)


def ratios(row):
    """Returns the ratio of each round, or nothing if one failed. Above 1, Holdfast is better."""
    is_complete = all(it["operations_per_second"] for rounds in row["systems"] for it in rounds)
    if len(row["systems"]) != 2 or count_errors(row) or not is_complete:
        return []

    pairs = zip(*row["systems"])
    if row["name"] == "watch":
        return [other["p50_ms"] / own["p50_ms"] for own, other in pairs]
    return [own["operations_per_second"] / other["operations_per_second"] for own, other in pairs]


def scored(rows):
    """Returns the ratios of the rows in which both systems get the same requests, by name."""
    return {row["name"]: ratios(row) for row in rows if row["name"] != "http-put"}


def render(rows):
    """Returns the medians as a Markdown table, in which a cell has one value for each system."""
    table = [["Row", "Clients", "Ratio (min–max)", *COLUMNS], ["---"] * (3 + len(COLUMNS))]
    for row in rows:
        if values := ratios(row):
            ratio = f"{statistics.median(values):.2f} ({min(values):.2f}–{max(values):.2f})"
        else:
            ratio = f"{count_errors(row)} errors" if count_errors(row) else "–"
        table.append([row["name"], str(row["clients"]), ratio])
        for field, decimals in COLUMNS.values():
            medians = (statistics.median(it[field] for it in rounds) for rounds in row["systems"])
            table[-1].append(" / ".join(f"{median:.{decimals}f}" for median in medians))
    text = "\n".join(f"| {' | '.join(cells)} |" for cells in table)

    scores = scored(rows).values()
    if scores and all(scores):
        mean = statistics.geometric_mean(map(statistics.median, scores))
        text += f"\n\nGeometric mean of {len(scores)} rows: {mean:.2f}"
    return text
