"""The files through which supervisors enforce write leases, and from which the next agent continues them.

Each home node has one file. Its first line is the expiry in ms of CLOCK_BOOTTIME, which includes time in suspend. The
second line has the boot's ID, and the third the `HeldLease` as JSON. A missing file means an expired lease.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from node.host.boot import boot_id
from node.host.durable_file import closing_fd, write_all
from scheduler.model.write_lease import HeldLease

NEVER_MS = 10**18


class WriteLeaseFiles:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._boot_id = boot_id()

    def path(self, home: str) -> str:
        return str(self._directory / home)

    def recover(self) -> tuple[HeldLease, ...]:
        """Return the leases of this boot, and remove the others. Call this before any container starts."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        leases = {path: self.read(path.name) for path in self._directory.iterdir()}
        for path, lease in leases.items():
            if lease is None:
                path.unlink()
        return tuple(filter(None, leases.values()))

    def read(self, home: str) -> HeldLease | None:
        with suppress(FileNotFoundError, ValueError):
            expiry_ms, boot, text, *_ = (self._directory / home).read_text().split("\n")
            if boot == self._boot_id:
                now_s = trio.current_time()  # A pause between the two readings can only shorten the lease.
                left_s = int(expiry_ms) / 1000 - time.clock_gettime(time.CLOCK_BOOTTIME)
                return replace(msgspec.json.decode(text, type=HeldLease), until_s=now_s + left_s)
        return None

    def write(self, lease: HeldLease) -> None:
        """Overwrite a lease in place, which also works on a full disk. Raises OSError."""
        boot_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        expiry_ms = int(min(max(0.0, boot_s + lease.until_s - trio.current_time()) * 1000, NEVER_MS))
        text = msgspec.json.encode(replace(lease, until_s=0.0)).decode()
        with closing_fd(os.open(self.path(lease.home), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)) as file:
            write_all(file, f"{expiry_ms:020}\n{self._boot_id}\n{text}\n".encode())

    def remove(self, home: str) -> None:
        (self._directory / home).unlink(missing_ok=True)
