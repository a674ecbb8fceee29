"""The object counts, settings and disk space that follow from the size of the data."""

import math

from .cluster import DISK_RESERVE_BYTES, HOSTS

GB = 10**9
FULL_GB = 10
MIN_RANGES = 100
REPLICAS = 3

# These follow from tests/soak/src/workload.rs.
POD_BYTES = 4096
CONFIG_MAP_BYTES = 16_384
WRITTEN_BYTES_PER_NODE_SECOND = 300
# Half of each value is random, and the rest compresses to almost nothing. Keys add a little.
STORED_SHARE = 0.53

PODS_PER_GB = 15_000
# A store aims to keep its files below 1.2 times the live data.
MAX_SPACE_RATIO = 1.25
# Dead data that a store does not find worth a round of reclamation.
DEAD_BYTES_PER_SERVER = 64 << 20
# WAL files, Raft logs and the reserve file.
LOG_BYTES_PER_SERVER = 1 << 30


def largest_gb(free_bytes, minutes, nodes):
    """Returns the largest size that fits, in steps of 0.1 GB.

    Disk use peaks when the cluster has grown, and the first servers have not yet freed the replicas
    that moved. The restore needs less, because the cluster is deleted first.
    """
    # All replicas with their dead data, the half that moved, and the full backup.
    copies = REPLICAS * (MAX_SPACE_RATIO + 1 / 2) + 1
    # Raft logs grow to a twentieth of each disk, and a move needs a little more than that free.
    per_byte = STORED_SHARE * copies + 0.7
    # The backup keeps every write. Slow phases can extend the run.
    increments = STORED_SHARE * WRITTEN_BYTES_PER_NODE_SECOND * nodes * (minutes + 30) * 60
    fixed = increments + len(HOSTS) * LOG_BYTES_PER_SERVER + DISK_RESERVE_BYTES
    return max(0, math.floor((free_bytes - fixed) / per_byte / GB * 10) / 10)


class Size:
    """A run with `gb` of live values before replication, and the requests of `nodes` nodes."""

    def __init__(self, gb, nodes):
        self.gb, self.nodes, self.bytes = gb, nodes, round(gb * GB)
        self.pods = round(gb * PODS_PER_GB)
        self.config_maps = math.ceil((self.bytes - self.pods * POD_BYTES) / CONFIG_MAP_BYTES)
        self.deletes = math.ceil(self.bytes / 3 / CONFIG_MAP_BYTES)
        self.split_bytes = self.bytes // (MIN_RANGES + 10)
        assert self.split_bytes >= 1 << 20, f"{gb} GB are too little for {MIN_RANGES} ranges"

        # Space returns only after two compactions, so a small run has them more often.
        self.compact_seconds = round(min(max(30 * gb, 30), 300))
        # Balancing ignores differences in capacity while replicas take under a third of it.
        self.disk_bytes = (2 * self.bytes + (5 << 30)) >> 20 << 20
        # The space above its reserve that each server has when the cluster starts to fill up.
        self.last_free_bytes = max(self.bytes // 20, 256 << 20)

    def settings(self):
        return [
            f"split_bytes={self.split_bytes}",
            f"merge_bytes={self.split_bytes // 4}",
            f"merge_after_ms={2 * self.compact_seconds * 1000}",
        ]

    def load_flags(self):
        counts = [f"--pods={self.pods}", f"--config-maps={self.config_maps}"]
        return [*counts, f"--compact-seconds={self.compact_seconds}"]

    def space_limits(self, servers):
        """Returns the space allowed after the delete: for SSTs and blob files, and for all files.

        It follows from the workload alone, because a store's own estimates could hide a leak.
        """
        # Stores collect the history about two minutes after a compaction.
        history = WRITTEN_BYTES_PER_NODE_SECOND * self.nodes * (2 * self.compact_seconds + 120)
        live = self.bytes - self.deletes * CONFIG_MAP_BYTES
        data = REPLICAS * STORED_SHARE * MAX_SPACE_RATIO * (live + history)
        data += servers * DEAD_BYTES_PER_SERVER
        return data, data + servers * LOG_BYTES_PER_SERVER
