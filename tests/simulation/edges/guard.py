"""An audit hook that keeps simulated agents away from the real host, and reports their file operations to the disk."""

import os
import sys
from functools import cache
from pathlib import Path
from typing import Any

from tests.simulation.edges.process import CURRENT, current_host

FORBIDDEN = frozenset({
    "subprocess.Popen", "os.posix_spawn", "os.fork", "os.exec", "os.system", "os.kill", "os.killpg", "socket.__new__",
    "_thread.start_new_thread",
})  # fmt: skip
FILE_EVENTS = frozenset({"open", "os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.truncate", "os.utime"})
WATCHED = FORBIDDEN | FILE_EVENTS
SHARED_DIRECTORIES: tuple[str, ...] = ()
"""The directories outside the hosts' disks that agents may write to. A test sets them to simulate a file server."""


class MissingSubstitute(RuntimeError):
    def __init__(self, event: str, arguments: tuple[Any, ...]) -> None:
        super().__init__(
            f"An agent tried to reach the real host with {event} {arguments[:2]}. "
            "Add a substitute to tests/simulation/edges/substitutes.py."
        )


@cache
def install() -> None:
    """Install the hook permanently. It has no effect outside simulated processes."""
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in WATCHED or CURRENT.get() is None:
        return
    if event in FORBIDDEN:
        raise MissingSubstitute(event, arguments)
    if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
        return
    disk = current_host().disk
    if isinstance(arguments[0], int):
        return
    name = os.fsdecode(arguments[0])
    if not name.startswith(str(disk.root)):
        if name.startswith("/") and not name.startswith(("/proc/self/fd/", os.devnull, *SHARED_DIRECTORIES)):
            raise MissingSubstitute(event, arguments)
        return
    path = Path(name)
    match event:
        case "open":
            disk.on_write(path, arguments[2])
        case "os.rename":
            disk.on_rename(path, Path(os.fsdecode(arguments[1])))
        case "os.truncate":
            disk.on_truncate(path, arguments[1])
        case "os.utime":
            disk.on_touch(path)
        case "os.mkdir" if not path.exists():
            disk.require_space()
            disk.on_touch(path)
