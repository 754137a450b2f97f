"""Find the ledgers in etcd that have work and no owner."""

from collections.abc import Collection

import trio

from node.config.agent import AgentConfig
from node.ledger.home_record import RecordLocator, is_same_location
from scheduler.core.records import SITES, Rows
from scheduler.home.jobs import any_unfinished
lazy from node.ledger.etcd.client import EtcdAccess, EtcdClient
lazy from node.ledger.etcd.homes import has_holder, list_homes
lazy from node.ledger.etcd.ledger import home_prefix
lazy from node.ledger.etcd.reading import read_record


async def ledger_has_work(rows: Rows) -> bool:
    """Return whether a ledger has sites or unfinished jobs, and therefore needs an agent."""
    return bool(rows.get(SITES)) or await trio.to_thread.run_sync(any_unfinished, rows)


class UnownedLedgers:
    """Searches etcd for the ledgers of home nodes that gossip has no record of."""

    def __init__(self, config: AgentConfig, locator: RecordLocator) -> None:
        self._prefix = config.ledger.etcd_prefix
        self._cluster = config.cluster.name
        self._locator = locator
        self._etcd: EtcdClient | None = None
        self._access: EtcdAccess | None = None
        self._has_work: dict[str, bool] = {}
        """Whether each ledger without a holder has work. Nobody writes such a ledger, so it is read once."""

    async def search(self, known: Collection[str]) -> tuple[set[str], bool]:
        """Return the unowned homes that are not `known`, and whether an unknown home has a holder that may expire.

        May raise LedgerError.
        """
        if self._etcd is None or not is_same_location(self._access, self._locator.etcd):
            await self.aclose()
            self._access = self._locator.etcd
            self._etcd = self._locator.client()
        etcd = self._etcd
        try:
            homes = await list_homes(etcd, self._prefix, self._cluster, skip=known)
            prefixes = {home: home_prefix(self._prefix, self._cluster, home) for home in homes}
            unowned_homes = [home for home in homes if not await has_holder(etcd, prefixes[home])]
            self._has_work = {home: self._has_work[home] for home in unowned_homes if home in self._has_work}
            for home in unowned_homes:
                if home not in self._has_work:
                    rows = await read_record(etcd, prefixes[home])
                    self._has_work[home] = rows is not None and await ledger_has_work(rows)
        except BaseException:
            await self.aclose()  # The next client reads the certificates again.
            raise
        return {home for home in unowned_homes if self._has_work[home]}, len(unowned_homes) < len(homes)

    async def aclose(self) -> None:
        """Close the connection that the searches share."""
        etcd, self._etcd = self._etcd, None
        if etcd is not None:
            with trio.CancelScope(shield=True):
                await etcd.close()
