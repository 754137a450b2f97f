"""Compare the privileges of processes and their views of the host. command_context.c does this for the launcher."""

import os
import re

_STATUS_FIELD = re.compile(rb"\n(?:Uid:|Gid:|Groups:|Cap|NoNewPrivs:|Seccomp).*")
_FILES = ("cgroup", "attr/current", "loginuid", "sessionid")
_LINKS = ("root", "ns/cgroup", "ns/ipc", "ns/mnt", "ns/net", "ns/pid", "ns/time", "ns/user", "ns/uts")


def read_context(pid: int) -> list[object] | None:
    """Return a value that is equal for processes that may act for each other, or None if it cannot be read."""
    try:
        process = os.open(f"/proc/{pid}", os.O_PATH)
        try:
            return _describe(process)
        finally:
            os.close(process)
    except OSError:
        return None


def _describe(process: int) -> list[object]:
    root = os.stat("root", dir_fd=process)
    context: list[object] = [root.st_dev, root.st_ino, _STATUS_FIELD.findall(_read("status", process))]
    for name in (*_FILES, *_LINKS):
        try:
            context.append(_read(name, process) if name in _FILES else os.readlink(name, dir_fd=process))
        except OSError as error:  # The kernel lacks this feature.
            context.append(error.errno)
    return context


def _read(path: str, directory: int | None = None) -> bytes:
    descriptor = os.open(path, os.O_RDONLY, dir_fd=directory)
    try:
        content = b""
        while chunk := os.read(descriptor, 4096):
            content += chunk
        return content
    finally:
        os.close(descriptor)


def _state_and_parent(pid: int) -> tuple[bytes, int]:
    state, parent, *_ = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    return state, int(parent)


def is_stopped(pid: int) -> bool:
    try:
        state, _ = _state_and_parent(pid)
    except OSError:
        return False  # The process has exited.
    return state == b"T"


def oldest_equal_ancestor() -> int:
    """Return the process with which this context began, such as a login shell or a job's script. Raises OSError."""
    pid = os.getpid()
    context = read_context(pid)
    while True:
        _, parent = _state_and_parent(pid)
        if read_context(parent) != context:
            return pid
        pid = parent
