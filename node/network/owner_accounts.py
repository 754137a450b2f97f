"""Find the host accounts of the owners in the address book. A user and an account of the same name are one identity."""

import pwd
from collections.abc import Collection, Mapping
from contextlib import suppress
from math import inf

import trio

from node.base import logs
from node.network import known_cluster
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork

REFRESH_S = 60.0

log = logs.get("network")


def uid_of(name: str) -> int | None:
    """Return the ID of the account with exactly this name. A directory may also match other spellings. Blocks."""
    with suppress(KeyError):
        entry = pwd.getpwnam(name)
        if entry.pw_name == name:
            return entry.pw_uid
    return None


class OwnerAccounts:
    """Looks up each new owner at once, and all owners periodically. No container start waits for a slow directory.

    `extra_uids` has a further account for some owners.
    """

    def __init__(self, network: ContainerNetwork, extra_uids: Mapping[str, int | None]) -> None:
        self._network = network
        self._book = network.book
        self._extra_uids = extra_uids
        self._wake = trio.Event()
        self._updated = trio.Event()
        network.on_unknown_owner = lambda: self._wake.set()  # `run` replaces the event.

    async def wait_for_lookups(self) -> None:
        while self._book.unknown_owners:
            await self._updated.wait()

    async def run(self) -> None:
        refresh_s = -inf
        while True:
            self._wake = trio.Event()
            if trio.current_time() >= refresh_s:
                refresh_s = trio.current_time() + REFRESH_S
                self._book.forget_departed_owners()
                await self._update({*self._book.uids})
            await self._update({*self._book.unknown_owners})
            with trio.move_on_at(refresh_s):
                await self._wake.wait()

    async def _update(self, owners: Collection[str]) -> None:
        if not owners:
            return
        uids = await trio.to_thread.run_sync(self._look_up, owners, abandon_on_cancel=True)
        if self._book.set_uids(uids):
            try:
                self._network.commit_peers([])
                known_cluster.write_uids(self._network.directory, self._book.uids)
            except (NetworkError, OSError) as error:
                log.error("cannot let the host's accounts connect to their containers", why=str(error))
        self._updated.set()
        self._updated = trio.Event()

    def _look_up(self, owners: Collection[str]) -> dict[str, tuple[int, ...]]:
        candidates = {owner: (uid_of(owner), self._extra_uids.get(owner)) for owner in owners}
        return {owner: tuple(filter(None, uids)) for owner, uids in candidates.items()}
