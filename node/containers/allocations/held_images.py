"""Fetch the images of containers, and protect them from garbage collection until the containers are removed."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress

import trio

from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.services import RunnerServices
from node.images.errors import ImageUnreachable
from node.images.reference import split_stack
from node.images.stack import ImageStack
from scheduler.model.spec.health import Health
from scheduler.model.task import Allocation

FETCH_REPORT_INTERVAL_S = 1.0


class HeldImages:
    def __init__(self, services: RunnerServices, conditions: Conditions, nursery: trio.Nursery) -> None:
        self._services = services
        self._conditions = conditions
        self._nursery = nursery
        self._digests: dict[str, tuple[str, ...]] = {}
        """The images of each container, by its name."""

    async def fetch(self, allocation: Allocation, scope: trio.CancelScope) -> ImageStack | None:
        """Fetch the job's images if necessary and hold them.

        Return None if none is needed or `scope` was cancelled.
        """
        digests = allocation.spec.image_digest
        if not digests:
            return None
        images = self._services.images
        stack_digests = split_stack(digests)
        progress_reports = nullcontext() if images.has(stack_digests) else self._reporting_fetches(allocation)
        with scope, progress_reports:
            try:
                held = await images.acquire(stack_digests, str(allocation.id))
            except ImageUnreachable as error:
                names = dict(zip(stack_digests, allocation.spec.image.split(";"), strict=False))
                raise ImageUnreachable(names.get(error.image) or error.image) from None
            self._digests[str(allocation.id)] = held
            return images.stack(held)
        return None

    @contextmanager
    def _reporting_fetches(self, allocation: Allocation) -> Iterator[None]:
        """Report the progress of image fetches in the task's condition during the block."""
        scope = trio.CancelScope()
        self._nursery.start_soon(self._report_fetches, allocation, scope)
        try:
            yield
        finally:
            scope.cancel()
            self._conditions.set(allocation.id, activity="")

    async def _report_fetches(self, allocation: Allocation, scope: trio.CancelScope) -> None:
        spec = allocation.spec
        images = self._services.images
        digests_and_names = list(zip(spec.image_digest.split(";"), spec.image.split(";"), strict=False))
        with scope:
            while True:
                await trio.sleep(FETCH_REPORT_INTERVAL_S)
                with suppress(OSError):  # the files may be moved concurrently
                    progress = (images.fetch_progress(digest, name or digest) for digest, name in digests_and_names)
                    self._conditions.set(allocation.id, activity=next(filter(None, progress), ""))

    def hold(self, allocation: Allocation) -> None:
        """Hold the images of a recovered container until the container is removed."""
        if digests := allocation.spec.image_digest:
            name = str(allocation.id)
            self._digests[name] = self._services.images.acquire_local(split_stack(digests), name)

    def health_check(self, name: str) -> Health | None:
        """Return the health check that a container's images define."""
        digests = self._digests.get(name)
        return self._services.images.stack(digests).config.health if digests else None

    def release(self, name: str) -> None:
        for digest in self._digests.pop(name, ()):
            self._services.images.store.release(digest, name)
