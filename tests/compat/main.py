"""Tests Holdfast with real programs: main.py [TEST...] [OPTION...]

Each test is a module with a function `run(sandbox, options)` that raises if the test fails, and
optionally `add_arguments(parser)`. HOLDFAST names the binary under test.
"""

import argparse
import importlib
import os
import sys
import time
import traceback
from pathlib import Path

import tools
from harness import Sandbox, init, log

DEFAULT_TESTS = [
    "etcdctl",
    "certificates",
    "grpcurl",
    "examples",
    "tutorials",
    "generated_clients",
    "monitoring",
    "three_hosts",
    "migration",
    "traefik",
    "patroni",
    "differential",
    "users",
    "kubernetes",
    "kubeadm",
    "backup",
]
# These need a lot of disk space or an idle machine, so they run only when named.
LARGE_TESTS = [
    "full_disk",
    "kubernetes_large",
    "memory_benchmark",
    "network_benchmark",
    "scale_benchmark",
    "server_benchmark",
    "soak",
    "soak.ramp",
]
# These need FUSE or a large program, so they also run only when named.
APPLICATION_TESTS = ["juicefs", "milvus"]
# These need root and container tools. `just deploy-test` runs them.
DEPLOY_TESTS = ["deploy.compose", "deploy.kubernetes", "deploy.systemd"]
# These write to the repository, so they also run only when named.
GENERATORS = ["format_fixture"]


def enter_virtual_environment():
    """Restarts this program with the interpreter that has the Python etcd client."""
    programs = tools.install("python")
    if Path(sys.prefix) != programs.parent:
        os.execv(programs / "python", [programs / "python", "-B", *sys.argv])


def run_test(name, module, options):
    """Returns whether the test passed."""
    log(f"{name}: running")
    started = time.monotonic()
    with Sandbox(name) as sandbox:
        try:
            module.run(sandbox, options)
        except Exception:
            traceback.print_exc()
            log(f"{name}: FAILED; the logs are in {sandbox.logs}")
            return False
    log(f"{name}: passed in {time.monotonic() - started:.0f} s")
    return True


def main():
    enter_virtual_environment()
    init()

    known = DEFAULT_TESTS + LARGE_TESTS + APPLICATION_TESTS + DEPLOY_TESTS + GENERATORS
    names = [argument for argument in sys.argv[1:] if argument in known] or DEFAULT_TESTS
    modules = {name: importlib.import_module(name) for name in names}
    parser = argparse.ArgumentParser(prog="just compat")
    parser.add_argument("tests", nargs="*", metavar="TEST", help=", ".join(known))
    parser.add_argument("--short", action="store_true", help="run the short forms, as CI does")
    for module in modules.values():
        if hasattr(module, "add_arguments"):
            module.add_arguments(parser)
    options = parser.parse_intermixed_args()
    if unknown := set(options.tests) - set(known):
        parser.error(f"unknown test {unknown.pop()}; choose from {', '.join(known)}")

    failed = [name for name, module in modules.items() if not run_test(name, module, options)]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
