"""Move finished jobs from the ledger to the archive, and merge, expire and replicate its segments.

A move writes a segment, copies it to enough hosts, adds it to the catalogue, and only then deletes the jobs from the
ledger. After a crash the move starts again. Readers ignore the repetition, and a later merge removes it.
"""

import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence

import trio

from cluster.copies import CopyPlanner, Goal
from cluster.history import Retention, Segment, plan_expiry, plan_merge
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError
from node.base.supervision import start_supervised
from node.driver.driver import SchedulerDriver
from node.driver.host_list import HostList
from node.driver.recorded_homes import load_scheduler
from node.history import segment_file
from node.history.archive import JobArchive
from node.ledger.protocol import Content, LedgerError
from node.peers.replicator import Replicator
from scheduler.home.archived import FinishedJob, JobsArchived
from scheduler.home.retention import BATCH_JOBS
from scheduler.model.job_id import home_number

INTERVAL_S = 5.0
RETRY_S = 15.0
READ_TIMEOUT_S = 120.0
RECOUNT_S = 300.0
VERIFY_INTERVAL_S = 600.0
UNLISTED_S = 900.0
"""How long a file outside the catalogue is left alone. It may be about to be added, or a backup may be reading it."""

log = logs.get("history")


class Archiver:
    """The writing side of the archive on one node. `read_ledger` returns a node's ledger if it is in etcd."""

    def __init__(
        self,
        archive: JobArchive,
        driver: SchedulerDriver,
        hosts: HostList,
        retention: Retention,
        goal: Callable[[], Goal],
        read_ledger: Callable[[str], Awaitable[Content | None]],
    ) -> None:
        self._catalogue = archive.catalogue
        self._segments = archive.segments
        self._driver = driver
        self._machine = driver.machine
        self._hosts = hosts
        self._retention = retention
        self._goal = goal
        self._read_ledger = read_ledger
        self._is_host = not driver.machine.config.is_failover_agent
        self._replicator = Replicator(archive.segments, CopyPlanner(INTERVAL_S, RECOUNT_S), goal)
        self.hand_over = self._replicator.hand_over
        self._unlisted_since_s: dict[str, float] = {}

    def start(self, nursery: trio.Nursery) -> None:
        start_supervised(nursery, self._replicator.run)
        start_supervised(nursery, self._repeat, self._archive_jobs, INTERVAL_S)
        start_supervised(nursery, self._repeat, self._free_space, RETRY_S)
        start_supervised(nursery, self._repeat, self._segments.replace_lost, RETRY_S)
        start_supervised(nursery, self._repeat, self._verify_one, VERIFY_INTERVAL_S)

    async def _repeat(self, step: Callable[[], Awaitable[None]], interval_s: float) -> None:
        while True:
            await aligned_sleep(interval_s)
            try:
                await step()
            except (NodeError, LedgerError, trio.TooSlowError) as error:
                log.warning("cannot maintain the job archive; retrying", why=str(error) or "timed out")
                await trio.sleep(RETRY_S)

    async def _archive_jobs(self) -> None:
        while batch := self._machine.jobs_to_archive(time.time(), self._retention.keep_s):
            archived = JobsArchived([(finished.job.record, finished.usage) for finished in batch])
            # A result that the ledger has not stored could still be replaced by another one.
            write_error = await self._driver.wait_durable()
            if write_error is not None:
                raise write_error
            await self._write(batch)
            await self._driver.request(archived)
            await self._merge(self._machine.node)
        if self._machine.leader == self._machine.node:
            await self._archive_removed_hosts()

    async def _archive_removed_hosts(self) -> None:
        for name, host in list(self._hosts.removed().items()):
            if not host.has_work and self._catalogue.removals.get(name) != host.since_unix_s:
                await self._archive_ledger(name, host.since_unix_s)

    async def _archive_ledger(self, name: str, removed_unix_s: float) -> None:
        with trio.fail_after(READ_TIMEOUT_S):
            rows = await self._read_ledger(name)
        if rows:
            home = await load_scheduler(self._machine.config, name, rows)
            jobs = home.finished_jobs()
            for start in range(0, len(jobs), BATCH_JOBS):
                await self._write(jobs[start : start + BATCH_JOBS])
                await self._merge(name)
        await self._catalogue.removals.update(name, lambda _: removed_unix_s)

    async def _write(self, jobs: Iterable[FinishedJob]) -> None:
        by_number: defaultdict[int, list[FinishedJob]] = defaultdict(list)
        for finished in jobs:
            by_number[home_number(finished.job.id)].append(finished)
        for group in by_number.values():
            content = await trio.to_thread.run_sync(segment_file.build, group, time.time(), self._machine.encoder)
            await self._publish(content)

    async def _merge(self, home: str) -> None:
        by_number: defaultdict[int, list[Segment]] = defaultdict(list)
        for segment in self._catalogue.segments():
            if segment.home == home and segment.digest in self._segments.local:
                by_number[home_number(segment.first_id)].append(segment)
        for segments in by_number.values():
            to_merge = plan_merge(segments, self._retention)
            if to_merge:
                paths = [await self._segments.fetch(segment.digest) for segment in to_merge]
                content = await trio.to_thread.run_sync(segment_file.merge, paths, home, to_merge[-1].written_unix_s)
                await self._publish(content, to_merge)

    async def _publish(self, content: bytes, replaced: Sequence[Segment] = ()) -> None:
        """Add a segment to the archive. This waits for as long as too few hosts can store it."""
        while True:
            segment = await self._segments.store(content)
            holders = await self._replicator.ensure(segment.digest, [self._machine.node])
            reason = f"only {len(holders)} of the required {self._required_copies()} hosts have stored a copy"
            if len(holders) >= self._required_copies():
                try:
                    receipt = await self._catalogue.add(segment, replaced)
                    break
                except NodeError as error:
                    reason = str(error)
            log.warning("cannot archive finished jobs yet, so they stay in the ledger", why=reason)
            await trio.sleep(RETRY_S)
        if receipt.unconfirmed:  # Those nodes cannot find the jobs until the store's repair has reached them.
            await trio.sleep(RETRY_S)
        if not self._is_host:  # A failover agent's directory is abandoned when its home node returns.
            await self._segments.remove(segment.digest)

    def _required_copies(self) -> int:
        if not self._catalogue.store.has_quorum_writes:
            return 1
        hosts = set(self._hosts.names()) - self._hosts.unfit_for_storage()
        return max(1, min(self._goal().copies, len(hosts)))

    async def _free_space(self) -> None:
        """Apply the retention to this home's segments. The queue leader also applies it to those of former hosts."""
        node = self._machine.node
        homes = {node}
        if self._machine.leader == node:
            homes |= set(self._catalogue.homes()).difference(self._hosts.homes())
        for home in sorted(homes):
            home_segments = [segment for segment in self._catalogue.segments() if segment.home == home]
            for segment in plan_expiry(home_segments, self._retention, time.time()):
                await self._catalogue.expire(segment)
                log.info("archived jobs have expired", home=home, jobs=segment.jobs)
        await self._settle_unlisted_files()

    async def _settle_unlisted_files(self) -> None:
        """Delete the files of deleted segments. Any other file is added, because the catalogue may have been lost."""
        now_s = trio.current_time()
        unlisted = sorted(digest for digest in self._segments.local if digest not in self._catalogue)
        self._unlisted_since_s = {digest: self._unlisted_since_s.get(digest, now_s) for digest in unlisted}
        for digest, since_s in self._unlisted_since_s.items():
            if now_s - since_s < UNLISTED_S:
                continue
            if self._catalogue.was_deleted(digest) or not self._is_host:
                await self._segments.remove(digest)
            else:
                await self._catalogue.add(await self._segments.describe(digest))

    async def _verify_one(self) -> None:
        digests = self._segments.needed()
        if digests:
            await self._segments.verify(random.choice(digests))
