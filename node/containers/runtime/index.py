"""Find the directories of a runtime's containers."""

from pathlib import Path

from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.errors import (
    SpecError,
    UnknownContainerError,
)
from node.containers.runtime.spec import (
    NAME_PATTERN,
)

WARM_PREFIX = "kept."
"""The start of a warm container's name."""


class ContainerIndex:
    """The containers below `root`. The runtime updates the index, and its parts read it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.running: set[str] = set()
        self.prepared: dict[str, ContainerDirectory] = {}
        """The directories that this agent has created, which need no check on disk."""

    def add_running(self, name: str) -> None:
        """Record a running task. A warm container is omitted, because its usage is attributed to its guests."""
        if not name.startswith(WARM_PREFIX):
            self.running.add(name)

    def directory(self, name: str) -> ContainerDirectory:
        if name in self.prepared:
            return self.prepared[name]
        if not NAME_PATTERN.fullmatch(name):
            raise SpecError(
                f"name: {name!r} is not valid. Use 1 to 63 lowercase letters, digits, periods or hyphens, starting "
                "with a letter or digit."
            )
        return ContainerDirectory(self.root / name)

    def existing(self, name: str) -> ContainerDirectory:
        directory = self.directory(name)
        if name not in self.prepared and not directory.exists():
            raise UnknownContainerError(f"Container {name} does not exist on this node.")
        return directory
