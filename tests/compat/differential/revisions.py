"""Converts between etcd's consecutive revisions and Holdfast's, which have gaps."""

import bisect
import copy

from aetcd import rpc
from google.protobuf.message import Message

from .generator import FUTURE


class RevisionMap:
    def __init__(self, initial):
        # Holdfast's revision for each of etcd's. An empty etcd is at revision 1.
        self.table = [0, initial]

    def latest(self):
        return self.table[-1]

    def append(self, revision):
        assert revision > self.latest(), f"revision {revision} follows {self.latest()}"
        self.table.append(revision)

    def to_holdfast(self, request):
        """Returns a copy of the request with Holdfast's revisions."""
        request = copy.deepcopy(request)
        for message, name, revision in _revision_fields(request):
            is_read = isinstance(message, rpc.RangeRequest) and name == "revision"
            if revision == len(self.table):
                revision = self.latest() + 1
            elif is_read and revision % 2 and revision + 1 < len(self.table):
                # Every revision before the next change has the same contents.
                revision = self.table[revision + 1] - 1
            elif revision != FUTURE:
                revision = self.table[revision]
            setattr(message, name, revision)
        return request

    def to_etcd(self, response):
        """Renumbers in place. Only a header may be in a gap; other such values become negative."""
        for message, name, revision in _revision_fields(response):
            index = bisect.bisect_right(self.table, revision) - 1
            is_valid = self.table[index] == revision or isinstance(message, rpc.ResponseHeader)
            setattr(message, name, index if is_valid else -revision)


def _revision_fields(message):
    """Yields the message, the field name and the value of each positive revision."""
    for field, value in message.ListFields():
        if field.message_type:
            for child in [value] if isinstance(value, Message) else value:
                yield from _revision_fields(child)
        elif field.name.endswith("revision") and value > 0:
            yield message, field.name, value
