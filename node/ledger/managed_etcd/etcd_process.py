"""Run this host's member of the cluster's etcd as a process that outlives the agent, like a container.

The member's data, log and membership file are in the data directory. The agent supervises the process and finds it by
its command line. The member has its own ports, so any other etcd on the host is unaffected.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base import logs
from node.base.config.addresses import join_address
from node.base.errors import NodeError
from node.base.host.durable_file import write_durably
from node.base.host.process_tree import find_by_command_prefix
from node.base.host.set_aside import set_aside
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE, LedgerLocation

STOP_S = 10.0
POLL_S = 0.05
LOG_BYTES_MAX = 4 << 20
SPACE_BYTES = 8 << 30
"""The maximum database size that etcd is designed for."""
OPTIONS = (
    "--client-cert-auth",
    "--peer-client-cert-auth",
    # A node's source address does not matter, because its certificate proves that it has the cluster key.
    "--experimental-peer-skip-client-san-verification",
    # The strict check rejects a new member while another is down, which prevents replacing a failed member.
    # member_planner.py protects the quorum instead.
    "--strict-reconfig-check=false",
    "--pre-vote",
    # Hosts are busy with tasks, so a member that is briefly starved must not count as failed.
    "--heartbeat-interval=200",
    "--election-timeout=2000",
    "--auto-compaction-mode=periodic",
    "--auto-compaction-retention=10m",
    f"--quota-backend-bytes={SPACE_BYTES}",
    "--logger=zap",
    "--log-level=error",  # etcd logs a warning for each gateway write
    "--log-outputs=stderr",
)
UNKNOWN_ID = "unknown"
"""The id in a rebuilt membership. It is not empty, so the member can never bootstrap a new cluster."""

log = logs.get("protection")


class EtcdMembership(msgspec.Struct, frozen=True):
    """The parameters that a member is started with."""

    etcd: str
    """The ID of the etcd cluster."""
    version: int
    """The version of the ledger location that the member serves."""
    members: dict[str, str]
    """The peer URLs of all members, by host."""
    id: str = ""
    """The member's ID in etcd, or "" for a founding member."""


class EtcdProcess:
    """The etcd member on this host, if there is one. All methods block."""

    def __init__(self, directory: Path, node: str, address: str, listen: str, port: int) -> None:
        """Set up the member. Other nodes reach this host at `address`. Clients use `port`, and peers use `port + 1`."""
        self._directory = directory
        self._data = directory / "data"
        self._membership_file = directory / "member"
        self._log = directory / "log"
        self._node = node
        self._listen, self._port = listen, port
        self._lock = threading.RLock()
        self._process: subprocess.Popen[bytes] | None = None
        self.client_url, self.peer_url = (f"https://{join_address(address, each)}" for each in (port, port + 1))

    @staticmethod
    def program() -> str | None:
        """Return the path of the etcd executable, or None if it is not installed."""
        path = shutil.which("etcd", path=f"{os.environ.get('PATH', os.defpath)}:/usr/local/bin:/usr/bin")
        return os.path.realpath(path) if path else None

    def membership(self) -> EtcdMembership | None:
        """Return the stored membership, or None if the file is missing or damaged. See `repair` for those cases."""
        try:
            return msgspec.json.decode(self._membership_file.read_bytes(), type=EtcdMembership)
        except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            return None

    def repair(self, place: LedgerLocation) -> None:
        """Handle a damaged or missing membership file. Raises OSError.

        If `place` lists this node as a member and the data exists, the file is rebuilt. That is sufficient because etcd
        reads its peers from its own data. Otherwise the remaining files are moved aside.
        """
        with self._lock:
            if self.membership() is not None or not (self._membership_file.exists() or self._data.exists()):
                return
            set_aside(self._membership_file, "the etcd membership file is damaged")
            if place.etcd and self._node in dict(place.members) and any(self._data.glob("member/wal/*.wal")):
                rebuilt = EtcdMembership(place.etcd, place.version, {self._node: self.peer_url}, UNKNOWN_ID)
                write_durably(self._membership_file, msgspec.json.encode(rebuilt), 0o600)
                log.warning("rebuilt the damaged or missing etcd membership file", path=str(self._membership_file))
            else:
                self.remove()

    def join(self, membership: EtcdMembership) -> None:
        """Start this member. The data of a different, earlier membership is moved aside. Raises OSError."""
        with self._lock:
            former = self.membership()
            if former is None or (former.etcd, former.id) != (membership.etcd, membership.id):
                self.remove()
                write_durably(self._membership_file, msgspec.json.encode(membership), 0o600)
            self.ensure_running()

    def ensure_running(self) -> None:
        """Start the process if this host is a member and it is not running. May raise OSError or NodeError."""
        with self._lock:
            membership = self.membership()
            if membership is not None and not self._pids():
                self._trim_log()
                self._start(membership)

    def restart(self) -> None:
        """Restart etcd, which reads its trusted authorities only at startup. Raises OSError or NodeError."""
        with self._lock:
            self.stop()
            self.ensure_running()

    def force_new_cluster(self) -> None:
        """Restart etcd as a cluster of one member, with its current data. Raises OSError or NodeError."""
        with self._lock:
            membership = self.membership()
            if membership is None or not self._data.exists():
                raise NodeError(f"this host has no etcd data in {self._data}; recover on another member")
            self.stop()
            self._start(membership, "--force-new-cluster")

    def _start(self, membership: EtcdMembership, *extra_arguments: str) -> None:
        program = self.program()
        if program is None:
            raise NodeError("etcd is no longer installed on this host. On Debian, run `apt-get install etcd-server`.")
        with self._log.open("ab") as output:
            self._process = subprocess.Popen(
                [program, *self._arguments(membership), *extra_arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd="/",
                start_new_session=True,
                env={"ETCD_UNSUPPORTED_ARCH": "arm64"},  # etcd 3.4 requires this on arm64
            )

    def remove(self) -> None:
        """Stop being a member. The data is moved aside, because it may be the last copy. Raises OSError."""
        with self._lock:
            self._membership_file.unlink(missing_ok=True)
            self.stop()
            set_aside(self._data, "this host is no longer a member of that etcd cluster")

    def _trim_log(self) -> None:
        if self._log.exists() and self._log.stat().st_size > LOG_BYTES_MAX:
            self._log.unlink()

    def _arguments(self, membership: EtcdMembership) -> list[str]:
        trusted, certificate = self._directory / AUTHORITIES, self._directory / NODE_CERTIFICATE
        listen = [f"https://{join_address(self._listen, port)}" for port in (self._port, self._port + 1)]
        certificates = [f"--{peer}{option}={path}" for peer in ("", "peer-") for option, path in
                        (("trusted-ca-file", trusted), ("cert-file", certificate), ("key-file",
                            certificate))]  # fmt: skip
        return [
            self._data_dir_argument,
            f"--name={self._node}",
            f"--listen-client-urls={listen[0]}",
            f"--advertise-client-urls={self.client_url}",
            f"--listen-peer-urls={listen[1]}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={','.join(f'{name}={url}' for name, url in membership.members.items())}",
            f"--initial-cluster-token={membership.etcd}",
            f"--initial-cluster-state={'existing' if membership.id else 'new'}",
            *certificates,
            *OPTIONS,
        ]

    @property
    def _data_dir_argument(self) -> str:
        return f"--data-dir={self._data}"

    def _pids(self) -> list[int]:
        if self._process is not None and self._process.poll() is None:
            return [self._process.pid]
        program = self.program()  # a previous agent may have started it
        return [] if program is None else list(find_by_command_prefix([program, self._data_dir_argument]))

    def stop(self) -> None:
        """Stop the process and leave its data in place."""
        deadline = time.monotonic() + STOP_S
        signal_number = signal.SIGTERM
        while pids := self._pids():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal_number)
            time.sleep(POLL_S)
            if time.monotonic() > deadline:
                signal_number = signal.SIGKILL
