"""Find the ledgers in etcd that have unfinished jobs and no owner."""

from __future__ import annotations

from collections.abc import Collection

import trio

from node.base.config.agent import AgentConfig
from node.ledger.home_record import RecordLocator
from scheduler.home.jobs import any_unfinished


class UnownedLedgers:
    """Searches etcd for the ledgers of home nodes that gossip has no record of."""

    def __init__(self, config: AgentConfig, locator: RecordLocator) -> None:
        self._prefix = config.ledger.etcd_prefix
        self._cluster = config.cluster.name
        self._locator = locator
        self._has_work: dict[str, bool] = {}
        """Whether each ledger without a holder has unfinished jobs. Nobody writes such a ledger, so it is read once."""

    async def search(self, known: Collection[str]) -> tuple[set[str], bool]:
        """Return the unowned homes that are not `known`, and whether an unknown home has a holder that may expire.

        May raise LedgerError.
        """
        # Imported lazily, because most nodes do not use etcd.
        from node.ledger.etcd.homes import has_holder, list_homes
        from node.ledger.etcd.ledger import home_prefix
        from node.ledger.etcd.reading import read_record

        etcd = self._locator.client()
        try:
            homes = await list_homes(etcd, self._prefix, self._cluster, skip=known)
            prefixes = {home: home_prefix(self._prefix, self._cluster, home) for home in homes}
            unowned_homes = [home for home in homes if not await has_holder(etcd, prefixes[home])]
            self._has_work = {home: self._has_work[home] for home in unowned_homes if home in self._has_work}
            for home in unowned_homes:
                if home not in self._has_work:
                    rows = await read_record(etcd, prefixes[home])
                    self._has_work[home] = rows is not None and await trio.to_thread.run_sync(any_unfinished, rows)
        finally:
            await etcd.close()
        return {home for home in unowned_homes if self._has_work[home]}, len(unowned_homes) < len(homes)
