"""What the workers of ranges need of a runtime: a place to run tasks in, and what to run there."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path

from node.containers.runtime.directory import all_directories, finish_removals
from node.containers.runtime.protocol import Exit
from node.containers.runtime.range_directory import RangeDirectory
from node.containers.runtime.spec import ContainerSpec

Directives = list[tuple[str, object]]


class Workers(ABC):
    """Of one runtime; a worker is known by the name of the spec that it `enter`s with. `containers`: where tasks that
    last get their directories. `program`: the supervisor."""

    need_containers = False
    """Whether each worker needs a place of its own; else one spec enters for all of a range."""

    def __init__(self, containers: Path, program: Sequence[str]) -> None:
        self.containers, self.program = containers, program
        self._root = containers.with_name("ranges")
        self._root.mkdir(mode=0o700, exist_ok=True)
        finish_removals(self._root)

    def directory(self, name: str) -> RangeDirectory:
        return RangeDirectory(self._root / name)

    def directories(self) -> list[RangeDirectory]:
        return [RangeDirectory(each.path) for each in all_directories(self._root)]

    def purge(self) -> None:
        for directory in self.directories():
            directory.discard()
        self._root.rmdir()

    @abstractmethod
    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        """Return what its workers run, by the names that range_directory.py gives."""

    @abstractmethod
    async def enter(self, spec: ContainerSpec) -> Directives:
        """Wait for a place; return the worker's orders. `leave` or `hand_over` follows. ContainerError, OSError."""

    def record_run(self, name: str, ran_s: float, next_poll_s: float) -> None:  # noqa: B027
        """A worker has ended tasks that took so long; more of it is told after `next_look_s`."""

    def leave(self, name: str, *, clean: bool) -> None:  # noqa: B027
        """A worker has ended; one that was killed has not left its place tidy."""

    def hand_over(self, name: str, container: str) -> None:  # noqa: B027
        """A worker's place is that of a container from now on."""

    def explain(self, spec: ContainerSpec, exit_: Exit) -> Exit:
        return exit_
