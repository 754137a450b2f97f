"""A private view of a repository, in which a node can rebuild the index although it must not write."""

from collections.abc import AsyncIterator

from node.features.backup.volumes.repositories import RemoteRepository


class RepositoryOverlay(RemoteRepository):
    """Keeps all writes and deletions in memory."""

    def __init__(self, base: RemoteRepository) -> None:
        super().__init__(base._peers, base.node, base._name)
        self._written: dict[str, bytes] = {}
        self._deleted: set[str] = set()

    async def size(self, name: str) -> int | None:
        if name in self._written:
            return len(self._written[name])
        return None if name in self._deleted else await super().size(name)

    async def sizes(self, directory: str) -> dict[str, int]:
        stored = {} if directory == "locks/" else await super().sizes(directory)
        sizes = {name: size for name, size in stored.items() if directory + name not in self._deleted}
        for name, content in self._written.items():
            if name.startswith(directory):
                sizes[name.removeprefix(directory)] = len(content)
        return sizes

    async def read(self, name: str, start: int, end: int) -> AsyncIterator[bytes]:
        if name in self._written:
            yield self._written[name][start:end]
        else:
            async for chunk in super().read(name, start, end):
                yield chunk

    async def write(self, name: str, chunks: AsyncIterator[bytes]) -> None:
        self._written[name] = b"".join([chunk async for chunk in chunks])

    async def delete(self, name: str) -> None:
        self._written.pop(name, None)
        self._deleted.add(name)
