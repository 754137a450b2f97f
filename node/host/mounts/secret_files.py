"""Store containers' secret files in memory, never on disk or in swap.

The files are on a ramfs below the agent's directory, because tmpfs can be swapped out. Each container has its own
directory, which only that container can read. The size limits of a job specification bound the memory use.
"""

import os
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path

from node.host.durable_file import closing_fd
from node.host.mounts import mount_calls

MODE = 0o400
_NO_MODES: Mapping[str, int] = {}


class SecretFiles:
    """The secret directories of all containers. Methods block briefly. The ramfs is mounted on first use."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def write(
        self,
        container: str,
        contents: Mapping[str, bytes],
        owners: Mapping[str, int],
        root_ids: tuple[int, int],
        modes: Mapping[str, int] = _NO_MODES,
        groups: Mapping[str, int] = _NO_MODES,
    ) -> Path:
        """Write a container's files and return their directory.

        `owners` gives the host id that owns each file. Only the owner can read a file, unless `modes` sets another
        mode. `groups` overrides the host id of a file's group. Raises MountError or OSError.
        """
        self._ensure_mounted()
        directory = self._directory / container
        directory.mkdir(mode=0o755)
        directory.chmod(0o755)  # override the umask
        os.chown(directory, *root_ids)
        for name, content in contents.items():
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            with closing_fd(os.open(directory / name, flags, MODE)) as descriptor:
                os.write(descriptor, content)
                os.fchown(descriptor, owners[name], groups.get(name, owners[name]))
                os.fchmod(descriptor, modes.get(name, MODE))
        return directory

    def discard(self, container: str) -> None:
        if os.path.lexists(f"{self._directory}/{container}"):
            shutil.rmtree(self._directory / container, ignore_errors=True)

    def keep_only(self, containers: Iterable[str]) -> None:
        """Delete the files of all other containers. Call this method after a restart."""
        retained = set(containers)
        for directory in self._directory.glob("*"):
            if directory.name not in retained:
                self.discard(directory.name)

    def close(self) -> None:
        self.keep_only(())
        mount_calls.detach(self._directory)
        shutil.rmtree(self._directory, ignore_errors=True)

    def _ensure_mounted(self) -> None:
        self._directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        if not os.path.ismount(self._directory):
            mount_calls.mount("ramfs", self._directory)
        self._directory.chmod(0o711)
