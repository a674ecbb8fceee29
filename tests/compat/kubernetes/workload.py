"""Writes, lists and watches one resource type, and checks that the three agree."""

import collections
import contextlib
import random
import uuid

from apiserver import ApiError, name_of, version_of
from harness import NETWORK_ERRORS, assert_equal, log, wait_for

Event = collections.namedtuple("Event", "type name version")


@contextlib.contextmanager
def tolerating_outages():
    """Ignores the errors that a fault may cause. A conflict or an expired watch is not one."""
    try:
        yield
    except NETWORK_ERRORS as error:
        if isinstance(error, ApiError):
            assert error.code == 429 or error.code >= 500, error
        log(f"request failed: {str(error).strip():.200}")


class Workload:
    """The steps `write`, `list` and `watch` run repeatedly, each in its own threads."""

    def __init__(self, api, api_version, kind, key_prefix):
        self.api = api
        self.kind = kind
        self.key_prefix = key_prefix
        self.template = {"apiVersion": api_version, "kind": kind}
        root = "api" if api_version == "v1" else "apis"
        self.path = f"/{root}/{api_version}/namespaces/default/{kind.lower()}s"
        self.selector = {"labelSelector": "workload"}
        self.watched_version = version_of(wait_for(kind, lambda: api.get(self.path)))
        self.events = []
        # The acknowledged writes of each object. A delete returns no version.
        self.writes = {}
        # Objects whose last write has an unknown outcome. They are not written again.
        self.uncertain = set()
        # The version of each list, with the versions of its objects.
        self.lists = []

    def write(self):
        """Creates an object on a random range, updates it, and usually deletes it."""
        name = uuid.uuid4().hex
        writes = self.writes[name] = []
        self.uncertain.add(name)
        with tolerating_outages():
            item = {**self.template, "metadata": {"name": name, "labels": {"workload": "new"}}}
            item = self.api.request("POST", self.path, item)
            writes.append(Event("ADDED", name, version_of(item)))
            for update in range(random.randrange(4)):
                item["metadata"]["labels"]["workload"] = str(update)
                item = self.api.request("PUT", f"{self.path}/{name}", item)
                writes.append(Event("MODIFIED", name, version_of(item)))
            if len(self.writes) > 10 and random.random() < 0.9:
                self.api.request("DELETE", f"{self.path}/{name}")
                writes.append(Event("DELETED", name, None))
            self.uncertain.remove(name)

    def list(self):
        with tolerating_outages():
            known = self.watched_version
            limit = 4 + len(self.writes) // 40
            pages = list(self.api.pages(self.path, limit=limit, **self.selector))
            version = version_of(pages[0])
            assert version >= known, f"stale list at {version} after an event at {known}"
            items = [(name_of(item), version_of(item)) for page in pages for item in page["items"]]
            self.lists.append((version, items))

    def watch(self):
        """Resumes after the last event. It never lists again, which would hide lost events."""
        with tolerating_outages():
            options = {"timeoutSeconds": 5, **self.selector}
            for type, item in self.api.watch(self.path, self.watched_version, **options):
                event = Event(type, name_of(item), version_of(item))
                assert event.version > self.watched_version, f"{event} follows {self.events[-1:]}"
                self.events.append(event)
                self.watched_version = event.version

    def check(self):
        """Call this after the steps and the faults have stopped."""

        def watch_one_more_object():
            self.write()
            self.watch()
            return self.events[-1].name in list(self.writes)[written:]

        # Events are ordered, so all earlier ones must arrive before those of a new object.
        written = len(self.writes)
        wait_for("the last events", watch_one_more_object)
        self._check_writes(list(self.writes)[:written])
        self._check_lists()
        log(
            f"{self.kind}: {len(self.events)} events match the writes and {len(self.lists)} paged "
            f"lists; {len(self.uncertain)} writes had an unknown outcome"
        )

    def _check_writes(self, names):
        """Each acknowledged write has exactly one event, with the same version."""
        seen = collections.defaultdict(list)
        for event in self.events:
            deleted = event.type == "DELETED"
            seen[event.name].append(event._replace(version=None) if deleted else event)
        for name in names:
            if name in self.uncertain and len(seen[name]) > len(self.writes[name]):
                seen[name].pop()
            assert_equal(seen[name], self.writes[name])

    def _check_lists(self):
        """Each list equals the result of applying the events up to its version."""
        assert self.lists, "no list succeeded"
        state, events = {}, collections.deque(self.events)
        for version, items in self.lists:
            while events and events[0].version <= version:
                event = events.popleft()
                state[event.name] = event.version
                if event.type == "DELETED":
                    del state[event.name]
            assert_equal(items, sorted(state.items()))
