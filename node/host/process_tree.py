"""Find processes by command line, kill process trees, and reap child processes.

Searches of the whole host use psutil. The children of one process are read from the kernel's `children` files instead,
because that happens on the event loop. It takes 0.05 ms, whereas psutil scans every process, which takes 4 ms for 120
processes and grows with their number.
"""

import os
import signal
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from node.host.durable_file import read_text_or_empty

TREE_MAX = 4096
STOP_ROUNDS_MAX = 20


def find_by_command_prefix(arguments: Sequence[str]) -> Iterator[int]:
    """Yield the pids of processes whose command line starts with these arguments."""
    prefix = list(arguments)
    return (pid for pid, words in _command_lines() if words[: len(prefix)] == prefix)


def find_own_by_first_argument(argument: str) -> Iterator[int]:
    """Yield the pids of this account's processes that have this argument directly after the program's name."""
    for pid, words in _command_lines():
        if words[1:2] == [argument] and uid_of(pid) == os.getuid():
            yield pid


def uid_of(pid: int) -> int | None:
    """Return a process's real user ID, or None if it has exited."""
    try:
        return int(psutil.Process(pid).uids().real)
    except psutil.Error:
        return None


def is_child_of(pid: int, script_name: str) -> bool:
    """Return whether the process's parent has a file with this name as an argument.

    The directory is ignored, because the parent may have been started by a release that stored the file elsewhere.
    """
    try:
        words = psutil.Process(psutil.Process(pid).ppid()).cmdline()
    except psutil.Error:
        return False
    return any(os.path.basename(word) == script_name for word in words)


def find_by_path_argument(directory: Path) -> Iterator[int]:
    """Yield the pids of processes that have a path below `directory` as an argument."""
    return (pid for pid, words in _command_lines() if any(word.startswith(f"{directory}/") for word in words))


def _command_lines() -> Iterator[tuple[int, list[str]]]:
    """Yield the pid and arguments of each process. Unreadable processes and zombies have no arguments."""
    for process in psutil.process_iter(["cmdline"]):
        yield process.pid, process.info["cmdline"] or []


def kill_tree(pid: int) -> None:
    """Kill a process and all its descendants. They are stopped first, so that none can fork meanwhile."""
    stopped: list[int] = []
    for _ in range(STOP_ROUNDS_MAX):
        new_pids = [process_id for process_id in tree(pid) if process_id not in stopped]
        if not new_pids:
            break
        for process_id in new_pids:
            _signal(process_id, signal.SIGSTOP)
        stopped += new_pids
    for process_id in reversed(stopped):
        _signal(process_id, signal.SIGKILL)


def tree(pid: int) -> list[int]:
    """Return a process and its descendants."""
    pids = [pid]
    for parent in pids:  # The loop also visits the children that it appends.
        pids += _children(parent)
        if len(pids) > TREE_MAX:
            break
    return pids


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def child_pids() -> set[int]:
    return set(_children("self"))


def _children(pid: int | str) -> list[int]:
    """Return the children of all threads of a process, or an empty list if it has exited."""
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:
        return []
    return [int(word) for thread in threads for word in read_text_or_empty(thread / "children").split()]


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
    """Return the process among a container's `pids` that is PID 1 of its pid namespace, or None.

    The init processes of nested namespaces, such as Apptainer's, are ignored.
    """
    depths = {pid: _depth_as_init(pid) for pid in pids}
    inits = [(depth, pid) for pid, depth in depths.items() if depth]
    if not inits:
        return None
    _depth, outermost_pid = min(inits)
    return outermost_pid


def _depth_as_init(pid: int) -> int:
    """Return the nesting depth of the pid namespace in which a process is PID 1, or 0 if there is none."""
    lines = read_text_or_empty(Path(f"/proc/{pid}/status")).split("\n")
    for line in lines:
        if line.startswith("NSpid:"):
            _label, *pids = line.split()  # one for each namespace, with the innermost last
            return len(pids) - 1 if pids and pids[-1] == "1" else 0
    return 0
