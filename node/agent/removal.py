"""Remove a node's state from its host, either permanently or before it joins another cluster.

The agent must be stopped. Jobs, images and keys are not removed.

Two nodes that each formed their own cluster have the same node number. A node that never accepted a job therefore joins
as a new node. A node with jobs keeps its ledger and takes a different number.
"""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from node import features
from node.agent import network
from node.agent.data_directory import DataDirectory
from node.base.errors import InvalidValue
from node.config.agent import AgentConfig
from node.containers.runtime.lxc.paths import LXC_LOCKS
from node.host.cgroups import Cgroups
from node.host.mounts import mount_calls
from node.host.mounts.mount_calls import list_mount_points
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.protocol import LedgerError
from node.ledger.replacement import read_backup
from scheduler.core.records import JOBS
from scheduler.home.archived import read_spans

IDENTITY_FILES = ("ledger.*", "homes", "gossip.json", "boot", "host-id")
"""The files that store a node's identity."""


def remove_from_host(config: AgentConfig) -> None:
    """Remove everything that the node created outside its data directory.

    Call this after its containers have stopped. The call blocks.
    """
    root = Path(config.data_dir).resolve()
    LocalMember(config, config.data_dir).process.stop()
    _remove_features(DataDirectory(config.data_dir))
    network.remove(config, config.data_dir)
    for mount_point in reversed(_mounts_below(root)):
        mount_calls.detach(mount_point)
    Cgroups(config.runtime.cgroup_root).remove_root()
    locks = LXC_LOCKS / DataDirectory(root).containers.relative_to("/")
    shutil.rmtree(locks, ignore_errors=True)
    with suppress(OSError):
        os.removedirs(locks.parent)


def leave(config: AgentConfig, *, forget: bool) -> None:
    """Remove the firewall rules, the bridges and the ledger location of the node's previous cluster.

    With `forget`, also delete the node's identity if its ledger has no jobs. The call blocks.
    """
    directory = DataDirectory(Path(config.data_dir))
    if not directory.was_used:
        return
    LocalMember(config, config.data_dir).wipe()
    _remove_features(directory)
    network.remove(config, config.data_dir)
    if forget and config.ledger.kind == "sqlite" and _is_without_jobs(directory.ledger):
        for pattern in IDENTITY_FILES:
            for path in directory.root.glob(pattern):
                path.unlink()


def _is_without_jobs(ledger: Path) -> bool:
    with suppress(InvalidValue, LedgerError):  # The agent reports a damaged ledger when it starts.
        rows = read_backup(ledger).rows
        return not rows.get(JOBS) and not read_spans(rows)
    return False


def _mounts_below(root: Path) -> list[Path]:
    return [Path(mount_point) for mount_point in list_mount_points() if mount_point.startswith(f"{root}/")]


def _remove_features(directory: DataDirectory) -> None:
    for feature in features.import_each("removal"):
        feature.remove(directory)
