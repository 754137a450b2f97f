"""Identify the mounts that depend on a server, and check that a path on one responds without risking the agent.

A system call on such a mount can block forever, and on FUSE not even SIGKILL ends it. The check therefore runs in
another process. A thread would prevent the agent from exiting.
"""

import os
import subprocess
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath

import msgspec

from node.host.mounts.mount_calls import MountError

REMOTE_TYPES = frozenset(
    {"9p", "afs", "autofs", "beegfs", "ceph", "cifs", "fuse", "gfs2", "gpfs", "lustre", "nfs", "nfs4", "ocfs2"}
    | {"panfs", "pvfs2", "smb3", "virtiofs", "wekafs"}
)
"""The file system types whose operations wait for another host or a daemon. `fuse` includes fuse.NAME."""
TIMEOUT_S = 5.0


class MountUnavailable(MountError):
    """A job needs a file system of the host that is stale or does not respond."""


class _Probe(msgspec.Struct, frozen=True):
    process: subprocess.Popen[bytes]
    deadline_s: float


_probes: dict[str, _Probe] = {}
"""The latest probe of each path. A hanging probe is not repeated, so only the first job waits for its timeout."""
_lock = threading.Lock()


def is_remote(kind: str) -> bool:
    """Return whether a file system type from the mount table depends on a server."""
    return kind.partition(".")[0] in REMOTE_TYPES


def may_block(path: str, mounts: Mapping[str, str]) -> bool:
    """Return whether access to an absolute path may wait for a server. `mounts` has the type of each mount point.

    The root file system counts as local, because nothing works without it.
    """
    full_path = PurePosixPath(path)
    prefixes = (str(prefix) for prefix in (*reversed(full_path.parents), full_path) if prefix.name)
    return any(is_remote(mounts.get(prefix, "")) or os.path.islink(prefix) for prefix in prefixes)


def unavailable(paths: Iterable[str], mounts: Mapping[str, str]) -> dict[str, str]:
    """Return the reason for each path that is stale or does not respond. This call blocks for at most TIMEOUT_S.

    Local paths are not checked.
    """
    probes = {path: _probe(path) for path in paths if may_block(path, mounts)}
    reasons = {path: _failure(probe) for path, probe in probes.items()}
    return {path: reason for path, reason in reasons.items() if reason}


def _probe(path: str) -> _Probe:
    with _lock:
        if path not in _probes or _probes[path].process.poll() is not None:
            # statfs(2) always contacts the server, and needs no permission on the directory.
            command = ["stat", "--file-system", "--format=", "--", path]
            null = subprocess.DEVNULL
            process = subprocess.Popen(command, stdin=null, stdout=null, stderr=null, cwd="/")
            _probes[path] = _Probe(process, time.monotonic() + TIMEOUT_S)
        return _probes[path]


def _failure(probe: _Probe) -> str:
    try:
        code = probe.process.wait(max(0.0, probe.deadline_s - time.monotonic()))
    except subprocess.TimeoutExpired:
        return f"it has not responded for {TIMEOUT_S:g} s"
    return "it is stale, missing or inaccessible" if code else ""
