"""A range's directory, which holds the files that the agent and the range's workers share (see supervise_range.c).

    spec      The ContainerSpec that all tasks share. The agent holds a flock on it, and so
              does each worker while it is in the range.
    command   The tasks' command, as encoded by launcher.py.
    session   The host user to run as, if any, as encoded by launcher.py.
    tasks     One fixed-length record per task: NUL-terminated fields, NUL padding, and a
              dot. A field's first letter gives its type: p for position, n for name,
              l for label, and otherwise as in `session` or in lxc/template.py. w is the
              number of words at the end of `command` that the fields W replace.
    config, groups, layer
              The template for the tasks' containers, if each gets a new one (lxc/template.py).
    orders.N  The supervisor directives for the workers from number N on.
    journal   One line per event: `STEP WORKER POSITION DETAILS .`. A line that was cut
              short by a full disk lacks the dot.
    NAME/     The output of a task that wrote any, until the agent collects it.

Nothing is synced. After a power loss, only the tasks whose exit is in the journal are known to have run.
"""

import enum
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from operator import eq
from pathlib import Path
from typing import NamedTuple

from node.containers.runtime import supervisor
from node.containers.runtime.directory import ContainerDirectory, parse_exit
from node.containers.runtime.errors import SpecError
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec

TASK_BYTES_MAX = 1 << 17
"""With `launcher.COMMAND_BYTES_MAX`, a task's record fits into a worker's buffer for a command."""
TASKS_BYTES_MAX = 4 << 20
"""The maximum size of the file `tasks`, in which every record is as long as the longest."""
JOURNAL_BYTES_MAX = 16 << 20
"""The maximum size of one journal read. A thousand tasks write at most 10 MiB."""


class JournalStep(enum.StrEnum):
    """The kind of a journal entry."""

    BEGAN = "began"  # the command is about to start
    ENDED = "ended"  # DETAILS: a container's `exit` file, with tabs for newlines
    WROTE = "wrote"  # like ENDED, and the task has an output directory
    LASTS = "lasts"  # long-running, now supervised by its worker; DETAILS: the warm container
    LEFT = "left"  # the worker has cleaned up and takes no more tasks


_LINE = re.compile(rf"^({'|'.join(JournalStep)}) (\d+) (\d+) ([^\0\n]*) \.$", re.MULTILINE)
"""Matches a complete journal line. After a power loss, the parts that were not written contain NULs."""


class JournalEntry(NamedTuple):
    step: JournalStep
    worker: int
    place: int
    details: str

    @property
    def exit(self) -> Exit:
        pairs = (line.partition(" ") for line in self.details.split("\t"))
        return parse_exit({key: value for key, _, value in pairs})


def argument_fields(common: Sequence[str], own: Sequence[str]) -> Iterator[str]:
    """Yield the fields of a task's record that turn the end of the range's command into the task's own."""
    if own != common:
        shared = sum(takewhile(bool, map(eq, common, own)))
        yield f"w{len(common) - shared}"
        yield from (f"W{word}" for word in own[shared:])


class RangeDirectory(ContainerDirectory):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._lock = self._tasks = -1
        self._task_bytes = self._read_bytes = 0

    def fill(self, spec: ContainerSpec, files: Mapping[str, bytes], tasks: Sequence[Iterable[str]]) -> int:
        """Create the directory with the fields of as many leading tasks as fit, and return their number.

        The caller must call `close` later. Raises SpecError or OSError.
        """
        records: list[bytes] = []
        for position, texts in enumerate(tasks):
            record = "\0".join((f"p{position}", *texts)).encode("utf-8", "surrogateescape")
            task_bytes = max(self._task_bytes, len(record) + 3)  # at least two NULs, and the dot
            if task_bytes > TASK_BYTES_MAX or task_bytes * (position + 1) > TASKS_BYTES_MAX:
                break
            self._task_bytes = task_bytes
            records.append(record)
        if not records:
            raise SpecError(f"A task's own settings are longer than {TASK_BYTES_MAX} bytes in total.")
        self.create(spec)
        padded = b"".join(record.ljust(self._task_bytes - 1, b"\0") + b"." for record in records)
        for name, content in {**files, "tasks": padded, "journal": b""}.items():
            self.write_in_place(name, content)
        self._lock = self.lock()
        self._tasks = os.open(f"{self.path}/tasks", os.O_RDONLY | os.O_CLOEXEC)
        return len(records)

    def start(
        self, program: Sequence[str], workers: range, directives: Iterable[tuple[str, object]]
    ) -> supervisor.SpawnedSupervisor:
        """Start workers. The result's `started` returns when all of them have left the range.

        Raises OSError on failure.
        """
        name = f"orders.{workers.start}"
        self.write_directives((*directives, ("task_bytes", self._task_bytes)), name)
        command = [*program, "--range", str(self.path), name, str(workers.start), str(len(workers))]
        return supervisor.spawn_with(command, {}, self._lock, self._tasks)

    def shorten(self, keep: int) -> int:
        """Limit the workers to the first `keep` tasks. Raises OSError on failure.

        Returns the number of tasks that the workers may have taken, which can be more than `keep`.
        """
        os.truncate(f"{self.path}/tasks", keep * self._task_bytes)
        if self._tasks < 0:
            return keep
        # `lseek` waits until any concurrent read by a worker has finished.
        taken_bytes = os.lseek(self._tasks, 0, os.SEEK_CUR)
        taken_tasks = (taken_bytes + self._task_bytes - 1) // self._task_bytes  # rounded up
        return max(keep, taken_tasks)

    def read_journal(self) -> list[JournalEntry]:
        """Return the journal entries written since the last call. Raises OSError on failure."""
        with open(f"{self.path}/journal", "rb", buffering=0) as journal:
            unread = os.pread(journal.fileno(), JOURNAL_BYTES_MAX, self._read_bytes)
        complete = unread[: unread.rfind(b"\n") + 1]
        self._read_bytes += len(complete)
        lines = _LINE.findall(complete.decode(errors="replace"))
        return [
            JournalEntry(JournalStep(step), int(worker), int(position), details)
            for step, worker, position, details in lines
        ]

    def close(self) -> None:
        """Release the agent's descriptors. No more workers can be started afterwards."""
        for descriptor in (self._lock, self._tasks):
            if descriptor >= 0:
                os.close(descriptor)
        self._lock = self._tasks = -1
