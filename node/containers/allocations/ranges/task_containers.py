"""Prepare a range whose tasks each get a new container, and clean up after its tasks.

The runtime builds one template for the range. Each task has its own hostname, and its own addresses and firewall rules,
exactly as if it had been started individually. These are prepared ahead of time, in one batch.
"""

import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import trio

from node.base import logs
from node.base.errors import NodeError
from node.containers.allocations.faults import EXPECTED_ERRORS
from node.containers.allocations.ranges.range_tasks import task_spec
from node.containers.allocations.services import RunnerServices
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.workers import Template
from node.network.bridges import PoolExhausted
from node.network.container_network import ContainerNetwork
from node.network.pools import QUARANTINE_MIN_S
from scheduler.model.option_row import TEMPLATE
from scheduler.model.spec.networking import HOST_NETWORK
from scheduler.model.task import AllocationId
from scheduler.model.task_range import FIRST_ATTEMPT, RangeProgress, TaskRange
from scheduler.model.used_options import option_preventing

log = logs.get("allocations")

ADDRESS_POLL_S = 0.1
DETACH_BATCH = 32
"""The addresses of succeeded tasks are released in batches, because other nodes must fetch every change."""


class NeedsIndividualStart(NodeError):
    """The agent must start each of the job's tasks itself. This is expected, and only slower."""


class TaskContainers:
    """The containers of one range's tasks. `remove_soon` removes a container and its network in the background."""

    def __init__(self, services: RunnerServices, work: TaskRange, remove_soon: Callable[[str], None]) -> None:
        self._services = services
        self._work = work
        self._remove_soon = remove_soon
        self._network = services.network if work.spec.network not in ("none", HOST_NETWORK) else None
        self._prepared: set[int] = set()
        """The indices of the prepared tasks that have not been reported yet."""
        self._to_detach: list[str] = []
        self._template_name = ""

    async def prepare(self, common: ContainerSpec, indices: Sequence[int]) -> tuple[Template, list[Iterable[str]]]:
        """Prepare some leading tasks of `indices`, and return the template and the fields of each prepared task.

        The caller must pass the outcome of every task to `release`, and then call `close`, even if this method fails.
        Raises one of EXPECTED_ERRORS on failure.
        """
        workers = self._services.runtime.workers
        if reason := option_preventing(TEMPLATE, self._work.spec) or workers.template_unsupported_reason(common):
            raise NeedsIndividualStart(f"{reason} needs a setup for each task")
        if self._network is not None:
            address_count = await self._wait_for_addresses(self._network)
            indices = indices[:address_count]
        self._prepared.update(indices)
        specs = await self._task_specs(common, indices)
        self._template_name = f"{common.name}.{secrets.token_hex(8)}"  # cannot occur in a job's command or environment
        template = await workers.make_template(replace(common, name=self._template_name, network=specs[0].network))
        return template, [template.task_fields(spec) for spec in specs]

    async def _task_specs(self, common: ContainerSpec, indices: Sequence[int]) -> list[ContainerSpec]:
        work = self._work
        if self._network is None:
            return [task_spec(common, work, index) for index in indices]
        allocations = [work.allocation(index) for index in indices]
        networks = self._network.attach_all(allocations, await self._services.ranges.base(work.owner))
        return [task_spec(common, work, index, network) for index, network in zip(indices, networks, strict=True)]

    async def _wait_for_addresses(self, network: ContainerNetwork) -> int:
        """Return the number of tasks that may get addresses. Half of the free addresses remain for other jobs."""
        with trio.move_on_after(QUARANTINE_MIN_S + ADDRESS_POLL_S):
            while not (count := network.free_addresses(self._work.spec.networking) // 2):  # noqa: ASYNC110
                await trio.sleep(ADDRESS_POLL_S)
            return count
        raise PoolExhausted("Too few addresses are free to assign them ahead of time.")

    async def release(self, progress: RangeProgress) -> None:
        """Release the resources of the reported tasks, except for the long-running ones.

        Call this before the report is sent, because an unstarted task can return to this node under the same name.
        """
        self._prepared.difference_update(progress.long_running)
        indices = self._prepared.intersection(progress.indices())
        unstarted = set(progress.untouched)
        self._prepared -= indices
        for index in indices:
            name = str(AllocationId(self._work.id.job, index, FIRST_ATTEMPT))
            is_left_over = (self._services.runtime.workers.containers / name).exists()
            if not is_left_over or (index in unstarted and await self._try_remove(name)):
                self._to_detach.append(name)
            else:
                self._remove_soon(name)
        # Any other task may start again, and its DNS name must not resolve to its previous address.
        all_succeeded = indices <= {index for index, result in progress.ended if result.success}
        can_wait_for_batch = all_succeeded and progress.slots and len(self._to_detach) < DETACH_BATCH
        if not can_wait_for_batch:
            self._detach()

    def _detach(self) -> None:
        names, self._to_detach = self._to_detach, []
        if self._network is not None:
            self._network.detach_all(names)

    async def _try_remove(self, name: str) -> bool:
        try:
            await self._services.runtime.remove(name)
        except EXPECTED_ERRORS as error:
            log.warning("cannot remove a container that failed to start", container=name, why=str(error))
            return False
        return True

    def close(self) -> None:
        """Remove the template. Long-running tasks hold their own references to its volumes."""
        if self._template_name:
            self._remove_soon(self._template_name)
