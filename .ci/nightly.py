"""Runs the parts of `just nightly` that have not passed on this code yet.

All parts together take many hours. So each result is recorded with its commit, and the next run
continues with the parts that are missing or have failed. A result also counts for other commits
that differ only in documentation and published results.
"""

import argparse
import hashlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DEFAULT_RESULTS = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "nightly.tsv"

# The files that cannot change a result. `just ci` runs the commands in the guides.
DOCUMENTATION = re.compile(r"\.md$|\tdocs/(benchmarks|images|releases)/|\tbench/charts\.py$")

# The recipes with their arguments, by group.
GROUPS = {
    "static": ["lint-features", "docs", "msrv"],
    "release": [
        "smoke",
        "bench-smoke",
        "dashboards",
        "schemathesis",
        "compat",
        "compat differential --delay-ms 2 --requests 30000",
        "deploy-test",
    ],
    "upgrade": ["upgrade-test"],
    "simulation": [
        "sim --seeds 100",
        "sim --from 101 --seeds 100 --delay-ms 3",
        "sim --upgrade --seeds 50",
        "sim-crash-points",
    ],
    "faults": [
        "faults --delay-ms 3",
        "faults --separate-roles",
        "faults --servers 5",
        "faults --degraded",
    ],
    "disks": ["disk-faults 30", "full-disk"],
    "mutants": [f"mutants --part {number}/4" for number in (1, 2, 3, 4)],
    "endurance": ["endurance"],
    "fuzz": ["fuzz"],
}


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def identify_code():
    """Returns a hash of all committed files but the documentation, or None if one is modified."""
    changes = git("diff", "HEAD", "--name-status").splitlines()
    untracked = git("ls-files", "--others", "--exclude-standard").splitlines()
    if any(not DOCUMENTATION.search(f"\t{line}") for line in changes + untracked):
        return None
    files = git("ls-tree", "-r", "HEAD").splitlines()
    code = "\n".join(line for line in files if not DOCUMENTATION.search(line))
    return hashlib.sha256(code.encode()).hexdigest()[:16]


def read_results(path, code):
    """Returns the commit, the result and the minutes of each part's latest run on `code`."""
    lines = path.read_text().splitlines() if path.exists() else []
    rows = (line.split("\t") for line in lines)
    return {part: result for tested, part, *result in rows if tested == code}


def run(part, path, code):
    """Runs a part, and appends its result to the file at `path`."""
    commit, started = git("rev-parse", "--short", "HEAD"), time.monotonic()
    status = subprocess.run(["just", "--timestamp", *part.split()], cwd=ROOT).returncode
    if identify_code() != code:
        sys.exit(f"the code changed while `just {part}` ran, so its result does not count")

    minutes = f"{(time.monotonic() - started) / 60:.0f}"
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        print(code, part, commit, "failed" if status else "passed", minutes, sep="\t", file=file)


def main():
    parser = argparse.ArgumentParser(prog="just nightly", description=__doc__)
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=", ".join(GROUPS))
    parser.add_argument("--status", action="store_true", help="only list the results")
    parser.add_argument("--minutes", type=float, help="start no further part after this time")
    parser.add_argument(
        "--results",
        type=Path,
        default=DEFAULT_RESULTS,
        metavar="FILE",
        help="the file of results; commit one in docs/releases to continue on another machine",
    )
    options = parser.parse_args()
    if unknown := set(options.groups) - set(GROUPS):
        parser.error(f"unknown group {unknown.pop()}; choose from {', '.join(GROUPS)}")
    if "HOLDFAST" in os.environ:
        parser.error("unset HOLDFAST: the results would not be those of this commit")
    if not (code := identify_code()):
        parser.error("commit your changes first: results are recorded by commit")
    parts = [part for group in options.groups or GROUPS for part in GROUPS[group]]

    # A part that keeps failing must not use up the time of those that have never run.
    results = read_results(options.results, code)
    missing = [part for part in parts if part not in results]
    failed = [part for part in parts if part in results and results[part][1] != "passed"]
    started = time.monotonic()
    for part in [] if options.status else missing + failed:
        if options.minutes is None or time.monotonic() - started < 60 * options.minutes:
            run(part, options.results, code)

    results = read_results(options.results, code)
    rows = [[f"`{part}`", *results.get(part, ["", "not run", ""])] for part in parts]
    for row in [["Part", "Commit", "Result", "Minutes"], ["---"] * 4, *rows]:
        print(f"| {' | '.join(row)} |")
    sys.exit(any(result != "passed" for _, _, result, _ in rows))


if __name__ == "__main__":
    main()
