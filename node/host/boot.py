"""Detect whether the host has rebooted since an agent last ran on it.

After an agent restart, containers are still running. After a reboot, none are, regardless of what the state files
contain. Files written shortly before a power loss can also be missing, so a missing file proves nothing. Only the
kernel's boot id is reliable.
"""

from contextlib import suppress
from pathlib import Path

from node.host.durable_file import write_durably

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> str:
    return BOOT_ID.read_text().strip()


class BootRecord:
    """A file that records which boot of the host the neighbouring state files belong to."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._current_id = boot_id()

    def has_rebooted(self) -> bool:
        """Return whether the host has rebooted since the last call to `save`.

        Returns False if there was no such call.
        """
        with suppress(FileNotFoundError):
            return self._path.read_text().strip() != self._current_id
        return False

    def save(self) -> None:
        """Record the current boot id.

        Call this method after everything from the previous boot has been recorded as finished. It blocks for an fsync,
        and raises OSError if the file cannot be written.
        """
        if self.has_rebooted() or not self._path.exists():
            write_durably(self._path, f"{self._current_id}\n".encode())
