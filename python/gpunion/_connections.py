"""Connects each rank of a fit with every other by TCP. The ranks find each other through PyTorch's store.

A gloo group would not do: it listens where the host name leads, which is 127.0.1.1 on Debian and Ubuntu, and some of
its ranks go on waiting for a connection after others have given up.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import json
import os
import select
import socket
import struct
import time
from typing import Any, Callable, NamedTuple

from . import _job
from ._messages import TrainingError, explain

CONNECT_S = 10.0
_SIOCGIFADDR = 0x8915
# What a rank sends first: the token of the rank that it calls, and its own number.
_GREETING = struct.Struct("!32sI")
_SUCCESS = "ok"


class RanksError(TrainingError):
    """The ranks can no longer agree."""


class _Endpoint(NamedTuple):
    # Equal for ranks that share a loopback interface.
    network: str
    host: str
    port: int
    token: str


class Connections:
    """All ranks call `send` and `receive` in turn."""

    def __init__(self, store: Any, rank: int, size: int, roll_call_s: float) -> None:
        """Succeeds on all ranks, or raises `RanksError` on all."""
        self._rank = rank
        self._size = size
        self._pid = os.getpid()
        self._sockets: dict[int, socket.socket] = {}
        self._unsent: dict[int, bytes] = {}
        self._received = [bytearray() for _ in range(size)]
        try:
            with contextlib.ExitStack() as until_connected:
                self._together(store, "began it", roll_call_s, lambda: self._listen(store, until_connected))
                self._together(store, "connected", 2 * CONNECT_S, lambda: self._connect(store))
        except BaseException:
            self.close()
            raise

    def send(self, value: Any) -> None:
        """Sends a value that JSON can hold to all ranks. It does not wait: `receive` sends the rest of a long one."""
        line = json.dumps(value).encode() + b"\n"
        self._received[self._rank] += line
        for rank in self._sockets:
            self._unsent[rank] = line
            self._write(rank)

    def receive(self, patience_s: float) -> list[Any]:
        """Waits for the next value of every rank."""
        deadline = time.monotonic() + patience_s
        while self._transfer(deadline):
            pass
        parts = [received.partition(b"\n") for received in self._received]
        self._received = [rest for _, _, rest in parts]
        return [json.loads(line) for line, _, _ in parts]

    def close(self) -> None:
        for connection in self._sockets.values():
            # Forked children, such as a loader's workers, hold copies. They must neither keep nor end the connection.
            if os.getpid() == self._pid:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_WR)
            connection.close()
        self._sockets.clear()

    def _together(self, store: Any, stage: str, limit_s: float, action: Callable[[], None]) -> None:
        """Raises unless `action` succeeds on all ranks in time. The first verdict holds for all, also for late ones."""
        deadline = time.monotonic() + limit_s
        try:
            action()
        except (OSError, RanksError) as error:
            store.compare_set(f"{stage}/verdict", "", f"rank {self._rank}: {explain(error)}")
        count = store.add(stage, 1)
        while count < self._size and time.monotonic() < deadline:
            time.sleep(0.01)
            count = store.add(stage, 0)
        late = f"not all of the {self._size} ranks {stage} within {limit_s:.0f} s"
        verdict = store.compare_set(f"{stage}/verdict", "", late if count < self._size else _SUCCESS).decode()
        if verdict != _SUCCESS:
            raise RanksError(verdict)

    def _listen(self, store: Any, until_connected: contextlib.ExitStack) -> None:
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        self._listener = socket.create_server(("", 0), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=has_ipv6)
        until_connected.enter_context(self._listener)
        self._own = _Endpoint(_network(), own_host(), self._listener.getsockname()[1], os.urandom(16).hex())
        store.set(f"endpoint/{self._rank}", json.dumps(self._own))

    def _connect(self, store: Any) -> None:
        deadline = time.monotonic() + CONNECT_S
        for rank in range(self._rank):
            self._call(rank, _Endpoint(*json.loads(store.get(f"endpoint/{rank}"))), deadline)
        while len(self._sockets) < self._size - 1:
            # A caller knows better what has failed, so it gives up first.
            self._accept(deadline + CONNECT_S / 10)
        for connection in self._sockets.values():
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setblocking(False)

    def _call(self, rank: int, endpoint: _Endpoint, deadline: float) -> None:
        host = "127.0.0.1" if endpoint.network == self._own.network else endpoint.host
        try:
            self._sockets[rank] = socket.create_connection((host, endpoint.port), _seconds_until(deadline))
            self._sockets[rank].sendall(_GREETING.pack(endpoint.token.encode(), self._rank), socket.MSG_NOSIGNAL)
        except OSError as error:
            raise RanksError(
                f"cannot connect to rank {rank} at {host}, port {endpoint.port}: {explain(error)};"
                " set GLOO_SOCKET_IFNAME to an interface on which the nodes reach each other"
            ) from error

    def _accept(self, deadline: float) -> None:
        """Accepts one connection, and keeps it if it comes from a rank."""
        self._listener.settimeout(_seconds_until(deadline))
        try:
            connection, _ = self._listener.accept()
        except socket.timeout as error:
            raise RanksError(f"not all ranks have reached it at {self._own.host}, port {self._own.port}") from error
        connection.settimeout(_seconds_until(deadline) / 2)
        with contextlib.suppress(OSError, struct.error):
            token, rank = _GREETING.unpack(connection.recv(_GREETING.size))
            if token == self._own.token.encode():
                self._sockets[rank] = connection
                return
        connection.close()

    def _transfer(self, deadline: float) -> bool:
        """Waits until something can be read or written, and does so. Returns false if nothing was left to do."""
        poll = select.poll()
        ranks = {}
        for rank, connection in self._sockets.items():
            events = select.POLLOUT if self._unsent[rank] else 0
            if b"\n" not in self._received[rank]:
                events |= select.POLLIN
            if events:
                poll.register(connection, events)
                ranks[connection.fileno()] = rank
        if not ranks:
            return False
        ready = poll.poll(_seconds_until(deadline) * 1000)
        if not ready:
            raise RanksError("the other ranks do not answer")
        for descriptor, events in ready:
            if events & select.POLLOUT:
                self._write(ranks[descriptor])
            if events & ~select.POLLOUT:
                self._read(ranks[descriptor])
        return True

    def _write(self, rank: int) -> None:
        try:
            sent = self._sockets[rank].send(self._unsent[rank], socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return
        except OSError:
            # The rank has left. That is reported once all that it has sent has been read.
            sent = len(self._unsent[rank])
        self._unsent[rank] = self._unsent[rank][sent:]

    def _read(self, rank: int) -> None:
        try:
            data = self._sockets[rank].recv(1 << 16)
        except OSError as error:
            raise RanksError(f"another rank has left the training: {explain(error)}") from error
        if not data:
            raise RanksError("another rank has left the training")
        self._received[rank] += data


def own_host() -> str:
    """Returns the address or name by which other machines reach this one."""
    for find, variable in ((_address_of_interface, "GLOO_SOCKET_IFNAME"), (_address_towards, "MASTER_ADDR")):
        # The program may have set the variable itself. One that is of no use here leaves the choice to the next.
        if os.environ.get(variable):
            with contextlib.suppress(OSError, ValueError):
                address = find(os.environ[variable])
                if not ipaddress.ip_address(address).is_loopback:
                    return address
    # Whatever this name means here, the job's other nodes have its real address in their /etc/hosts.
    return _job.variable("SLURMD_NODENAME") or socket.gethostname()


def _address_of_interface(names: str) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", names.split(",")[0].encode()))
    return socket.inet_ntoa(answer[20:24])


def _address_towards(host: str) -> str:
    family, kind, _, _, address = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        # This chooses a route and sends nothing.
        probe.connect(address)
        return str(probe.getsockname()[0])


def _network() -> str:
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as boot:
        return f"{boot.read().strip()} {os.readlink('/proc/self/ns/net')}"


def _seconds_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.001)
