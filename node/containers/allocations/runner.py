"""Run allocations as containers and report their results.

This module executes StartContainer, StopContainer and RemoveContainer, and posts ContainerStarted and ContainerEnded.
It provides everything around the runtime: the image, the owner's user ids, the network address and the stored output.
The scheduler's state machine decides which allocations exist.

Each container has one trio task from its start to its exit, and another for its removal. No error in one of them,
including a bug in Fofoca, may affect the others. Otherwise a job that crashes one node would crash every node in turn.
"""

import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

import msgspec
import trio

from fofoca.sync_manifest import MANIFEST
from node.base import logs
from node.base.errors import NodeError
from node.containers.allocations.allocation_spec import allocation_spec
from node.containers.allocations.checkpoints import Checkpointer
from node.containers.allocations.container_spec import (
    NoCommand,
    allocation_of,
    base_limits,
    labels_of,
    result,
)
from node.containers.allocations.faults import EXPECTED_ERRORS, is_node_fault
from node.containers.allocations.freezer import Freezer
from node.containers.allocations.held_images import HeldImages
from node.containers.allocations.hooks import NodeHooks
from node.containers.allocations.host_ids import command_ids, user_base, volume_owner
from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.monitoring.health import LOOPBACK, HealthChecker
from node.containers.allocations.ranges.range_runner import RangeRunner
from node.containers.allocations.removal import ContainerRemover
from node.containers.allocations.resources.device_grants import ChosenGpus
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.task_logs.last_lines import last_lines, with_last_lines
from node.containers.allocations.task_logs.log_reading import LogReader
from node.containers.runtime.errors import ContainerError, StartError, UnknownContainerError
from node.containers.runtime.protocol import Exit, RecoveredContainer, SignalTarget
from node.containers.runtime.spec import ContainerSpec, without_unsupported
from node.images.stack import ImageStack
from node.network import repair
from scheduler.executor.task_health import effective_check, uses_image_check
from scheduler.model.condition import AWAITING_GANG, HealthState
from scheduler.model.events import ContainerEnded, ContainerEvent, ContainerStarted, ContainerUpdated
from scheduler.model.job import JobSpec
from scheduler.model.spec.health import Health
from scheduler.model.task import NO_ENDPOINT, Allocation, AllocationId, Result

log = logs.get("allocations")

STARTS_AT_ONCE_MAX = 8
PAUSED_S = 1.0
NOT_FOUND = 127
"""A shell's exit code for a missing command.

It counts as the job's result, so the job is not retried on another node.
"""

HOST_RESTARTED = "the host was restarted"


@dataclass(slots=True)
class _LiveContainer:
    """The state of a container from `prepare_early` or StartContainer until its exit.

    `committed` is set when the allocation is in the ledger. Until then, the command does not run and no events are
    posted.
    """

    allocation: Allocation
    committed: trio.Event = field(default_factory=trio.Event)
    fetching: trio.CancelScope = field(default_factory=trio.CancelScope)
    watching: trio.CancelScope = field(default_factory=trio.CancelScope)
    gang_wait_over: trio.Event = field(default_factory=trio.Event)
    may_write: bool = False
    may_have_run: bool = False
    started: bool = False
    stop_grace_s: float | None = None
    lease_until_s: float | None = None
    needs_epilog: bool = False
    checkpointer: Checkpointer | None = None


class AllocationRunner:
    def __init__(self, services: RunnerServices, post: Callable[[ContainerEvent], None], nursery: trio.Nursery) -> None:
        self._services = services
        self.devices = services.devices
        self._nursery = nursery
        self._starting = trio.CapacityLimiter(STARTS_AT_ONCE_MAX)
        self._post = post
        self._live: dict[AllocationId, _LiveContainer] = {}
        self._exited: set[AllocationId] = set()
        """The containers that have exited but are not yet removed.

        A start that was decided before the exit was reported must not run them again.
        """
        self._releasing: set[AllocationId] = set()
        """The exited containers whose results are reported as soon as their resources have been released."""
        self._containers: Sequence[RecoveredContainer] | None = None
        self._recovered: dict[AllocationId, RecoveredContainer] = {}
        services.ranges.active_owners = self._active_owners
        services.output.batch.running_jobs = lambda: [id.job for id in list(self._live)]
        self.credentials = services.credentials
        self.files = services.work.files
        self.write_leases = services.runtime.write_leases
        self.logs = LogReader(services.runtime, services.output, self._running)
        self.conditions = Conditions(post, self._live.__contains__)
        self._images = HeldImages(services, self.conditions, nursery)
        self.remover = ContainerRemover(services, self._images, nursery)
        self._health = HealthChecker(services.runtime, self.conditions)
        self.freezer = Freezer(
            services.runtime, post, self._live.__contains__, self.conditions.set_frozen, nursery, self._apply_time_limit
        )
        self.ranges = RangeRunner(services, self._adopt, self.remover.remove_soon, post, nursery)

    def _active_owners(self) -> list[str]:
        live_owners = (live.allocation.owner for live in self._live.values())
        return [*live_owners, *self.remover.exited_owners.values(), *self.ranges.owners()]

    def _adopt(self, spec: ContainerSpec) -> None:
        """Track a task that has left its range. The following `start` call finds it already running."""
        self._recovered[AllocationId.parse(spec.name)] = self._services.runtime.adopt(spec.name)

    async def find_allocations(self) -> Sequence[Allocation]:
        """Return the allocations whose containers are running or have run. Call this method first after a restart.

        The allocations are read from the containers themselves, in case the ledger was lost.
        """
        self._containers = await self._services.runtime.recover()
        allocations = (allocation_of(container.spec) for container in self._containers if _was_seen_running(container))
        return [allocation for allocation in allocations if allocation is not None]

    async def recover(self, held: Iterable[Allocation], *, restarted: bool = False) -> None:
        """After a restart, reconcile the state machine's allocations with the containers that were found.

        An allocation in `held` continues, or is set up now if it never was. A container without an allocation is
        removed.

        If `restarted` is true, the host has also rebooted and nothing continues. An allocation that left no trace may
        still have run, so it is reported as exited.
        """
        wanted = {str(allocation.id): allocation for allocation in held}
        if self._containers is None:
            await self.find_allocations()
        for container in self._containers or ():
            if container.running and container.spec is not None:
                self._services.devices.adopt(container.spec)
            if container.name in wanted:
                self._recovered[wanted[container.name].id] = container
                if container.running and container.spec is not None:
                    self.credentials.adopt(container.spec, wanted[container.name])
            else:
                log.info("removing a container that has no allocation", container=container.name)
                self.remover.remove_soon(container.name)
        if self._services.network is not None:
            self._services.network.recover(wanted.keys() | self.remover.removing)
        self._services.grants.keep_only(wanted)
        await self._services.work.keep_only(
            {name: allocation.spec.files.archives for name, allocation in wanted.items()}
        )
        await self._services.limiter.keep_only(wanted.keys() | self.remover.removing)
        await self._services.devices.keep_only(wanted.keys() | self.remover.removing)
        for allocation in wanted.values():
            # After a power failure, the files of a task that had just exited may be incomplete.
            has_artifacts = allocation.spec.files.artifacts
            was_running = _was_seen_running(self._recovered.get(allocation.id))
            if restarted and (has_artifacts or not was_running):
                self._report_lost(allocation)
            # An allocation that needs a lease and is not running starts only when it gets a new lease.
            elif allocation.id in self._recovered or not allocation.single:
                self.start(allocation)

    def _report_lost(self, allocation: Allocation) -> None:
        self._recovered.pop(allocation.id, None)
        self._images.hold(allocation)
        self._services.grants.forget(str(allocation.id))
        self._report_exit(allocation.id, Result(error=HOST_RESTARTED))

    def _report_exit(self, id: AllocationId, outcome: Result) -> None:
        self._exited.add(id)
        self._post(ContainerEnded(id, outcome))

    def prepare_early(self, allocation: Allocation) -> None:
        """Set up a container in the background without running its command.

        `start` must follow. If the agent exits first, the next agent removes the container. Tasks that share containers
        are skipped, because they would block tasks that are ready to start.
        """
        if not allocation.spec.shares_containers:
            self._ensure_live(allocation)

    def start(self, allocation: Allocation, lease_until_s: float | None = None) -> None:
        """Set up and start a container in the background. A repeated call for the same id only renews its lease."""
        live = self._ensure_live(allocation)
        if live is None:
            log.info("not restarting an allocation that has exited", allocation=str(allocation.id))
            return
        if lease_until_s is not None:
            self.renew(allocation.id, lease_until_s)
        if not live.committed.is_set():
            self._services.output.forget(str(allocation.id))
            if not allocation.spec.life.retry_exit_code:  # Otherwise, all attempts form one log.
                self._services.output.forget_old_attempt(allocation.id)
            live.committed.set()

    def run_command(self, id: AllocationId) -> None:
        """Let a container that waits for the rest of its gang run its command."""
        live = self._live.get(id)
        if live is not None:
            live.gang_wait_over.set()

    def request_yield(self, id: AllocationId) -> None:
        """Send SIGWINCH to a pool worker. A program ignores that signal until it is ready to handle it."""
        self.signal(id, ("WINCH",), "command")

    def signal(self, id: AllocationId, signals: tuple[str, ...], target: SignalTarget) -> None:
        """Send signals to a container in the background, if it is running."""
        self._nursery.start_soon(self._signal, str(id), signals, target)

    async def _signal(self, name: str, signals: tuple[str, ...], target: SignalTarget) -> None:
        try:
            for signal_name in signals:
                await self._services.runtime.signal(name, signal_name, target)
        except (ContainerError, OSError) as error:
            log.info("cannot signal a container", container=name, why=str(error))

    def _ensure_live(self, allocation: Allocation) -> _LiveContainer | None:
        live = self._live.get(allocation.id)
        if live is None and allocation.id not in self._exited:
            live = _LiveContainer(allocation)
            self._live[allocation.id] = live
            self._nursery.start_soon(self._run, live)
        return live

    def renew(self, id: AllocationId, until_s: float) -> None:
        """Extend a container's lease to `until_s` on trio's clock.

        Its supervisor stops it then, unless it is renewed.
        """
        live = self._live.get(id)
        if live is not None:
            live.lease_until_s = until_s
            if live.started:
                self._nursery.start_soon(self._renew, live)

    async def _renew(self, live: _LiveContainer) -> None:
        try:
            await self._send_lease(live)
        except (UnknownContainerError, OSError) as error:
            log.warning("cannot renew a container's lease", allocation=str(live.allocation.id), why=str(error))

    async def _send_lease(self, live: _LiveContainer) -> None:
        """Send the lease to the supervisor. If this process was paused meanwhile, send the remaining time again.

        Raises OSError on failure, because a container must not start without its lease.
        """
        sent_s = -math.inf
        while live.lease_until_s is not None and trio.current_time() - sent_s > PAUSED_S:
            sent_s = trio.current_time()
            await self._services.runtime.set_lease(str(live.allocation.id), max(0.0, live.lease_until_s - sent_s))

    def stop(self, id: AllocationId, grace_s: float, reason: str) -> None:
        """Stop a container. ContainerEnded follows, immediately if the container does not exist."""
        live = self._live.get(id)
        log.info("stopping", allocation=str(id), why=reason)
        if id in self._releasing:
            return
        if live is None:
            self._report_exit(id, Result(error="the node has no container for this allocation"))
            return
        live.stop_grace_s = grace_s
        live.gang_wait_over.set()
        live.fetching.cancel()
        live.watching.cancel()
        if live.started:
            self._nursery.start_soon(self._stop, live, grace_s)

    def remove(self, id: AllocationId) -> None:
        """Remove an exited container in the background. Its output is stored."""
        self._exited.discard(id)
        self.remover.remove_soon(str(id))

    def may_write(self, container: str) -> bool:
        """Return whether a task can change its volumes, which it can from their preparation until its exit."""
        id = AllocationId.parse(container)
        if id in self._recovered:
            return self._recovered[id].running
        return id in self._live and self._live[id].may_write

    def _running(self, id: AllocationId) -> JobSpec | None:
        live = self._live.get(id)
        return live.allocation.spec if live is not None else None

    async def _run(self, live: _LiveContainer) -> None:
        id = live.allocation.id
        error_code = ""
        try:
            exit_ = await self._run_to_exit(live)
            outcome = result(exit_, live.allocation.spec)
            live.may_write = False  # Storing artifacts can take long.
            if live.allocation.spec.files.artifacts and _has_artifacts(live, outcome):
                outcome = await self._collect_artifacts(live, outcome)
            outcome = await self.remover.store_batch_output(live.allocation, exit_, outcome)
        except NoCommand as error:
            outcome = Result(exit_code=NOT_FOUND, error=str(error))
        except EXPECTED_ERRORS as error:
            not_started = live.stop_grace_s is None and (isinstance(error, StartError) or not live.may_have_run)
            reason = str(getattr(error, "reason", error))
            outcome = Result(error=reason, unfit=is_node_fault(error), not_started=not_started)
            error_code = error.error_code if isinstance(error, NodeError) else ""
        except Exception as bug:
            log.exception("a container failed with an internal error", allocation=str(id))
            outcome = Result(error=f"internal error in the node's agent ({type(bug).__name__}, see its log)")
        await self._finish(live, outcome, error_code)

    async def _finish(self, live: _LiveContainer, outcome: Result, error_code: str) -> None:
        """Run the epilog of an exited container, release its resources and report its result."""
        id = live.allocation.id
        live.may_write = False
        if live.checkpointer is not None:
            live.checkpointer.close()
        self.credentials.revoke(str(id))
        await live.committed.wait()
        if not outcome.success and live.stop_grace_s is None:
            outcome = with_last_lines(outcome, self._last_lines(str(id)))
            await self._services.devices.check_after_failure(str(id))
        live.watching.cancel()
        hooks = self._services.hooks
        if live.needs_epilog and hooks is not None and hooks.apply_to(live.allocation.spec):
            live.started = False  # there is no container left to stop
            await hooks.epilog(live.allocation, self._services.devices.gpu_numbers(str(id)), outcome)
        self._exited.add(id)
        self._releasing.add(id)
        self.remover.exited_owners[str(id)] = live.allocation.owner
        del self._live[id]
        self.logs.forget(id)
        self.conditions.forget(id)
        self._services.grants.forget(str(id))
        if self._services.network is not None:
            self._services.network.release_exited(str(id))
        await self._services.limiter.ended(str(id))
        await self._services.devices.release(str(id))
        if outcome.error:
            log.warning("cannot run a task's container", allocation=str(id), why=outcome.error)
        self._releasing.discard(id)
        self._post(ContainerEnded(id, outcome, error_code))

    async def _collect_artifacts(self, live: _LiveContainer, outcome: Result) -> Result:
        live.watching.cancel()
        self.conditions.set(live.allocation.id, activity="storing artifacts")
        if live.allocation.spec.files.resumes:
            return await self._checkpointer(live).collect(outcome)
        return await self._services.work.collect(live.allocation, outcome)

    def _checkpointer(self, live: _LiveContainer) -> Checkpointer:
        live.checkpointer = live.checkpointer or Checkpointer(self._services, live.allocation, self.conditions)
        return live.checkpointer

    async def _fill_work_directory(self, live: _LiveContainer, image: ImageStack | None) -> None:
        """Fetch and extract a task's uploads and inputs. A request to stop the task cancels this."""
        allocation = live.allocation
        host_user = allocation.spec.user
        uid, gid = command_ids(allocation.spec, image)
        base = 0 if host_user else await user_base(self._services, allocation)
        host_ids = await volume_owner(self._services, allocation) or (base + uid, base + gid)
        live.fetching = trio.CancelScope()
        with live.fetching:
            if live.stop_grace_s is None:
                await self._services.work.fill(allocation, (uid, gid), host_ids, root_uid=base if uid else host_ids[0])

    def _last_lines(self, name: str) -> str:
        try:
            return last_lines(self._services.runtime.output.read_log, name)
        except UnknownContainerError, OSError:  # it was never set up, or its disk is unavailable
            return ""

    async def _run_to_exit(self, live: _LiveContainer) -> Exit:
        recovered = self._recovered.pop(live.allocation.id, None)
        if recovered is not None and not _was_seen_running(recovered):
            await self._services.runtime.remove(recovered.name)  # the previous agent exited during its setup
            recovered = None
        if recovered is None:
            await self._set_up(live)
        else:
            live.may_write = True
            live.may_have_run = True
            live.needs_epilog = True
            self._images.hold(live.allocation)
            await self._take_over(live.allocation, recovered)
        if recovered is not None and recovered.exit is not None:
            return recovered.exit
        return await self._watch(live, recovered)

    async def _take_over(self, allocation: Allocation, container: RecoveredContainer) -> None:
        """Manage a recovered container.

        Its limits are set again, because the previous agent may have died during a change.
        """
        if not container.running or container.spec is None:
            return
        self._services.limiter.reclaim(container.spec, allocation.spec)
        await self._services.limiter.started(container.spec, allocation.spec.limits)
        if reason := await self._change(allocation):
            log.warning("cannot apply a job's limits to its container", container=container.name, why=reason)

    def change(self, allocation: Allocation, revision: int) -> None:
        """Apply a changed job's limits to its running container in the background.

        ContainerUpdated reports the outcome.
        """
        self._nursery.start_soon(self._change_and_report, allocation, revision)

    async def _change_and_report(self, allocation: Allocation, revision: int) -> None:
        reason = await self._change(allocation)
        if not reason:
            self._restart_checks(allocation)
        self._post(ContainerUpdated(allocation.id, revision, reason))

    def _restart_checks(self, allocation: Allocation) -> None:
        live = self._live.get(allocation.id)
        if live is None or live.allocation.spec.life.health == allocation.spec.life.health:
            return
        live.watching.cancel()
        live.allocation = allocation
        live.watching = trio.CancelScope()
        self.conditions.set(allocation.id, health=HealthState.NONE, why="", uses_image_check=False)
        self._start_checks(live)

    async def _apply_time_limit(self, id: AllocationId) -> str:
        allocation = allocation_of(self._services.limiter.spec(str(id)))
        if allocation is not None and allocation.spec.time_limit_s:
            return await self._change(allocation)
        return ""

    async def _change(self, allocation: Allocation) -> str:
        """Apply an allocation's limits.

        Return "" on success, or the reason why the previous limits remain in effect.
        """
        services = self._services
        current = self._services.limiter.spec(str(allocation.id))
        if current is None:
            return "it is not running"
        limits = base_limits(allocation.spec, services.settings, services.offered, allocation.grant)
        try:
            spec = replace(
                current, labels=labels_of(allocation), time_limit_s=self.freezer.time_limit_s(allocation), **limits
            )
            services.limiter.reclaim(spec, allocation.spec)
            await services.limiter.change(without_unsupported(spec, services.runtime.features), allocation.spec.limits)
        except EXPECTED_ERRORS as error:
            return str(getattr(error, "reason", error))
        except Exception as bug:
            log.exception("cannot change a container's limits", allocation=str(allocation.id))
            return f"internal error in the node's agent ({type(bug).__name__}, see its log)"
        return ""

    async def _watch(self, live: _LiveContainer, container: RecoveredContainer | None) -> Exit:
        id = live.allocation.id
        if container is not None and container.started_unix_s:
            started_unix_s = container.started_unix_s
        else:
            started_unix_s = time.time()
        live.started = True
        await self._renew(live)
        network = self._services.network
        local_endpoint = network.endpoint_of(str(id)) if network is not None else NO_ENDPOINT
        endpoint = msgspec.structs.replace(local_endpoint, host=self._services.address)
        self._start_checks(live, new=container is None)
        self._post(ContainerStarted(id, started_unix_s, endpoint))
        if live.stop_grace_s is not None:
            await self._stop(live, live.stop_grace_s)
        if container is not None:
            self.conditions.set(id, frozen=self._services.runtime.freezer.is_frozen(str(id)))
        if live.allocation.spec.files.resumes:
            return await self._checkpointer(live).run_until_exit(started_unix_s)
        return await self._services.runtime.wait(str(id))

    def _start_checks(self, live: _LiveContainer, *, new: bool = False) -> None:
        """Start a container's health checks.

        If the check comes from the image, that is reported immediately. Other nodes cannot see the check, and would
        assume that the task is healthy.
        """
        id = live.allocation.id
        spec = live.allocation.spec
        image_check = self._images.health_check(str(id)) if uses_image_check(spec) else None
        if image_check is not None:
            self.conditions.set(id, health=HealthState.STARTING, uses_image_check=True)
        check = effective_check(spec, image_check)
        if check is not None:
            self._nursery.start_soon(self._watch_health, live, check)
        elif new and spec.service is not None:
            self.conditions.set(id, health=HealthState.STARTING)
            self._nursery.start_soon(self._watch_health, live, None)

    async def _watch_health(self, live: _LiveContainer, check: Health | None) -> None:
        """Check a container's health while it runs. After an internal error, its health state stays unchanged."""
        id = live.allocation.id
        network = self._services.network
        if live.stop_grace_s is not None:
            return
        addresses = network.endpoint_of(str(id)).addresses if network is not None else (LOOPBACK,)
        try:
            with live.watching:
                if check is None:
                    await self._health.watch_start(id)
                else:
                    address = addresses[0] if addresses else LOOPBACK
                    user = live.allocation.spec.user
                    host_uid = user.uid if user and address == LOOPBACK else None
                    lease_home = live.allocation.home if live.allocation.spec.has_write_lease else ""
                    await self._health.watch(id, check, address, host_uid, lease_home)
        except Exception as bug:
            log.exception("health checks stopped after an internal error", allocation=str(id), why=str(bug))

    async def _stop(self, live: _LiveContainer, grace_s: float) -> None:
        name = str(live.allocation.id)
        try:
            if live.checkpointer is not None:
                await live.checkpointer.before_stop()
            await self._services.runtime.stop(name, grace_s)
        except UnknownContainerError:
            log.debug("a container exited before it was stopped", container=name)
        except Exception as error:  # its home node retries until it has exited
            log.exception("cannot stop a container", container=name, why=str(error))

    async def _set_up(self, live: _LiveContainer) -> None:
        services = self._services
        image = await self._images.fetch(live.allocation, live.fetching)
        files = live.allocation.spec.files
        if files.has_work_directory or files.contents:
            await self._fill_work_directory(live, image)
        job = live.allocation.spec
        if services.hooks is not None and services.hooks.apply_to(job):
            await self._run_prolog(live, services.hooks)
        async with self._starting:
            if live.stop_grace_s is not None:
                raise NodeError("stopped before it started")
            live.may_write = True
            spec = await allocation_spec(services, live.allocation, image)
            owner_mark = await services.ranges.base(live.allocation.owner)
            spec = await services.devices.add(spec, job.request, ChosenGpus.of(live.allocation))
            spec = services.limiter.dedicate(spec, job)
            await services.runtime.reserve(spec)
            if services.network is not None:
                await services.network.wait_for_address(live.allocation)
            started_s = time.monotonic()
            if services.network is not None and (network_spec := services.network.attach(live.allocation, owner_mark)):
                # Programs such as PyTorch send the first address of their host name to the other members.
                hides_address6 = job.gang is not None and services.host.has_unrouted_ipv6
                spec = replace(spec, network=replace(network_spec, hides_address6=hides_address6))
                await services.network.save_backends(live.allocation)
            try:
                await self._start(live, spec)
            except ContainerError:
                if services.network is not None and spec.network is not None:
                    repair.check(services.network, started_s)
                raise
            await services.limiter.started(spec, live.allocation.spec.limits)
        if job.files.volumes:
            await services.grants.volumes_mounted(live.allocation.owner, job)

    async def _run_prolog(self, live: _LiveContainer, hooks: NodeHooks) -> None:
        """Run the prolog once the allocation is durable, so that the epilog follows even after an agent restart."""
        await live.committed.wait()
        if live.stop_grace_s is not None:
            return
        name = str(live.allocation.id)
        job = live.allocation.spec
        devices = self._services.devices
        live.needs_epilog = True
        await devices.assign(name, job.request, ChosenGpus.of(live.allocation))
        self.conditions.set(live.allocation.id, activity="running the node's prolog")
        try:
            await hooks.prolog(live.allocation, devices.gpu_numbers(name))
        finally:
            self.conditions.set(live.allocation.id, activity="")

    async def _start(self, live: _LiveContainer, spec: ContainerSpec) -> None:
        runtime = self._services.runtime
        timeout_s = self._services.settings.start_timeout_s
        with trio.move_on_after(timeout_s) as limit:
            await runtime.prepare(spec)
            if not live.committed.is_set() or live.allocation.awaits_gang:
                limit.deadline = math.inf  # waiting for the ledger or the gang does not count
                await live.committed.wait()
                await self._await_gang(live)
                limit.deadline = trio.current_time() + timeout_s
            if live.stop_grace_s is not None:
                raise NodeError("stopped before it started")
            if live.allocation.spec.attached:
                self.logs.await_owner(live.allocation.id)
            if live.allocation.spec.files.resumes:
                await self._checkpointer(live).watch(is_new=True)
            await self._send_lease(live)
            live.may_have_run = True
            await runtime.start(spec)
            return
        await runtime.remove(spec.name)  # so that it cannot start after the failure is reported
        raise NodeError(f"its setup took longer than {timeout_s:g} s (runtime.start_timeout_s)")

    async def _await_gang(self, live: _LiveContainer) -> None:
        if not live.allocation.awaits_gang:
            return
        self.conditions.set(live.allocation.id, activity=AWAITING_GANG)
        self._starting.release()  # Other members may need this turn for their own setup.
        try:
            await live.gang_wait_over.wait()
        finally:
            with trio.CancelScope(shield=True):
                await self._starting.acquire()
        self.conditions.set(live.allocation.id, activity="")


def _has_artifacts(live: _LiveContainer, outcome: Result) -> bool:
    """Return whether to store an attempt's artifacts. A stopped attempt needs them as a checkpoint, or for --sync."""
    files = live.allocation.spec.files
    is_wanted = live.stop_grace_s is None or files.resumes or MANIFEST in files.artifacts
    return outcome.success or (outcome.exit_code is not None and is_wanted)


def _was_seen_running(container: RecoveredContainer | None) -> bool:
    return container is not None and (container.exit is None or container.exit.started_unix_s is not None)
