"""Freeze the tasks that use a volume, so that a backup sees its files at one moment."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from node.base import logs
from node.base.errors import Busy, CallerError
from node.containers.runtime.runtime import Runtime
from node.host.durable_file import write_durably

SETTLE_S = 10.0
"""How long a pause waits for tasks that are starting or exiting."""
SETTLE_POLL_S = 0.02

log = logs.get("backups")


class Pauses:
    """Freezes containers. Each has a marker file in `directory` meanwhile, in case the agent is killed.

    `may_write` returns whether a task has begun to prepare its volumes and has not exited.
    """

    def __init__(
        self,
        directory: Path,
        runtime: Runtime,
        set_frozen: Callable[[str, bool], Awaitable[None]],
        may_write: Callable[[str], bool],
    ) -> None:
        self._directory = directory
        self._runtime = runtime
        self._set_frozen = set_frozen
        self.may_write = may_write

    async def recover(self) -> None:
        """Thaw the containers that the previous agent left frozen."""
        for marker in await trio.to_thread.run_sync(lambda: list(self._directory.glob("[!.]*"))):
            await self._thaw(marker.name)

    @asynccontextmanager
    async def frozen(self, containers: Sequence[str]) -> AsyncIterator[None]:
        """Freeze containers during the block, except those that exit first.

        Raises Busy if one cannot be frozen, or is thawed meanwhile.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        containers_to_freeze = [name for name in containers if not self._runtime.freezer.is_frozen(name)]
        try:
            for container in containers_to_freeze:
                await trio.to_thread.run_sync(write_durably, self._directory / container, b"")
            deadline_s = trio.current_time() + SETTLE_S
            for container in containers_to_freeze:
                await self._freeze_unless_exited(container, deadline_s)
            remaining = [name for name in containers if self.may_write(name)]
            yield
            if thawed := [name for name in remaining if not self._runtime.freezer.is_frozen(name)]:
                raise Busy(f"task {thawed[0]} was thawed or stopped during the backup")
        finally:
            with trio.CancelScope(shield=True):
                for container in containers_to_freeze:
                    await self._thaw(container)

    async def _freeze_unless_exited(self, container: str, deadline_s: float) -> None:
        """Freeze a container. That fails while it is starting or exiting, so retry until `deadline_s`."""
        while self.may_write(container):
            try:
                await self._set_frozen(container, True)
            except CallerError as error:
                if trio.current_time() >= deadline_s:
                    raise Busy(f"task {container} cannot be frozen: {error}") from None
                await trio.sleep(SETTLE_POLL_S)
            else:
                return

    async def _thaw(self, container: str) -> None:
        try:
            await self._set_frozen(container, False)
        except CallerError as error:
            log.info("cannot thaw a container after a backup", container=container, why=str(error))
        (self._directory / container).unlink(missing_ok=True)
