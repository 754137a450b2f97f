"""A range's directory on disk: the files that the agent and the range's workers share (supervise_range.c).

    spec        the ContainerSpec that its tasks have in common; flocked by the agent, and by workers while in the range
    command     what they run, and
    session     as which user of the host, if any; both as launcher.py writes them
    tasks       what each has of its own, in records of one length: texts ended by NUL, NULs, and a dot. A text's first
                letter tells what it is: p its place here, n its name, l its label; the others are as in `session`
    orders.N    for the workers from number N on, as a supervisor's
    journal     a line for each step: `STEP WORKER PLACE MORE .`. One that a full disk cut short lacks the dot
    NAME/       the output of a task that wrote any, until the agent takes it

Nothing is synced: after a power loss only the tasks whose ends are in the journal are known to have run.
"""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from node.containers.runtime import supervisor
from node.containers.runtime.directory import ContainerDirectory, parse_exit
from node.containers.runtime.errors import SpecError
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec

TASK_BYTES_MAX = 1 << 14
JOURNAL_BYTES_MAX = 4 << 20
"""Read at once; a thousand tasks write 2 MiB at most."""


class JournalStep(enum.StrEnum):
    BEGAN = "began"  # before its command is started
    ENDED = "ended"  # MORE: as in a container's `exit`, with tabs for line ends
    WROTE = "wrote"  # the same, and it has a directory
    LASTS = "lasts"  # it has a container's directory, and its worker is its supervisor; MORE: the kept container
    LEFT = "left"  # the worker takes no more, and has left nothing behind


_LINE = re.compile(rf"^({'|'.join(JournalStep)}) (\d+) (\d+) ([^\0\n]*) \.$", re.MULTILINE)
"""A power loss leaves NULs where the disk had not got to."""


class JournalEntry(NamedTuple):
    step: JournalStep
    worker: int
    place: int
    details: str

    @property
    def exit(self) -> Exit:
        return parse_exit({key: value for key, _, value in (line.partition(" ") for line in self.details.split("\t"))})


class RangeDirectory(ContainerDirectory):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._lock = self._tasks = -1
        self._task_bytes = self._read_bytes = 0

    def fill(self, spec: ContainerSpec, files: Mapping[str, bytes], tasks: Sequence[Iterable[str]]) -> None:
        """Make the directory, with the texts of each task; `close` has to follow. Raises SpecError, OSError."""
        joined = ("\0".join((f"p{position}", *texts)) for position, texts in enumerate(tasks))
        records = [text.encode("utf-8", "surrogateescape") for text in joined]
        self._task_bytes = max(map(len, records)) + 3
        if self._task_bytes > TASK_BYTES_MAX:
            raise SpecError(f"A task's file names are longer than {TASK_BYTES_MAX} bytes in total.")
        self.create(spec)
        padded = b"".join(record.ljust(self._task_bytes - 1, b"\0") + b"." for record in records)
        for name, content in {**files, "tasks": padded, "journal": b""}.items():
            self.write_in_place(name, content)
        self._lock = self.lock()
        self._tasks = os.open(f"{self.path}/tasks", os.O_RDONLY | os.O_CLOEXEC)

    def start(
        self, program: Sequence[str], workers: range, directives: Iterable[tuple[str, object]]
    ) -> supervisor.SpawnedSupervisor:
        """Start workers; `started` returns when none of them is in the range any more. Raises OSError."""
        name = f"orders.{workers.start}"
        self.write_directives((*directives, ("task_bytes", self._task_bytes)), name)
        command = [*program, "--range", str(self.path), name, str(workers.start), str(len(workers))]
        return supervisor.spawn_with(command, {}, self._lock, self._tasks)

    def shorten(self, keep: int) -> int:
        """Let workers take only the first tasks; return how many they may have got, perhaps more. OSError."""
        os.truncate(f"{self.path}/tasks", keep * self._task_bytes)
        if self._tasks < 0:
            return keep
        # The kernel answers once a worker that reads just now has its task.
        return max(keep, -(-os.lseek(self._tasks, 0, os.SEEK_CUR) // self._task_bytes))

    def read_journal(self) -> list[JournalEntry]:
        """Return what was written since the last call. Raises OSError."""
        with open(f"{self.path}/journal", "rb", buffering=0) as journal:
            new = os.pread(journal.fileno(), JOURNAL_BYTES_MAX, self._read_bytes)
        complete = new[: new.rfind(b"\n") + 1]
        self._read_bytes += len(complete)
        lines = _LINE.findall(complete.decode(errors="replace"))
        return [
            JournalEntry(JournalStep(step), int(worker), int(position), details)
            for step, worker, position, details in lines
        ]

    def close(self) -> None:
        """No more workers are started."""
        for descriptor in (self._lock, self._tasks):
            if descriptor >= 0:
                os.close(descriptor)
        self._lock = self._tasks = -1
