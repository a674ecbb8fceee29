"""A gRPC connection to etcd or a router."""

import collections
import contextlib
import queue
import threading
import time

import grpc
from aetcd import rpc
from google.protobuf.wrappers_pb2 import BytesValue
from harness import TIMEOUT

Error = collections.namedtuple("Error", "code text")


class Server:
    """A connection with one watch stream and one keep-alive stream."""

    def __init__(self, sandbox, endpoint):
        options = [("grpc.max_receive_message_length", -1)]
        channel = sandbox.enter_context(grpc.insecure_channel(endpoint, options))
        self.methods = vars(rpc.KVStub(channel)) | vars(rpc.LeaseStub(channel))
        # aetcd predates this call. BytesValue also has one length-delimited field, numbered 1.
        self.range_stream = channel.unary_stream(
            "/etcdserverpb.KV/RangeStream",
            rpc.RangeRequest.SerializeToString,
            lambda data: rpc.RangeResponse.FromString(BytesValue.FromString(data).value),
        )
        self.methods["RangeStream"] = self._merge_range_stream
        self.keep_alives = Stream(self.methods["LeaseKeepAlive"])
        self.watches = WatchStream(rpc.WatchStub(channel).Watch)

    def call(self, method, request):
        """Returns the response or an Error."""
        if method == "Watch":
            self.watches.requests.put(request)
            return self.watches.next_status()
        if method == "LeaseKeepAlive":
            self.keep_alives.requests.put(request)
            return self.keep_alives.receive()
        try:
            return self.methods[method](request, timeout=TIMEOUT)
        except grpc.RpcError as error:
            return Error(error.code().name, error.details())

    def _merge_range_stream(self, request, timeout):
        merged = rpc.RangeResponse()
        for part in self.range_stream(request, timeout=timeout):
            is_complete = merged.HasField("header") or merged.more or merged.count
            assert not is_complete, f"a message follows the last one: {request}"
            merged.MergeFrom(part)
        return merged

    def revision(self):
        return self.call("Range", rpc.RangeRequest(key=b"a")).header.revision


class Stream:
    """A bidirectional stream that must not fail."""

    def __init__(self, method):
        self.requests, self.responses = queue.SimpleQueue(), queue.SimpleQueue()
        call = method(iter(self.requests.get, None))
        threading.Thread(target=self._read, args=[call], daemon=True).start()

    def _read(self, call):
        with contextlib.suppress(grpc.RpcError):
            for response in call:
                self.responses.put(response)
        self.responses.put(Error(call.code().name, call.details()))

    def receive(self, timeout=TIMEOUT):
        response = self.responses.get(timeout=timeout)
        assert not isinstance(response, Error), f"a stream ended: {response}"
        return response


class WatchStream(Stream):
    """Joins the events of each watch, and checks the rules that batching must follow."""

    def __init__(self, method):
        super().__init__(method)
        self.events = collections.defaultdict(rpc.WatchResponse)
        self.statuses = collections.deque()
        # The revision up to which each watch has delivered all events.
        self.complete = {}
        self.progress = 0
        self.last_event = 0

    def _process(self, timeout=TIMEOUT):
        response = self.receive(timeout)
        watch_id, revision = response.watch_id, response.header.revision
        if response.created or response.canceled:
            self.statuses.append(response)
            self.complete[watch_id] = 0
        elif response.events:
            first, last = (response.events[index].kv.mod_revision for index in (0, -1))
            assert self.complete[watch_id] < first, f"late events: {response!s:.2000}"
            assert last <= revision, f"events ahead of their header: {response!s:.2000}"
            self.complete[watch_id] = last - response.fragment
            self.last_event = max(self.last_event, last)
            self.events[watch_id].events.extend(response.events)
        elif watch_id == -1:
            self.progress = revision
        else:
            self.complete[watch_id] = revision

    def next_status(self):
        """Returns the next response that creates or cancels a watch."""
        while not self.statuses:
            self._process()
        return self.statuses.popleft()

    def wait_for_event_after(self, revision):
        while self.last_event <= revision:
            self._process()
        return self.last_event

    def take_events(self, revision):
        """Requests progress until it reaches `revision`. Returns the new events by watch ID."""
        deadline = time.monotonic() + TIMEOUT
        while self.progress < revision:
            assert time.monotonic() < deadline, f"no progress up to revision {revision}"
            self.requests.put(rpc.WatchRequest(progress_request={}))
            with contextlib.suppress(queue.Empty):
                while self.progress < revision:
                    self._process(timeout=0.05)
        self.complete = dict.fromkeys(self.complete, self.progress)
        assert not self.statuses, f"unexpected responses: {self.statuses}"
        events, self.events = self.events, collections.defaultdict(rpc.WatchResponse)
        return events
