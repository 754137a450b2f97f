"""Find the user volumes that grow while their disk is almost full."""

from pathlib import Path

from node.host.disk_usage import usage_by_directory
from node.volumes.staging import INSTANCE
from scheduler.model.events import VolumeGrowth


class GrowthMeter:
    """Compares the volumes in `directory` with their sizes at the first measurement, in bytes or in files."""

    def __init__(self, directory: Path, *, files: bool) -> None:
        self._directory = directory
        self._files = files
        self._first: dict[str, int] | None = None
        self._last: dict[str, int] = {}

    async def measure(self) -> tuple[VolumeGrowth, ...]:
        """Return the volumes that have grown since the last call. This scans all their files. Raises OSError."""
        sizes = await usage_by_directory(self._directory, files=self._files, depth=2)
        if self._first is None:
            self._first = self._last = sizes
        growing = []
        for path, size in sizes.items():
            owner, _, name = path.partition("/")
            if owner and name and size > self._last.get(path, 0):
                job = name.removeprefix(INSTANCE).partition("-")[0] if name.startswith(INSTANCE) else ""
                growth = size - self._first.get(path, 0)
                growing.append(VolumeGrowth(owner, name, growth, int(job or 0)))
        self._last = sizes
        return tuple(growing)
