"""Applies each patch in this directory to a copy of the source and requires the tests to catch it.

See "Planted bugs" in docs/internals/testing.md. The copy has its own Cargo target directory, so no
other recipe can run a binary that contains a bug. Mutants are built one at a time, while the other
cores run the earlier ones.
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
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

PATCHES = Path(__file__).resolve().parent
ROOT = PATCHES.parents[1]
MAIN_TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
SCRATCH = MAIN_TARGET / "mutants"
SOURCE = SCRATCH / "source"
TARGET = SCRATCH / "target"
UNPATCHED = SCRATCH / "unpatched"
LOGS = SCRATCH / "logs"

SERVER = "holdfast-under-test"
# Number of seeds after which a bug counts as missed.
MAX_SEEDS = {"sim": 40, "faults": 8}
RUN_TIMEOUT_SECONDS = 900
# Mutants test the checkers, so an assertion in these crates must not stop a run first.
WITHOUT_ASSERTIONS = ["holdfast-store", "holdfast-placement"]
# Builds and simulations must not slow down the tests that depend on real time.
LOW_PRIORITY = ["nice", "-n", "10"]

# Held while a thread uses SOURCE or TARGET.
build_lock = threading.Lock()
# Set when the runner exits, so that the threads end their runs.
stopping = threading.Event()


class Failure(Exception):
    """The reason why a mutant does not count as caught."""


def reuse_main_build():
    """Starts from a copy of the working tree and its libraries, which Cargo then finds fresh."""
    shutil.rmtree(SOURCE)
    copy_source(shutil.copy2)

    def executables(directory, names):
        return [name for name in names if Path(directory).name == "deps" and "." not in name]

    # The fingerprints come last, so that Cargo rebuilds whatever an interrupted copy lacks.
    for name in ("debug/deps", "debug/build", "debug/.fingerprint"):
        if (MAIN_TARGET / name).is_dir():
            shutil.copytree(MAIN_TARGET / name, TARGET / name, symlinks=True, ignore=executables)


def copy_source(copy_file=shutil.copy):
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
            copy_file(original, copy)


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


def add_unit_target(patch):
    """Names the patched crate's unit tests as a test target in SOURCE, and returns that name.

    `--lib` would build the tests of every crate, and `-p` would rebuild the dependencies.
    """
    crate = patched_files(patch)[0].split("/src/")[0]
    name = f"{Path(crate).name}-unit"
    target = f'\n[[test]]\nname = "{name}"\npath = "src/lib.rs"\n'
    manifest = SOURCE / crate / "Cargo.toml"
    manifest.write_text(manifest.read_text().removesuffix(target) + target)
    return name


def build(*tests):
    """Builds tests in SOURCE. Returns their executables and the server's, by name."""
    if stopping.is_set():
        raise Failure("interrupted")
    target = str(TARGET)
    env = {"CARGO_TARGET_DIR": target, "CARGO_BUILD_BUILD_DIR": target, "CARGO_INCREMENTAL": "1"}
    command = [*LOW_PRIORITY, "cargo", "test", "--workspace", "--no-run", "--quiet"]
    for crate in WITHOUT_ASSERTIONS:
        command += ["--config", f"profile.dev.package.{crate}.debug-assertions=false"]
    command += ["--message-format=json-render-diagnostics", *(f"--test={test}" for test in tests)]
    cargo = subprocess.run(command, cwd=SOURCE, env=os.environ | env, capture_output=True)
    if cargo.returncode != 0:
        raise Failure(f"the build failed:\n{cargo.stderr.decode()}")

    messages = map(json.loads, cargo.stdout.splitlines())
    return {m["target"]["name"]: m["executable"] for m in messages if m.get("executable")}


def copy_executables(executables, directory):
    """Copies executables, which the next build would replace."""
    return {name: shutil.copy(path, Path(directory, name)) for name, path in executables.items()}


def run(executables, test, args, log):
    """Runs a test with its output in the file `log`, and returns its exit status."""
    command = [executables[test], *args]
    if test == "faults":
        command += ["--program", executables[SERVER]]
    elif test == "sim":
        command = [*LOW_PRIORITY, *command]

    # HOLDFAST would make a cluster test start another binary.
    env = {name: value for name, value in os.environ.items() if name != "HOLDFAST"}
    with log.open("w") as out:
        child = subprocess.Popen(command, env=env, stdout=out, stderr=out, start_new_session=True)
    deadline = time.monotonic() + RUN_TIMEOUT_SECONDS
    try:
        while child.poll() is None:
            if stopping.wait(0.1) or time.monotonic() > deadline:
                raise Failure(f"the run did not finish; see {log}")
        return child.returncode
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


def check_named_test(patch, kind, name, expected):
    """Requires a single test to fail with the patch. `cargo test` runs it without."""
    log = LOGS / f"{patch.stem}.log"
    # The lock also covers the run, because a cluster test starts the server in TARGET.
    with build_lock, applied(patch):
        started = time.monotonic()
        test = add_unit_target(patch) if kind == "unit" else kind
        executables = build(test)
        built = time.monotonic()
        status = run(executables, test, [name], log)

    if status == 0 or not re.search(expected, log.read_text()):
        raise Failure(f"{name} did not report `{expected}`; see {log}")
    return f"{times(started, built)}\n  `{kind} {name}`"


def check_seeded_runs(patch, tests, unpatched, passed):
    """Requires each run to fail with the patch and to pass without. `passed` caches the latter."""
    runs, expected = parse_header(patch)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        with build_lock, applied(patch):
            started = time.monotonic()
            mutated = unpatched | copy_executables(build("sim"), directory)
            built = time.monotonic()

        found = ""
        for number, (test, first_seed, flags) in enumerate(runs, 1):
            if test not in tests:
                continue
            log = LOGS / f"{patch.stem}-{number}.log"
            args, violation = find_violation(mutated, test, first_seed, flags, expected, log)

            command = " ".join([test, *args])
            log = log.with_suffix(".unpatched.log")
            if command not in passed and run(unpatched, test, args, log) != 0:
                raise Failure(f"`{command}` also fails without the patch; see {log}")
            passed.add(command)
            found += f"\n  `{command}`: {violation[:300]}"
    return times(started, built) + found


def times(started, built):
    return f"built in {built - started:.0f} s, ran in {time.monotonic() - built:.0f} s"


def check(patch, tests, unpatched, passed):
    """Prints the result for one mutant, and returns True if it was caught."""
    header = r"^Run: (cluster|formats|model|unit) (\S+)\nExpect: (.+)$"
    named = re.search(header, patch.read_text(), re.M)
    try:
        if named:
            summary = check_named_test(patch, *named.groups())
        else:
            summary = check_seeded_runs(patch, tests, unpatched, passed)
    except Failure as failure:
        print(f"{patch.stem}: NOT CAUGHT: {failure}", flush=True)
        return False
    print(f"{patch.stem}: caught; {summary}", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(prog="just mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a patch (default: all)")
    parser.add_argument("--sim-only", action="store_true", help="skip the runs that need root")
    parser.add_argument("--part", default="1/1", metavar="I/N", help="run only part I of N")
    options = parser.parse_args()
    if not re.fullmatch(r"[1-9]\d*/[1-9]\d*", options.part):
        parser.error("--part must be two numbers, as in 1/4")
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
    started = time.monotonic()
    if not TARGET.exists():
        reuse_main_build()
    copy_source()
    unpatched = copy_executables(build(*tests), UNPATCHED)
    print(f"built in {time.monotonic() - started:.0f} s", flush=True)

    # Group the patches by crate to keep the rebuilds small.
    patches.sort(key=lambda patch: (patched_files(patch), patch), reverse=True)
    part, parts = map(int, options.part.split("/"))
    patches = patches[len(patches) * (part - 1) // parts : len(patches) * part // parts]
    passed = set()
    pool = ThreadPoolExecutor(len(os.sched_getaffinity(0)))
    try:
        caught = list(pool.map(lambda patch: check(patch, tests, unpatched, passed), patches))
    finally:
        stopping.set()
        pool.shutdown(cancel_futures=True)

    missed = [patch.stem for patch, is_caught in zip(patches, caught) if not is_caught]
    print(f"{sum(caught)} of {len(patches)} mutants caught in {time.monotonic() - started:.0f} s")
    if missed:
        raise Failure(f"not caught: {' '.join(missed)}")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
