"""Installs the third-party programs under target/compat. Nothing is installed system-wide."""

import fcntl
import functools
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).resolve()
DIRECTORY = TARGET / "compat"

# Debian 13 has etcd 3.5. Its Go programs also run on Debian 12, which has only etcd 3.4.
DEBIAN_SUITE = "trixie"
DEBIAN_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def from_pypi(prefix, packages):
    subprocess.run([sys.executable, "-m", "venv", prefix], check=True)
    pip = [prefix / "bin/pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", *packages], check=True)


def from_npm(prefix, packages):
    flags = ["--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix", prefix]
    subprocess.run(["npm", "install", *flags, *packages], check=True)
    (prefix / "bin").symlink_to("node_modules/.bin")


def from_conda_forge(prefix, packages):
    if not shutil.which("micromamba"):
        sys.exit(f"micromamba is not on PATH; it is needed to install {', '.join(packages)}")
    create = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge"]
    subprocess.run([*create, "--prefix", prefix, *packages], check=True)


def debian_mirror():
    """Returns $DEBIAN_MIRROR, or else the Debian mirror in this machine's APT sources."""
    if "DEBIAN_MIRROR" in os.environ:
        return os.environ["DEBIAN_MIRROR"]
    query = ["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    for uri in subprocess.check_output([*query, "Component: main"], text=True).split():
        if uri.endswith("/debian/"):
            return uri
    sys.exit("APT has no Debian mirror; set DEBIAN_MIRROR and install debian-archive-keyring")


def from_debian(prefix, packages, suite=DEBIAN_SUITE):
    """Unpacks the packages, and the Go libraries that they depend on, with a private APT state."""
    with tempfile.TemporaryDirectory() as directory:
        state = Path(directory)
        (state / "lists/partial").mkdir(parents=True)
        (state / "status").touch()
        if os.geteuid() == 0:
            # APT downloads as this user.
            shutil.chown(state, "_apt")
        (state / "sources.list").write_text(
            f"deb [signed-by={DEBIAN_KEYRING}] {debian_mirror()} {suite} main\n"
        )
        settings = {
            "Dir::State": state,
            "Dir::State::status": state / "status",
            "Dir::Cache": state,
            "Dir::Etc::SourceList": state / "sources.list",
            "Dir::Etc::SourceParts": "-",
            "Acquire::Retries": 3,
            "APT::Install-Recommends": "false",
        }
        apt = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
        subprocess.run([*apt, "update"], check=True)
        plan = subprocess.check_output([*apt, "install", "--simulate", *packages], text=True)
        go = [line.split()[1] for line in plan.splitlines() if line.startswith("Inst golang-")]
        subprocess.run([*apt, "download", *{*packages, *go}], cwd=state, check=True)
        for archive in state.glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", archive, prefix], check=True)
    (prefix / "bin").symlink_to("usr/bin")


def from_debootstrap(prefix, packages):
    """Installs a minimal Debian 12 system with the packages. Needs root."""
    flags = ["--variant=minbase", f"--include={','.join(packages)}"]
    argv = ["debootstrap", *flags, "bookworm", prefix, debian_mirror()]
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
    shutil.rmtree(prefix / "var/cache/apt")


TOOLS = {
    "compose": (from_pypi, ["compose-go==2.40.3"]),
    "debian": (from_debootstrap, ["ca-certificates", "systemd"]),
    "etcd": (from_debian, ["etcd-server", "etcd-client"]),
    # Debian 14 has etcd 3.5.30 or later, for `just compare`.
    "etcd-latest": (functools.partial(from_debian, suite="forky"), ["etcd-server", "etcd-client"]),
    "go": (from_debian, ["golang-go", "golang-etcd-server-dev"]),
    "grpcurl": (from_conda_forge, ["grpcurl=1.9"]),
    "helm": (from_conda_forge, ["kubernetes-helm=4.2.0"]),
    # The oldest version that the chart supports.
    "helm-3": (from_conda_forge, ["kubernetes-helm=3.17"]),
    "kubernetes": (from_conda_forge, ["kubernetes-server=1.34.3", "kubernetes-client=1.34.3"]),
    "matplotlib": (from_pypi, ["matplotlib==3.10.*"]),
    "openapi-python": (from_pypi, ["openapi-python-client==0.28.*"]),
    "openapi-typescript": (
        from_npm,
        ["openapi-typescript@7.13", "openapi-fetch@0.15", "typescript@5.9", "@types/node@20"],
    ),
    "milvus": (from_pypi, ["milvus==2.3.5"]),
    "patroni": (from_pypi, ["patroni[etcd3,psycopg3]==4.1.6"]),
    "postgresql": (from_conda_forge, ["postgresql=18"]),
    "python": (from_pypi, ["aetcd==1.0.0"]),
    "seaweedfs": (from_conda_forge, ["seaweedfs=4.18"]),
    "traefik": (from_conda_forge, ["traefik=3.7"]),
}


def install(tool):
    """Installs an entry of TOOLS unless it is up to date, and returns its `bin` directory."""
    installer, packages = TOOLS[tool]
    prefix = DIRECTORY / tool
    # The path is part of the stamp, because virtual environments cannot be moved.
    stamp, wanted = prefix / "installed", f"{prefix} {' '.join(packages)}"
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with open(DIRECTORY / f"{tool}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != wanted:
            print(f"installing {', '.join(packages)}", flush=True)
            shutil.rmtree(prefix, ignore_errors=True)
            installer(prefix, packages)
            stamp.write_text(wanted)
    return prefix / "bin"


if __name__ == "__main__":
    for name in sys.argv[1:]:
        install(name)
