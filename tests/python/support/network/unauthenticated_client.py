"""An unauthenticated client that sends invalid traffic to the ports of a test job.

``python unauthenticated_client.py PLAN`` reads ``{"source": address, "targets": ["ip:port", …],
"seconds": s, "stop_file": path, "recorded": [hex, …]}`` from the file PLAN. It sends each kind of
traffic to each target at least once and until the time is over, and prints the counts as JSON.
It then continues until the stop file exists.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import socket
import ssl
import struct
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

HELLO_BYTES = 128  # the most that hora reads before authentication
_TIMEOUT_S = 1.0
_SILENT_PER_TARGET = 150
_HTTP = (
    b"GET / HTTP/1.1\r\nHost: job\r\n\r\n",
    b"POST /api HTTP/1.1\r\nHost: job\r\nContent-Length: 1073741824\r\n\r\n" + b"a" * 4096,
    b"CONNECT job:443 HTTP/1.0\r\n\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(64),
)
_GIGABYTE = (
    struct.pack("<I", 1 << 30),
    struct.pack(">I", 1 << 30),
    struct.pack("<Q", 1 << 30),
    b"\x16\x03\x03\xff\xff",
    b"\xff" * 64,
)

Target = tuple[str, int]


class UnauthenticatedClient:
    """Sends one kind of traffic per method, and owns the connections that it keeps open."""

    def __init__(self, source: str, recorded: list[bytes]) -> None:
        self._source = source
        self._recorded = recorded
        self._rng = random.Random(6)
        self._held: list[socket.socket] = []
        self.count: Counter[str] = Counter()

    def scans(self, target: Target) -> None:
        """Connects and disconnects, alternating between FIN and RST."""
        for number in range(20):
            with self._connection(target) as sock:
                if number % 2:
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.count["scans"] += 1

    def half_opens(self, target: Target) -> None:
        """Sends SYN packets, some from unused addresses of the test network."""
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for number in range(60):
                source = self._source if number % 2 else f"10.77.0.{200 + number % 50}"
                raw.sendto(_syn(source, 20000 + self._rng.randrange(20000), target), target)
        self.count["half-open"] += 1

    def random_bytes(self, target: Target) -> None:
        """Sends random bytes of various lengths."""
        for length in (1, 7, 8, 64, 127, 128, 129, 4096, 100_000):
            self._send(target, self._rng.randbytes(length))
        self.count["random"] += 1

    def http(self, target: Target) -> None:
        """Sends HTTP requests."""
        for request in _HTTP:
            self._send(target, request)
        self.count["http"] += 1

    def client_hellos(self, target: Target) -> None:
        """Sends a TLS ClientHello."""
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        context = ssl.create_default_context()
        session = context.wrap_bio(incoming, outgoing, server_hostname="job")
        with contextlib.suppress(ssl.SSLWantReadError):
            session.do_handshake()
        hello = outgoing.read()
        self._send(target, hello)
        for before in self._hellos():
            self._send(target, before + hello)
        self.count["client hello"] += 1

    def truncated(self, target: Target) -> None:
        """Sends prefixes of the recorded streams."""
        for stream in self._recorded:
            for length in {1, 8, 12, 64, HELLO_BYTES - 1, HELLO_BYTES + 1, len(stream) // 2}:
                self._send(target, stream[:length], wait=False)
        self.count["truncated"] += 1

    def replays(self, target: Target) -> None:
        """Replays the recorded streams, both at once and waiting for the reply to the hello."""
        for stream in self._recorded:
            self._send(target, stream)
            with self._connection(target) as sock, contextlib.suppress(OSError):
                sock.sendall(stream[:HELLO_BYTES])
                sock.recv(HELLO_BYTES)
                sock.sendall(stream[HELLO_BYTES:])
                while sock.recv(1 << 16):
                    pass
        self.count["replay"] += 1

    def gigabytes(self, target: Target) -> None:
        """Sends huge length fields, with and without a valid hello before them."""
        for length in _GIGABYTE:
            for before in (b"", *self._hellos()):
                self._send(target, before + length + bytes(1024), wait=False)
        self.count["gigabyte"] += 1

    def silences(self, target: Target) -> None:
        """Opens many connections that stay idle except for ``drip``."""
        for _ in range(_SILENT_PER_TARGET):
            with contextlib.suppress(OSError):
                self._held.append(socket.create_connection(target, _TIMEOUT_S))
        self.count["silence"] += 1

    def drip(self) -> None:
        """Sends one byte on each idle connection and drops those that the job has closed."""
        kept = []
        for sock in self._held:
            try:
                sock.setblocking(False)
                sock.send(b"H")
                kept.append(sock)
            except OSError:
                sock.close()
        self.count["closed"] += len(self._held) - len(kept)
        self._held = kept

    def _hellos(self) -> list[bytes]:
        return [stream[:HELLO_BYTES] for stream in self._recorded[:2]]

    def _send(self, target: Target, payload: bytes, wait: bool = True) -> None:
        with self._connection(target) as sock, contextlib.suppress(OSError):
            sock.sendall(payload)
            if wait:
                sock.settimeout(0.05)
                sock.recv(1 << 16)

    @contextlib.contextmanager
    def _connection(self, target: Target) -> Iterator[socket.socket]:
        with contextlib.ExitStack() as stack:
            try:
                sock = stack.enter_context(socket.create_connection(target, _TIMEOUT_S))
            except OSError:
                self.count["not connected"] += 1
                sock = stack.enter_context(socket.socket())
            sock.settimeout(3 * _TIMEOUT_S)
            with contextlib.suppress(OSError):
                yield sock


def _syn(source: str, port: int, target: Target) -> bytes:
    """Returns an IPv4 SYN packet. The kernel fills in the IP header checksum."""
    ends = socket.inet_aton(source) + socket.inet_aton(target[0])
    tcp = struct.pack("!HHIIBBHHH", port, target[1], 1, 0, 5 << 4, 2, 1024, 0, 0)
    pseudo = ends + struct.pack("!BBH", 0, socket.IPPROTO_TCP, len(tcp)) + tcp
    total = sum(struct.unpack(f"!{len(pseudo) // 2}H", pseudo))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    tcp = tcp[:16] + struct.pack("!H", ~total & 0xFFFF) + tcp[18:]
    return struct.pack("!BBHHHBBH", 0x45, 0, 0, 0, 0, 64, socket.IPPROTO_TCP, 0) + ends + tcp


def main() -> None:
    plan = json.loads(Path(sys.argv[1]).read_text())
    client = UnauthenticatedClient(plan["source"], [bytes.fromhex(one) for one in plan["recorded"]])
    targets = [(host, int(port)) for host, port in (one.split(":") for one in plan["targets"])]
    attacks = (
        client.silences,
        client.scans,
        client.half_opens,
        client.random_bytes,
        client.http,
        client.client_hellos,
        client.truncated,
        client.replays,
        client.gigabytes,
    )
    each_round = list(itertools.product(targets, attacks))
    end = time.monotonic() + plan["seconds"]
    has_reported = False
    for sent, (target, attack) in enumerate(itertools.cycle(each_round), 1):
        attack(target)
        client.drip()
        if not has_reported and sent >= len(each_round) and time.monotonic() >= end:
            print(json.dumps(client.count), flush=True)
            has_reported = True
        if os.path.exists(plan["stop_file"]):
            break
    os._exit(0)  # the kernel closes what is still open


if __name__ == "__main__":
    main()
