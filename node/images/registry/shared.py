"""The operations on the allowlist of registries that the API offers."""

from collections.abc import Sequence

from node.images.registry.allowed import AllowedRegistries, Registry
from node.images.registry.client import RegistryClient


class SharedRegistries:
    def __init__(self, allowed: AllowedRegistries, client: RegistryClient) -> None:
        self._allowed = allowed
        self._client = client
        self.forbid = allowed.forbid

    def entries(self) -> Sequence[Registry]:
        return sorted(
            (registry for registry in self._allowed.entries() if registry.allowed), key=lambda registry: registry.host
        )

    def find(self, host: str) -> Registry:
        return self._allowed.find(host) or Registry(host)

    async def allow(self, registry: Registry, password: str | None) -> Registry:
        """Allow a registry on every node. If a password is given, it is first verified with the registry.

        Raises InvalidValue, RegistryRefused or RegistryUnavailable without changing anything.
        """
        entry = self._allowed.prepare(registry, password)
        if password is not None:
            await self._client.check(entry)
        await self._allowed.put(entry)
        return self.find(entry.host)
