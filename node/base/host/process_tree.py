"""Find processes by command line, kill process trees, and reap child processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from node.base.host.durable_file import read_text_or_empty

TREE_MAX = 4096
STOP_ROUNDS_MAX = 20


def find_by_command_prefix(arguments: Sequence[str]) -> Iterator[int]:
    """Yield the pids of processes whose command line starts with these arguments."""
    start = "".join(f"{word}\0" for word in arguments).encode()
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (directory / "cmdline").read_bytes().startswith(start):
                yield int(directory.name)


def is_child_of(pid: int, argument: str) -> bool:
    """Return whether the command line of the process's parent contains this argument."""
    try:
        parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1].decode()
        return os.fsencode(argument) in Path(f"/proc/{parent}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False


def find_by_path_argument(directory: Path) -> Iterator[int]:
    """Yield the pids of processes that have a path below `directory` as an argument."""
    start = os.fsencode(f"{directory}/")
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if any(word.startswith(start) for word in (process / "cmdline").read_bytes().split(b"\0")):
                yield int(process.name)


def kill_tree(pid: int) -> None:
    """Kill a process and all its descendants. They are stopped first, so that none can fork meanwhile."""
    stopped: list[int] = []
    for _ in range(STOP_ROUNDS_MAX):
        new = [each for each in _tree(pid) if each not in stopped]
        if not new:
            break
        for each in new:
            _signal(each, signal.SIGSTOP)
        stopped += new
    for each in reversed(stopped):
        _signal(each, signal.SIGKILL)


def _tree(pid: int) -> list[int]:
    pids = [pid]
    for parent in pids:
        with suppress(OSError):
            pids += [int(word) for word in Path(f"/proc/{parent}/task/{parent}/children").read_text().split()]
        if len(pids) > TREE_MAX:
            break
    return pids


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def child_pids() -> set[int]:
    """Return the pids of this process's children, across all of its threads."""
    return {
        int(word) for path in Path("/proc/self/task").glob("*/children") for word in read_text_or_empty(path).split()
    }


def reap(pid: int) -> bool:
    """Reap a child process if it has exited, and return whether it is gone."""
    try:
        return os.waitpid(pid, os.WNOHANG)[0] == pid
    except ChildProcessError:
        return True


def only_child(pid: int | None) -> int | None:
    """Return a process's child if it has exactly one, and otherwise None."""
    words = read_text_or_empty(Path(f"/proc/{pid}/task/{pid}/children")).split()
    return int(words[0]) if len(words) == 1 else None


def find_init_process(pids: Iterable[int]) -> int | None:
    """Return the process among a container's `pids` that is PID 1 of its pid namespace, or None."""
    return next((pid for pid in sorted(pids) if _is_init(pid)), None)


def _is_init(pid: int) -> bool:
    lines = read_text_or_empty(Path(f"/proc/{pid}/status")).split("\n")
    numbers = next((line.split()[1:] for line in lines if line.startswith("NSpid:")), [])
    return len(numbers) > 1 and numbers[-1] == "1"
