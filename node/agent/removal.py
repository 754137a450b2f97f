"""Removes a node's state from a host while its agent is stopped: for good, or to join another cluster.

Jobs, images and keys stay. Two nodes that were each a cluster of their own have the same number. So a node that never
took a job joins as a new one. A node with jobs keeps its ledger, and takes another number.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from node.agent import network
from node.agent.data_directory import DataDirectory
from node.base.config.agent import AgentConfig
from node.base.errors import InvalidValue
from node.base.host.cgroups import Cgroups
from node.base.host.mounts import mount_calls
from node.base.host.mounts.mount_calls import list_mount_points
from node.containers.runtime.lxc.paths import LXC_LOCKS
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.protocol import LedgerError
from node.ledger.replacement import read_backup
from scheduler.core.records import JOBS

IDENTITY_FILES = ("ledger.*", "homes", "gossip.json", "boot")
"""The files from which a node knows its identity."""


def remove_from_host(config: AgentConfig) -> None:
    """Remove what a node has on its host outside of its data directory, once its containers have ended. Blocks."""
    root = Path(config.data_dir).resolve()
    LocalMember(config, config.data_dir).process.stop()
    network.remove(config, config.data_dir)
    for mount_point in reversed(_mounts_below(root)):
        mount_calls.detach(mount_point)
    Cgroups(config.runtime.cgroup_root).remove_root()
    locks = LXC_LOCKS / DataDirectory(root).containers.relative_to("/")
    shutil.rmtree(locks, ignore_errors=True)
    with suppress(OSError):
        os.removedirs(locks.parent)


def leave(config: AgentConfig, *, forget: bool) -> None:
    """Remove rules and bridges of a former configuration, and what it knows of records that its former cluster keeps;
    with `forget` also a record without jobs. Blocks."""
    directory = DataDirectory(Path(config.data_dir))
    if not directory.was_used:
        return
    LocalMember(config, config.data_dir).wipe()
    network.remove(config, config.data_dir)
    if forget and config.ledger.kind == "sqlite" and _is_without_jobs(directory.ledger):
        for pattern in IDENTITY_FILES:
            for path in directory.root.glob(pattern):
                path.unlink()


def _is_without_jobs(ledger: Path) -> bool:
    with suppress(InvalidValue, LedgerError):  # the agent will say what is wrong with it
        return not read_backup(ledger).rows.get(JOBS)
    return False


def _mounts_below(root: Path) -> list[Path]:
    return [Path(mount_point) for mount_point in list_mount_points() if mount_point.startswith(f"{root}/")]
