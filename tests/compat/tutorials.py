"""Runs the commands in the README, the tutorials and other pages, and compares their output.

Each `$` line of a `console` block must succeed and print the lines below it, in which `...` stands
for any lines and `…` for any text within a line. A line that is indented by exactly four spaces
continues the command. In `DOCUMENTS`, each line of an `sh` block must succeed too. In `PAGES`, `sh`
blocks are not run: they are for commands that need real hosts, buckets or the reader's own values.
"""

import os
import re

import tools
from harness import HOLDFAST, assert_equal, command, free_ports, http_get, log, wait_for

# A reader follows these in this order and in one directory, so none may break a later one.
DOCUMENTS = ["README.md", "docs/getting-started.md", "docs/guide/admin-api.md"]
# Each entry has pages that share a cluster, and the command that they give for starting it. A page
# must also work alone, so those that show all keys or ranges come first.
PAGES = [
    (
        "holdfast up --ephemeral",
        [
            "operations/backup.md",
            "glossary.md",
            "operations/monitoring.md",
            "operations/runbook.md",
            "operations/restore.md",
            "operations/upgrade.md",
            "operations/diagnostics.md",
            "faq.md",
            "operations/sizing.md",
            "guide/key-design.md",
        ],
    ),
    ("holdfast up --tls --data-dir secure-data", ["operations/security.md"]),
    (
        "holdfast up --ephemeral --stores 6 --zones a,b,c",
        ["guide/zones.md", "operations/placement-rules.md"],
    ),
    ("holdfast up --ephemeral", ["guide/multi-tenancy.md"]),
]
DEFAULT_PORT = 7400
PORT_COUNT = 92
CARGO_TIMEOUT = 3 * 3600

# These commands show state that heartbeats update, so they are repeated until their output matches.
POLLED = (
    "holdfast range ls",
    "holdfast store ls",
    "holdfast status",
    "curl -s $A/v1/cluster ",
    "curl -s $A/v1/ranges/1 ",
    'curl -s "$A/v1/ranges?',
    "holdfast rule ls",
    "curl -s http://127.0.0.1:",
    # Routers learn of an exceeded or raised quota later than the placement driver.
    "curl -s -X PUT -d paid $H/v1/kv/orders/new-",
    "curl -fsS --oauth2-bearer $TOKEN -X PUT",
    # A stale read can miss the put before it.
    "etcdctl get greeting --consistency s ",
    'curl "$H/v1/kv/greeting?max_staleness=',
    # The requests before `user ls`.
    "curl -s --oauth2-bearer $TOKEN -o /dev/null",
)

# Output that differs between runs.
VARIABLE = [
    r'(?<=etag: ")\d+',
    r'(?<=revision":")\d+',
    r"(?m)^\d+(?=\tput\t)",
    r"(?<=revision )\d+",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z",
    # The sizes of backups, and the revisions in their list.
    r"(?<=rows, )\d+ B",
    r"(?m)(?<=> 1 )\d+ B$",
    r"(?m)(?<=^full )\d+|(?<=^incremental )\d+ to \d+",
    # The number of requests that a rate limit admits, and their load.
    r"(?m)^\d+(?= (200|429)$)",
    r"(?<=requests_per_second=5 )\d+ [\d.]+ \d+% .*",
    # The keys in `kv du`, which include those written before a router learned of the quota.
    r"(?m)(?:(?<=^orders/ )|(?<=^\(total\) ))\d+",
    # The epoch, stores and size of a healthy range with three replicas.
    r"(?m)\d+\.\d+( store-\d){4} .*(?= ok$)",
    # The rows of `range ls`, provided that they include the manual split.
    r"(?s)(?<=KEYS STATE\n).*U\+00A000.*",
]


def add_arguments(parser):
    parser.add_argument(
        "--fresh-clone",
        action="store_true",
        help="tutorials: clone HEAD, run the cargo commands too, and use the default ports",
    )


def steps(text):
    """Yields each command and its expected output, which is None in an `sh` block."""
    for language, block in re.findall(r"(?s)```(\w*)\n(.*?)```", text):
        if language == "sh":
            for line in block.splitlines():
                yield re.sub(r"\s+# .*", "", line), None
        else:
            assert language == "console" and block.startswith("$ "), f"cannot run:\n{block}"
            for step in re.split(r"(?m)^\$ ", block)[1:]:
                yield re.split(r"\n(?!    \S)", step, maxsplit=1)


def normalize(output):
    output = "\n".join(re.sub(" +", " ", line.strip()) for line in output.strip().splitlines())
    for pattern in VARIABLE:
        output = re.sub(pattern, "<variable>", output)
    return output + "\n"


def matches(expected, actual):
    pattern = "".join(
        r"(.*\n)*" if line == "..." else re.escape(line).replace("…", ".*") + "\n"
        for line in normalize(expected).splitlines()
    )
    return re.fullmatch(pattern, normalize(actual)) is not None


def wait_until_up(launcher):
    wait_for(
        "the cluster",
        lambda: "Holdfast is up" in launcher.output() or not launcher.is_running(),
        CARGO_TIMEOUT,
    )
    assert launcher.is_running(), launcher.output()[-2000:]
    return launcher


class Tutorial:
    """Follows one document. Without `fresh_clone`, the binary under test replaces Cargo."""

    def __init__(self, sandbox, root, document, fresh_clone=False, port=None):
        self.sandbox = sandbox
        self.path = root / document
        self.fresh_clone = fresh_clone
        self.port = port or (DEFAULT_PORT if fresh_clone else free_ports(PORT_COUNT))
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("HOLDFAST", "CARGO_TARGET_DIR"))
        }
        environment["PATH"] = f"{tools.install('etcd')}:{os.environ['PATH']}"
        environment["CARGO_INSTALL_ROOT"] = sandbox.directory
        environment["CURL_HOME"] = sandbox.directory
        if not fresh_clone:
            environment["HOLDFAST_ROUTER"] = f"http://127.0.0.1:{self.port}"
            environment["HOLDFAST_PLACEMENT"] = f"http://127.0.0.1:{self.port + 10}"
        self.options = {"cwd": root, "env": environment}
        self.up = [root / "target/release/holdfast", "up", f"--base-port={self.port}"]
        self.assignments = []
        # The actual revision for each ETag in the document.
        self.revisions = {}

    def spawn(self, name, argv):
        return self.sandbox.spawn(f"{self.path.stem}-{name}", *argv, **self.options)

    def start_cluster(self, name, argv):
        return wait_until_up(self.spawn(name, argv))

    def shell(self, line):
        script = "\n".join(["exec 2>&1", *self.assignments, line])
        return command("bash", "-euo", "pipefail", "-c", script, **self.options)

    def check(self, line, expected):
        line = re.sub(
            r'(If-Match: "|--revision )(\d+)', lambda use: use[1] + self.revisions[use[2]], line
        )
        actual = None

        def attempt():
            nonlocal actual
            actual = self.shell(line)
            return expected is None or matches(expected, actual)

        try:
            assert wait_for(line, attempt) if line.startswith(POLLED) else attempt()
        except AssertionError as error:
            raise AssertionError(f"{line}\nexpected:\n{expected}\ngot:\n{actual}") from error
        etag = re.compile(r'etag: "(\d+)"')
        self.revisions.update(zip(etag.findall(expected or ""), etag.findall(actual)))

    def read(self):
        """Returns the document, with the ports of this cluster."""
        return re.sub(
            r"(?<=127\.0\.0\.1:)\d+",
            lambda port: str(int(port[0]) - DEFAULT_PORT + self.port),
            self.path.read_text(),
        )

    def run_step(self, line, expected):
        log(f"$ {line}")
        if line.startswith("cargo "):
            assert_equal(self.spawn("cargo", line.split()).child.wait(CARGO_TIMEOUT), 0)
        elif re.match(r"(export )?\w+=\S+$", line):
            self.assignments.append(line)
        elif capture := re.match(r"(?:export )?(\w+)=\$\(.*\)$", line):
            # Later commands need the value, but this one must not run again.
            saved = self.sandbox.directory / "variable"
            self.check(f"{line}; declare -p {capture[1]} >{saved}", expected)
            self.assignments.append(saved.read_text())
        else:
            self.check(line, expected)

    def follow_console_blocks(self, start):
        log(self.path.name)
        text = self.read()
        assert f"`{start}`" in text, f"{self.path} does not mention `{start}`"
        assert re.search(r"```(\w*)", text)[1] == "console", f"{self.path} starts untested"

        self.assignments.append('export PATH="$PWD/target/release:$PATH"')
        for line, expected in steps("\n".join(re.findall(r"(?s)```console\n.*?```", text))):
            self.run_step(line, expected)

    def follow(self):
        text = self.read()
        (first, _), *others = steps(text)
        assert first in ("cargo run --release", "cargo run --release -- up --ephemeral"), first
        flags = first.partition(" -- up")[2].split()
        launcher = self.start_cluster("up", first.split() if self.fresh_clone else self.up + flags)
        for line, expected in others:
            if line == "cargo run --release -- up --monitoring":
                assert_equal(launcher.interrupt(), 0)
                argv = line.split() if self.fresh_clone else [*self.up, "--monitoring"]
                launcher = self.start_cluster("monitoring", argv)
            elif not line.startswith("cargo ") or self.fresh_clone:
                self.run_step(line, expected)

        # The steps that the documents give in prose: the console, Ctrl-C and a restart.
        assert "<html" in http_get(re.search(r"<(http://127.*?)>", text)[1])
        data = self.shell("holdfast kv scan | cksum")
        assert_equal(launcher.interrupt(), 0)
        if "--ephemeral" not in flags:
            launcher = self.start_cluster("restart", self.up)
            assert_equal(self.shell("holdfast kv scan | cksum"), data)
            assert_equal(launcher.interrupt(), 0)


def follow_pages(sandbox, root):
    # Start all clusters first, so that the waits for them overlap.
    clusters = []
    for start, names in PAGES:
        port = free_ports(PORT_COUNT)
        pages = [Tutorial(sandbox, root, f"docs/{name}", port=port) for name in names]
        clusters.append((start, pages, pages[0].spawn("up", pages[0].up + start.split()[2:])))

    for start, pages, launcher in clusters:
        wait_until_up(launcher)
        for page in pages:
            page.follow_console_blocks(start)
        assert_equal(launcher.interrupt(), 0)


def run(sandbox, options):
    root = sandbox.directory / "holdfast"
    if options.fresh_clone:
        command("git", "clone", tools.REPOSITORY, root)
    else:
        (root / "target/release").mkdir(parents=True)
        (root / "target/release/holdfast").symlink_to(HOLDFAST)
        for name in ("README.md", "data", "docs"):
            (root / name).symlink_to(tools.REPOSITORY / name)
    # Without a terminal, curl would add a progress meter to the output.
    (sandbox.directory / ".curlrc").write_text("silent\nshow-error\n")
    for document in DOCUMENTS:
        Tutorial(sandbox, root, document, options.fresh_clone).follow()
    follow_pages(sandbox, root)
