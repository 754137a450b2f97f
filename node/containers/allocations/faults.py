"""Decide whether a failed start was the fault of the node or of the job.

If it was the node's fault, the attempt does not count against the job's retries. Other nodes are tried first, and this
node again later. All other failures are attributed to the job.
"""

import errno

from node.base.errors import Busy, DiskFull, NodeError, PeerError, VolumeUnavailable
from node.containers.allocations.hooks import PrologFailed
from node.containers.runtime.errors import ContainerError
from node.files.exchange import FilesUnreachable
from node.host.accounts import AccountMismatch
from node.host.devices.device_instances import DevicesUnavailable
from node.host.errors import HostError
from node.host.mounts.mount_calls import MountError
from node.host.mounts.remote_mounts import MountUnavailable
from node.host.selinux import PolicyRefusal
from node.host.user_ranges import RangeTaken
from node.images.errors import FetchInterrupted, ImageUnreachable
from node.network.bridges import NetworkError, NetworkMissing, PoolExhausted, RulesRefused

EXPECTED_ERRORS = (ContainerError, NodeError, NetworkError, MountError, HostError, OSError)
"""The errors that can occur for a single container on a healthy node. They are reported to the job's user."""
_NODE_ERRORS = (
    ImageUnreachable,
    FetchInterrupted,
    FilesUnreachable,
    DiskFull,
    Busy,
    MountUnavailable,
    NetworkMissing,
    PoolExhausted,
    DevicesUnavailable,
    AccountMismatch,
    PeerError,
    PolicyRefusal,
    PrologFailed,
    RangeTaken,
    RulesRefused,
    VolumeUnavailable,
)
_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ENOBUFS}
)
"""The errors that indicate that a host's disk, memory or kernel tables are full or broken."""


def is_node_fault(error: BaseException | None) -> bool:
    while error is not None:
        if isinstance(error, _NODE_ERRORS) or (isinstance(error, OSError) and error.errno in _ERRNOS):
            return True
        error = error.__cause__
    return False
