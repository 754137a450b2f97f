"""Decide from the order and the times of a task's file operations which states of its artifacts are complete saves.

A state is complete if no artifact is being written, and one of these facts follows it:

- Nothing changes for the quiet period.
- The task replaces a file of the save, after it has written all its recent files again in their usual order.
- The task adds another file or directory to a long series, after a pause of the usual length.
- The task exits, and `complete_at_exit` accepts the state.

Logs belong to no save. This module interprets no names, reads no content and performs no I/O.
"""

import enum
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from scheduler.model.checkpoint import QUIET_S

SERIES_S = 15.0
"""The time for which new files must arrive in a directory until they are separate saves, and not the shards of one."""
IDLE_PER_BUSY = 4
"""The minimum ratio of a pause in a series to the time of a write. The writer of shards is busy most of the time."""
AT_ONCE_S = 0.1
AT_ONCE_BYTES = 256
"""The size of a counter or a short record, which a program writes in one call."""
MINOR_BYTES = 64 << 10
PROOF_S = 1.0
STARTUP_SAVES = 2
"""The number of saves that can precede the opening of a log. A program's configuration looks like a save."""
NAMES_MAX = 100_000


class Mode(enum.Enum):
    """The way in which a process has a file open for writing."""

    STDERR = enum.auto()
    APPEND = enum.auto()
    STDOUT = enum.auto()
    WRITE_ONLY = enum.auto()
    OTHER = enum.auto()


class Save(NamedTuple):
    """A complete state of the artifacts, and the period in which it lasted."""

    state: int
    since_s: float
    until_s: float
    number: int
    """How often the attempt has written the state's files, or 0 if that is unknown. The ranks of a gang compare it."""
    is_minor: bool = False
    """Whether the attempt has only written a few bytes once, and in place. They can be a log as well as a save."""
    series_s: float = math.inf
    """The age of the series of new files, if only its continuation shows that the state is complete."""


class Received(NamedTuple):
    size_bytes: int
    modified_s: float


@dataclass(eq=False)
class _Write:
    """One version of a file, from its creation or first change to its last close or its rename.

    `first`, `last`, `born` and `rank` are positions in the order of all operations.
    """

    name: str
    first: int
    began_s: float
    before: Save
    """The preceding state."""
    pause_max_s: float
    is_new: bool
    last: int = 0
    ended_s: float = 0.0
    busy_s: float = 0.0
    """The time for which the file was certainly open."""
    written_s: float = 0.0
    is_renamed: bool = False
    is_directory: bool = False
    replaces: bool = False
    """Whether the write has certainly discarded earlier content, as opposed to adding to it."""
    former_bytes: int = 0
    size_bytes: int = 0
    count: int = 1
    born: int = 0
    """The first write of the name."""
    rank: int = 0
    """The first write of the name since it was last unchanged for the quiet period."""
    removed: int = 0
    mode: Mode | None = None
    saves_before: int = 0

    @property
    def pause_s(self) -> float:
        return self.before.until_s - self.before.since_s

    @property
    def may_be_temporary(self) -> bool:
        return self.is_new and not self.is_renamed


@dataclass
class _Series:
    since_s: float
    until_s: float
    pause_s: float = 0.0
    """The longest recent pause."""


@dataclass
class Saves:
    """Follows the file operations of one attempt. Call `advance` before each batch of them."""

    quiet_s: float
    now_s: float
    is_artifact: Callable[[str], bool]
    """Selects the artifacts. The other files beside them matter only because they can be renamed to artifacts."""
    received: Mapping[str, Received] = field(default_factory=dict)
    logs: set[str] = field(default_factory=set)
    state: int = 0
    """Identifies the artifacts apart from logs and from unfinished new files."""
    wanted: Collection[int] = ()
    """The states that the caller can still store. The others are not judged."""

    def __post_init__(self) -> None:
        self._earliest_s = self._changed_s = self._changed_earliest_s = self._calm_s = self.now_s
        self._position = self._saves = 0
        self._open: dict[str, _Write] = {}
        self._latest: dict[str, _Write] = {}
        """The last finished write of each artifact, oldest first."""
        self._beside: dict[str, _Write] = {}
        self._rewritten: set[str] = set()
        """The files that seemed to be logs until the task discarded their content."""
        self._save: dict[str, _Write] = {}
        self._previous: dict[str, int] = {}
        """The names of the preceding save, each with the number of its writes."""
        self._series: dict[str, _Series] = {}
        self._complete: Save | None = None
        self._is_count_known = True
        self._proof_s = 0.0
        """Negative while it is unknown which file begins a save. The pauses between saves make up for it."""
        self._blind_s = math.inf
        """The time in which the order of the first save was not observed."""
        self._margin_s = 0.0
        """The amount by which the pauses between saves exceed those within them. It is negative if they do not."""

    # --- Operations

    def advance(self, now_s: float, *, is_paused: bool = False) -> None:
        """Begin a batch of operations, which have happened since the previous one.

        While the task is frozen or being stopped, a lack of changes proves nothing.
        """
        self._earliest_s, self.now_s = self.now_s, now_s
        if is_paused and self._earliest_s - self._calm_s < self.quiet_s:
            self._calm_s = now_s

    def create(self, name: str, *, is_directory: bool = False) -> None:
        self.logs.discard(name)
        write = self._open[name] = self._begin(name, is_new=not self._existed(name))
        write.is_directory = is_directory
        if is_directory:
            self.close(name)

    def write(self, name: str, size_bytes: int, growth_bytes: int | None) -> None:
        """Record a change of content. `growth_bytes` is None if old content is gone, and 0 if that is unknown."""
        if name in self.logs:
            if growth_bytes is not None:
                return
            self.logs.remove(name)
            self._rewritten.add(name)
        former = self._latest.get(name)
        if name in self._open:
            write = self._open[name]
        elif former and growth_bytes and not former.is_renamed:
            write = former
            # A short series of appends can be one save. So can a longer one that began with a truncation.
            is_long = self._earliest_s - former.began_s >= (SERIES_S if former.replaces else self.quiet_s)
            if is_long and (not former.replaces or former.count == 1) and name not in self._rewritten:
                self._add_log(name)
                return
        else:
            write = self._begin(name, is_new=False)
        write.replaces |= growth_bytes is None and not write.is_new
        write.size_bytes, write.written_s = size_bytes, self.now_s
        self._open[name] = write

    def set_mode(self, name: str, mode: Mode) -> None:
        if (write := self._open.get(name)) is not None:
            write.mode = mode
            if mode is Mode.STDERR or (mode is Mode.APPEND and not write.replaces):
                self._add_log(name)

    def close(self, name: str) -> None:
        if (write := self._open.get(name)) is None:
            return
        if self._holds_save(write):  # Its rename follows.
            self._calm_s = self.now_s
        del self._open[name]
        write.busy_s = max(0.0, self._earliest_s - write.began_s)
        self._finish(write)

    def rename(self, source: str, target: str) -> None:
        """Record a rename. `source` is "" if it is outside the watched directories."""
        write = self._open.get(source) or self._save.get(source) or self._beside.pop(source, None)
        is_temporary = write is not None and (write.may_be_temporary or not self.is_artifact(source))
        is_open = source in self._open
        if write is not None and is_temporary:
            for writes in (self._open, self._save, self._latest):
                writes.pop(source, None)
                for name in [name for name in writes if name.startswith(f"{source}/")] if write.is_directory else ():
                    del writes[name]
        else:
            write = self._begin(target, is_new=False)
            newest = next(reversed(self._save.values()), None)
            if newest is not None and newest.may_be_temporary:  # The old version makes way for that file.
                write.first, write.before = newest.first, newest.before
        write.name, write.is_new, write.is_renamed = target, not self._existed(target), not is_open
        write.replaces = not write.is_new
        self.logs.discard(target)
        self._open.pop(target, None)
        if is_open:
            self._open[target] = write
        else:
            self._finish(write)
        if not is_temporary or is_open:
            self.remove(source)
            if source in self._latest and not self._latest[source].is_renamed:  # Its name may be a temporary one.
                del self._latest[source]

    def remove(self, name: str) -> None:
        self.logs.discard(name)
        self._open.pop(name, None)
        self._beside.pop(name, None)
        if self.is_artifact(name):
            self._change()
            if name in self._latest:
                self._latest[name].removed = self._position

    def lose_order(self, *, has_missed: bool = True) -> None:
        """Record that operations were missed, or that the order of the last ones is unknown."""
        self._proof_s = -PROOF_S
        self._blind_s = math.inf if has_missed else self.now_s - self._earliest_s
        if has_missed:
            self._is_count_known = False
            self._save, self._previous = {}, {}
            self._change()

    def _begin(self, name: str, *, is_new: bool) -> _Write:
        self._position += 1
        before = Save(self.state, self._changed_s, max(self._changed_s, self._earliest_s), 0)
        write = _Write(name, self._position, self._earliest_s, before, self.now_s - self._changed_earliest_s, is_new)
        former = self._latest.get(name) or self.received.get(name)
        write.former_bytes = former.size_bytes if former else 0
        if isinstance(former, _Write) and former.ended_s == self.now_s:  # Its own size was not observed.
            write.former_bytes = former.former_bytes
        write.count = former.count + 1 if isinstance(former, _Write) else 1
        write.saves_before, write.written_s = self._saves, self.now_s
        return write

    def _existed(self, name: str) -> bool:
        return name in self._latest or name in self.received

    def _change(self) -> None:
        self.state = self._position = self._position + 1
        self._changed_s = self._calm_s = self.now_s
        self._changed_earliest_s = self._earliest_s

    def _add_log(self, name: str) -> None:
        self.logs.add(name)
        for writes in (self._open, self._save, self._latest, self._previous):
            writes.pop(name, None)

    def _finish(self, write: _Write) -> None:
        if not self.is_artifact(write.name):
            _put(self._beside, write.name, write)
            return
        former = self._latest.get(write.name)
        if former is not write:
            write.count, write.born = (former.count + 1, former.born) if former else (1, write.first)
            is_frequent = former is not None and write.began_s - former.ended_s < self.quiet_s
            write.rank = former.rank if former and is_frequent else write.first
            self._end_save_before(write)
        self._change()
        write.last, write.ended_s = self._position, self.now_s
        _put(self._latest, write.name, write)
        _put(self._save, write.name, write)
        for log in [log for log in self._open.values() if log.mode is Mode.STDOUT]:
            if _may_be_log(log, write) and write.began_s - log.began_s >= 1:
                self._add_log(log.name)

    # --- The ends of saves

    def _end_save_before(self, write: _Write) -> None:
        """Begin a new save if a write shows that the current one has ended, and judge the state between them."""
        series = self._continued_series(write)
        is_after_pause = write.pause_s >= self.quiet_s and all(old.last < write.first for old in self._save.values())
        if not (is_after_pause or write.name in self._save or series is not None):
            return
        save = [old for old in self._save.values() if old.first < write.first]
        if not save:
            return
        for log in [log for log in self._open.values() if any(_may_be_log(log, old) for old in save)]:
            self._add_log(log.name)  # No file of a save stays open from before one save until after the next.
        if is_after_pause:
            self._proof_s = self._margin_s = 0.0
        else:
            self._judge(save, write, series)
        self._saves += 1
        self._previous = {old.name: old.count for old in save if not (old.removed and old.removed < write.first)}
        self._save = {name: old for name, old in self._save.items() if old.first >= write.first}

    def _continued_series(self, write: _Write) -> str | None:
        """Return the prefix of the names in a series if a write adds a save to it."""
        if not (write.is_new and (write.is_renamed or write.is_directory)):
            return None
        prefix = write.name[: write.name.rfind("/") + 1]
        series = self._series.get(prefix)
        if series is None or write.began_s - series.until_s >= self.quiet_s:
            series = _Series(write.began_s, write.began_s)
        series.pause_s = max(write.pause_s, series.pause_s * 0.5 ** ((self.now_s - series.until_s) / SERIES_S))
        series.until_s = self.now_s
        _put(self._series, prefix, series)
        is_idle = write.pause_s > IDLE_PER_BUSY * write.busy_s and write.pause_s >= series.pause_s / 2
        return prefix if is_idle and write.began_s - series.since_s >= SERIES_S else None

    def _judge(self, save: list[_Write], following: _Write, series: str | None) -> None:
        repeated = sorted((write for write in save if not write.is_new), key=lambda write: write.first)
        inner_s = max((write.pause_s for write in repeated[1:]), default=0.0)
        is_distinct = following.pause_s > 2 * inner_s
        if following.pause_s > 2 * self._blind_s:  # No second save can have begun in that time.
            self._proof_s = 0.0
        self._blind_s = math.inf
        if len(repeated) > 1:
            self._margin_s += 2 * following.pause_max_s - inner_s
            if self._proof_s < 0:  # One long pause can be an accident on a busy host.
                self._proof_s += min(following.pause_s, PROOF_S / 4) - 2 * inner_s
            # A single write of the last file before the first save would shift all saves. Only the pauses reveal that.
            is_in_order = is_distinct or repeated == sorted(repeated, key=lambda write: write.rank)
            if not (is_in_order and self._is_aligned):
                return
        if following.before.state not in self.wanted or not (following.replaces or series is not None):
            return
        is_interrupted = any(write.first < following.first for write in self._unfinished())
        if is_interrupted or any(write.last > following.first for write in save):
            return
        if not all(write.rank < write.first for write in repeated) or not _is_intact(save, following.first):
            return
        others = set(self._recent(save, following.first)).difference(repeated)
        if all(series is not None and write.is_new and write.name.startswith(series) for write in others):
            series_s = math.inf if series is None else self.now_s - self._series[series].since_s
            self._complete = following.before._replace(number=self._number(save), series_s=series_s)

    @property
    def _is_aligned(self) -> bool:
        return self._proof_s >= 0 and self._margin_s >= 0

    def _recent(self, save: Collection[_Write], position: int) -> Iterator[_Write]:
        """Yield the files that existed at a position, and that could belong to the same save as these writes."""
        since_s = min(write.began_s for write in save) - self.quiet_s
        for write in reversed(self._latest.values()):
            if write.ended_s <= since_s:
                return
            if write.first < position and not write.is_directory and not (write.is_new and write.removed):
                yield write

    def _number(self, save: Collection[_Write]) -> int:
        return max((write.count for write in save if not write.is_new), default=0) if self._is_count_known else 0

    def _unfinished(self) -> list[_Write]:
        return [write for write in self._open.values() if self.is_artifact(write.name)]

    def _holds_save(self, write: _Write) -> bool:
        """Return whether a file beside the artifacts can be the next file of the current save."""
        first = next(iter(self._save.values()), None)
        if first is None or write.first < first.first or self.is_artifact(write.name):
            return False
        return write.began_s - self._changed_s < self.quiet_s and not self._resembles_previous()

    def _resembles_previous(self) -> bool:
        """Return whether the current save has the same files as the preceding one, apart from new names."""
        save = [write for write in self._save.values() if not (write.is_new and write.removed)]
        previous = self._previous if self._saves else self._received_with(save)
        is_known = all(write.is_new or write.name in previous for write in save)
        is_second = any(write.count == 2 for write in save)  # It is still unknown which names never recur.
        has_all = all(name in self._save for name, count in previous.items() if count > 1 or is_second)
        return bool(save) and len(save) == len(previous) and is_known and has_all

    def _received_with(self, save: list[_Write]) -> dict[str, int]:
        """Return the received files that an earlier attempt wrote together with those that this one has replaced."""
        times = [self.received[write.name].modified_s for write in save if write.name in self.received]
        since_s, until_s = min(times, default=math.inf) - self.quiet_s, max(times, default=0.0) + self.quiet_s
        names = (name for name, file in self.received.items() if since_s < file.modified_s < until_s)
        return {name: 2 for name in names if name not in self.logs}

    # --- Results

    @property
    def changed_s(self) -> float:
        return self._changed_s

    @property
    def has_written(self) -> bool:
        return bool(self._latest)

    @property
    def open_names(self) -> dict[str, Mode | None]:
        return {name: write.mode for name, write in self._open.items()}

    @property
    def may_be_temporary(self) -> bool:
        """Whether the newest file of the state may still be renamed."""
        return bool(self._save) and next(reversed(self._save.values())).may_be_temporary

    def omitted(self) -> set[str] | None:
        """Return the unfinished files that `state` lacks, or None if one of its own files is being overwritten."""
        unfinished = self._unfinished()
        is_intact = all(write.is_new and write.before.state == self.state for write in unfinished)
        return {write.name for write in unfinished} if is_intact else None

    def current(self) -> Save:
        save = self._save.values()
        is_minor = self._is_count_known and not self._saves and _is_plain(save, MINOR_BYTES)
        return Save(self.state, self._changed_s, self.now_s, self._number(save), is_minor)

    def complete(self, *, is_scanned: bool = True) -> Save | None:
        """Return the newest of the wanted states that is complete. A pause counts only if a scan has confirmed it."""
        # A file that was begun after the quiet period belongs to the next save.
        times = (write.began_s for write in self._open.values() if self._is_part(write))
        until_s = min(times, default=self.now_s)
        if is_scanned and self.state in self.wanted and until_s - self._calm_s >= self.quiet_s:
            self._complete = self.current()._replace(until_s=until_s)
        return self._complete

    def _is_part(self, write: _Write) -> bool:
        return self.is_artifact(write.name) or self._holds_save(write)

    def obstacle(self) -> tuple[str, str]:
        """Return the file that keeps the current state from being complete, and the reason."""
        for write in self._open.values():
            if self._is_part(write):
                return write.name, "is open for writing"
        recent = self._recent(self._save.values(), self._position + 1) if self._save else ()
        newest = max(recent, key=lambda write: (not write.is_renamed, write.last), default=None)
        return newest.name if newest else "an artifact", f"has changed in the last {self.quiet_s:g} s"

    def is_abandoned(self) -> bool:
        """Return whether the newest write had stalled until the exit closed it, as that of a killed child does."""
        writes = [*self._save.values(), *self._unfinished()]
        write = max(writes, key=lambda write: write.first, default=None)
        if write is None or write.is_renamed:
            return False
        return write.name in self._open or self.now_s - write.ended_s < 1 <= write.ended_s - write.written_s

    def complete_at_exit(self, doubtful_s: float, *, has_chosen: bool, declared: Collection[str]) -> Save | None:
        """Return the state of a task that has failed or was stopped, if it is complete.

        A kill closes files, so those closed since `doubtful_s` may be truncated. `has_chosen` is whether the command
        exited by itself. `declared` has the patterns of the artifacts.
        """
        save = self._save.values()
        state = self.current()
        for write in save:
            growth_bytes = write.size_bytes - write.former_bytes
            is_at_once = write.busy_s < AT_ONCE_S and 0 <= growth_bytes <= AT_ONCE_BYTES
            is_settled = write.former_bytes > 0 and growth_bytes >= 0 and self.now_s - write.ended_s >= QUIET_S
            is_closed = write.is_renamed or write.is_directory or write.ended_s < doubtful_s
            if not (is_closed or (has_chosen and (is_at_once or is_settled))):
                return None
        if self._unfinished():
            return None
        if not self.state or (self._changed_s < doubtful_s and self.now_s - self._calm_s >= self.quiet_s):
            return state
        if not save or not _is_intact(list(save), self._position + 1):
            return state if has_chosen and not save and self._is_count_known else None
        if self._saves <= STARTUP_SAVES and all(write.is_new for write in save):  # No save shows the usual files yet.
            files = [write for write in save if not write.is_directory]
            if not ((has_chosen and _is_plain(files, AT_ONCE_BYTES)) or self._save.keys() == set(declared) - self.logs):
                return None
            if not self._saves and self._is_count_known:
                return state
        is_aligned = len(save) == 1 or self._is_aligned
        is_alone = all(write in save or write.is_new for write in self._recent(save, self._position + 1))
        return state if is_aligned and is_alone and self._resembles_previous() else None


def _may_be_log(log: _Write, other: _Write) -> bool:
    """Return whether a file was opened at the start, and before another one was first written.

    A file that was written earlier may be a status file, which also changes during a slow save.
    """
    is_sequential = log.mode in (Mode.APPEND, Mode.STDOUT, Mode.WRITE_ONLY)
    return is_sequential and log.saves_before <= STARTUP_SAVES and log.count == 1 and other.born > log.first


def _is_plain(writes: Collection[_Write], bytes_max: int) -> bool:
    """Return whether files are small in total, and were written in place."""
    return not any(write.is_renamed for write in writes) and sum(write.size_bytes for write in writes) <= bytes_max


def _is_intact(save: list[_Write], position: int) -> bool:
    """Return whether the task had not begun to delete a save at a position. Its own scratch files do not count."""
    removed = [write for write in save if 0 < write.removed < position]
    return len(removed) < len(save) and all(write.is_new for write in removed)


def _put[T](entries: dict[str, T], name: str, entry: T) -> None:
    entries.pop(name, None)
    entries[name] = entry
    if len(entries) > NAMES_MAX:
        del entries[next(iter(entries))]
