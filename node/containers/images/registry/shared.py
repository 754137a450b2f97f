"""Operations on the allowlist of registries that replicate each change to all nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from node.base import logs
from node.containers.images.registry.allowed import AllowedRegistries, Registry
from node.containers.images.registry.client import RegistryClient
from node.peers.rpc import Peers
from node.peers.shared_map import MapExchange

METHOD = "image.registries"

log = logs.get("registries")


class SharedRegistries:
    def __init__(
        self, allowed: AllowedRegistries, client: RegistryClient, peers: Peers, alive: Callable[[], Sequence[str]]
    ) -> None:
        self._allowed = allowed
        self._client = client
        self._exchange = MapExchange(allowed, METHOD, peers, alive)
        self.sync_with = self._exchange.sync_with
        """Synchronizes the allowlist with a node that has joined."""
        self.retry_forever = self._exchange.retry_forever

    def entries(self) -> Sequence[Registry]:
        return sorted((each for each in self._allowed.entries() if each.allowed), key=lambda each: each.host)

    def find(self, host: str) -> Registry:
        return self._allowed.find(host) or Registry(host)

    async def allow(self, registry: Registry, password: str | None) -> Registry:
        """Allow a registry on every node. If a password is given, it is first verified with the registry.

        Raises InvalidValue, RegistryRefused or RegistryUnavailable without changing anything.
        """
        entry = self._allowed.prepare(registry, password)
        if password is not None:
            await self._client.check(entry)
        entry = await self._allowed.put(entry)
        await self._exchange.broadcast(entry)
        return entry

    async def forbid(self, host: str) -> None:
        await self._exchange.broadcast(await self._allowed.forbid(host))

    async def reencrypt(self) -> None:
        """Re-encrypt the passwords after the cluster's keys changed.

        Each node does this independently, and every node can decrypt the resulting copies.
        """
        if self._allowed.reencrypt():
            try:
                await self._allowed.persist()
            except OSError as error:
                log.error("cannot store registry passwords under the new key", why=str(error))
