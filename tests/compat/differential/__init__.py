"""Sends the same random gRPC requests to etcd and Holdfast, and compares the results.

Requests run one at a time, so a seed determines them and all expected results. `exclusions` lists
everything that is not compared.
"""

import collections
import difflib
import random

import zones
from aetcd import rpc
from harness import log
from launcher import Etcd, Holdfast

from . import exclusions
from .generator import FUTURE, SPLIT_KEYS, Generator
from .revisions import RevisionMap
from .server import Error, Server

# Leases with IDs from this one on expire. The generator uses other IDs.
EXPIRING_LEASE = 1000


def add_arguments(parser):
    parser.add_argument("--requests", type=int, help="differential: requests (default 100,000)")
    parser.add_argument("--seed", type=int, help="differential: seed (default random)")
    delay = "differential: one-way latency between Holdfast's servers (default none; needs root)"
    parser.add_argument("--delay-ms", type=float, help=delay)


def run(sandbox, options):
    requests = options.requests or (3_000 if options.short else 100_000)
    seed = options.seed or (1 if options.short else random.randrange(1, 10**6))
    holdfast = start_in_zones(sandbox, options.delay_ms) if options.delay_ms else Holdfast(sandbox)
    etcd = Etcd(sandbox, "--unsafe-no-fsync", "--max-txn-ops=1024")
    holdfast.split(*SPLIT_KEYS)
    log(f"etcd {etcd.version}; repeat with --seed {seed} --requests {requests}")
    pairs = [
        (Server(sandbox, etcd.endpoints[0]), Server(sandbox, router))
        for router in holdfast.endpoints
    ]
    test = Comparison(pairs, random.Random(seed))
    while test.results.total() < requests:
        target = min(requests, test.results.total() + 10_000)
        while test.results.total() < target:
            test.step()
        test.expire_leases()
        test.compare_events()
        log(f"{test.results.total()} requests and {test.events} watch events match")
    for (method, result), count in sorted(test.results.items()):
        log(f"{count:7} {method}: {result}")


def start_in_zones(sandbox, delay_ms):
    """Starts Holdfast with a delay between its servers, but none between them and this test.

    A request can then reach a follower before the commit of the previous one does.
    """
    wrappers = zones.create(sandbox, 2 * delay_ms)
    zones.enter_clients(sandbox, wrappers)
    return Holdfast(sandbox, hosts=zones.HOSTS, wrapper=lambda _, number: wrappers[number - 1])


class Comparison:
    """One run. Each of `pairs` is a connection to etcd and one to a router."""

    def __init__(self, pairs, rng):
        self.pairs = pairs
        self.rng = rng
        self.generator = Generator(rng)
        self.results = collections.Counter()
        self.events = 0
        self.revisions = RevisionMap(pairs[0][1].revision())
        # The request that created each open watch, by pair and watch ID. Watch 0 is permanent.
        self.watches = {}
        # The connections that made the last change, or have made a linearizable read since.
        self.up_to_date = set()
        for pair in pairs:
            self.create_watch(pair, rpc.WatchCreateRequest(key=b"\0", range_end=b"\0"))

    def step(self):
        choice = self.rng.random()
        if choice < 0.002:
            # Compaction cancels the watches that have not caught up, which depends on timing.
            self.compare_events()
            request = self.generator.compact()
            if exclusions.is_documented_difference(request):
                return
            if not isinstance(self.call("Compact", request), Error):
                self.generator.compacted = request.revision
        elif choice < 0.006:
            self.compare_events()
            for pair, watch_id in list(self.watches):
                if watch_id and self.rng.random() < 0.6:
                    self.cancel_watch(pair, watch_id)
        elif choice < 0.03:
            self.create_watch(self.rng.choice(self.pairs), self.generator.watch())
        else:
            method, request = self.generator.request()
            if not exclusions.is_documented_difference(request):
                self.call(method, request)

    def call(self, method, request, pair=None):
        """Sends a request to both servers, compares the responses and returns etcd's."""
        etcd, holdfast = pair or self.rng.choice(self.pairs)
        if method == "Range" and request.serializable:
            self.catch_up(holdfast)
        expected = etcd.call(method, request)
        actual = holdfast.call(method, self.revisions.to_holdfast(request))
        if not isinstance(expected, Error) and not isinstance(actual, Error):
            if expected.header.revision > self.generator.revision:
                self.add_revision(None if method == "LeaseRevoke" else actual.header.revision)
                self.up_to_date.add(holdfast)
            if method == "LeaseGrant" and request.ID == 0:
                for server, lease in (etcd, expected), (holdfast, actual):
                    revoked = server.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease.ID))
                    assert not isinstance(revoked, Error), revoked
        self.compare(request, expected, actual)
        if method == "Range":
            streamed = holdfast.call("RangeStream", self.revisions.to_holdfast(request))
            self.compare(request, expected, streamed)
        self.results[method, expected.text if isinstance(expected, Error) else "ok"] += 1
        self.generator.observe(expected)
        return expected

    def catch_up(self, holdfast):
        """Ensures that a serializable read on the connection `holdfast` must be current.

        Such a read may miss changes made through other routers, but not the connection's own, and
        not those up to a revision that the connection has seen.
        """
        if holdfast not in self.up_to_date:
            response = holdfast.call("Range", rpc.RangeRequest(key=b"\0"))
            assert not isinstance(response, Error), response
            self.up_to_date.add(holdfast)

    def add_revision(self, revision=None):
        """Records Holdfast's revision of a change. For the end of a lease, a watch reveals it."""
        stream = self.pairs[0][1].watches
        self.revisions.append(revision or stream.wait_for_event_after(self.revisions.latest()))
        self.generator.revision += 1
        self.up_to_date.clear()

    def compare(self, request, expected, actual):
        if not isinstance(actual, Error):
            self.revisions.to_etcd(actual)
        if isinstance(request, rpc.WatchCreateRequest):
            exclusions.drop_compacted_values(actual.events, self.generator.compacted)
        for response in expected, actual:
            exclusions.normalize(request, response)
        if expected != actual:
            texts = [str(response).splitlines() for response in (expected, actual)]
            lines = [
                f"mismatch after {self.results.total()} requests, at revision "
                f"{self.generator.revision}, compacted at {self.generator.compacted}",
                f"{type(request).__name__} {' '.join(str(request).split())}",
                f"etcd: {texts[0][:1]}, holdfast: {texts[1][:1]}",
                *difflib.unified_diff(*texts, "etcd", "holdfast", n=8, lineterm=""),
            ]
            raise AssertionError("\n".join(line[:20_000] for line in lines[:200]))

    def create_watch(self, pair, request):
        if exclusions.is_documented_difference(request):
            return
        response = self.call("Watch", rpc.WatchRequest(create_request=request), pair)
        if response.canceled:
            return
        self.watches[pair, response.watch_id] = request
        # etcd ignores progress requests on a stream with a compacted or a future watch.
        if 0 < request.start_revision < self.generator.compacted:
            self.compare(request, *(server.watches.next_status() for server in pair))
            exclusions.free_compacted_watch(pair[0], response.watch_id)
            del self.watches[pair, response.watch_id]
        elif request.start_revision == FUTURE:
            self.cancel_watch(pair, response.watch_id)

    def cancel_watch(self, pair, watch_id):
        self.call("Watch", rpc.WatchRequest(cancel_request={"watch_id": watch_id}), pair)
        del self.watches[pair, watch_id]

    def compare_events(self):
        """Waits until all watches have caught up, and compares their new events."""
        # After this put, no watch starts in the future.
        self.call("Put", rpc.PutRequest(key=b"z", value=b"z"))
        for pair in self.pairs:
            expected = pair[0].watches.take_events(self.generator.revision)
            actual = pair[1].watches.take_events(self.revisions.latest())
            for watch_id in sorted({*expected, *actual}):
                self.compare(self.watches[pair, watch_id], expected[watch_id], actual[watch_id])
                self.events += len(expected[watch_id].events)

    def expire_leases(self):
        """Lets leases expire: one with keys in all ranges, and some with TTLs near the minimum."""
        leases = dict(enumerate([5, 2, 1, 0, -1], EXPIRING_LEASE))
        for lease, ttl in reversed(leases.items()):
            self.call("LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=ttl))
        keys = [key.encode() for key in reversed(SPLIT_KEYS)]
        puts = [{"request_put": dict(key=key, value=key, lease=EXPIRING_LEASE)} for key in keys]
        self.call("Txn", rpc.TxnRequest(success=puts))
        self.pairs[0][0].watches.wait_for_event_after(self.generator.revision)
        self.add_revision()
        for lease in leases:
            self.call("LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=lease))
