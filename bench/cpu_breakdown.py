#!/usr/bin/env python3
"""Prints CPU usage by role, function and thread from a perf recording: `just profile`.

Usage: cpu_breakdown.py DIRECTORY, as written by `compare.py --profile DIRECTORY`

`perf report` groups threads by name or ID. Neither works here: all roles run the same binary,
routers and stores use the same thread names, and the three stores should be reported together.
"""

import json
import re
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

SAMPLE = re.compile(
    r"\s*(?P<thread>.+?)\s+(?P<pid>-?\d+)/(?P<tid>-?\d+)"
    r"\s+[0-9a-f]+ (?P<function>.*) \((?P<object>.*)\)"
)
# Store activity by thread name prefix.
STORE_THREADS = {
    "raft-log": "Raft log",
    "holdfast-data": "memtable writes",
    "fjall": "flush and compaction",
    "lsm-": "flush and compaction",
}
IDLE = "idle"
# List the top functions of each role that has at least this share of all samples.
MIN_SHARE = 0.03
TOP_FUNCTIONS = 12


def classify(process, thread):
    if process != "store":
        return process
    return "stores: " + next(
        (activity for prefix, activity in STORE_THREADS.items() if thread.startswith(prefix)),
        "requests, Raft and apply",
    )


def count_samples(recording, processes):
    """Counts samples by role and function, and those of stores and routers also by thread.

    Kernel functions are prefixed with `[k]`.
    """
    script = ["perf", "script", "--input", recording, "--fields", "comm,pid,tid,ip,sym,dso"]
    roles, threads = defaultdict(Counter), defaultdict(Counter)
    for line in subprocess.run(
        script, check=True, stdout=subprocess.PIPE, text=True
    ).stdout.splitlines():
        sample = SAMPLE.fullmatch(line) or sys.exit(f"unrecognized `perf script` line: {line}")
        process = processes.get(int(sample["pid"]), "kernel threads and other processes")
        if process in ("store", "router"):
            threads[process, sample["thread"]][sample["pid"], sample["tid"]] += 1
        role = classify(process, sample["thread"])
        roles[role][("[k] " if "kernel" in sample["object"] else "") + sample["function"]] += 1
    return roles, threads


def print_report(roles):
    total = sum(functions.total() for functions in roles.values())
    busiest = sorted(roles.items(), key=lambda item: -item[1].total())
    print(f"\nShare of all CPUs by role ({total} samples): total, in kernel")
    for role, functions in busiest:
        kernel = sum(count for function, count in functions.items() if function.startswith("[k]"))
        print(f"{functions.total() / total:7.1%} {kernel / total:7.1%}  {role}")
    for role, functions in busiest:
        if role != IDLE and functions.total() >= MIN_SHARE * total:
            print(f"\nShare of all CPUs by function: {role}")
            for function, count in functions.most_common(TOP_FUNCTIONS):
                print(f"{count / total:7.1%}  {function}")


def print_threads(threads):
    """A process whose busiest thread has the share S can use at most 1/S cores."""
    by_role, by_pid = Counter(), Counter()
    for (role, _), counts in threads.items():
        for (pid, _), count in counts.items():
            by_role[role] += count
            by_pid[pid] += count
    print("\nBy thread name: share of the role, top share of one thread in its process, threads")
    ordered = sorted(threads.items(), key=lambda item: (item[0][0], -item[1].total()))
    for (role, name), counts in ordered:
        share = counts.total() / by_role[role]
        largest = max(count / by_pid[pid] for (pid, _), count in counts.items())
        print(f"{share:7.1%} {largest:7.1%} {len(counts):4}  {role}: {name}")


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    directory = Path(sys.argv[1])
    names = json.loads((directory / "roles.json").read_text(encoding="utf-8"))
    processes = {0: IDLE, **{int(pid): name for pid, name in names.items()}}
    roles, threads = count_samples(directory / "perf.data", processes)
    print_report(roles)
    print_threads(threads)


if __name__ == "__main__":
    main()
