"""Remove exited containers in the background, after storing their output."""

import trio

from node.base import logs
from node.containers.allocations.held_images import HeldImages
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.task_logs.output import Claim
from node.containers.runtime.protocol import Exit
from scheduler.model.task import Allocation, Result

log = logs.get("allocations")

REMOVE_RETRY_S = 30.0


class ContainerRemover:
    def __init__(self, services: RunnerServices, images: HeldImages, nursery: trio.Nursery) -> None:
        self._services = services
        self._images = images
        self._nursery = nursery
        self.removing: set[str] = set()
        self.exited_owners: dict[str, str] = {}
        """The owner of each container that has exited and is not yet removed."""

    def remove_soon(self, name: str) -> None:
        if name not in self.removing:
            self.removing.add(name)
            self._nursery.start_soon(self._remove, name)

    async def _remove(self, name: str) -> None:
        """Remove a container, retrying until it succeeds. Only then are its address and images released."""
        await self._store_output(name)
        removed = await self._try_remove(name)
        while not removed:
            await trio.sleep(REMOVE_RETRY_S)
            removed = await self._try_remove(name)
        await self._services.work.remove(name)
        self.removing.discard(name)
        self.exited_owners.pop(name, None)
        if self._services.network is not None:
            self._services.network.detach(name)
        await self._services.limiter.ended(name)
        await self._services.devices.release(name)
        self._images.release(name)

    async def _try_remove(self, name: str) -> bool:
        try:
            await self._services.runtime.remove(name)
        except Exception as error:
            log.exception("cannot remove a container, retrying", container=name, why=str(error))
            return False
        return True

    async def store_batch_output(self, allocation: Allocation, exit_: Exit, outcome: Result) -> Result:
        """Store a batch task's output before its result is reported, because a loss changes the result."""
        claim = Claim.of(allocation.owner, allocation.spec, exit_)
        if claim is not None and await self._store_output(str(allocation.id), claim):
            return outcome
        return self._services.output.with_loss(outcome, allocation.spec)

    async def _store_output(self, name: str, claim: Claim | None = None) -> bool:
        output = self._services.output
        try:
            if claim is not None or (not output.has(name) and output.has_output(self._services.runtime, name)):
                return await trio.to_thread.run_sync(output.adopt, self._services.runtime, name, claim)
        except OSError as error:  # usually a full disk, so the removal must continue
            log.error("cannot store a container's output", container=name, why=str(error))
        except Exception:
            log.exception("cannot store a container's output because of an internal error", container=name)
        return False
