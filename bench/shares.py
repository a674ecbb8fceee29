#!/usr/bin/env python3
"""Who took the processors, and for what: `shares.py PERF.DATA CLUSTER.JSON GENERATOR-PID`, as profile.sh calls it.

`perf report` tells threads apart by name or by number. Here all processes are one program, whose threads have the same names
in a router and in a store, and three stores are to be read as one."""

import json
import re
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

SAMPLE = re.compile(r"\s*(?P<thread>.+?)\s+(?P<pid>-?\d+)\s+[0-9a-f]+ (?P<function>.*) \((?P<object>.*)\)")
# By the beginning of a thread's name.
STORE_THREADS = {"raft-log": "the log", "holdfast-data": "rows into memtables", "fjall": "tables", "lsm-": "tables"}
NOBODY = "nobody"
# Functions are listed of those who have this share of all samples, and so many of each.
LEAST_SHARE = 0.03
FUNCTIONS = 12


def role(process, thread):
    if process != "store":
        return process
    return "stores: " + next((work for name, work in STORE_THREADS.items() if thread.startswith(name)), "serving, Raft, applying")


def samples(recording, processes):
    """For each role, how often it was met in each function; those of the kernel begin with `[k]`."""
    script = ["perf", "script", "--input", recording, "--fields", "comm,pid,ip,sym,dso"]
    roles = defaultdict(Counter)
    for line in subprocess.run(script, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines():
        sample = SAMPLE.fullmatch(line) or sys.exit(f"not a sample as perf is known to print them: {line}")
        who = role(processes.get(int(sample["pid"]), "the kernel's threads, and others"), sample["thread"])
        roles[who][("[k] " if "kernel" in sample["object"] else "") + sample["function"]] += 1
    return roles


def show(roles):
    total = sum(functions.total() for functions in roles.values())
    busiest = sorted(roles.items(), key=lambda each: -each[1].total())
    print(f"\nOf all processors ({total} samples); the part of it in the kernel")
    for who, functions in busiest:
        kernel = sum(count for function, count in functions.items() if function.startswith("[k]"))
        print(f"{functions.total() / total:7.1%} {kernel / total:7.1%}  {who}")
    for who, functions in busiest:
        if who != NOBODY and functions.total() >= LEAST_SHARE * total:
            print(f"\nOf all processors, {who}")
            for function, count in functions.most_common(FUNCTIONS):
                print(f"{count / total:7.1%}  {function}")


def main():
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    recording, cluster, generator = sys.argv[1:]
    members = json.loads(Path(cluster).read_text(encoding="utf-8"))["members"]
    processes = {member["pid"]: member["name"].partition("-")[0] for member in members}
    show(samples(recording, processes | {0: NOBODY, int(generator): "load generator"}))


if __name__ == "__main__":
    main()
