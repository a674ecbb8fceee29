"""Draws the charts of docs/benchmarks.md from the results in docs/benchmarks: `just charts`."""

import csv
import itertools
import json
import statistics
import sys
from pathlib import Path

import matplotlib.pyplot as plt
from matplotlib.ticker import NullLocator, StrMethodFormatter

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/compat"))

from cross_zone import LAYOUTS, UNSCORED, speed  # noqa: E402
from scorecard import scored  # noqa: E402

DOCS = Path(__file__).resolve().parents[1] / "docs"
RESULTS = DOCS / "benchmarks"
# From the palette of Okabe and Ito, which suits color-blind readers.
COLORS = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00"]
NUMBER = StrMethodFormatter("{x:,g}")
SERVERS = ["kv1", "kv2", "kv3", "kv4", "kv5", "kv6"]


def draw_ratios(axes, title, rows):
    """Draws the median of each row's ratios as a bar, and their range as a line."""
    for name, ratios in rows.items():
        median = statistics.median(ratios)
        spread = [[median - min(ratios)], [max(ratios) - median]]
        axes.barh(name, median - 1, left=1, xerr=spread, color=COLORS[median < 1], ecolor="0.3")
        axes.text(1.01, name, f"{median:.2f}", va="center", transform=axes.get_yaxis_transform())

    mean = statistics.geometric_mean(map(statistics.median, rows.values()))
    axes.set(title=f"{title}: mean {mean:.2f}", xlabel="Speed relative to etcd")
    axes.set(xscale="log", xticks=[0.25, 0.5, 1, 2, 4], ylim=(len(rows) - 0.4, -0.6))
    axes.set_xlim(0.2, 6.5)
    axes.xaxis.set(major_formatter="{x:g}", minor_locator=NullLocator())
    axes.axvline(1, color="black", linewidth=0.8)


def zones():
    figure, panels = plt.subplots(1, 3, figsize=(9, 5), sharex=True, sharey=True)
    rows = json.loads((RESULTS / "zones.json").read_text())["rows"]
    del rows[UNSCORED]
    for axes, layout in zip(panels, LAYOUTS):
        ratios = {name: [speed(row[layout]) / speed(row["etcd"])] for name, row in rows.items()}
        draw_ratios(axes, layout, ratios)
    return figure


def scorecard():
    figure, panels = plt.subplots(1, 2, figsize=(9, 6), sharex=True, sharey=True)
    files = {"Defaults": "scorecard.json", "Eight ranges": "scorecard-pre-split.json"}
    for axes, (title, file) in zip(panels, files.items()):
        draw_ratios(axes, title, scored(json.loads((RESULTS / file).read_text())["rows"]))
    return figure


def scale_out():
    figure, panels = plt.subplots(1, 2, figsize=(9, 3.2), sharey=True, width_ratios=[1, 2])
    results = json.loads((RESULTS / "scale-out.json").read_text())
    titles = {"pre-split": "Three ranges per store", "one-range": "Starting from one range"}
    for axes, (layout, title) in zip(panels, titles.items()):
        for stores, samples in results[layout].items():
            axes.plot(*zip(*samples), label=f"{stores} stores", color=COLORS[stores == "9"])
        axes.set(title=title, xlabel="Seconds", xlim=0)

    panels[0].set(ylabel="Writes per second", ylim=0)
    panels[0].yaxis.set_major_formatter(NUMBER)
    panels[0].legend(loc="lower left")
    return figure


def growth():
    figure, panels = plt.subplots(2, 4, figsize=(9, 4.6), sharex="row")
    files = {"4,000": "growth.json", "100": "growth-small.json"}
    costs = {
        "Written per byte": ("written_per_byte", 1),
        "CPU per key (µs)": ("cpu_us_per_key", 1),
        "Heap (GB)": ("heap_bytes", 1e9),
        "Disk (GB)": ("disk_bytes", 1e9),
    }
    for row, (value_bytes, file) in zip(panels, files.items()):
        results = json.loads((RESULTS / file).read_text())
        for axes, (title, (field, unit)) in zip(row, costs.items()):
            for system, result in results.items():
                keys = itertools.accumulate(part["keys"] / 1e6 for part in result["load"])
                axes.plot(list(keys), [part[field] / unit for part in result["load"]], label=system)
            axes.set(title=title, xlabel="Millions of keys", xlim=0)
            axes.set_ylim(0, axes.get_ylim()[1] * 1.1)
        row[0].set_ylabel(f"Values of {value_bytes} bytes")
    panels[0][0].legend(loc="lower right")
    return figure


def soak():
    rows = list(csv.DictReader((RESULTS / "soak.csv").read_text().splitlines()))
    minutes = [int(row["seconds"]) / 60 for row in rows]
    series = {
        "Write latency (ms)": {name: f"write_{name}_ms" for name in ("max", "p99", "p50")},
        "Memory (MiB)": {name: f"{name}_memory_mib" for name in SERVERS},
        "Disk (MiB)": {name: f"{name}_disk_mib" for name in SERVERS},
        "Descriptors": {name: f"{name}_descriptors" for name in SERVERS},
        "Ranges": {"cluster": "ranges"},
    }
    heights = [3, 2, 2, 2, 1]
    figure, panels = plt.subplots(len(series), figsize=(9, 8), sharex=True, height_ratios=heights)
    panels[0].set_yscale("log")
    for axes, (title, columns) in zip(panels, series.items()):
        for label, column in columns.items():
            values = [float(row.get(column) or "nan") for row in rows]
            axes.plot(minutes, values, label=label, linewidth=0.9)
        bottom = 1 if axes is panels[0] else 0
        axes.set(ylabel=title, xlim=(0, minutes[-1]), ylim=(bottom, axes.get_ylim()[1] * 1.1))
        axes.yaxis.set_major_formatter(NUMBER)
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
    panels[-1].set_xlabel("Minutes")

    def periods(column):
        for name, samples in itertools.groupby(rows, lambda row: row.get(column)):
            seconds = [int(row["seconds"]) for row in samples]
            if name:
                yield name, (seconds[0] - 10) / 60, seconds[-1] / 60

    # Shade each fault, and name each phase above the first panel.
    for axes in panels:
        for _, start, end in periods("fault"):
            axes.axvspan(start, end, color="0.85", zorder=0)
        for _, start, _ in periods("phase"):
            axes.axvline(start, color="0.4", linewidth=0.8, linestyle=":")
    above = panels[0].get_xaxis_transform()
    for phase, start, end in periods("phase"):
        panels[0].text((start + end) / 2, 1.02, phase, ha="center", transform=above)
    return figure


def main():
    plt.rc("figure.constrained_layout", use=True)
    plt.rc("axes", grid=True, axisbelow=True, prop_cycle=plt.cycler(color=COLORS))
    plt.rc("axes.spines", top=False, right=False)
    plt.rc("grid", color="0.92")
    plt.rc("legend", frameon=False)
    for draw in (zones, scorecard, scale_out, growth, soak):
        draw().savefig(DOCS / f"images/{draw.__name__.replace('_', '-')}.png", dpi=130)


if __name__ == "__main__":
    main()
