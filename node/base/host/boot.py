"""Tells whether the host has been booted since the last agent worked on it.

A restarted agent finds its containers running; a restarted host has none, whatever files say. Files written shortly
before a power loss may be missing too, so what is not there proves nothing: only the kernel's word for the boot does.
May not know: what anybody makes of a restart.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from node.base.host.durable_file import write_durably

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> str:
    return BOOT_ID.read_text().strip()


class BootRecord:
    """The boot of the host to which the other files beside this one belong."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._current_id = boot_id()

    def has_rebooted(self) -> bool:
        """The host has restarted since `settle` was last called; False where it never was."""
        with suppress(FileNotFoundError):
            return self._path.read_text().strip() != self._current_id
        return False

    def save(self) -> None:
        """Once everything of the former boot is recorded as ended. Blocks for a sync. Raises OSError."""
        if self.has_rebooted() or not self._path.exists():
            write_durably(self._path, f"{self._current_id}\n".encode())
