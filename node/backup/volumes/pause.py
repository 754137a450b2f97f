"""Freeze the tasks that use a volume, so that a backup sees its files at one moment."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from node.base import logs
from node.base.errors import Busy, CallerError
from node.base.host.durable_file import write_durably
from node.containers.runtime.runtime import Runtime

log = logs.get("backups")


class Pauses:
    """Freezes containers. Each has a marker file in `directory` meanwhile, in case the agent is killed."""

    def __init__(self, directory: Path, runtime: Runtime, set_frozen: Callable[[str, bool], Awaitable[None]]) -> None:
        self._directory, self._runtime, self._set_frozen = directory, runtime, set_frozen

    async def recover(self) -> None:
        """Thaw the containers that the previous agent left frozen."""
        for marker in await trio.to_thread.run_sync(lambda: list(self._directory.glob("[!.]*"))):
            await self._thaw(marker.name)

    @asynccontextmanager
    async def frozen(self, containers: Sequence[str]) -> AsyncIterator[None]:
        """Freeze containers during the block. Raises Busy if one is starting or exiting, or is thawed meanwhile."""
        self._directory.mkdir(parents=True, exist_ok=True)
        ours = [each for each in containers if not self._runtime.freezer.is_frozen(each)]
        try:
            for container in ours:
                await trio.to_thread.run_sync(write_durably, self._directory / container, b"")
                try:
                    await self._set_frozen(container, True)
                except CallerError as error:
                    raise Busy(f"task {container} cannot be frozen: {error}") from None
            yield
            if thawed := [each for each in containers if not self._runtime.freezer.is_frozen(each)]:
                raise Busy(f"task {thawed[0]} was thawed or stopped during the backup")
        finally:
            with trio.CancelScope(shield=True):
                for container in ours:
                    await self._thaw(container)

    async def _thaw(self, container: str) -> None:
        try:
            await self._set_frozen(container, False)
        except CallerError as error:
            log.info("cannot thaw a container after a backup", container=container, why=str(error))
        (self._directory / container).unlink(missing_ok=True)
