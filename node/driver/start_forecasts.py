"""Compute the expected starts of waiting jobs on demand, and reuse them for a while.

The queue leader collects the jobs of all homes and runs `sim.planning.starts` in a child process. Nothing is stored, so
a new leader starts again at the next request. Requests never wait for a computation.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from math import inf
from typing import Literal, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from node.base import logs
from node.base.processes import module_command, run_process
from node.history.archive import JobArchive
from node.history.segment_file import Query
from node.history.segments import SegmentUnavailable
from node.peers.fan_out import fan_out
from node.peers.method import NOTHING, Method, msgpack
from node.peers.rpc import Peers
from scheduler import Scheduler
from scheduler.model.start_forecast import HISTORY_JOBS, ClusterState, ExpectedStart, JobBatch, StartForecast
from scheduler.queries.job_list import JobFilter
from scheduler.queries.start_inputs import past_runs

CPU_SHARE = 0.04
"""The fraction of a core that forecasts may use in the long run."""
BURST_S = 60.0
"""The CPU share of this much idle time can be used at once, so that a new job soon has a forecast."""
FRESH_S = 60.0
AGE_MAX_S = 3600.0
NODE_CHANGE_MAX = 0.1
"""The fraction of a partition's nodes that may fail or return before a forecast is discarded.

Without this tolerance, a large cluster would rarely have a forecast.
"""
NODE_CHECK_INTERVAL_S = 1.0
RETRY_S = 60.0
COMPUTE_TIMEOUT_S = 600.0
COLLECT_TIMEOUT_S = 30.0
COLLECT_COST_MAX_S = 5.0
"""Collection is charged by its duration. Beyond this, it has been waiting for a node and not working."""
CHECK_TIMEOUT_S = 0.5
CONCURRENT_CALLS = 16
IDS_PER_STEP = 200
ARCHIVE_DAYS = 60
ARCHIVED_OWNERS_PER_FORECAST = 50
ARCHIVED_TASKS_MAX = 10_000
PROGRAM = ("nice", "-n", "10", *module_command("sim.planning.starts"))

ComputeForecast = Callable[[ClusterState], Awaitable[StartForecast]]

log = logs.get("scheduler")


class HomeJobs(msgspec.Struct, frozen=True):
    """A home's compressed batches, the owners of its unfinished jobs, and each user's number of past runs."""

    batches: list[bytes]
    owners: set[str]
    history: dict[str, int]


class RevisionQuery(msgspec.Struct, frozen=True):
    ids: list[int]
    owner: str | None


JOBS = Method("starts.jobs", NOTHING, msgpack(HomeJobs))
REVISIONS = Method("starts.revisions", msgpack(RevisionQuery), msgpack(dict[int, int]))


class CurrentStarts(NamedTuple):
    """The valid part of the latest forecast. Its times count from now."""

    status: Literal["ready", "computing", "off"]
    starts: list[ExpectedStart]
    age_s: float | None = None
    refresh_in_s: float | None = None


@dataclass(eq=False)
class StartForecasts:
    """The queue leader's latest forecast, and every home's responses to the leader."""

    machine: Scheduler
    peers: Peers
    archive: JobArchive | None
    compute: ComputeForecast
    _: KW_ONLY
    is_enabled: bool

    def __post_init__(self) -> None:
        self._requested = trio.Event()
        self._starts: dict[int, ExpectedStart] = {}
        self._computed_s = -inf
        self._assumed_nodes: dict[str, int] = {}
        """The number of available nodes in each partition when the forecast began."""
        self._nodes_checked_s = -inf
        self._next_s = -inf
        self._cost_s = 1.0
        self._archived: dict[str, tuple[float, bytes]] = {}
        """For each user, the expiry time and the batch of the past runs from the archive."""
        self.peers.register(JOBS, self._serve_jobs)
        self.peers.register(REVISIONS, self._serve_revisions)

    async def current(self, ids: Collection[int], owner: str | None) -> CurrentStarts:
        """Return the expected starts of some jobs, or all that have a time, and request a new forecast if one is due.

        With `owner`, the jobs of other users are treated as if they did not exist.
        """
        if not self.is_enabled:
            return CurrentStarts("off", [])
        timed = (row.job for row in self._starts.values() if row.start_s is not None and owner in (None, row.owner))
        revisions = await self._revisions(ids or timed, owner)
        now_s = trio.current_time()
        self._discard_if_nodes_changed(now_s)
        age_s = now_s - self._computed_s
        starts = []
        for job_id, revision in sorted(revisions.items()):
            row = self._starts.get(job_id)
            if row is not None and row.revision == revision and not _has_expired(row, age_s):
                starts.append(_aged(row, age_s))
        shown_age_s = age_s if age_s <= AGE_MAX_S else None
        is_needed = bool(revisions) or not ids
        if not is_needed or (age_s < FRESH_S and len(starts) == len(revisions)):
            return CurrentStarts("ready", starts, shown_age_s)
        self._requested.set()
        return CurrentStarts("computing", starts, shown_age_s, max(0.0, self._next_s - now_s) + self._cost_s)

    async def run(self) -> None:
        while True:
            await self._requested.wait()
            await trio.sleep_until(self._next_s)
            try:
                if self.machine.leader == self.peers.name:
                    await self._refresh()
            except (OSError, trio.TooSlowError) as error:
                log.warning("cannot compute the expected starts of waiting jobs", error=str(error) or "timed out")
                self._cost_s = min(2 * self._cost_s, AGE_MAX_S * CPU_SHARE)
                self._next_s = trio.current_time() + max(RETRY_S, self._cost_s / CPU_SHARE)
            finally:
                self._requested = trio.Event()

    # --- At the queue leader

    def _available_nodes(self) -> dict[str, int]:
        return {partition.name: partition.available_nodes for partition in self.machine.partitions()}

    def _discard_if_nodes_changed(self, now_s: float) -> None:
        if not self._starts or now_s - self._nodes_checked_s < NODE_CHECK_INTERVAL_S:
            return
        self._nodes_checked_s = now_s
        available = self._available_nodes()
        for partition, assumed in self._assumed_nodes.items():
            if abs(available.get(partition, 0) - assumed) > NODE_CHANGE_MAX * assumed:
                self._starts = {}
                self._computed_s = -inf
                return

    async def _refresh(self) -> None:
        began_s = trio.current_time()
        assumed_nodes = self._available_nodes()
        with trio.fail_after(COMPUTE_TIMEOUT_S):
            state = await self._collect()
            collect_s = min(trio.current_time() - began_s, COLLECT_COST_MAX_S)
            forecast = await self.compute(state)
        self._starts = {row.job: row for row in forecast.starts}
        self._computed_s = began_s
        self._assumed_nodes = assumed_nodes
        self._cost_s = collect_s + forecast.cpu_s
        self._next_s = max(self._next_s, began_s - BURST_S) + self._cost_s / CPU_SHARE

    async def _collect(self) -> ClusterState:
        state = self.machine.start_inputs.cluster_state(trio.current_time())
        fetch = partial(self._fetch_jobs, trio.Semaphore(CONCURRENT_CALLS))
        responses = await fan_out(self.machine.alive_nodes(), fetch)
        homes = list(responses.values.values())
        history: Counter[str] = Counter()
        for home in homes:
            history.update(home.history)
        owners = {owner for home in homes for owner in home.owners if history[owner] < HISTORY_JOBS}
        batches = [batch for home in homes for batch in home.batches]
        batches += await self._archived_batches(owners, state.unix_s)
        return replace(state, batches=batches, lacks_homes=len(homes) < len(self.machine.nodes()))

    async def _fetch_jobs(self, slots: trio.Semaphore, home: str) -> HomeJobs:
        async with slots:
            return await self.peers.call(home, JOBS, None, COLLECT_TIMEOUT_S)

    async def _archived_batches(self, owners: set[str], unix_s: float) -> list[bytes]:
        """Return the past runs of users who have few in the ledgers."""
        if self.archive is None:
            return []
        now_s = trio.current_time()
        self._archived = {owner: entry for owner, entry in self._archived.items() if entry[0] > now_s}
        since_unix_s = max(0.0, unix_s - ARCHIVE_DAYS * 86_400)
        for owner in sorted(owners - self._archived.keys())[:ARCHIVED_OWNERS_PER_FORECAST]:
            recent = JobFilter(owner=owner, active_since_unix_s=since_unix_s, newest_first=True, limit=HISTORY_JOBS)
            batch = JobBatch()
            try:
                await _add_archived_runs(batch, self.archive, recent)
            except SegmentUnavailable as error:
                log.info("the expected starts omit a user's archived jobs", owner=owner, error=str(error))
            self._archived[owner] = now_s + AGE_MAX_S, batch.compress()
        return [batch for _, batch in self._archived.values()]

    async def _revisions(self, ids: Iterable[int], owner: str | None) -> dict[int, int]:
        """Return the current revisions of waiting jobs. Only their homes know of every update and hold."""
        by_home: defaultdict[str, list[int]] = defaultdict(list)
        for job_id in ids:
            by_home[self.peers.home_of(job_id) or self.peers.name].append(job_id)
        responses = await fan_out(
            sorted(by_home.keys() & self.machine.alive_nodes()),
            lambda home: self.peers.call(home, REVISIONS, RevisionQuery(by_home[home], owner), CHECK_TIMEOUT_S),
        )
        revisions: dict[int, int] = {}
        for confirmed in responses.values.values():
            revisions.update(confirmed)
        return revisions

    # --- At every home

    async def _serve_jobs(self, _sender: str, _request: None) -> HomeJobs:
        batches = []
        owners: set[str] = set()
        history: Counter[str] = Counter()
        for batch in self.machine.start_inputs.batches(trio.current_time()):
            if batch.active or batch.past:
                batches.append(batch.compress())
                owners.update(job.owner for job in batch.active)
                history.update(run.owner for run in batch.past)
            await trio.lowlevel.checkpoint()
        return HomeJobs(batches, owners, dict(history))

    async def _serve_revisions(self, _sender: str, query: RevisionQuery) -> dict[int, int]:
        revisions: dict[int, int] = {}
        for first in range(0, len(query.ids), IDS_PER_STEP):
            revisions |= self.machine.start_inputs.revisions(query.ids[first : first + IDS_PER_STEP], query.owner)
            await trio.lowlevel.checkpoint()
        return revisions


async def compute_in_child(state: ClusterState) -> StartForecast:
    """Run a forecast at a low priority. Cancellation or the agent's death kills it. Raises OSError."""
    child = await run_process(PROGRAM, stdin=msgspec.msgpack.encode(state))
    if child.returncode:
        raise OSError(f"the process exited with code {child.returncode}: {child.stderr.decode(errors='replace')}")
    return msgspec.msgpack.decode(child.stdout, type=StartForecast)


async def _add_archived_runs(batch: JobBatch, archive: JobArchive, recent: JobFilter) -> None:
    matches = []
    tasks = 0
    for match in await archive.search(Query(recent), unavailable=[]):
        if tasks + match.entry.tasks <= ARCHIVED_TASKS_MAX:
            tasks += match.entry.tasks
            matches.append(match)
    for finished in await archive.load(matches):
        batch.past.extend(past_runs(finished.job))


def _has_expired(row: ExpectedStart, age_s: float) -> bool:
    """Return whether a forecast is too old, or the job should have started by now."""
    if row.start_s is None:
        return age_s > AGE_MAX_S
    return age_s > min(AGE_MAX_S, row.latest_s or row.start_s + FRESH_S)


def _aged(row: ExpectedStart, age_s: float) -> ExpectedStart:
    def from_now(time_s: float | None) -> float | None:
        return None if time_s is None else round(max(0.0, time_s - age_s), 1)

    start_s = row.start_s
    if start_s is not None and row.latest_s is not None and start_s < age_s:
        start_s = (age_s + row.latest_s) / 2  # The job is late, but still within its range.
    return replace(row, start_s=from_now(start_s), earliest_s=from_now(row.earliest_s), latest_s=from_now(row.latest_s))
