"""Files in memory for containers: never on a disk or in swap, and readable by one container only.

Owns: a ramfs (which, unlike tmpfs, is never swapped out) below the agent's directory, one folder a container. Bounded
by what a job's spec may hold. May not know: where the contents come from.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path

from node.base.host.durable_file import closing_fd
from node.base.host.mounts import mount_calls

MODE = 0o400
_NO_MODES: Mapping[str, int] = {}


class SecretFiles:
    """Folders below one directory. Blocking, for a few files; the mount is made when first needed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def write(self, container: str, contents: Mapping[str, bytes], owners: Mapping[str, int], first_id: int,
              modes: Mapping[str, int] = _NO_MODES) -> Path:  # fmt: skip
        """Return the folder with these files; each belongs to its owner, a host id, and only the owner can read it
        unless `modes` says more. Raises MountError, OSError."""
        self._ensure_mounted()
        directory = self._directory / container
        directory.mkdir(mode=0o755)
        directory.chmod(0o755)  # whatever the agent's umask is
        os.chown(directory, first_id, first_id)
        for name, content in contents.items():
            with closing_fd(
                os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, MODE)
            ) as descriptor:
                os.write(descriptor, content)
                os.fchown(descriptor, owners[name], owners[name])
                os.fchmod(descriptor, modes.get(name, MODE))
        return directory

    def discard(self, container: str) -> None:
        if os.path.lexists(f"{self._directory}/{container}"):
            shutil.rmtree(self._directory / container, ignore_errors=True)

    def keep_only(self, containers: Iterable[str]) -> None:
        """After a restart: forget the files of all others."""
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
