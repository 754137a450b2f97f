"""The interface through which a runtime provides an execution environment to the workers of ranges."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from node.containers.runtime.directory import all_directories, finish_removals
from node.containers.runtime.errors import StartError
from node.containers.runtime.protocol import Exit
from node.containers.runtime.range_directory import RangeDirectory
from node.containers.runtime.spec import ContainerSpec

Directives = list[tuple[str, object]]


class WorkerEnvironment(ABC):
    """The place in which the workers of a range run its tasks.

    A worker is identified by the name of the spec that it passes to `enter`.
    """

    need_containers = False
    """Whether each worker needs its own container. Otherwise `enter` is called once for all workers of a range."""

    @abstractmethod
    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        """Return the files that describe the workers' command, named as in range_directory.py."""

    @abstractmethod
    async def enter(self, spec: ContainerSpec) -> Directives:
        """Wait for an execution environment, and return the worker's directives.

        The caller must later call `leave` or `hand_over`. Raises ContainerError or OSError.
        """

    def record_run(self, name: str, ran_s: float, next_poll_s: float) -> None:  # noqa: B027
        """Record that a worker finished tasks that ran for `ran_s` seconds. The next report is due in `next_poll_s`."""

    def leave(self, name: str, *, clean: bool) -> None:  # noqa: B027
        """Release an exited worker's environment. `clean` is false if the worker was killed and did not clean up."""

    def hand_over(self, name: str, container: str) -> None:  # noqa: B027
        """Transfer a worker's environment to its long-running task `container`."""


class Template(WorkerEnvironment):
    """The files from which the workers of one range create a new container for each task."""

    @abstractmethod
    def task_fields(self, spec: ContainerSpec) -> Iterable[str]:
        """Return the fields of a task's record. `spec` is the template's, with the task's own values."""


class Workers(WorkerEnvironment):
    """A runtime's support for range workers. It is also their environment, unless the range needs a template.

    `containers` is the directory in which long-running tasks get their container directories. `program` is the
    supervisor command.
    """

    def __init__(self, containers: Path, program: Sequence[str]) -> None:
        self.containers = containers
        self.program = program
        self._root = containers.with_name("ranges")
        self._root.mkdir(mode=0o700, exist_ok=True)
        finish_removals(self._root)

    def directory(self, name: str) -> RangeDirectory:
        return RangeDirectory(self._root / name)

    def directories(self) -> list[RangeDirectory]:
        return [RangeDirectory(directory.path) for directory in all_directories(self._root)]

    def purge(self) -> None:
        for directory in self.directories():
            directory.discard()
        self._root.rmdir()

    def needs_template(self, spec: ContainerSpec) -> bool:
        """Return whether each task with this spec needs a new container."""
        return self.need_containers and not spec.reuse

    def template_unsupported_reason(self, spec: ContainerSpec) -> str:
        """Return the option or host property that prevents a template for this spec, or "" if there is none."""
        return "this runtime"

    async def make_template(self, spec: ContainerSpec) -> Template:
        """Prepare the container `spec` as a template. The caller must remove that container later, even after an error.

        Raises ContainerError or OSError.
        """
        raise StartError(spec.name, "this runtime has no container templates")

    def explain(self, spec: ContainerSpec, exit_: Exit) -> Exit:
        return exit_
