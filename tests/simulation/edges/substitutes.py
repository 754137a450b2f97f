"""The table of substitutes for the operating system, which apply to the whole process during a simulation.

If the agent gains another way to reach the real host, `guard.py` reports it. Add its substitute here.
"""

import fcntl
import os
import random
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import trio

from node.base.version import RELEASE
from node.host.agent_limits import AgentLimits
from tests.simulation.edges import etcd, etcd_server, firewall, programs, runtime, what_if
from tests.simulation.edges.clock import Clock
from tests.simulation.edges.disk import Database
from tests.simulation.edges.network import FIRST_DESCRIPTOR, Network
from tests.simulation.edges.process import CURRENT, current_host, current_process
from tests.simulation.edges.sockets import Poll, Socket, TrioSocket

REAL = SimpleNamespace(write=os.write, pwrite=os.pwrite, flock=fcntl.flock, connect=sqlite3.connect)


def returning(value: object) -> Callable[..., object]:
    return lambda *_, **__: value


nothing = returning(None)


async def idle(*_: object) -> None:
    await trio.sleep_forever()


def all_substitutes(network: Network, entropy: random.Random) -> dict[str, object]:
    """Return the substitutes by the `module:name` of the object that each replaces."""
    return {
        "os:urandom": entropy.randbytes,
        **_time(network.clock),
        **_sockets(network),
        **PROCESS,
        **STORAGE,
        **HOST,
        **CONTAINER_NETWORK,
    }


def _time(clock: Clock) -> dict[str, object]:
    def unix_s() -> float:
        process = CURRENT.get()
        return clock.unix_s() + (process.host.clock_error_s if process else 0.0)

    return {
        "time:time": unix_s,
        "time:time_ns": lambda: int(unix_s() * 1e9),
        "time:monotonic": clock.monotonic,
        "time:perf_counter": clock.monotonic,
        "time:thread_time": returning(0.0),
        "time:clock_gettime": lambda _: clock.now_s,
        "trio:current_time": clock.monotonic,
        "trio:sleep": clock.sleep,
        "trio:sleep_until": clock.sleep_until,
        "trio.to_thread:run_sync": clock.run_in_thread,
        "trio.from_thread:check_cancelled": nothing,
        # The real process's CPU time and memory would make the length of /metrics differ between runs.
        "prometheus_client:ProcessCollector": returning(None),
    }


def _sockets(network: Network) -> dict[str, object]:
    def write(descriptor: int, data: bytes) -> int:
        current_process()
        if descriptor >= FIRST_DESCRIPTOR:
            return network.sockets[descriptor].send(data)
        return REAL.write(descriptor, data)

    return {
        "socket:socket": partial(Socket, network),
        "select:poll": partial(Poll, network),
        "os:write": write,
        "trio.socket:from_stdlib_socket": TrioSocket,
        "trio.lowlevel:wait_readable": Socket.wait_readable,
        "node.ledger.etcd.grpc:GrpcConnections": etcd_server.GrpcConnections,
        "node.ledger.etcd.connection:EtcdConnectionPool": etcd_server.GatewayConnections,
        "node.ledger.etcd.client:_tls": etcd_server.tls_context,
    }


def _flock(file: Any, operation: int) -> None:
    """Take a real lock, and release it when the process dies."""
    process = current_process()
    descriptor = file if isinstance(file, int) else file.fileno()
    inode = os.fstat(descriptor).st_ino
    REAL.flock(descriptor, operation | fcntl.LOCK_NB)

    def release() -> None:
        with suppress(OSError):  # The file was closed.
            if os.fstat(descriptor).st_ino == inode:
                REAL.flock(descriptor, fcntl.LOCK_UN)

    if process is not None:  # A command runs outside the simulated hosts.
        process.resources[descriptor] = release


def _pwrite(descriptor: int, data: bytes, offset: int) -> int:
    current_process()
    return REAL.pwrite(descriptor, data, offset)


def _fallocate(descriptor: int, offset: int, size_bytes: int) -> None:
    current_host().disk.require_space()
    os.ftruncate(descriptor, offset + size_bytes)


PROCESS = {
    "trio:open_signal_receiver": lambda *_: current_process().receive_signals(),
    "trio.lowlevel:spawn_system_task": lambda *call, **_: current_process().spawn(*call),
    "node.agent.garbage_collection:tune_garbage_collector": nothing,
    "node.agent.garbage_collection:collect_garbage_periodically": idle,
    "node.base.version:version": returning(RELEASE),
}
STORAGE = {
    "os:fsync": lambda descriptor: current_host().disk.fsync(descriptor),
    "os:sync": lambda: current_host().disk.sync_tree(current_host().disk.root),
    "os:statvfs": lambda _: current_host().disk.statvfs(),
    "os:pwrite": _pwrite,
    "os:posix_fallocate": _fallocate,
    "os:chown": nothing,
    "os:fchown": nothing,
    "tempfile:gettempdir": lambda: str(current_host().disk.root),
    "fcntl:flock": _flock,
    "sqlite3:connect": partial(REAL.connect, factory=Database),
    "node.images.disk_layout:_sync_file_system": lambda path: current_host().disk.sync_tree(path),
    "node.host.disk_usage:usage_by_directory": programs.usage_by_directory,
    "node.host.mounts.directory_quota:create_with_quota": lambda path, _: bool(path.mkdir(exist_ok=True)),
    "node.host.mounts.idmap:idmap_error": nothing,
    "node.host.mounts.layered_directory:unsupported_reason": returning("the host is simulated"),
    "node.host.mounts.memory_storage:is_in_memory": returning(False),
    "node.host.mounts.mount_calls:mount": nothing,
    "node.host.mounts.mount_calls:detach": nothing,
    "node.features.backup.volumes.restic:run_program": programs.run_program,
    "node.features.backup.volumes.capture:_can_clone": returning(False),
    "node.features.backup.volumes.changes:listing_digest": programs.listing_digest,
    "node.features.backup.volumes.view:open_view": programs.open_view,
    "node.volumes.directories:fingerprint": lambda path: current_host().disk.fingerprint(path),
    "node.volumes.directories:size_of": programs.size_of_files,
    "node.volumes.staging:delete": programs.delete,
    "node.volumes.transfer:pack": programs.pack,
    "node.volumes.transfer:unpack": programs.unpack,
    "node.volumes.transfer:merge": programs.unpack,
    "node.volumes.transfer:copy": programs.copy,
    "node.volumes.transfer:flush": programs.flush,
}
HOST = {
    "platform:release": returning("6.12.0"),
    "shutil:which": lambda name, **_: f"/usr/bin/{name}" if name in ("etcd", "tc", "unshare", "nsenter") else None,
    "node.features.console.what_if_runs:simulate": what_if.simulate,
    "node.host.addresses:host_addresses": lambda: [current_host().address],
    "node.host.boot:boot_id": lambda: f"boot-{current_host().boot_count}",
    "node.host.agent_limits:read_agent_limits": returning(AgentLimits(None, None, "v2")),
    "node.host.inventory:read_pressure": nothing,
    "node.host.process_tree:tree": lambda _: [os.getpid()],  # Tests write the files of simulated tasks.
    "node.host.process_tree:find_by_path_argument": returning(()),
    "node.host.sessions:has_user_session": lambda: current_host().name in current_host().cluster.power.sessions,
    "node.host.cgroups:Cgroups": returning(SimpleNamespace(names=list)),
    "node.containers.runtime.shutdown:running_containers": lambda _: current_host().workloads.running(),
    "node.containers.allocations.monitoring.probes:_probe_command": runtime.probe_command,
    "node.containers.allocations.monitoring.memory_watch:_stall_fraction": returning(0.0),
    "node.containers.allocations.sessions.exec_process:SessionHolders": programs.SessionHolders,
    "node.ledger.managed_etcd.etcd_program:installed_version": returning(etcd.VERSION),
}
CONTAINER_NETWORK = {
    **firewall.SUBSTITUTES,
    "node.network.bridges:run_ip": returning("[]"),
    "node.network.bridges:ensure_bridge": returning(True),
    "node.network.bridges:enable_forwarding": nothing,
    "node.network.bridges:enable_hairpin": nothing,
    "node.network.bridges:bridge_mtu": returning(1500),
    "node.network.bridges:has_ipv6": returning(False),
    "node.network.dns.standby:run_standby": idle,
    "node.network.dns.standby:take_sockets": returning(()),
    "node.network.host_networks:find_bridge": nothing,
    "node.network.netlink:query_netlink": returning(()),
    "node.network.listening_ports:listening_ports": returning(frozenset()),
    "node.network.repair:check": nothing,
    "node.network.repair:NetworkRepairer": returning(SimpleNamespace(run=idle)),
}
