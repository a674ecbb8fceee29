"""Applies each patch in this directory to a copy of the source and requires the tests to catch it.

See "Planted bugs" in docs/internals/testing.md. The copy has its own Cargo target directory, so no
other recipe can run a binary that contains a bug.
"""

import argparse
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

PATCHES = Path(__file__).resolve().parent
ROOT = PATCHES.parents[1]
SCRATCH = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "mutants"
SOURCE, UNPATCHED, LOGS = SCRATCH / "source", SCRATCH / "unpatched", SCRATCH / "logs"

SERVER = "holdfast-under-test"
# Number of seeds after which a bug counts as missed.
MAX_SEEDS = {"sim": 40, "faults": 8}
RUN_TIMEOUT_SECONDS = 900


class Failure(Exception):
    """The reason why a mutant does not count as caught."""


def copy_source():
    """Makes SOURCE equal to the working tree, which also undoes the patch of an interrupted run."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    files = {SOURCE / name: ROOT / name for name in listed if (ROOT / name).is_file()}
    for copy in list(SOURCE.rglob("*")):
        if copy.is_file() and copy not in files:
            copy.unlink()

    # Cargo compares modification times, so write only the files that differ.
    for copy, original in files.items():
        if not copy.exists() or copy.read_bytes() != original.read_bytes():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(original, copy)


@contextmanager
def applied(patch):
    """Applies a patch to SOURCE for the duration of a `with` block."""
    originals = {SOURCE / name: (SOURCE / name).read_bytes() for name in patched_files(patch)}
    # Git must not treat the copy as a subdirectory of the repository.
    env = os.environ | {"GIT_CEILING_DIRECTORIES": str(SCRATCH)}
    if subprocess.run(["git", "apply", patch], cwd=SOURCE, env=env).returncode != 0:
        raise Failure("the patch does not apply")
    try:
        yield
    finally:
        for path, contents in originals.items():
            path.write_bytes(contents)


def patched_files(patch):
    return re.findall(r"^--- a/(.+)$", patch.read_text(), re.M)


def parse_header(patch):
    """Returns the runs of a patch as (test, first seed, arguments), and its expected violation."""
    text = patch.read_text()
    runs = re.findall(r"^Run: (sim|faults) --seed (\d+)(.*)$", text, re.M)
    expected = re.search(r"^Expect: (.+)$", text, re.M)
    if not runs or len(runs) != text.count("\nRun:") or not expected:
        raise Failure("the header needs `Run: sim|faults --seed N ...` and `Expect: REGEX`")
    return [(test, int(seed), args.split()) for test, seed, args in runs], expected[1]


def build(*tests):
    """Builds tests in SOURCE. Returns their executables and the server's, by name."""
    target = str(SCRATCH / "target")
    env = {"CARGO_TARGET_DIR": target, "CARGO_BUILD_BUILD_DIR": target, "CARGO_INCREMENTAL": "1"}
    command = ["cargo", "test", "--workspace", "--no-run", "--quiet"]
    command += ["--message-format=json-render-diagnostics", *(f"--test={test}" for test in tests)]
    cargo = subprocess.run(command, cwd=SOURCE, env=os.environ | env, capture_output=True)
    if cargo.returncode != 0:
        raise Failure(f"the build failed:\n{cargo.stderr.decode()}")

    messages = map(json.loads, cargo.stdout.splitlines())
    return {m["target"]["name"]: m["executable"] for m in messages if m.get("executable")}


def run(executables, test, args, log):
    """Runs a test with its output in the file `log`, and returns its exit status."""
    command = [executables[test], *args]
    if test == "faults":
        command += ["--program", executables[SERVER]]
    with log.open("w") as output:
        child = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    try:
        return child.wait(RUN_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        raise Failure(f"the run timed out; see {log}") from None
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)


def find_violation(executables, test, first_seed, flags, expected, log):
    """Tries seeds until one reports the expected violation. Returns the arguments and the line."""
    for seed in range(first_seed, first_seed + MAX_SEEDS[test]):
        args = ["--seed", str(seed), *flags]
        status = run(executables, test, args, log)
        if status not in (0, 1):
            raise Failure(f"{test} exited with status {status}; see {log}")

        # Both tests print each violation on an indented line.
        violation = re.search(rf"^    ((?:{expected}).*)", log.read_text(), re.M)
        if status == 1 and violation:
            return args, violation[1]
        if status == 1:
            kept = log.rename(log.with_suffix(f".seed-{seed}.log"))
            print(f"seed {seed} failed without reporting `{expected}`; see {kept}", flush=True)
    raise Failure(f"{test} did not report `{expected}` in {MAX_SEEDS[test]} seeds; see {log}")


def check_cluster_test(patch, name, expected):
    """Requires a cluster test to fail with the patch. `cargo test` runs it without."""
    with applied(patch):
        executables = build("cluster")
    log = LOGS / f"{patch.stem}.log"
    if run(executables, "cluster", [name], log) == 0 or not re.search(expected, log.read_text()):
        raise Failure(f"{name} did not report `{expected}`; see {log}")
    print(f"{patch.stem}: caught by `cluster {name}`", flush=True)


def check(patch, tests, unpatched, passed):
    """Requires each run to fail with the patch and to pass without. `passed` caches the latter."""
    if header := re.search(r"^Run: cluster (\S+)\nExpect: (.+)$", patch.read_text(), re.M):
        return check_cluster_test(patch, *header.groups())

    runs, expected = parse_header(patch)
    with applied(patch):
        mutated = unpatched | build("sim")

    for number, (test, first_seed, flags) in enumerate(runs, 1):
        if test not in tests:
            continue
        log = LOGS / f"{patch.stem}-{number}.log"
        args, violation = find_violation(mutated, test, first_seed, flags, expected, log)

        command, log = " ".join([test, *args]), log.with_suffix(".unpatched.log")
        if command not in passed and run(unpatched, test, args, log) != 0:
            raise Failure(f"`{command}` also fails without the patch; see {log}")
        passed.add(command)
        print(f"{patch.stem}: caught by `{command}`\n    {violation[:300]}", flush=True)


def main():
    parser = argparse.ArgumentParser(prog="just mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a patch (default: all)")
    parser.add_argument("--sim-only", action="store_true", help="skip the runs that need root")
    options = parser.parse_args()
    tests = ["sim"] if options.sim_only else ["sim", "faults"]
    patches = [PATCHES / f"{name}.patch" for name in options.names] or [*PATCHES.glob("*.patch")]
    for patch in patches:
        if not patch.is_file():
            parser.error(f"{patch} does not exist")
        if "faults" in tests and "\nRun: faults" in patch.read_text() and os.geteuid() != 0:
            parser.error(f"{patch.stem} has a fault test: run as root, or pass --sim-only")

    for directory in (SOURCE, UNPATCHED, LOGS):
        directory.mkdir(parents=True, exist_ok=True)
    # Concurrent runs would mix their patches. The lock is held until the process exits.
    fcntl.flock(os.open(SCRATCH, os.O_RDONLY), fcntl.LOCK_EX)
    print(f"building the unpatched code in {SCRATCH}", flush=True)
    copy_source()
    unpatched = {name: shutil.copy(path, UNPATCHED / name) for name, path in build(*tests).items()}

    # Group the patches by crate to keep the rebuilds small. `common` affects the most and is last.
    missed, passed = [], set()
    for patch in sorted(patches, key=patched_files, reverse=True):
        try:
            check(patch, tests, unpatched, passed)
        except Failure as failure:
            print(f"{patch.stem}: NOT CAUGHT: {failure}", flush=True)
            missed.append(patch.stem)
    print(f"{len(patches) - len(missed)} of {len(patches)} mutants caught")
    if missed:
        raise Failure(f"not caught: {' '.join(missed)}")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
