"""Store the artifacts of a running task as checkpoints, whenever they are due, changed and complete.

Artifacts are complete if none is open for writing, none has changed for `quiet_s`, and the save has no temporary file
left. Logs only grow, so they are stored as they are. `scheduler/home/checkpoints.py` decides which checkpoints count.
"""

import math
import stat
import time
from collections.abc import AsyncIterator, Mapping
from functools import partial

import trio
from msgspec.structs import replace

from fofoca.archives import ArchiveError, pack_labelled
from node.base import logs
from node.base.errors import NodeError
from node.containers.allocations.live_artifacts import Version, entries, is_log, scan, temporary_files
from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.work_directories import in_thread, watched_patterns
from node.containers.runtime.protocol import Exit
from node.host.mounts.mount_calls import MountError
from scheduler.model.checkpoint import Checkpoint, CheckpointReport, quiet_s
from scheduler.model.condition import shorten_text
from scheduler.model.gang_members import runs_script
from scheduler.model.task import Allocation, Result

POLLS_PER_QUIET = 4
IDLE_PER_SCAN = 20
"""The minimum ratio of the pause between scans to their duration, which limits the load of large directories."""
EARLIER_MAX = 4
CLEANUP_S = 120.0
"""The time for which a wrapper script may continue after its program was killed."""
NOT_DUE = "the first interval of the attempt is not over"
UNWRITTEN = "the attempt has not written any artifact yet, apart from logs"
_ERRORS = (NodeError, ArchiveError, MountError, OSError)

log = logs.get("files")


class Checkpointer:
    """Watches the artifacts of one attempt that resumes."""

    def __init__(self, services: RunnerServices, allocation: Allocation, conditions: Conditions) -> None:
        self._runtime = services.runtime
        self._work = services.work
        self._allocation = allocation
        self._conditions = conditions
        self._interval_s = allocation.spec.files.checkpoint_interval_s
        self._quiet_s = quiet_s(self._interval_s)
        self._patterns = watched_patterns(allocation)
        self._filled_ns, self._received = self._work.received(allocation)
        self._report = CheckpointReport()
        self._seen: dict[str, Version] = {}
        self._stored: dict[str, Version] | None = None
        self._since_unix_s = self._until_unix_s = self._tried_unix_s = time.time()
        """The period in which the artifacts other than logs have equalled `_seen`, and the last try to store them."""
        self._scan_s = 0.0
        self._last_change = ""
        self._limit_unix_s = math.inf
        self.is_stopping = False
        """Whether the node has begun to stop the attempt. Its save may then be killed during a pause."""
        self._temporaries = self._older_temporaries = set[tuple[str, int]]()
        """The temporary files at the latest scan, and before the latest change of an artifact."""

    async def run_until_exit(self, started_unix_s: float, nursery: trio.Nursery) -> Exit:
        """Store checkpoints in the background, and return the container's exit."""
        self._tried_unix_s = started_unix_s
        self._limit_unix_s = started_unix_s + (self._allocation.spec.time_limit_s or math.inf)
        scope = trio.CancelScope()
        if runs_script(self._allocation):
            nursery.start_soon(self._run, scope)
        try:
            return await self._runtime.wait(str(self._allocation.id))
        finally:
            scope.cancel()

    async def _run(self, scope: trio.CancelScope) -> None:
        name = str(self._allocation.id)
        directory, _ = self._work.paths(self._allocation)
        with scope:
            self._update(problem=NOT_DUE)
            while True:
                try:
                    temporaries = await trio.to_thread.run_sync(temporary_files, directory, self._patterns)
                    self._observe(await self._scan(), temporaries, is_frozen=self._runtime.freezer.is_frozen(name))
                    await self._store_if_due()
                except _ERRORS as error:
                    self._update(problem=shorten_text(str(error)))
                except Exception as bug:
                    log.exception("checkpoints stopped after an internal error", allocation=name, why=str(bug))
                    self._update(problem="an internal error occurred in the node's agent (see its log)")
                    return
                await trio.sleep(max(self._quiet_s / POLLS_PER_QUIET, self._scan_s * IDLE_PER_SCAN))

    async def describe_exit(self, result: Result) -> Result:
        """Return a result with the facts from which the home node decides whether its artifacts are a checkpoint."""
        is_periodic = self._interval_s > 0
        if not self._patterns:
            return result
        try:
            versions = await self._scan(find_open=False)
        except _ERRORS as error:
            log.warning("cannot read a task's artifacts", allocation=str(self._allocation.id), why=str(error))
            return result
        unwritten = not self._is_written(_without_logs(versions) if is_periodic else versions)
        is_unchanged = _without_logs(versions) == _without_logs(self._seen)
        settled = unwritten or (is_unchanged and self._is_complete)
        # The writer may be a child process that was killed when the command exited.
        opened = (name for name, version in _without_logs(self._seen).items() if version.is_open)
        has_open_file = any(versions.get(name) == self._seen[name]._replace(is_open=False) for name in opened)
        result = replace(result, unwritten=unwritten, settled=settled, has_open_file=has_open_file)
        # A kill closes the files, so a truncated save looks complete while the wrapper script continues.
        reports_kill = not result.signal and ((result.exit_code or 0) > 128 or result.oom_killed)
        is_recent = time.time() - self._since_unix_s < CLEANUP_S
        if is_periodic and reports_kill and is_recent and not (unwritten or self.is_stopping or result.timed_out):
            return replace(result, settled=False, doubtful_since_unix_s=self._since_unix_s if is_unchanged else 0.0)
        return result

    def _is_written(self, versions: Mapping[str, Version]) -> bool:
        """Return whether the attempt has written any of these files, as opposed to receiving all of them."""
        # A renamed file keeps its time. The names below a followed link were not recorded.
        files = (name for name, version in versions.items() if stat.S_ISREG(version.kind) and version.source == name)
        is_modified = any(version.modified_ns > self._filled_ns for version in versions.values())
        return is_modified or not self._received.issuperset(files)

    @property
    def _is_complete(self) -> bool:
        return self._until_unix_s - self._since_unix_s >= self._quiet_s

    async def _scan(self, *, find_open: bool = True) -> dict[str, Version]:
        directory, seen_as = self._work.paths(self._allocation)
        scanning = partial(scan, directory, self._patterns, seen_as, find_open=find_open)
        began_s = trio.current_time()
        try:
            return await trio.to_thread.run_sync(scanning)
        finally:
            self._scan_s = trio.current_time() - began_s

    def _observe(self, versions: dict[str, Version], temporaries: set[tuple[str, int]], *, is_frozen: bool) -> None:
        now_unix_s = time.time()
        files, former = _without_logs(versions), _without_logs(self._seen)
        changed = sorted(name for name in {*files, *former} if files.get(name) != former.get(name))
        causes = [f"{name} is open for writing" for name, version in files.items() if version.is_open]
        causes += (f"{name} has changed in the last {self._quiet_s:g} s" for name in changed)
        if changed:
            self._older_temporaries = self._temporaries
        self._temporaries = temporaries
        if changed or not self._is_complete:  # The program may write its next file under another name.
            unfinished = sorted(name for name, _ in temporaries - self._older_temporaries if name not in versions)
            causes += (f"the save has the temporary file {name}" for name in unfinished)
        if is_frozen and not self._is_complete:  # The task may be in the middle of a save.
            causes.append("the task is frozen")
        # The limit can have moved, in which case the task outlives this period.
        is_at_limit = 0 <= now_unix_s - self._limit_unix_s <= self._allocation.spec.stop_grace_s + self._quiet_s
        if (self.is_stopping or is_at_limit) and not self._is_complete:
            causes.append("the task is being stopped")
        if causes:
            self._last_change = causes[0]
            self._since_unix_s = now_unix_s
        self._seen = versions
        self._until_unix_s = now_unix_s

    async def _store_if_due(self) -> None:
        now_unix_s = time.time()
        # Intervals begin at the same time on all hosts, so that the ranks of a gang store the same save.
        is_due = now_unix_s // self._interval_s != self._tried_unix_s // self._interval_s
        files = _without_logs(self._seen)
        if not self._is_complete:
            if now_unix_s - self._tried_unix_s > self._interval_s + self._quiet_s and self._last_change:
                self._update(problem=shorten_text(self._last_change))
        elif files == self._stored or (self._stored is None and not self._is_written(files)):
            is_behind = self._until_unix_s - self._report.until_unix_s >= self._quiet_s / 2
            if self._allocation.spec.gang is not None and is_behind:
                self._update(since_unix_s=self._since_unix_s, until_unix_s=self._until_unix_s)
            follows_rank_0 = self._allocation.spec.rank_of(self._allocation.id.index) > 0
            self._update(problem=UNWRITTEN if self._stored is None and not follows_rank_0 else "")
        elif is_due:
            await self._store(files)
        elif self._report.problem == UNWRITTEN:
            self._update(problem=NOT_DUE)

    async def _store(self, files: dict[str, Version]) -> None:
        now_unix_s = time.time()
        try:
            digest = await self._work.files.add_replicated(self._allocation.owner, self._chunks(self._seen))
        except NodeError:  # A lack of space lasts. In contrast, files that have changed are stored after their save.
            self._tried_unix_s = now_unix_s
            raise
        self._tried_unix_s = now_unix_s
        self._stored = files
        former = self._report.latest
        self._update(
            latest=Checkpoint(digest, self._allocation.id.attempt, time.time()),
            since_unix_s=self._since_unix_s,
            until_unix_s=self._until_unix_s,
            earlier=(*self._report.earlier, former.digest)[-EARLIER_MAX:] if former is not None else (),
            problem="",
        )

    async def _chunks(self, versions: dict[str, Version]) -> AsyncIterator[bytes]:
        """Yield an archive of the artifacts. Raises ArchiveError if one of them changes before all have been read."""
        directory, seen_as = self._work.paths(self._allocation)
        # The label makes the digest unique, so that deleting a checkpoint cannot delete other data of the owner.
        label = f"checkpoint of {self._allocation.id} at {time.time()}"
        async for chunk in in_thread(pack_labelled(entries(directory, versions, seen_as), label)):
            yield chunk
        self._observe(await self._scan(), self._temporaries, is_frozen=False)
        if not self._is_complete:
            raise ArchiveError("the artifacts changed while they were being stored")

    def _update(self, **changes: object) -> None:
        self._report = replace(self._report, **changes)
        self._conditions.set(self._allocation.id, checkpoint=self._report)


def _without_logs(versions: Mapping[str, Version]) -> dict[str, Version]:
    return {name: version for name, version in versions.items() if not is_log(name)}
