"""The operations on allowed registries, which are the same on all nodes."""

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
        """Exchanges all with a node that appeared."""

    def entries(self) -> Sequence[Registry]:
        return sorted((each for each in self._allowed.entries() if each.allowed), key=lambda each: each.host)

    def find(self, host: str) -> Registry:
        return self._allowed.find(host) or Registry(host)

    async def allow(self, registry: Registry, password: str | None) -> Registry:
        """Set a registry on every node. With a password it is asked first whether that opens it.

        Raises InvalidValue, RegistryRefused or RegistryUnavailable with nothing changed.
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
        """The cluster's keys changed. Every node does this by itself, and all copies can be read by all."""
        if self._allowed.reencrypt():
            try:
                await self._allowed.persist()
            except OSError as error:
                log.error("cannot store registry passwords under the new key", why=str(error))
