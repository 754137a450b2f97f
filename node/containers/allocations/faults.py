"""Decides whether a failed start was the node's fault, so that another node may be tried, or the job's.

Such an attempt costs its job no try: other nodes are asked, and this one later. All else is taken for the job's own.
"""

from __future__ import annotations

import errno

from node.base.errors import Busy, DiskFull, NodeError, PeerError, VolumeUnavailable
from node.base.host.accounts import AccountMismatch
from node.base.host.devices.device_instances import DevicesUnavailable
from node.base.host.errors import HostError
from node.base.host.mounts.mount_calls import MountError
from node.base.host.user_ranges import RangeTaken
from node.containers.images.errors import FetchInterrupted, ImageUnreachable
from node.containers.network.bridges import NetworkError, NetworkMissing, PoolExhausted, RulesRefused
from node.containers.runtime.errors import ContainerError

EXPECTED_ERRORS = (ContainerError, NodeError, NetworkError, MountError, HostError, OSError)
"""What may go wrong with one container on a sound node; said to its user."""
_NODE_ERRORS = (
    ImageUnreachable,
    FetchInterrupted,
    DiskFull,
    Busy,
    NetworkMissing,
    PoolExhausted,
    DevicesUnavailable,
    AccountMismatch,
    PeerError,
    RangeTaken,
    RulesRefused,
    VolumeUnavailable,
)
_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ENOBUFS}
)
"""What a host says when its disk, its memory or its tables are full or broken."""


def is_node_fault(error: BaseException | None) -> bool:
    while error is not None:
        if isinstance(error, _NODE_ERRORS) or (isinstance(error, OSError) and error.errno in _ERRNOS):
            return True
        error = error.__cause__
    return False
