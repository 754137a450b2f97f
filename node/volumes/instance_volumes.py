"""Provide the private volumes of the instances of a service that has several (see `Deploy.volumes`).

Such a volume is a hidden directory beside its owner's user volumes, and counts towards the same quota. It is named
after the instance's job, so a restart finds it again. It is not registered, and never keeps an instance on its node.
"""

import zlib
from collections.abc import Callable, Iterable
from pathlib import Path

import trio
from msgspec.structs import replace

from node.base import logs
from node.base.errors import Conflict
from node.volumes import implied, staging
from node.volumes.user_volumes import UserVolumes
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Volume
from scheduler.model.task import Allocation

UNUSED_S = 900.0
"""How long a volume is retained without its instance. This is longer than the default backoff between restarts."""
SWEEP_INTERVAL_S = 120.0

log = logs.get("volumes")


class InstanceVolumes:
    def __init__(self, volumes: UserVolumes) -> None:
        self._volumes = volumes
        self._used_s: dict[Path, float] = {}
        """When each directory was last in use, or was first seen since the agent started."""

    async def add(self, allocation: Allocation) -> Allocation:
        """Return a service instance with its private volumes added to its spec."""
        owner = allocation.owner
        spec = allocation.spec
        if spec.service is None:
            return allocation
        paths = spec.deploy.private_paths
        if not paths:
            return allocation
        for target in implied.unmounted(spec, paths):
            name = f"{staging.INSTANCE}{allocation.id.job}-{zlib.crc32(target.encode()):08x}"
            try:
                if not self._volumes.has_directory(owner, name):
                    self._volumes.check_quota(owner)
            except Conflict as error:
                log.warning("an instance starts without its volume", allocation=str(allocation.id), why=str(error))
                continue
            if extended := implied.with_volume(spec, Volume(name=PERSONAL_VOLUMES_ROOT, folder=name, target=target)):
                spec = extended
                self._used_s[self._volumes.directory / owner / name] = trio.current_time()
        await self._volumes.apply_quota(owner)
        return replace(allocation, spec=spec)

    async def run(self, allocations: Callable[[], Iterable[Allocation]]) -> None:
        """Periodically delete the volumes whose instances no longer run on this node."""
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            await self.sweep(allocations)

    async def sweep(self, allocations: Callable[[], Iterable[Allocation]]) -> None:
        paths = await trio.to_thread.run_sync(lambda: list(self._volumes.directory.glob(f"*/{staging.INSTANCE}*")))
        now = trio.current_time()
        jobs = {str(allocation.id.job) for allocation in allocations()}
        for path in paths:
            job, _, _ = path.name.removeprefix(staging.INSTANCE).partition("-")
            if job in jobs:
                self._used_s[path] = now
            elif now - self._used_s.setdefault(path, now) >= UNUSED_S:
                del self._used_s[path]
                try:
                    await trio.to_thread.run_sync(staging.delete, staging.set_aside(path))
                except OSError as error:
                    log.warning("cannot delete an instance's volume", directory=str(path), why=str(error))
