"""A client that tries each server at most once per request, without pauses."""

import http.client
import socket
import ssl
import time
import uuid

from harness import NETWORK_ERRORS, assert_equal

from .hosts import ADDRESSES

# Seconds after which the client gives up on a server. The servers' own deadline is shorter.
ATTEMPT_TIMEOUT = 15


class Client:
    """Writes new keys under `prefix`. The caller keeps the list `servers` up to date."""

    def __init__(self, servers, ca, token, prefix):
        self.servers, self.token, self.prefix = servers, token, prefix
        self.tls = ssl.create_default_context(cafile=ca)
        self.connections = {}
        self.acknowledged = {}
        self.turn = self.retries = self.slowest_seconds = 0

    def attempt(self, server, method, key, body=None, headers=()):
        """Returns the status and the body of one server's response."""
        connection = self.connections.pop(server, None) or http.client.HTTPConnection(server, 7400)
        if connection.sock is None:
            tcp = socket.create_connection((ADDRESSES[server], 7400), ATTEMPT_TIMEOUT)
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sock = self.tls.wrap_socket(tcp, server_hostname=server)
        connection.request(method, f"/v1/kv/{key}", body, dict(headers))
        response = connection.getresponse()
        result = response.status, response.read().decode()
        self.connections[server] = connection
        return result

    def send(self, method, key, body=None, headers=()):
        headers = {"Authorization": f"Bearer {self.token}", **dict(headers)}
        servers, failures, started = list(self.servers), {}, time.monotonic()
        for _ in servers:
            server = servers[self.turn % len(servers)]
            try:
                result = self.attempt(server, method, key, body, headers)
                if result[0] not in (503, 504):
                    self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - started)
                    return result
            except NETWORK_ERRORS as error:
                result = error
            failures[server] = result
            self.retries += 1
            self.turn += 1
        raise AssertionError(f"{time.strftime('%X')}: {method} {key} failed everywhere: {failures}")

    def write_and_read(self):
        """Creates a key, which fails if it is applied twice, and reads it on the next server."""
        key, value = f"{self.prefix}{len(self.acknowledged)}", str(uuid.uuid4())
        headers = {"Idempotency-Key": value, "If-None-Match": "*"}
        assert_equal(self.send("PUT", key, value, headers), (201, ""))
        self.acknowledged[key] = value
        self.turn += 1
        assert_equal(self.send("GET", key), (200, value))
