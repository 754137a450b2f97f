"""Test helpers: an in-memory etcd with the part of the gateway API that the ledger uses, and a real etcd on
loopback.
"""

import shutil
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
import trio

from node.ledger.etcd.client import EtcdError
from node.ledger.etcd.connection import GrpcError
from tests.simulation.edges.etcd_data import EtcdData
from tests.waiting import eventually

ETCD = shutil.which("etcd")
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
START_TIMEOUT_S = 30.0


class FakeEtcd:
    """A client of the simulation's etcd data, without members or a network.

    The hooks `before` and `after` can raise `EtcdError`. If `after` raises, the request has already taken effect.
    """

    def __init__(self) -> None:
        self.data = EtcdData(trio.current_time)
        self.calls: list[tuple[str, Mapping[str, Any]]] = []
        self.before: Callable[[str, Mapping[str, Any]], None] = lambda path, body: None
        self.after: Callable[[str, Mapping[str, Any]], None] = lambda path, body: None

    async def close(self) -> None:
        pass

    async def call(self, path: str, body: Mapping[str, Any], member_timeout_s: float | None = None) -> dict[str, Any]:
        await trio.lowlevel.checkpoint()
        self.before(path, body)
        response = self.execute(path, body)
        self.after(path, body)
        return response

    def execute(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        self.calls.append((path, body))
        self.data.expire_leases()
        try:
            return self.data.execute(path, body)
        except GrpcError as error:
            raise EtcdError(str(error), error.code) from error

    def names(self, part: str = "") -> list[str]:
        return [key.decode() for key, _ in self.data.select(ALL_KEYS) if part in key.decode()]

    def unleased(self) -> dict[bytes, bytes]:
        """Return the values that remain after all leases have expired."""
        return {key: version.value for key, version in self.data.select(ALL_KEYS) if not version.lease}


class RealEtcd:
    """A private etcd process on loopback that stores its data in the test's directory."""

    def __init__(self, directory: Path, tls: Sequence[str] = ()) -> None:
        """`tls` holds etcd's certificate options.

        With TLS the URL uses https, and readiness is detected from etcd's log.
        """
        self.directory = directory
        self._tls = tls
        self.client_port, self._peer_port = _free_ports(2)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.client_port}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        assert ETCD is not None
        peer = f"http://127.0.0.1:{self._peer_port}"
        with (self.directory / "etcd.log").open("ab") as log:
            self._process = subprocess.Popen(
                [ETCD, "--name", "test", "--data-dir", str(self.directory / "etcd"), "--log-outputs", "stderr",
                 "--listen-client-urls", self.url, "--advertise-client-urls", self.url, "--listen-peer-urls", peer,
                 "--initial-advertise-peer-urls", peer, "--initial-cluster", f"test={peer}", *self._tls],
                stdout=log, stderr=log,
            )  # fmt: skip
        try:
            eventually("etcd is healthy", self._healthy, START_TIMEOUT_S)
        except AssertionError as error:
            error.add_note((self.directory / "etcd.log").read_text()[-3000:])
            raise

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait(timeout=20)
            self._process = None

    def _healthy(self) -> bool:
        if self._tls:
            return "serving client" in (self.directory / "etcd.log").read_text()
        try:
            return httpx.get(self.url + "/health", timeout=2, trust_env=False).json().get("health") == "true"
        except httpx.HTTPError, ValueError:
            return False


def _free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    try:
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        return [socket.getsockname()[1] for socket in sockets]
    finally:
        for sock in sockets:
            sock.close()
