"""Builds the previous release and its successor, and runs the upgrade test on them.

See "Upgrade test" in docs/internals/testing.md. With `--old PATH --new PATH`, it builds neither.
"""

import argparse
import fcntl
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FIXTURES = ROOT / "tests/fixtures"
SCRATCH = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "upgrade"
# Both binaries are built here, so they share the build of their dependencies. The main target
# directory must not be used, because Cargo could mistake their crates for the working tree's.
SOURCE = SCRATCH / "source"
TARGET = SCRATCH / "target"


def git(*args):
    return subprocess.check_output(["git", *args], cwd=ROOT)


def parse_version(text):
    return tuple(map(int, text.split(".")))


def read_releases():
    """Returns the commit of each frozen release, by version."""
    lines = re.findall(r'^"(.+)" = "(.+)"', (FIXTURES / "releases.toml").read_text(), re.M)
    return {parse_version(version): commit for version, commit in lines}


def commit_files(commit, *paths):
    """Returns the contents of the files at a commit, by name."""
    with tarfile.open(fileobj=io.BytesIO(git("archive", commit, *paths))) as archive:
        return {it.name: archive.extractfile(it).read() for it in archive if it.isfile()}


def working_files(*paths):
    """Returns the contents of the files in the working tree, by name."""
    names = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *paths)
    names = names.decode().split("\0")
    return {name: (ROOT / name).read_bytes() for name in names if (ROOT / name).is_file()}


def check_frozen_files(releases):
    """Exits unless the frozen files of each release equal those at its commit."""
    for (major, minor, _), commit in releases.items():
        paths = [f"tests/fixtures/{major}.{minor}{suffix}" for suffix in ("", ".0.tar.gz")]
        released, current = commit_files(commit, *paths), working_files(*paths)
        changed = sorted({name for name, _ in released.items() ^ current.items()})
        if changed:
            sys.exit(f"frozen files differ from commit {commit}: {' '.join(changed)}")


def build(files, binary, optimized=False):
    """Builds `holdfast` from these files, and copies it to `binary`."""
    print(f"building {binary}", flush=True)
    for path in list(SOURCE.rglob("*")):
        if path.is_file() and str(path.relative_to(SOURCE)) not in files:
            path.unlink()

    # Cargo compares modification times, so write only the files that differ.
    for name, contents in files.items():
        path = SOURCE / name
        if not path.exists() or path.read_bytes() != contents:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(contents)

    env = os.environ | {"CARGO_TARGET_DIR": str(TARGET), "CARGO_BUILD_BUILD_DIR": str(TARGET)}
    flags, profile = (["--release"], "release") if optimized else ([], "debug")
    subprocess.run(["cargo", "build", *flags, "--bin", "holdfast"], cwd=SOURCE, env=env, check=True)

    # An interrupted copy must not pass for a cached binary.
    os.replace(shutil.copy(TARGET / profile / "holdfast", SCRATCH / "partial"), binary)
    return binary


def lock_scratch():
    SOURCE.mkdir(parents=True, exist_ok=True)
    # Concurrent runs would mix their sources. The lock is held until the process exits.
    fcntl.flock(os.open(SCRATCH, os.O_RDONLY), fcntl.LOCK_EX)


def previous_commit(releases):
    """Returns the commit of the last release before the working tree's minor release."""
    manifest = (ROOT / "Cargo.toml").read_text()
    current = parse_version(re.search(r'^version = "(.+)"', manifest, re.M)[1])
    return releases[max(version for version in releases if version[:2] < current[:2])]


def build_optimized_old(releases):
    """Returns the path of an optimized binary of the previous minor release."""
    lock_scratch()
    commit = previous_commit(releases)
    old = SCRATCH / f"holdfast-{commit}-optimized"
    return old if old.exists() else build(commit_files(commit), old, optimized=True)


def build_both(releases):
    """Returns the paths of the old and the new binary."""
    lock_scratch()
    commit = previous_commit(releases)
    old = SCRATCH / f"holdfast-{commit}"
    if not old.exists():
        build(commit_files(commit), old)
    return old, build(working_files(), SCRATCH / "holdfast-new")


def main():
    parser = argparse.ArgumentParser(prog="just upgrade-test", description=__doc__)
    parser.add_argument("--old", type=Path, help="the binary of the previous release")
    parser.add_argument("--new", type=Path, help="the binary of the next minor release")
    parser.add_argument(
        "--optimized-old",
        action="store_true",
        help="only build the previous release with optimizations, and print its path",
    )
    options = parser.parse_args()
    if bool(options.old) != bool(options.new):
        parser.error("--old and --new require each other")

    releases = read_releases()
    if options.optimized_old:
        print(build_optimized_old(releases))
        return 0
    check_frozen_files(releases)
    old, new = (options.old, options.new) if options.old else build_both(releases)
    command = ["cargo", "test", "--workspace", "--test", "upgrade", "--"]
    return subprocess.call([*command, "--old", old.resolve(), "--new", new.resolve()], cwd=ROOT)


if __name__ == "__main__":
    sys.exit(main())
