"""A Redis client that resolves the names of the test's cluster, and verifies them in the certificates."""

import socket
import ssl
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path

from support import CommandError

Address = tuple[str, int]


@dataclass
class Client:
    hosts: Path
    ca: Path
    token: str

    def call(self, address: Address, command: str) -> list[str]:
        host, port = address
        ips = {name: ip for ip, name in map(str.split, self.hosts.read_text().splitlines())}
        if host not in ips:
            raise CommandError(f"{host} does not resolve")
        context = ssl.create_default_context(cafile=self.ca)
        with (
            socket.create_connection((ips[host], port), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname=host) as connection,
            connection.makefile("rb") as replies,
        ):
            if self.token:
                connection.sendall(f"AUTH {self.token}\r\n".encode())
                read_reply(replies)
            connection.sendall(f"{command}\r\n".encode())
            return read_reply(replies)

    def sentinel_primary(self, seed: Address, name: str) -> Address:
        host, port = self.call(seed, f"SENTINEL GET-MASTER-ADDR-BY-NAME {name}")
        return host, int(port)

    def cluster_primary(self, seed: Address) -> Address:
        _first_slot, _last_slot, host, port, *_ = self.call(seed, "CLUSTER SLOTS")
        return host, int(port)


def read_reply(replies: BufferedIOBase) -> list[str]:
    """Flattens nested arrays. Raises CommandError for an error, a null or the end of the stream."""
    line = replies.readline().decode().rstrip()
    kind, rest = line[:1], line[1:]
    if kind in ("+", ":"):
        return [rest]
    if kind == "$" and rest != "-1":
        return [replies.read(int(rest) + 2)[:-2].decode()]
    if kind == "*" and rest != "-1":
        return [it for _ in range(int(rest)) for it in read_reply(replies)]
    raise CommandError(f"the store replied {line!r}")
