"""The local state of high availability, which is needed before any other node can be contacted.

The node's ledger may be in an etcd that this host is a member of, so the member starts before the ledger is opened.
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
    """This node's ledger location, its etcd member, and its eligibility as a member."""

    def __init__(self, config: AgentConfig, root: Path) -> None:
        """Load the state from the data directory `root`. Raises LedgerError if it cannot be read."""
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
        """Update the certificates from the cluster keys, and return whether they changed.

        Blocks, and may raise OSError.
        """
        from node.ledger.managed_etcd.certificates import write_certificates  # slow to import and rarely needed

        keys = self._config.cluster_keys()
        return write_certificates(self._directory, keys.keys, self._address) if keys else False

    def repair(self) -> None:
        """Rebuild a damaged or missing membership file. This call blocks. Raises OSError."""
        self.process.repair(self.place.now)

    def start(self) -> None:
        """Start the local etcd member, if there is one. This call blocks.

        A failure is only logged, because the other members also have the data.
        """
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
        """Continue with only the local member's data after the quorum is permanently lost.

        May raise OSError or NodeError.
        """
        log.warning("recovering etcd from this host's data alone")
        await trio.to_thread.run_sync(self.repair)
        for start in (self.process.force_new_cluster, self.process.restart):
            await trio.to_thread.run_sync(start)
            await self.place.wait_until_serving(self.process.client_url)

    async def recover(self) -> None:
        """Recover etcd from the local member while the agent is stopped. May raise OSError or NodeError."""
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
        """Return the reason why this host cannot be an etcd member, or "" if it can."""
        if self._config.key_file is None:
            return "has no cluster key"
        if self.has_external_etcd:
            return "is configured to store its ledger in an external etcd"
        if self.process.program() is None:
            return "does not have etcd installed (on Debian: apt-get install etcd-server)"
        return ""
