"""Store the complete saves of a task as checkpoints: the newest one in each interval, and the last one at its exit.

`scheduler/executor/saves.py` decides which states are complete, and `scheduler/home/checkpoints.py` which count.
"""

import math
import shlex
import shutil
import stat
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from fofoca.archives import ArchiveError, pack_labelled
from node.base import logs
from node.base.errors import NodeError
from node.base.plain_text import printable
from node.containers.allocations.artifact_watch import ArtifactWatch, is_selected
from node.containers.allocations.live_artifacts import Snapshot, Version, scan
from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.work_directories import in_thread, watched_patterns
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.protocol import Exit
from node.host.mounts.mount_calls import MountError
from scheduler.executor.saves import Received, Save, Saves
from scheduler.home.checkpoints import SAVED_EXIT_CODES
from scheduler.model.checkpoint import Checkpoint, CheckpointReport, quiet_s
from scheduler.model.condition import shorten_text
from scheduler.model.gang_members import runs_script
from scheduler.model.task import Allocation, Result

POLL_S_MIN = 0.01
POLL_S_MAX = 0.25
POLLS_PER_QUIET = 4
IDLE_PER_SCAN = 10
"""The minimum ratio of the pause between scans to their duration, which limits the load of large directories."""
EARLIER_MAX = 4
CLEANUP_S = 120.0
"""The time for which a wrapper script may continue after its program was killed."""
UNWIND_S = 60.0
"""The time from an exception to the exit. A busy node, or a program that flushes its metrics, needs many seconds."""
SMALL_BYTES = 16 << 20
"""The size up to which a save is stored again only because its logs have grown."""
FULL_BYTES = 64 << 10
"""The free space below which a write may have failed."""
WARNING_PAUSE_S = 3600.0
STOP_DELAY_S_MAX = 1.0
NOT_DUE = "the first interval of the attempt is not over"
UNWRITTEN = "the attempt has not written any artifact yet, apart from logs"
_ERRORS = (NodeError, ArchiveError, MountError, ContainerError, OSError)

log = logs.get("files")


class Checkpointer:
    """Watches the artifacts of one attempt that resumes."""

    def __init__(self, services: RunnerServices, allocation: Allocation, conditions: Conditions) -> None:
        self._runtime = services.runtime
        self._work = services.work
        self._allocation = allocation
        self._name = str(allocation.id)
        self._conditions = conditions
        self._interval_s = allocation.spec.files.checkpoint_interval_s
        self._patterns = watched_patterns(allocation) if runs_script(allocation) else ()
        self._is_first_rank = allocation.spec.rank_of(allocation.id.index) == 0
        self._filled_ns, self._received = self._work.received(allocation)
        self._saves = Saves(quiet_s(self._interval_s), time.time(), partial(is_selected, patterns=self._patterns))
        self._lock = trio.Lock()
        self._watch: ArtifactWatch | None = None
        self._candidates: dict[bool, tuple[int, Snapshot]] = {}
        """The latest states that may be complete. One with a possibly temporary file does not displace the other."""
        self._newest: tuple[Save, Snapshot] | None = None
        self._preceding: tuple[Save, Snapshot] | None = None
        """The save before `_newest`, which replaces it if a failure makes it doubtful."""
        self._stored: tuple[int, dict[str, Version]] | None = None
        self._differences: dict[tuple[int, str], float] = {}
        self._report = CheckpointReport()
        self._started_unix_s = self._tried_unix_s = self._fresh_unix_s = time.time()
        """The last try to store a save, and the last time at which no checkpoint was missing."""
        self._stop_unix_s = math.inf
        self._scanned_unix_s = self._scan_s = self._warned_unix_s = 0.0
        self._obstacle = self._saves.obstacle()
        """A copy for the event loop, because a worker thread changes `_saves`."""

    async def watch(self, *, is_new: bool = False) -> None:
        """Begin to follow the task's file operations. `is_new` is whether its command has not started yet."""
        if self._watch is None and self._patterns:
            async with self._lock:
                await trio.to_thread.run_sync(self._begin_watch, is_new)

    def _begin_watch(self, is_new: bool) -> None:
        directory, _ = self._work.paths(self._allocation)
        self._watch = ArtifactWatch(directory, self._patterns, self._allocation.spec.files.checkpoint_logs, self._saves)
        try:
            files = ((name, version) for name, version in self._scan().items() if not stat.S_ISDIR(version.kind))
            self._saves.received = {name: Received(each.size_bytes, each.modified_ns / 1e9) for name, each in files}
        except _ERRORS:  # The next scan reports it.
            is_new = False
        if not is_new:
            self._saves.lose_order()

    async def before_stop(self) -> None:
        """Take in the operations before the stop signal, because any later close can be the effect of a kill."""
        with trio.move_on_after(STOP_DELAY_S_MAX), suppress(*_ERRORS):
            async with self._lock:
                if self._watch is not None and self._stop_unix_s == math.inf:
                    await trio.to_thread.run_sync(self._poll, (), True)
        self._stop_unix_s = min(self._stop_unix_s, math.nextafter(time.time(), math.inf))

    def close(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self._candidates, self._newest, self._preceding = {}, None, None

    async def run_until_exit(self, started_unix_s: float) -> Exit:
        """Follow and store the task's saves, and return the container's exit."""
        self._started_unix_s = self._tried_unix_s = started_unix_s
        await self.watch()
        try:
            async with trio.open_nursery() as nursery:
                if self._patterns:
                    nursery.start_soon(self._repeat, self._observe)
                if self._patterns and self._interval_s:
                    self._update(problem=NOT_DUE)
                    nursery.start_soon(self._repeat, self._store_if_due)
                exit_ = await self._runtime.wait(self._name)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:  # Only `wait` raises errors, and the runner needs their types.
            raise group.exceptions[0] from None
        return exit_

    async def _repeat(self, step: Callable[[], Awaitable[float]]) -> None:
        """Call a function again and again, with the pauses that it returns."""
        while True:
            pause_s = self._saves.quiet_s / POLLS_PER_QUIET
            try:
                pause_s = await step()
            except _ERRORS as error:
                self._update(problem=shorten_text(str(error)))
            except Exception as bug:
                log.exception("checkpoints stopped after an internal error", allocation=self._name, why=str(bug))
                self._update(problem="an internal error occurred in the node's agent (see its log)")
                self._saves.lose_order()
                return
            await trio.sleep(pause_s)

    # --- Following the saves

    async def _observe(self) -> float:
        limit_unix_s = self._started_unix_s + (self._allocation.spec.time_limit_s or math.inf)
        # The limit can have moved, in which case the task outlives this period.
        is_at_limit = 0 <= time.time() - limit_unix_s <= self._allocation.spec.stop_grace_s + self._saves.quiet_s
        is_paused = is_at_limit or self._stop_unix_s < math.inf or self._runtime.freezer.is_frozen(self._name)
        pids = self._runtime.access.command_processes(self._name)
        async with self._lock:
            busy_s = await trio.to_thread.run_sync(self._follow, pids, is_paused)
        idle_s = min((time.time() - self._saves.changed_s) / 8, POLL_S_MAX, self._saves.quiet_s / POLLS_PER_QUIET)
        return max(POLL_S_MIN, idle_s, busy_s * IDLE_PER_SCAN)

    def _follow(self, pids: Collection[int], is_paused: bool) -> float:
        """Take in the task's operations, and keep its complete saves readable. Return the CPU time without scans."""
        began_s = time.thread_time()
        self._poll(pids, is_paused)
        busy_s = time.thread_time() - began_s
        is_known = self._saves.state in self._saves.wanted or self._saves.omitted() is None
        pause_s = max(self._scan_s * IDLE_PER_SCAN, is_known * self._saves.quiet_s / POLLS_PER_QUIET)
        if time.time() - self._scanned_unix_s >= pause_s:
            self._add_candidate(pids, is_paused)
            self._keep_newest(is_scanned=not self._differences)
            self._obstacle = self._saves.obstacle()
        return busy_s

    def _poll(self, pids: Collection[int], is_paused: bool) -> None:
        assert self._watch is not None
        # Operations after the stop signal must not seem to precede it, even if the clock has not advanced.
        stop_unix_s = self._stop_unix_s if self._stop_unix_s < math.inf else 0.0
        self._saves.advance(max(time.time(), stop_unix_s), is_paused=is_paused)
        self._watch.poll(pids)
        self._keep_newest(is_scanned=False)

    def _keep_newest(self, *, is_scanned: bool) -> None:
        save = self._saves.complete(is_scanned=is_scanned)
        for state, snapshot in self._candidates.values():
            if save is not None and save.state == state:
                if self._newest is not None and self._newest[0].state != state:
                    self._preceding = self._newest
                self._newest = save, snapshot

    def _add_candidate(self, pids: Collection[int], is_paused: bool) -> None:
        saves = self._saves
        state, began_s = saves.state, time.thread_time()
        try:
            versions = self._scan()
            snapshot = self._snapshot(versions, saves.omitted() or ())
            former = next((each for known, each in self._candidates.values() if known == state), None)
            if former is None:
                snapshot.pin(self._filled_ns)
        finally:
            self._scanned_unix_s, self._scan_s = time.time(), time.thread_time() - began_s
        self._poll(pids, is_paused)
        if saves.state != state:
            return
        if not self._agrees_with_scan(versions, snapshot.logs) or (omitted := saves.omitted()) is None:
            return
        snapshot.versions = {name: version for name, version in snapshot.versions.items() if name not in omitted}
        if former is None:
            self._candidates[saves.may_be_temporary] = state, snapshot
            saves.wanted = [known for known, _ in self._candidates.values()]
            return
        former.logs = {*former.logs, *snapshot.logs}
        if former.saved != snapshot.saved:
            saves.lose_order()
        else:
            former.versions = snapshot.versions

    def _agrees_with_scan(self, versions: dict[str, Version], logs: Collection[str]) -> bool:
        """Return whether a scan found the same files open as the operations did. Otherwise correct them.

        The kernel reports nothing for a file that is only opened or mapped, or that is reached through a link. Its
        reports also come slightly before an open or a close takes effect, so a difference must last.
        """
        saves, known = self._saves, self._saves.open_names
        names = {name for name, version in versions.items() if version.is_open != (name in known) and name not in logs}
        self._differences = {
            (saves.state, name): self._differences.get((saves.state, name), saves.now_s) for name in names
        }
        for (_, name), since_s in self._differences.items():
            if saves.now_s - since_s < POLL_S_MAX:
                continue
            if name in known:
                saves.close(name)
            else:
                saves.write(name, versions[name].size_bytes, 0)
        return not names

    def _scan(self) -> dict[str, Version]:
        directory, seen_as = self._work.paths(self._allocation)
        return scan(directory, self._patterns, seen_as)

    def _snapshot(self, versions: dict[str, Version], omitted: Collection[str] = ()) -> Snapshot:
        declared = self._allocation.spec.files.checkpoint_logs
        names = {name for name in versions if name in self._saves.logs or (declared and is_selected(name, declared))}
        included = {name: version for name, version in versions.items() if name not in omitted}
        return Snapshot(*self._work.paths(self._allocation), included, names)

    def _is_written(self, versions: dict[str, Version]) -> bool:
        """Return whether the attempt has written any of these files, as opposed to receiving all of them."""
        # A renamed file keeps its time. The names below a followed link were not recorded.
        files = (name for name, version in versions.items() if stat.S_ISREG(version.kind) and version.source == name)
        is_modified = any(version.modified_ns > self._filled_ns for version in versions.values())
        return is_modified or not self._received.issuperset(files)

    # --- Storing them

    async def _store_if_due(self) -> float:
        now_unix_s, quiet = time.time(), self._saves.quiet_s
        # Intervals begin at the same time on all hosts, so that the ranks of a gang store the same save.
        due_unix_s = (self._tried_unix_s // self._interval_s + 1) * self._interval_s
        save, snapshot = self._newest or (None, None)
        if save is not None and snapshot is not None:
            if now_unix_s - save.until_s < quiet:
                self._fresh_unix_s = max(self._fresh_unix_s, save.until_s)
            if not self._is_worth_storing(save, snapshot):
                self._extend_report(save)
            # A short series can be the shards of one save, whose checkpoint would outlast the end of that save.
            elif save.series_s >= self._interval_s and max(save.until_s, now_unix_s - quiet) >= due_unix_s:
                await self._store(save, snapshot)
            elif self._report.problem == UNWRITTEN:
                self._update(problem=NOT_DUE)
        if self._allocation.spec.gang and self._is_first_rank and now_unix_s - self._report.checked_unix_s >= quiet / 2:
            self._update(checked_unix_s=now_unix_s)
        is_paused = self._stop_unix_s < math.inf or self._runtime.freezer.is_frozen(self._name)
        if now_unix_s - self._fresh_unix_s > self._interval_s + 2 * quiet and not is_paused:
            await self._warn()
        return min(quiet / POLLS_PER_QUIET, max(POLL_S_MIN * 5, due_unix_s - now_unix_s) if self._is_busy else math.inf)

    @property
    def _is_busy(self) -> bool:
        return time.time() - self._saves.changed_s < self._saves.quiet_s

    def _is_worth_storing(self, save: Save, snapshot: Snapshot) -> bool:
        state, versions = self._stored or (None, None)
        saved = snapshot.saved
        if save.state != state and (state is not None or self._is_written(saved)):
            return True
        # A program can also record its progress only by appending to a file.
        is_cheap = self._allocation.spec.gang is None and sum(each.size_bytes for each in saved.values()) <= SMALL_BYTES
        return is_cheap and snapshot.versions != versions and self._is_written(snapshot.versions)

    def _extend_report(self, save: Save) -> None:
        if self._allocation.spec.gang and save.until_s - self._report.until_unix_s >= self._saves.quiet_s / 2:
            self._update(since_unix_s=save.since_s, until_unix_s=save.until_s)
        if time.time() - save.until_s < self._saves.quiet_s:
            self._update(problem=UNWRITTEN if self._stored is None and self._is_first_rank else "")

    async def _store(self, save: Save, snapshot: Snapshot) -> None:
        now_unix_s, versions = time.time(), snapshot.versions
        try:
            digest = await self._work.files.add_replicated(self._allocation.owner, self._chunks(snapshot))
        except ArchiveError:  # Its files are gone, so the next complete save takes its place.
            self._newest = None if self._newest and self._newest[1] is snapshot else self._newest
            self._fresh_unix_s = min(self._fresh_unix_s, self._tried_unix_s)
            raise
        except NodeError:  # In contrast, a lack of space lasts.
            self._tried_unix_s = now_unix_s
            raise
        self._tried_unix_s, self._stored = now_unix_s, (save.state, versions)
        self._update(**self._described(save, Checkpoint(digest, self._allocation.id.attempt, time.time())), problem="")

    def _described(self, save: Save, latest: Checkpoint | None) -> dict[str, object]:
        former = self._report.latest
        earlier = (*self._report.earlier, *([former.digest] if former and former != latest else ()))[-EARLIER_MAX:]
        times = {"since_unix_s": save.since_s, "until_unix_s": save.until_s}
        return {"latest": latest, "number": save.number, "is_minor": save.is_minor, "earlier": earlier, **times}

    def _chunks(self, snapshot: Snapshot) -> AsyncIterator[bytes]:
        # The label makes the digest unique, so that deleting a checkpoint cannot delete other data of the owner.
        return in_thread(pack_labelled(snapshot.entries(), f"checkpoint of {self._name} at {time.time()}"))

    async def _warn(self) -> None:
        """Name the file that has prevented a checkpoint for an interval."""
        name, reason = self._obstacle
        self._update(problem=shorten_text(f"{name} {reason}"))
        if time.time() - self._warned_unix_s > WARNING_PAUSE_S:
            self._warned_unix_s = time.time()
            self._update(warning=_advice(name, reason))
            await self._runtime.write_notice(self._name, f"fofoca: no checkpoint: {self._report.warning}")

    def _update(self, **changes: object) -> None:
        self._report = replace(self._report, **changes)
        self._conditions.set(self._allocation.id, checkpoint=self._report)

    # --- The exit

    async def collect(self, result: Result) -> Result:
        """Store the artifacts of the attempt after its exit, and return its result with its last complete save."""
        await self.watch()
        final: Save | None = Save(0, self._started_unix_s, time.time(), 0)
        is_written = True
        try:
            if self._patterns:
                async with self._lock:
                    final, is_written, result = await trio.to_thread.run_sync(self._judge_exit, result)
        except _ERRORS as error:
            log.warning("cannot read a task's artifacts", allocation=self._name, why=str(error))
            final = None
        result = await self._work.collect(self._allocation, result)
        if result.success and self._allocation.spec.gang is None:
            return result
        report = replace(self._report, warning="", problem="")
        if final is not None and (result.artifacts or not is_written):
            latest = Checkpoint(result.artifacts, self._allocation.id.attempt, time.time(), is_result=True)
            report = replace(report, **self._described(final, latest if is_written else None))
            is_settled = self._allocation.spec.gang is None or final.until_s - final.since_s >= self._saves.quiet_s
            return replace(result, checkpoint=report, unwritten=not is_written, settled=is_settled)
        report = await self._with_earlier_save(report, result)
        has_save = report.latest is not None and self._newest is not None and self._newest[0].state  # 0 has only logs.
        if final is None and not has_save:
            reason = "may have been incomplete at the exit (exit code 75 confirms a save)"
            report = replace(report, warning=_advice(self._obstacle[0], reason))
        return replace(result, checkpoint=report, has_open_file=True)

    def _judge_exit(self, result: Result) -> tuple[Save | None, bool, Result]:
        """Return the final state if it is complete, whether the attempt has written it, and the updated result."""
        saves = self._saves
        self._poll((), is_paused=True)
        snapshot = self._snapshot(self._scan())
        scanned = (each.saved for state, each in self._candidates.values() if state == saves.state)
        if self._watch is not None and self._watch.is_blind and snapshot.saved not in scanned:
            saves.lose_order()
        for name in saves.open_names:
            saves.close(name)
        self._obstacle = saves.obstacle()
        is_written = self._is_written(snapshot.versions if self._is_first_rank else snapshot.saved)
        is_written |= self._is_first_rank and saves.has_written  # A program can set the times of its files.
        is_killed = bool(result.signal or result.oom_killed or (result.exit_code or 0) > 128)
        is_unchanged = not is_written and self._received.issubset(snapshot.versions)
        if is_unchanged or (result.exit_code in SAVED_EXIT_CODES and not is_killed and not saves.is_abandoned()):
            return saves.current(), is_written or (self._is_first_rank and not is_unchanged), result
        # A full disk cuts a save short as a kill does.
        is_killed |= shutil.disk_usage(self._work.paths(self._allocation)[0]).free < FULL_BYTES
        ended_unix_s = result.ended_unix_s or saves.now_s
        doubtful_s = ended_unix_s - (1 if is_killed else UNWIND_S)
        if self._stop_unix_s <= ended_unix_s + POLL_S_MIN:
            doubtful_s = self._stop_unix_s
        if result.timed_out:
            limit_unix_s = self._started_unix_s + (self._allocation.spec.time_limit_s or math.inf)
            doubtful_s = min(doubtful_s, max(limit_unix_s, ended_unix_s - self._allocation.spec.stop_grace_s - 1))
        # A kill closes the files, so a truncated save looks complete while the wrapper script continues.
        if is_killed and not (result.signal or result.timed_out) and self._stop_unix_s == math.inf:
            doubtful_s = ended_unix_s - CLEANUP_S
        final = saves.complete_at_exit(doubtful_s, has_chosen=not is_killed, declared=self._patterns)
        has_seemed_complete = self._newest is not None and self._newest[0].state == saves.state
        if final is None and has_seemed_complete and saves.changed_s > doubtful_s:
            result = replace(result, doubtful_since_unix_s=saves.changed_s)
        return final, is_written or self._is_first_rank, result

    async def _with_earlier_save(self, report: CheckpointReport, result: Result) -> CheckpointReport:
        """Store the save before an interrupted one, unless it is stored already or its files are gone."""
        if self._newest is not None and 0 < result.doubtful_since_unix_s <= self._newest[0].since_s:
            self._newest, report = self._preceding, replace(report, latest=None)
        if self._newest is None:
            return replace(report, latest=None)
        save, snapshot = self._newest
        latest = report.latest
        if self._is_worth_storing(save, snapshot):
            try:
                digest, _ = await self._work.files.add(self._allocation.owner, self._chunks(snapshot))
            except _ERRORS:
                return report
            latest = Checkpoint(digest, self._allocation.id.attempt, save.until_s)
        return replace(report, **self._described(save, latest))


def _advice(name: str, reason: str) -> str:
    name = printable(name)[-100:]
    return (
        f"{name} {reason}. Rename each save into place, or pause between saves. "
        f"If the file is a log, add --checkpoint-log {shlex.quote(name)}."
    )
