"""Store the address book's peers, one in each file, so that a restarted agent loads the same firewall entries.

A missing file is safe, because it only causes an exchange. An outdated file is not. The files are not synced, so they
are valid only until the host reboots.
"""

import hashlib
from pathlib import Path

import msgspec

from cluster.address_book import Peer
from node.base import logs
from node.host.boot import boot_id

GUARDS_SUFFIX = "+guards"
"""Follows the boot ID in the records that release 0.10 has saved."""

log = logs.get("network")


class _Record(msgspec.Struct):
    boot_id: str
    node: str
    peer: Peer


class SavedPeers:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._boot_id = boot_id()

    def exists(self) -> bool:
        """Return whether this node has ever stored a peer."""
        return self._directory.exists()

    def load(self) -> dict[str, Peer]:
        """Return the valid records, and delete the others. Raises OSError."""
        peers = {}
        for path in sorted(self._directory.glob("*")):
            try:
                record = msgspec.msgpack.decode(path.read_bytes(), type=_Record)
            except msgspec.DecodeError, UnicodeDecodeError:  # A crash has interrupted the write.
                record = None
            if record is not None and record.boot_id.removesuffix(GUARDS_SUFFIX) == self._boot_id:
                peers[record.node] = record.peer
            else:
                path.unlink()
        return peers

    def store(self, node: str, peer: Peer | None) -> None:
        """Replace or delete a peer's record. Raises OSError if the outdated record remains."""
        path = self._directory / hashlib.sha256(node.encode()).hexdigest()[:32]
        path.unlink(missing_ok=True)
        if peer is None or peer.is_polled:
            return
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            path.write_bytes(msgspec.msgpack.encode(_Record(self._boot_id, node, peer)))
        except OSError as error:
            log.debug("cannot save a node's addresses; the next agent will request them", node=node, why=str(error))
