"""Run this host's member of the cluster's etcd as a process that outlives the agent, like a container.

The member's data, log and membership file are in the data directory. The agent supervises the process and finds it by
its command line. The member has its own ports, so any other etcd on the host is unaffected.
"""

import hashlib
import os
import signal
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from cluster.replication.model import UNKNOWN_ID, EtcdMembership, Fault, LedgerLocation
from node.base import logs
from node.base.affinity import pin_daemon
from node.base.errors import NodeError
from node.config.addresses import join_address
from node.config.ledger import MEMBER_QUOTA_BYTES
from node.host.durable_file import write_durably
from node.host.process_tree import find_own_by_first_argument
from node.host.set_aside import set_aside
from node.ledger.managed_etcd import etcd_program
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE

STOP_S = 10.0
POLL_S = 0.05
LOG_BYTES_MAX = 4 << 20
OUTPUT_BYTES_MAX = 64 << 10
FREE_BYTES_MIN = 128 << 20
"""The space for two of the log segments that etcd preallocates."""
AUTHORITIES_VARIABLE = "FOFOCA_AUTHORITIES"
"""The variable in etcd's environment that identifies the authorities which it has read, also for a later agent."""

log = logs.get("protection")


class EtcdProcess:
    """The etcd member on this host, if there is one. All methods block."""

    def __init__(
        self, directory: Path, node: str, address: str, listen: str, port: int, quota_bytes: int = MEMBER_QUOTA_BYTES
    ) -> None:
        """Set up the member. Other nodes reach this host at `address`. Clients use `port`, and peers use `port + 1`."""
        self._directory = directory
        self._data = directory / "data"
        self._membership_file = directory / "member"
        self._log = directory / "log"
        self._node = node
        self.quota_bytes = quota_bytes
        self._listen = listen
        self._port = port
        self._lock = threading.RLock()
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start = 0
        self._exit: tuple[Fault, str] | None = None
        self.client_url = f"https://{join_address(address, port)}"
        self.peer_url = f"https://{join_address(address, port + 1)}"

    @property
    def has_data(self) -> bool:
        """Whether the member's write-ahead log exists."""
        return any(self._data.glob("member/wal/*.wal"))

    def take_exit(self) -> tuple[Fault, str] | None:
        """Return the probable cause and the output of an exit or a failed start since the last call, or None."""
        with self._lock:
            self._collect_exit()
            result, self._exit = self._exit, None
            return result

    def _collect_exit(self) -> None:
        if self._process is None:
            return
        exit_code = self._process.poll()
        if exit_code is None:
            return
        self._process = None
        output = ""
        with suppress(FileNotFoundError), self._log.open("rb") as file:
            log_end = file.seek(0, os.SEEK_END)
            file.seek(max(self._log_start, log_end - OUTPUT_BYTES_MAX))
            output = file.read().decode(errors="replace")
        space = os.statvfs(self._directory)
        # etcd cannot log the reason to a full disk.
        is_full = space.f_bavail * space.f_frsize < FREE_BYTES_MIN
        fault = Fault.DISK_FULL if is_full else etcd_program.diagnose(exit_code, output)
        self._exit = fault, output

    def record_id(self, member_id: str) -> None:
        """Store the ID that the running member has reported. Raises OSError."""
        with self._lock:
            membership = self.membership()
            if membership is not None:
                started = msgspec.structs.replace(membership, started_as=member_id)
                write_durably(self._membership_file, msgspec.json.encode(started), 0o600)

    def membership(self) -> EtcdMembership | None:
        """Return the stored membership, or None if the file is missing or damaged. See `repair` for those cases."""
        try:
            return msgspec.json.decode(self._membership_file.read_bytes(), type=EtcdMembership)
        except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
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
            if place.etcd and self._node in dict(place.members) and self.has_data:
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
            if membership is None:
                return
            if pids := self._pids():
                for pid in pids:  # An earlier agent may have started it.
                    pin_daemon(pid)
                return
            has_lost_data = membership.started_as and not self.has_data
            if has_lost_data:
                return
            self._collect_exit()
            try:
                self._trim_log()
                self._start(membership)
            except (OSError, NodeError) as error:
                fault = etcd_program.diagnose(exit_code=-1, output=str(error).lower())
                self._exit = fault, str(error)
                raise

    def is_outdated(self) -> bool:
        """Return whether the address, port, quota or authorities have changed since the process was started."""
        membership = self.membership()
        if membership is None:
            return False
        # The first four arguments are the data directory, the name and the two client URLs.
        wanted = {*self._arguments(membership)[:4], self._quota_argument}
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # The process is exiting.
            for process in map(psutil.Process, self._pids()):
                trusted = process.environ().get(AUTHORITIES_VARIABLE)  # Release 0.5 does not set it.
                if not wanted.issubset(process.cmdline()) or trusted not in (None, self._authorities_digest()):
                    return True
        return False

    def _authorities_digest(self) -> str:
        try:
            return hashlib.sha256((self._directory / AUTHORITIES).read_bytes()).hexdigest()
        except FileNotFoundError:
            return ""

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
        program = etcd_program.find_program()
        if program is None:
            raise NodeError("etcd is no longer installed on this host. On Debian, run `apt-get install etcd-server`.")
        options = etcd_program.options(etcd_program.installed_version())
        with self._log.open("ab") as output:
            self._log_start = output.tell()
            self._process = subprocess.Popen(
                [program, *self._arguments(membership), *options, *extra_arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd="/",
                start_new_session=True,
                env={**etcd_program.ENVIRONMENT, AUTHORITIES_VARIABLE: self._authorities_digest()},
            )

    def remove(self) -> None:
        """Stop being a member. The data is moved aside, because it may be the last copy. Raises OSError."""
        with self._lock:
            self._membership_file.unlink(missing_ok=True)
            self.stop()
            self._exit = None
            set_aside(self._data, "this host is no longer a member of that etcd cluster")

    def _trim_log(self) -> None:
        if self._log.exists() and self._log.stat().st_size > LOG_BYTES_MAX:
            self._log.unlink()

    def _arguments(self, membership: EtcdMembership) -> list[str]:
        trusted = self._directory / AUTHORITIES
        certificate = self._directory / NODE_CERTIFICATE
        certificates = [
            f"--{peer}{option}={path}"
            for peer in ("", "peer-")
            for option, path in (("trusted-ca-file", trusted), ("cert-file", certificate), ("key-file", certificate))
        ]
        return [
            self._data_dir_argument,
            f"--name={self._node}",
            f"--listen-client-urls=https://{join_address(self._listen, self._port)}",
            f"--advertise-client-urls={self.client_url}",
            f"--listen-peer-urls=https://{join_address(self._listen, self._port + 1)}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={','.join(f'{name}={url}' for name, url in membership.members.items())}",
            f"--initial-cluster-token={membership.etcd}",
            f"--initial-cluster-state={'existing' if membership.id or membership.started_as else 'new'}",
            *certificates,
            self._quota_argument,
        ]

    @property
    def _quota_argument(self) -> str:
        return f"--quota-backend-bytes={self.quota_bytes}"

    @property
    def _data_dir_argument(self) -> str:
        return f"--data-dir={self._data}"

    def _pids(self) -> list[int]:
        if self._process is not None and self._process.poll() is None:
            return [self._process.pid]
        # A previous agent may have started it from another path, for example before an upgrade to the bundled etcd.
        return list(find_own_by_first_argument(self._data_dir_argument))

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
        self._process = None
