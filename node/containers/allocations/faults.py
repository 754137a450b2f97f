"""Decides whether a failed start was the node's fault, so that another node may be tried, or the job's.

Such an attempt costs its job no try: other nodes are asked, and this one later. All else is taken for the job's own.
"""

from __future__ import annotations

import errno

from node.base.errors import Busy, DiskFull, NodeError, PeerError, VolumeUnavailable
from node.base.host.accounts import OtherAccount
from node.base.host.devices.device_instances import NoneFree
from node.base.host.errors import HostError
from node.base.host.mounts.mount_calls import MountError
from node.base.host.user_ranges import RangeTaken
from node.containers.images.errors import FetchInterrupted, ImageOutOfReach
from node.containers.network.bridges import NetworkError, NetworkGone, NothingFree, RulesRefused
from node.containers.runtime.errors import ContainerError

EXPECTED = (ContainerError, NodeError, NetworkError, MountError, HostError, OSError)
"""What may go wrong with one container on a sound node; said to its user."""
_LACKING = (
    ImageOutOfReach,
    FetchInterrupted,
    DiskFull,
    Busy,
    NetworkGone,
    NothingFree,
    NoneFree,
    OtherAccount,
    PeerError,
    RangeTaken,
    RulesRefused,
    VolumeUnavailable,
)
_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ENOBUFS}
)
"""What a host says when its disk, its memory or its tables are full or broken."""


def is_nodes_fault(error: BaseException | None) -> bool:
    while error is not None:
        if isinstance(error, _LACKING) or (isinstance(error, OSError) and error.errno in _ERRNOS):
            return True
        error = error.__cause__
    return False
