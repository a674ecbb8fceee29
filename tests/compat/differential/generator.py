"""Random requests, with etcd's revisions. Some of each kind are invalid."""

from aetcd import rpc

SPLIT_KEYS = ["b", "c", "c/1", "d", "e", "f", "g"]

# Keys at, next to and between the range bounds, and at both ends of the key space.
SUFFIXES = [b"", b"\0", b"/0", b"/1", b"/2", b"\xff"]
KEYS = sorted(
    [bytes([letter]) + suffix for letter in b"abcdefg" for suffix in SUFFIXES]
    + [b"\0", b"\0\0", b"d" * 4096, b"\xff", b"\xff\xff"]
)

LEASES = [1, 2, 3, 4, -5, 2**63 - 1, -(2**63)]

# A revision that neither server reaches.
FUTURE = 2**62


class Generator:
    def __init__(self, rng):
        self.rng = rng
        self.revision = 1
        self.compacted = 0
        # The record that was last read for each key, so that comparisons often hold.
        self.seen = {}

    def observe(self, response):
        if isinstance(response, rpc.RangeResponse):
            self.seen.update((kv.key, kv) for kv in response.kvs)

    def request(self):
        """Returns the name of a KV or Lease method, and its request."""
        lease = self.lease()
        # These leases outlive the run. The last TTL is too large.
        ttl = self.rng.choice([100_000, 200_000, 9_000_000_000, 9_000_000_001])
        choices = {
            "Range": (28, self.range),
            "Put": (28, self.put),
            "DeleteRange": (5, self.delete),
            "Txn": (28, self.txn),
            "LeaseGrant": (5, lambda: rpc.LeaseGrantRequest(ID=lease, TTL=ttl)),
            "LeaseRevoke": (1, lambda: rpc.LeaseRevokeRequest(ID=lease)),
            "LeaseKeepAlive": (1, lambda: rpc.LeaseKeepAliveRequest(ID=lease)),
            "LeaseTimeToLive": (3, self.time_to_live),
            "LeaseLeases": (1, rpc.LeaseLeasesRequest),
        }
        [method] = self.rng.choices(list(choices), [weight for weight, _ in choices.values()])
        return method, choices[method][1]()

    def chance(self, probability):
        return self.rng.random() < probability

    def flags(self, **probabilities):
        return {name: self.chance(probability) for name, probability in probabilities.items()}

    def key(self):
        return b"" if self.chance(0.004) else self.rng.choice(KEYS)

    def value(self, key):
        """Returns a value that no other key gets."""
        if key == b"c" and self.chance(0.5):
            return b""
        padding = bytes(100_000 if self.chance(0.002) else 0)
        return bytes([self.rng.choice(b"\0ab\xff")]) + key + padding

    def lease(self):
        return self.rng.choice([0, *LEASES])

    def span(self, single, wide):
        """Returns one key or any span with these probabilities, and otherwise a short span."""
        key, choice = self.key(), self.rng.random()
        if choice < single:
            return {"key": key}
        if choice < single + wide:
            key = self.rng.choice([key, key, key + b"\0", b"\0"])
            return {"key": key, "range_end": self.rng.choice([self.key(), b"\0"])}
        ends = [end for end in KEYS if end >= key][:8]
        return {"key": key, "range_end": self.rng.choice(ends)}

    def watched_span(self, single, wide):
        """Like `span`. Holdfast cancels the watch of a single key that is too long to exist."""
        span = self.span(single, wide)
        return span if span.get("range_end") else {"key": span["key"][:4096]}

    def some_revision(self):
        if self.chance(0.15):
            edges = [-1, 0, 1, self.compacted - 1, self.compacted, self.revision, FUTURE]
            return self.rng.choice(edges)
        return max(1, self.revision - int(self.rng.expovariate(1 / 30)))

    def range(self, single=0.25):
        request = rpc.RangeRequest(
            **self.span(single, wide=0.4),
            **self.flags(serializable=0.2, keys_only=0.2, count_only=0.1),
            limit=self.rng.choice([0, 0, 0, 0, 1, 1, 2, 5, 20, -1, 2**63 - 1]),
            revision=self.some_revision() if self.chance(0.25) else 0,
        )
        if self.chance(0.5):
            request.sort_order, request.sort_target = self.rng.randrange(3), self.rng.randrange(5)
        for name in "min_mod", "max_mod", "min_create", "max_create":
            if self.chance(0.08):
                setattr(request, f"{name}_revision", self.some_revision())
        return request

    def put(self):
        flags = self.flags(prev_kv=0.4, ignore_value=0.06, ignore_lease=0.06)
        request = rpc.PutRequest(key=self.key(), **flags)
        if not request.ignore_value or self.chance(0.1):
            request.value = self.value(request.key)
        if self.chance(0.1 if request.ignore_lease else 0.3):
            request.lease = self.lease()
        return request

    def delete(self, single=0.5):
        return rpc.DeleteRangeRequest(**self.span(single, wide=0.06), prev_kv=self.chance(0.5))

    def compare(self, single):
        span = self.span(single, wide=0.1)
        # In the order of the comparison targets.
        operands = [
            ("version", self.rng.randrange(-1, 4)),
            ("create_revision", self.some_revision()),
            ("mod_revision", self.some_revision()),
            ("value", self.value(span["key"])),
            ("lease", self.lease()),
        ]
        target = self.rng.randrange(len(operands))
        name, operand = self.rng.choice(operands) if self.chance(0.05) else operands[target]
        if self.chance(0.5):
            operand = getattr(self.seen.get(span["key"], rpc.KeyValue()), name)
        return rpc.Compare(**span, target=target, result=self.rng.randrange(4), **{name: operand})

    def txn(self, depth=0):
        # The router has separate paths for transactions without spans and without writes.
        single, writes = self.rng.choice([0.5, 1]), self.chance(0.85)
        request = rpc.TxnRequest(
            compare=[self.compare(single) for _ in range(self.rng.choice([0, 1, 1, 1, 2, 3]))]
        )
        operations = [
            lambda: {"request_range": self.range(single)},
            lambda: {"request_put": self.put()},
            lambda: {"request_delete_range": self.delete(single)},
            lambda: {"request_txn": self.txn(depth + 1)},
            dict,
        ]
        weights = [35, 40 * writes, 12 * writes, 12 * (depth < 3), 0.1]
        for branch in request.success, request.failure:
            count = self.rng.choice([0, 1, 1, 2, 3, 5])
            for operation in self.rng.choices(operations, weights, k=count):
                branch.add(**operation())
            if self.chance(0.001):
                # Close to the limit of 1,024 operations.
                for _ in range(self.rng.randrange(1020, 1026)):
                    branch.add(request_range={"key": self.rng.choice(KEYS)})
        if self.chance(0.2):
            self.use_one_key(request)
        return request

    def use_one_key(self, txn):
        """Makes a transaction compare and read a key that it writes, as most clients do."""
        for key in [op.request_put.key for op in txn.success if op.HasField("request_put")][:1]:
            operations = (*txn.success, *txn.failure)
            reads = [op.request_range for op in operations if op.HasField("request_range")]
            for part in (*txn.compare, *reads):
                part.key = key

    def time_to_live(self):
        return rpc.LeaseTimeToLiveRequest(ID=self.lease(), keys=self.chance(0.8))

    def compact(self):
        return rpc.CompactionRequest(revision=self.some_revision(), physical=True)

    def watch(self):
        starts = [0, self.revision + 1, self.some_revision(), self.some_revision()]
        return rpc.WatchCreateRequest(
            **self.watched_span(single=0.25, wide=0.35),
            **self.flags(prev_kv=0.5, progress_notify=0.3, fragment=0.3),
            start_revision=self.rng.choice(starts),
            filters=[kind for kind in range(2) if self.chance(0.2)],
            watch_id=self.rng.choice([0, 0, 0, 0, 7, 50, -9]),
        )
