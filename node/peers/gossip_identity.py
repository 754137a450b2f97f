"""Persist this node's gossip identity and last known peers in a small file.

A new boot epoch is higher than the previous one and at least the current Unix time. It therefore increases even if the
file is lost or the clock is wrong. If both happen, other nodes must supply the previous epoch.
"""

import json
import logging
from pathlib import Path
from typing import Final, NamedTuple

from cluster.gossip.membership import Address, Identity
from node.host.durable_file import write_durably

FILE_NAME: Final = "gossip.json"

logger = logging.getLogger("fofoca.gossip")


class SavedIdentity(NamedTuple):
    """The identity and peers saved by the last run. The defaults apply if the file is missing or damaged."""

    name: str = ""
    boot_epoch: int = 0
    host: str = ""
    peers: tuple[Address, ...] = ()


class GossipIdentity:
    """The file with the identity and the last known peers. It is replaced atomically."""

    def __init__(self, name: str, directory: Path | None) -> None:
        self._name = name
        self.path = None if directory is None else directory / FILE_NAME

    def last(self) -> SavedIdentity:
        if self.path is None or not self.path.exists():
            return SavedIdentity()
        try:
            stored = json.loads(self.path.read_bytes())
            peers = tuple((str(host), int(port)) for host, port in stored["peers"])
            return SavedIdentity(str(stored["name"]), int(stored["boot_epoch"]), str(stored.get("host", "")), peers)
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            logger.warning("cannot read %s (%s); deriving the boot epoch from the clock", self.path, error)
            return SavedIdentity()

    def load(self, wall_s: int) -> tuple[int, tuple[Address, ...]]:
        """Return the boot epoch for this start and the last known peers."""
        last = self.last()
        if last.name != self._name:
            return wall_s, last.peers
        return max(wall_s, last.boot_epoch + 1), last.peers

    def save(self, identity: Identity, peers: tuple[Address, ...]) -> None:
        if self.path is None:
            return
        stored = {
            "name": identity.name,
            "host": identity.address[0],
            "boot_epoch": identity.boot_epoch,
            "incarnation": identity.incarnation,
            "peers": [list(peer) for peer in peers],
        }
        write_durably(self.path, json.dumps(stored).encode())
