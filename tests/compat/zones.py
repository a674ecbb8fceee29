"""Network namespaces with a delay between them. Needs root, `ip` and `nsenter`.

Each zone has one TUN device. A relay process forwards IP packets between the devices after half the
round-trip time (RTT), so the kernel does not need netem. The namespaces have no names and no link
to the host, and disappear with their last process.

The fault tests create their own namespaces, and run only the relay:
`zones.py ONE_WAY_SECONDS HOST=NAMESPACE_FILE...`.
"""

import collections
import concurrent.futures
import contextlib
import ctypes
import fcntl
import os
import select
import socket
import struct
import sys
import time

from harness import TIMEOUT, command

HOSTS = ["10.77.0.1", "10.77.0.2", "10.77.0.3"]
CLIENT_HOST = "10.77.1.1"
# Jumbo frames reduce the CPU time of the relay.
MTU = 9000

OWN_NAMESPACE = "/proc/thread-self/ns/net"
CLONE_NEWNET = 0x4000_0000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x4004_54CA, 0x1, 0x1000


def libc(function, *arguments):
    """Calls a C function. `os` has `unshare` and `setns` only from Python 3.12."""
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{function} failed; network namespaces need root")


def open_fd(sandbox, path, flags=os.O_RDONLY):
    fd = os.open(path, flags)
    sandbox.callback(os.close, fd)
    return fd


def create(sandbox, rtt_ms):
    """Creates a zone for each of HOSTS, and returns the prefixes of commands that run in them.

    The calling thread, and what it starts, is in the first zone until the sandbox closes.
    """
    sandbox.callback(libc, "setns", open_fd(sandbox, OWN_NAMESPACE), CLONE_NEWNET)
    namespaces = []
    for host in HOSTS:
        libc("unshare", CLONE_NEWNET)
        namespaces.append(open_fd(sandbox, OWN_NAMESPACE))
        add_device()
        command("ip", "address", "add", f"{host}/24", "dev", "zone")
        command("ip", "link", "set", "lo", "up")
    libc("setns", namespaces[0], CLONE_NEWNET)
    files = [f"/proc/{os.getpid()}/fd/{fd}" for fd in namespaces]
    start_relay(sandbox, rtt_ms, dict(zip(HOSTS, files)))
    return [["nsenter", f"--net={file}"] for file in files]


def add_device(wrapper=()):
    """Creates the TUN device `zone` in this namespace, or in the one that `wrapper` enters."""
    command(*wrapper, "ip", "tuntap", "add", "zone", "mode", "tun")
    command(*wrapper, "ip", "link", "set", "zone", "up", "mtu", MTU, "txqueuelen", 10_000)


def start_relay(sandbox, rtt_ms, namespace_by_host):
    """Starts forwarding packets between the devices of these hosts."""
    hosts = [f"{host}={file}" for host, file in namespace_by_host.items()]
    argv = [sys.executable, "-B", __file__, rtt_ms / 2000, *hosts]
    sandbox.spawn("relay", *argv).wait_for_output("ready")


def enter_clients(sandbox, wrappers):
    """Moves the calling thread from the first zone to a namespace with a direct link to each zone.

    One program can then have clients in all zones, because it reaches every host without delay.
    Returns a function that runs `measure_rtt_ms` in the first zone.
    """
    # A thread starts in the namespace of its creator, and the pool starts it for the first call.
    first_zone = sandbox.enter_context(concurrent.futures.ThreadPoolExecutor(1))
    first_zone.submit(measure_rtt_ms).result()

    libc("unshare", CLONE_NEWNET)
    clients = f"/proc/{os.getpid()}/fd/{open_fd(sandbox, OWN_NAMESPACE)}"
    command("ip", "link", "set", "lo", "up")
    for number, (host, in_zone) in enumerate(zip(HOSTS, wrappers), 1):
        link = f"zone{number}"
        peer = ["peer", "name", link, "netns", clients]
        command(*in_zone, "ip", "link", "add", "clients", "type", "veth", *peer)
        command(*in_zone, "ip", "link", "set", "clients", "up")
        command(*in_zone, "ip", "route", "add", CLIENT_HOST, "dev", "clients")
        command("ip", "address", "add", CLIENT_HOST, "peer", host, "dev", link)
        command("ip", "link", "set", link, "up")
    return lambda: first_zone.submit(measure_rtt_ms).result()


def measure_rtt_ms():
    """Returns the time that the second zone takes to refuse a connection."""
    with socket.socket() as probe, contextlib.suppress(ConnectionRefusedError):
        probe.settimeout(TIMEOUT)
        started = time.monotonic()
        probe.connect((HOSTS[1], 1))
    return (time.monotonic() - started) * 1000


def open_device(namespace_file):
    """Enters a namespace, and returns the file descriptor of its TUN device `zone`."""
    with open(namespace_file) as namespace:
        libc("setns", namespace.fileno(), CLONE_NEWNET)
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"zone", IFF_TUN | IFF_NO_PI))
    return device


def relay(delay_seconds, namespace_by_host):
    routes = {socket.inet_aton(host): open_device(file) for host, file in namespace_by_host.items()}
    devices = list(routes.values())
    # Time that the relay waits for a CPU adds to the delay.
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    except PermissionError:
        print("real-time scheduling is not permitted; the RTT will rise under load")
    print("ready", flush=True)
    # The TCP windows bound this queue.
    queue = collections.deque()
    while True:
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select(devices, [], [], timeout)[0]:
            packet = os.read(source, MTU)
            # Bytes 16 to 19 of an IPv4 header are the destination address.
            if target := routes.get(packet[16:20]):
                queue.append((time.monotonic() + delay_seconds, target, packet))
        while queue and queue[0][0] <= time.monotonic():
            os.write(*queue.popleft()[1:])


if __name__ == "__main__":
    relay(float(sys.argv[1]), dict(zone.split("=") for zone in sys.argv[2:]))
