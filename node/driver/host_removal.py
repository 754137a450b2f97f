"""Remove a host from the cluster, and hand over what its ledger holds.

The removal is one write to the record of hosts. The usage totals are copied to the store before it. A failover agent
manages unfinished jobs and sites, and then stops. The queue leader then archives the finished jobs (`archiver.py`).
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import trio

from node.base import logs
from node.base.errors import LedgerUnreachable, NodeError
from node.driver.driver import SchedulerDriver
from node.driver.host_list import HostList
from node.driver.recorded_homes import load_scheduler
from node.driver.usage_copies import UsageCopies
from node.history.archive import JobArchive
from node.history.segments import SegmentUnavailable
from node.ledger.protocol import Content, LedgerError
from node.ledger.unowned import ledger_has_work
from scheduler.core.records import SITES, read_table
from scheduler.model.events import RemovedHomeStatuses
from scheduler.model.messages import WatchedJobStatus, WatchJob
from scheduler.model.settings import Safety
from scheduler.model.site import SiteRecord, is_site_job
from scheduler.queries.host_work import writer_label

READ_TIMEOUT_S = 8.0
POLL_S = 1.0
DEPENDENCY_POLL_S = 5.0

log = logs.get("members")


@dataclass(eq=False)
class HostRemoval:
    """Removes hosts. `read` returns a node's ledger, or None if it is not in etcd."""

    hosts: HostList
    usage: UsageCopies
    driver: SchedulerDriver
    read: Callable[[str], Awaitable[Content | None]]
    archive: JobArchive | None = None

    def __post_init__(self) -> None:
        self._machine = self.driver.machine

    async def remove(self, name: str) -> None:
        """Remove a host whose own agent is not running. Raises LedgerUnreachable, and the errors of `Store.commit`."""
        rows = await self._ledger(name) or {}
        await self.usage.copy_ledger(rows)
        has_work = await ledger_has_work(rows)
        safety = self._machine.cluster_settings.get(Safety, "default")
        is_final = safety is not None and safety.final_removal
        await self.hosts.mark_removed(name, self._machine.number_of(name), has_work=has_work, is_final=is_final)

    async def controlled_writers(self, name: str) -> list[str]:
        """Describe the sole writers that a host's agent could keep running on its own. Raises LedgerUnreachable."""
        labels = [
            f"service {service.key}"
            for service in self._machine.service_definitions()
            if service.keeper == name
            and service.replicas
            and (spec := service.spec_of(service.version))
            and spec.is_sole_writer
        ]
        rows = await self._ledger(name)
        if rows is None:
            return [*labels, f"possibly the jobs and sites of {name}, whose records are only on its disk"]
        sites = (record.site for record in read_table(rows, SITES, SiteRecord).values())
        labels += [f"site {site.key}" for site in sites if site.spec.is_sole_writer]
        if rows:
            home = await load_scheduler(self._machine.config, name, rows)
            jobs = home.workloads(is_relevant=lambda spec: spec.is_sole_writer and not is_site_job(spec))
            labels += [writer_label(job.name, job.owner, job.spec) for job in jobs]
        return labels

    async def _ledger(self, name: str) -> Content | None:
        try:
            with trio.fail_after(READ_TIMEOUT_S):
                return await self.read(name)
        except (LedgerError, trio.TooSlowError) as error:
            raise LedgerUnreachable(
                f"Cannot remove {name}: its job records cannot be read from etcd "
                f"({str(error).rstrip('.') or 'timed out'}). Run `fofoca cluster` to check the members."
            ) from None

    async def resolve_dependencies(self) -> None:
        """Keep answering for removed and sleeping hosts when local jobs depend on their jobs, as no agent does."""
        while True:
            await trio.sleep(DEPENDENCY_POLL_S)
            for name in [*self.hosts.removed(), *self.hosts.power.off]:
                host = self.hosts.get(name)
                if host is None or self.hosts.closed_ledger(name) is None:
                    continue
                requests = self._machine.unanswered_watches(host.number)
                if requests:
                    try:
                        self.driver.post(RemovedHomeStatuses(await self._statuses(name, requests)))
                    except (LedgerError, SegmentUnavailable, trio.TooSlowError) as error:
                        log.info("cannot read the jobs of a removed host; retrying", node=name, why=repr(error))

    async def _statuses(self, name: str, requests: list[WatchJob]) -> list[WatchedJobStatus]:
        with trio.fail_after(READ_TIMEOUT_S):
            rows = await self.read(name)
        # Without high availability the ledger is lost. This node's scheduler then reports the jobs as unknown.
        machine = await load_scheduler(self._machine.config, name, rows) if rows else self._machine
        if rows and self.archive is not None:
            post = partial(machine.handle, trio.current_time())
            await self.archive.recall(machine, {request.job for request in requests}, post)
        return [machine.watched_job_status(request, trio.current_time()) for request in requests]

    def has_work(self) -> bool:
        """Return whether this home has sites, unfinished jobs, or cancelled tasks that have not exited.

        A node removes a task's container only after the home has stored its result.
        """
        return bool(self._machine.site_claims()) or self._machine.awaits_results()

    async def wait_until_dormant(self) -> None:
        """Return when this failover agent is no longer needed, because it has no work, and its host sleeps."""
        name = self._machine.node
        while True:
            await trio.sleep(DEPENDENCY_POLL_S)
            if name in self.hosts.power.off and not self.has_work():
                try:
                    await self.usage.flush()
                    await self.hosts.power.set_needs_failover(name, is_needed=False)
                except NodeError as error:
                    log.info("cannot record the handover of a sleeping host; retrying", why=str(error))
                else:
                    return

    async def wait_until_handed_over(self) -> None:
        """Return when this failover agent is no longer needed, because it has no work, and its host was removed."""
        name = self._machine.node
        while True:
            await self.hosts.wait_until_removed(name)
            has_work = self.has_work()
            try:
                if not has_work:
                    await self.usage.flush()
                await self.hosts.set_has_work(name, has_work=has_work)
            except NodeError as error:
                log.info("cannot record the handover of a removed host; retrying", why=str(error))
            else:
                if not has_work and name in self.hosts.removed():
                    return
            await trio.sleep(POLL_S)
