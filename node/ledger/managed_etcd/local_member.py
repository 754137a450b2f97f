"""This node's own part of the protected ledger, as far as it is there before anybody else can be asked.

The record may be in an etcd that this host is a member of, so the member runs before the record is opened.
"""

from __future__ import annotations

from pathlib import Path

import trio

from node.base import logs
from node.base.config.agent import AgentConfig
from node.base.errors import NodeError
from node.base.host.set_aside import is_set_aside
from node.ledger.managed_etcd.etcd_process import EtcdProcess
from node.ledger.managed_etcd.ledger_location import ManagedLocator

DIRECTORY = "etcd"
log = logs.get("protection")
RACK = "rack"


class LocalMember:
    """Where this node's record belongs, its member of etcd, and why it may have none."""

    def __init__(self, config: AgentConfig, root: Path) -> None:
        """`root`: the data directory. LedgerError where what it remembers can't be read."""
        self._config = config
        self._directory = root / DIRECTORY
        self._address = config.node.address or config.gossip.host
        self.place = ManagedLocator(self._directory, self.update_certificates)
        self.process = EtcdProcess(
            self._directory, config.node_name, self._address, config.gossip.host, config.ledger.member_port
        )
        self.port = config.ledger.member_port
        self.replace_after_s = config.ledger.member_away_s
        self.rack = config.node.labels.get(RACK, "")
        self.has_external_etcd = config.ledger.kind == "etcd"

    def update_certificates(self) -> bool:
        """Have the certificates that the cluster's keys make; return whether they changed. Blocks; OSError."""
        from node.ledger.managed_etcd.certificates import write_certificates  # heavy, and most nodes need none

        keys = self._config.cluster_keys()
        return write_certificates(self._directory, keys.keys, self._address) if keys else False

    def repair(self) -> None:
        """Rebuild a damaged or missing membership file. This call blocks. Raises OSError."""
        self.process.repair(self.place.now)

    def start(self) -> None:
        """Have this host's member run, if it has one. Where it can't, others have the records, too. Blocks."""
        try:
            self.repair()
            if self.process.membership() is None and not self.place.now.etcd:
                return
            if self.update_certificates():
                self.process.restart()
            else:
                self.process.ensure_running()
        except (OSError, NodeError) as error:
            log.warning("cannot run the local etcd member", why=str(error))

    async def force_new_cluster(self) -> None:
        """After the loss of most members for good: go on with what this host's has. OSError, NodeError."""
        log.warning("recovering etcd from this host's data alone")
        await trio.to_thread.run_sync(self.repair)
        for start in (self.process.force_new_cluster, self.process.restart):
            await trio.to_thread.run_sync(start)
            await self.place.wait_until_serving(self.process.client_url)

    async def recover(self) -> None:
        """Do that while the agent is stopped. OSError, NodeError."""
        await self.force_new_cluster()
        await self.place.adopt(self.place.now.with_single_member(self._config.node_name))

    def wipe(self) -> None:
        """Leave the etcd cluster before joining another cluster. Only data that was moved aside remains.

        This call blocks. Raises OSError.
        """
        self.process.remove()
        for path in self._directory.glob("*"):
            if path.is_file() and not is_set_aside(path):
                path.unlink()

    def ineligible_reason(self) -> str:
        """Return why this host can't be a member, "" if it can."""
        if self._config.key_file is None:
            return "has no cluster key"
        if self.has_external_etcd:
            return "is configured to store its ledger in an external etcd"
        if self.process.program() is None:
            return "does not have etcd installed (on Debian: apt-get install etcd-server)"
        return ""
